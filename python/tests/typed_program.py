"""Input of `test_types.py`. Exactly the lines that end with "wrong" have an error."""

from kontiki_raft import (
    Client,
    ClientOf,
    Guard,
    Job,
    Lock,
    Map,
    Pending,
    Queue,
    RaftNode,
    Remote,
    Replicated,
    Shared,
    SharedClient,
    command,
    query,
)


class Stock(Replicated):
    def __init__(self) -> None:
        self.items: dict[str, int] = {}

    @command
    def add(self, item: str, count: int = 1) -> int:
        self.items[item] = self.count(item) + count
        return self.items[item]

    @query
    def count(self, item: str) -> int:
        return self.items.get(item, 0)


async def call(stock: ClientOf[Stock]) -> int:
    pending: Pending[int] = stock.add("nails", count=2)
    stock.add(5)  # wrong
    stock.add("nails", sync=True)  # wrong
    stock.count("nails").wait().upper()  # wrong
    return await pending + stock.count("nails").wait()


async def connect(node: RaftNode, remote: Remote) -> None:
    await call(Client(remote, Stock, timeout=1))
    await call(Client(node))
    Client(node, Stock).ad(5)  # wrong
    with RaftNode("cluster.json", "a", Stock, shared=True) as own:
        Client(own).add("nails")
        Client(own).ad(5)  # wrong


async def share() -> None:
    shared = SharedClient(RaftNode("cluster.json", "a", Shared))
    flags: Map[bool] = shared.map("flags")
    flags["beta"] = "yes"  # wrong
    async for changes in flags.prefix("b").watch():
        changes.changed["beta"].value.upper()  # wrong
        version, _, _, _ = changes
        flags.changes_since(version)
    mail: Queue[str] = shared.queue("mail")
    mail.push(5)  # wrong
    job: Job[str] = await mail.take()
    shared.transaction().done(job).put(flags, job.value, True).commit()
    for job in mail:
        job.value.bit_length()  # wrong
    untyped: Map = shared.map("other")
    untyped["any"] = 5
    lock: Lock = shared.lock("leader")
    guards: list[Guard] = [guard async for guard in lock.campaign()]
    guards[0].relase()  # wrong
