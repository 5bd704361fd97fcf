"""Input of `test_types.py`. Exactly the lines that end with "wrong" have an error."""

from kontiki_raft import (
    AsyncClient,
    AsyncClientOf,
    AsyncGuard,
    AsyncJob,
    AsyncMap,
    AsyncQueue,
    AsyncSharedClient,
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


def call(stock: ClientOf[Stock]) -> int:
    stock.add(5)  # wrong
    stock.add("nails", sync=True)  # wrong
    stock.count("nails").wait()  # wrong
    return stock.add("nails", count=2) + stock.count("nails")


async def call_later(stock: AsyncClientOf[Stock]) -> int:
    pending: Pending[int] = stock.add("nails", count=2)
    stock.add(5)  # wrong
    stock.count("nails").wait().upper()  # wrong
    print(stock.count("nails") + 1)  # wrong
    return await pending + stock.count("nails").wait()


async def connect(node: RaftNode, remote: Remote) -> None:
    call(Client(remote, Stock, timeout=1))
    call(Client(node))
    call(AsyncClient(remote, Stock))  # wrong
    await call_later(AsyncClient(remote, Stock, local=True))
    await call_later(Client(remote, Stock))  # wrong
    Client(node, Stock).ad(5)  # wrong
    with RaftNode("cluster.json", "a", Stock, shared=True) as own:
        Client(own).add("nails").bit_length()
        (await AsyncClient(own).add("nails")).bit_length()
        Client(own).ad(5)  # wrong


def share() -> None:
    shared = SharedClient(RaftNode("cluster.json", "a", Shared))
    flags: Map[bool] = shared.map("flags")
    flags["beta"] = "yes"  # wrong
    flags.modify("beta", lambda is_on: not is_on, default=False)
    flags.modify("beta", lambda is_on: "yes")  # wrong
    flags.put("beta", True).wait()  # wrong
    for changes in flags.prefix("b").watch():
        changes.changed["beta"].value.upper()  # wrong
        version, _, _, _ = changes
        flags.changes_since(version, timeout=1)
    mail: Queue[str] = shared.queue("mail")
    mail.push(5)  # wrong
    job: Job[str] = mail.take(timeout=1)
    shared.transaction().done(job).put(flags, job.value, True).commit().versions.pop()
    for job in mail:
        job.value.bit_length()  # wrong
    untyped: Map = shared.map("other")
    untyped["any"] = 5
    lock: Lock = shared.lock("leader")
    with lock.acquire() as guard:
        guard.token.bit_length()
    lock.acquire(False)  # wrong
    lock.try_acquire().release()  # wrong
    guards: list[Guard] = [guard for guard in lock.campaign()]
    guards[0].relase()  # wrong
    shared.shards("orders", 4).acquire().number.bit_length()


async def share_later(shared: AsyncSharedClient, blocking: SharedClient) -> None:
    flags: AsyncMap[bool] = shared.map("flags")
    flags["beta"] = True  # wrong
    flags.modify("beta", lambda is_on: not is_on)  # wrong
    print(flags.read("beta").value)  # wrong
    async for changes in flags.prefix("b").watch():
        changes.changed["beta"].value.upper()  # wrong
    mail: AsyncQueue[str] = shared.queue("mail")
    job: AsyncJob[str] = await mail.take()
    job = mail.take()  # wrong
    for _ in mail:  # wrong
        pass
    async with shared.transaction() as transaction:
        transaction.done(job).put(flags, "beta", True)
    lock = shared.lock("leader")
    async with await lock.acquire(timeout=1) as guard:
        await guard.lost()
    async with lock.acquire():  # wrong
        pass
    with lock:  # wrong
        pass
    guards: list[AsyncGuard] = [guard async for guard in lock.campaign()]
    await guards[0].release()
    await blocking.lock("leader").acquire()  # wrong
