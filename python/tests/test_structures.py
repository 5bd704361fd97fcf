"""Transactions, held keys, jobs that are set aside, and the owners of locks."""

import asyncio
import os

import pytest
from support import Stock, eventually

from kontiki_raft import (
    AsyncSharedClient,
    Client,
    Committed,
    Config,
    Conflict,
    Lost,
    RaftNode,
    Refused,
    Remote,
    Request,
    Shared,
    SharedClient,
)


@pytest.fixture(params=["member", "remote"])
def cluster(request):
    config = Config.local(["a"])
    with RaftNode(config, "a", Shared) as node:
        yield node if request.param == "member" else Remote(config)


@pytest.fixture
def shared(cluster):
    return SharedClient(cluster, timeout=40)


def test_a_transaction_applies_all_steps_or_none(shared):
    stock, sold, mail = shared.map("stock"), shared.counter("sold"), shared.queue("mail")
    stock.update(nails=5, old=0)
    version = stock.read("nails").version
    sale = shared.transaction().if_version(stock, "nails", version).if_version(stock, "new", None)
    sale.put(stock, "nails", 4).remove(stock, "old").set(sold, 10).add(sold).push(mail, "now")
    committed = sale.push_after(mail, 600, "later").commit()
    assert committed == Committed([stock.read("nails").version], [11])
    with pytest.raises(Conflict) as raised:
        sale.commit()
    conflict = raised.value
    assert (conflict.map, conflict.key, [conflict.version]) == (
        "stock",
        "nails",
        committed.versions,
    )
    assert (stock.copy(), sold.get()) == ({"nails": 4}, 11)
    assert [(it.size, it.delayed) for it in shared.list() if it.kind == "queue"] == [(2, 1)]


def test_a_block_commits_once_unless_it_raises(cluster, shared):
    sold = shared.counter("sold")

    async def sell():
        async with AsyncSharedClient(cluster, timeout=40).transaction() as sale:
            sale.add(sold, 1)

    asyncio.run(sell())
    with shared.transaction() as sale:
        sale.add(sold, 10).commit()
    with pytest.raises(TypeError, match="needs a Counter, not a Map"), shared.transaction() as sale:
        sale.add(sold, 100).add(shared.map("sold"))
    assert sold.get() == 11


def test_a_transaction_finishes_a_job_and_needs_its_lock(shared):
    payments, balance = shared.queue("payments"), shared.counter("balance")
    payments.push(7)
    with shared.lock("bank") as guard, payments.take() as job:
        payment = shared.transaction().if_held(guard).add(balance, job.value).done(job)
        assert payment.commit().sums == [7]
    with pytest.raises(Lost):
        shared.transaction().if_held(guard).add(balance).commit()
    assert [(it.kind, it.size) for it in shared.list()] == [("counter", 7)]


def test_a_prefix_is_a_mapping_that_shows_held_keys(cluster, shared):
    services, copy = shared.map("services"), {"stale": 0}
    services["db"] = 1
    web = services.prefix("web/")

    def read():
        return dict(web), len(web), len(services), "db" in web

    async def follow():
        async_services = AsyncSharedClient(cluster, timeout=40).map("services")
        async_web = async_services.prefix("web/")
        watch = async_web.watch()
        async with await async_services.hold("web/1", 80):
            (await anext(watch)).apply_to(copy)
            assert (copy, await async_web.count()) == ({"web/1": 80}, 1)
            assert await asyncio.to_thread(read) == ({"web/1": 80}, 1, 2, False)
        async for changes in watch:
            changes.apply_to(copy)
            watch.close()

    asyncio.run(follow())
    assert copy == {}


def test_a_bad_job_is_set_aside_and_can_be_retried_or_discarded(shared):
    queue = shared.queue("mail", attempts=2)
    queue.push_after(0.05, {"to": 1})
    for _ in range(2):
        for attempt in [1, 2]:
            with pytest.raises(OSError), queue.take() as job:
                assert job.attempt == attempt
                raise OSError
        (bad,) = eventually(queue.set_aside)
        assert (bad.attempts, bad.value) == (2, {"to": 1})
        assert (queue.discard if _ else queue.retry)(bad.id)
    assert not queue.retry(bad.id) and shared.list() == []
    with pytest.raises(ValueError, match="attempts"):
        shared.queue("mail", attempts=0)


def test_an_owner_has_a_label_and_a_value_and_its_lock_can_be_broken(cluster, shared):
    labelled = SharedClient(cluster, lease=2, label="web7")
    guard = labelled.lock("leader", publish={"port": 80}).acquire()
    token, member = owner = shared.lock("leader").owner()
    assert (token, member, owner.label, owner.value) == (guard.token, None, "web7", {"port": 80})
    assert 0 < guard.time_left() < labelled.lease_time == 2
    assert shared.list()[0].owners[0].label == "web7"
    assert [shared.lock("leader").break_lock(it) for it in [token + 1, token]] == [0, 1]
    guard.lost(timeout=40)
    with shared.lock("leader"):
        assert shared.lock("leader").owner().label.endswith(f":{os.getpid()}")


def test_a_class_and_the_structures_share_a_node_and_its_snapshots(tmp_path):
    config = Config.local(["a"]).replace(data_dir=tmp_path, snapshot_every=10)
    with RaftNode(config, "a", Stock) as node:
        Client(node).add("nails")
    events = config.events(timeout=40)
    with RaftNode(config, "a", Stock, shared=True) as node:
        for _ in range(30):
            SharedClient(node).counter("visits").add()
        next(event for event in events if event.kind == "snapshot")
    with RaftNode(config, "a", Stock, shared=True), Remote(config) as remote:
        assert Client(remote, Stock).add("nails") == 2
        assert SharedClient(remote).counter("visits").get() == 30


def test_a_node_and_a_remote_client_report_the_feature_level():
    config = Config.local(["a"]).replace(max_feature_level=5)
    with RaftNode(config, "a", Shared) as node, Remote(config) as remote:
        remote.client_request(Request.compare_states().urgent()).wait()
        assert node.check_committed_entry().feature_level == 5
        eventually(lambda: remote.feature_level == 5)


def test_a_job_has_its_id_and_is_due_at_once_after_a_time_that_has_passed(start):
    shared = SharedClient(start(Shared)[0], timeout=30)
    queue = shared.queue("jobs")
    ids = [queue.push_after(-0.2, 1), *shared.transaction().push_after(queue, -1, 2).commit().jobs]
    first, second = queue.take(), queue.take()
    assert [first.id, second.id] == ids
    second.done()
    first.retry_after(-5, "later")
    with queue.take() as job:
        assert job.id == ids[0]
    with pytest.raises(Refused, match="not a time"):
        queue.push_after(float("nan"), 3)


def test_renew_can_require_a_version(start):
    leaders = SharedClient(start(Shared)[0]).map("leaders", ttl=600)
    former, current = leaders.put("db", "ann"), leaders.put("db", "bob")
    assert not leaders.renew("db", 9000, former) and leaders.time_left("db") <= 600
    assert leaders.renew("db", 9000, current) and leaders.time_left("db") > 600
