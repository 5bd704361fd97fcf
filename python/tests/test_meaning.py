"""A call has one meaning: a blocking class returns values, and an asynchronous one a Pending."""

import asyncio
import inspect
import logging
import operator
import threading
from collections.abc import Mapping, MutableMapping
from concurrent.futures import ThreadPoolExecutor

import pytest
from support import Stock, eventually

import kontiki_raft
from kontiki_raft import (
    AsyncClient,
    AsyncSharedClient,
    Client,
    Config,
    Guard,
    Lost,
    Pending,
    RaftNode,
    Refused,
    Remote,
    SharedClient,
)


@pytest.fixture
def config():
    return Config.local(["a"])


@pytest.fixture
def node(config):
    with RaftNode(config, "a", Stock, shared=True) as node:
        SharedClient(node, timeout=40).list()
        yield node


@pytest.fixture(params=["member", "remote"])
def cluster(request, config, node):
    if request.param == "member":
        yield node
    else:
        with Remote(config) as remote:
            remote.wait_ready(40)
            yield remote


@pytest.fixture
def shared(cluster):
    return SharedClient(cluster, timeout=40)


@pytest.fixture
def async_shared(cluster):
    return AsyncSharedClient(cluster, timeout=40)


def in_thread(function):
    with ThreadPoolExecutor() as pool:
        return pool.submit(function).result()


def test_a_failed_attempt_is_none_although_a_later_line_logs_it(shared):
    shared.map("seats")["1a"] = "ann"
    with shared.lock("work"):
        guard = shared.lock("work").try_acquire()
        version = shared.map("seats").compare_and_set("1a", None, "bob")
        has_failed = [guard is None, version is None]
        logging.debug("%s, %s", guard, version)
    assert has_failed == [True, True]


def test_a_guard_in_an_attribute_or_a_list_holds_its_lock(shared):
    class Worker:
        def __init__(self):
            self.guard = shared.lock("a").acquire()

    guards = [Worker().guard, *[it.acquire() for it in map(shared.lock, "bc")]]
    assert [type(it) for it in guards] == [Guard] * 3
    assert [shared.lock(it).owner().token for it in "abc"] == [it.token for it in guards]


def test_none_is_none_in_an_assertion(shared):
    lock = shared.lock("work")
    assert lock.owner() is None
    with shared.lock("work"):
        assert lock.try_acquire() is None


def test_a_job_returns_if_the_put_of_its_result_fails(shared):
    queue = shared.queue("jobs")
    queue.push(1)
    with pytest.raises(Refused), queue.take():
        shared.map("results").put("1", "x" * 300_000)
    with queue.take() as job:
        assert job.attempt == 2


@pytest.mark.parametrize(
    "use",
    [
        bool,
        lambda it: it == 1,
        lambda it: it != 1,
        lambda it: it in [None],
        lambda it: it < 1,
        lambda it: operator.eq(1, it),
    ],
)
def test_a_pending_is_no_condition_and_no_value(node, use):
    for pending in [AsyncClient(node).add("nails"), AsyncSharedClient(node).counter("sold").add()]:
        with pytest.raises(TypeError):
            use(pending)
        assert pending.wait() == 1
        with pytest.raises(TypeError):
            use(pending)


def test_a_pending_equals_only_itself_and_can_be_gathered(async_shared):
    async def main():
        first, second = (async_shared.counter("sold").add() for _ in range(2))
        assert type(first) is Pending and first == first and first != second
        assert await asyncio.gather(first, first, second) == [1, 1, 2]

    asyncio.run(main())


def test_a_blocking_call_in_an_event_loop_names_the_other_class_and_sends_nothing(cluster, shared):
    values, queue, stock = shared.map("map"), shared.queue("jobs"), Client(cluster, Stock)
    values["key"] = 1
    queue.push(1)
    guard = shared.lock("held").acquire()
    before = shared.list()

    def commit_in_block():
        with shared.transaction() as transaction:
            transaction.add(shared.counter("sold"))

    calls = [
        shared.counter("sold").add,
        shared.lock("work").acquire,
        shared.lock("work").try_acquire,
        shared.lock("work").__enter__,
        lambda: next(iter(shared.lock("work").campaign())),
        guard.release,
        guard.__enter__,
        queue.take,
        lambda: queue.push(2),
        lambda: next(iter(queue)),
        lambda: values["key"],
        lambda: operator.setitem(values, "key", 2),
        lambda: values.update(key=2, other=2),
        lambda: values.modify("key", lambda it: it + 1),
        lambda: values.hold("other", 2),
        lambda: next(values.watch()),
        values.clear,
        commit_in_block,
    ]

    async def main():
        for call in calls:
            with pytest.raises(RuntimeError, match="Use AsyncSharedClient"):
                call()
        for call in [lambda: stock.add("nails"), stock.everything]:
            with pytest.raises(RuntimeError, match="Use AsyncClient"):
                call()

    asyncio.run(main())
    assert [(it.name, it.size, it.owner_count) for it in shared.list()] == [
        (it.name, it.size, it.owner_count) for it in before
    ]
    assert (values.copy(), stock.everything(), guard.is_held()) == ({"key": 1}, {}, True)


WITH, FOR = {"__enter__", "__exit__"}, {"__iter__"}
ASYNC_WITH, ASYNC_FOR = {"__aenter__", "__aexit__"}, {"__aiter__"}
# The protocols of each blocking class, and those of its asynchronous class.
PROTOCOLS = {
    **dict.fromkeys(
        ["Lock", "Guard", "HeldKey", "Job", "Shard", "Transaction"], (WITH, ASYNC_WITH)
    ),
    **dict.fromkeys(["Queue", "Terms", "Endless"], (FOR, ASYNC_FOR)),
    **dict.fromkeys(["Map", "Prefix"], (FOR, set())),
    **dict.fromkeys(["Client", "SharedClient", "Counter", "Shards"], (set(), set())),
}


def both_classes(name):
    return getattr(kontiki_raft, name), getattr(kontiki_raft, f"Async{name}")


@pytest.mark.parametrize("name", PROTOCOLS)
def test_each_class_has_only_the_statements_of_its_kind(name):
    special = WITH | FOR | ASYNC_WITH | ASYNC_FOR
    assert tuple(special.intersection(dir(it)) for it in both_classes(name)) == PROTOCOLS[name]


@pytest.mark.parametrize(("name", "kind"), [("Map", MutableMapping), ("Prefix", Mapping)])
def test_only_a_blocking_map_has_the_methods_of_a_dict(name, kind):
    blocking, asynchronous = both_classes(name)
    assert issubclass(blocking, kind)
    assert not (set(dir(dict)) - set(dir(object)) - {"__class_getitem__"}) & set(dir(asynchronous))


@pytest.mark.parametrize("name", PROTOCOLS)
def test_both_kinds_of_classes_have_the_same_calls(name):
    def calls(cls):
        names = [it for it in dir(cls) if not it.startswith("_")]
        if issubclass(cls, Mapping):
            names = [it for it in names if not hasattr(dict, it)]
        return {
            name: [
                (it.name, it.kind, it.default) for it in inspect.signature(call).parameters.values()
            ]
            for name in names
            if callable(call := getattr(cls, name))
        }

    blocking, asynchronous = both_classes(name)
    assert calls(blocking) == calls(asynchronous)


def awaited(pending):
    async def main():
        return await pending

    return asyncio.run(main())


@pytest.fixture(params=["blocking", "wait", "await"])
def kind(request, cluster):
    """Returns a client without a timeout, and a function that gives the result of its calls."""
    if request.param == "blocking":
        return SharedClient(cluster), lambda result: result
    return AsyncSharedClient(cluster), awaited if request.param == "await" else lambda it: it.wait()


def test_each_wait_ends_after_its_timeout(shared, kind):
    client, result = kind
    keys, shards = client.map("keys"), client.shards("work", 1)
    shard = result(shards.acquire(timeout=40))
    lost_key = result(keys.hold("key", 1, timeout=40))
    with shared.lock("work"), shared.map("keys").hold("key", 2):
        assert result(lost_key.lost(timeout=40)) is None
        version = result(keys.changes_since(0, timeout=40)).version
        waits = [
            client.lock("work").acquire,
            client.queue("jobs").take,
            lambda timeout: keys.hold("key", 3, timeout=timeout),
            lambda timeout: keys.changes_since(version, timeout=timeout),
            lambda timeout: keys.changes_since(version, "key", timeout=timeout),
            shards.acquire,
            shard.lost,
            shard.wanted_back,
        ]
        for wait in waits:
            for timeout in [0, 0.05]:
                with pytest.raises(TimeoutError):
                    result(wait(timeout=timeout))
            with pytest.raises(ValueError, match="timeout must be at least 0"):
                wait(timeout=-1)
        with pytest.raises(TimeoutError):  # the client measures a longer timeout by itself
            result(client.lock("work").acquire(timeout=1))
    assert shared.lock("work").owner() is None and shard.is_held()
    shards.leave()
    assert result(shard.wanted_back(timeout=40)) is None


def test_a_timeout_of_zero_receives_what_is_ready(kind):
    client, result = kind
    result(client.queue("jobs").push(1))
    assert result(client.queue("jobs").take(timeout=0)).value == 1
    assert result(client.lock("work").acquire(timeout=0)).is_held()
    assert result(client.map("keys").hold("key", 1, timeout=0)).is_held()
    assert list(result(client.map("keys").changes_since(0, timeout=0)).changed) == ["key"]


def test_another_thread_or_task_can_release_a_lock(shared, async_shared):
    lock = shared.lock("work")
    guard = lock.acquire()
    in_thread(lock.release)
    assert not guard.is_held() and lock.owner() is None
    with pytest.raises(Lost, match="does not hold"):
        lock.release()

    async_lock = async_shared.lock("work")
    awaited(async_lock.acquire())
    awaited(async_lock.release())
    assert lock.owner() is None


@pytest.mark.parametrize("end", ["release", "__exit__"])
def test_a_release_after_a_loss_leaves_the_lock_of_the_next_owner(cluster, end):
    lock = SharedClient(cluster, timeout=40, lock_delay=False).lock("work")
    first = lock.acquire() if end == "release" else lock.__enter__()
    assert lock.break_lock(first.token)
    first.lost(timeout=40)
    second = in_thread(lock.acquire if end == "release" else lock.__enter__)
    with pytest.raises(Lost):
        lock.release() if end == "release" else lock.__exit__(None, None, None)
    assert second.is_held() and lock.owner().token == second.token


def test_locked_shows_any_owner_and_repr_shows_this_object(shared, async_shared):
    lock, other = shared.lock("work"), async_shared.lock("work")
    assert (lock.locked(), other.locked().wait()) == (False, False)
    with lock as guard:
        assert (lock.locked(), other.locked().wait()) == (True, True)
        assert repr(lock) == f"<Lock 'work', held with token {guard.token}>"
        assert repr(guard) == f"<Guard of 'work', token {guard.token}, held>"
        assert repr(other) == "<AsyncLock 'work', not held by this object>"
    assert not lock.locked() and "not held" in repr(lock) and "not held" in repr(guard)


@pytest.mark.parametrize("is_same_object", [True, False])
def test_a_nested_block_in_one_thread_raises(cluster, shared, is_same_object):
    lock = shared.lock("work")
    inner = lock if is_same_object else SharedClient(cluster, timeout=40).lock("work")
    with lock as guard:
        with pytest.raises(RuntimeError, match="not reentrant"), inner:
            pass
        with shared.lock("other"):
            assert guard.is_held()
    with inner as successor:
        assert successor.token > guard.token


@pytest.mark.parametrize("is_same_object", [True, False])
def test_a_nested_block_in_one_task_raises_and_another_task_waits(
    cluster, async_shared, is_same_object
):
    lock = async_shared.lock("work")
    inner = lock if is_same_object else AsyncSharedClient(cluster, timeout=40).lock("work")

    async def enter():
        async with inner as guard:
            return guard.token

    async def main():
        async with lock as guard:
            with pytest.raises(RuntimeError, match="not reentrant"):
                await enter()
            task = asyncio.create_task(enter())
            while not (task.done() or (await async_shared.list())[0].waiter_count):
                await asyncio.sleep(0.01)
            assert guard.is_held()
        assert await task > guard.token

    asyncio.run(asyncio.wait_for(main(), 60))


def test_in_and_list_refuse_a_queue_and_take_no_job(node):
    queue = SharedClient(node, timeout=1).queue("jobs")
    queue.push("ann")
    for it in [queue, AsyncSharedClient(node).queue("jobs")]:
        with pytest.raises(TypeError, match=r"jobs\(\)"):
            operator.contains(it, "bob")
    for collect in [list, sorted]:
        with pytest.raises(RuntimeError, match="a queue has no end"):
            collect(queue)
    assert [(it.value, it.attempts) for it in queue.jobs("waiting")] == [("ann", 0)]


def test_the_next_round_returns_a_skipped_job(shared):
    queue, kept = shared.queue("jobs"), []
    queue.push("a")
    for number, job in enumerate(queue):
        kept.append(job)
        if number == 1:
            job.done()
            break
    assert [(it.attempt, it.is_held()) for it in kept] == [(1, False), (2, False)]
    assert shared.list() == []


@pytest.mark.parametrize("rounds", [lambda it: it, enumerate])
def test_break_returns_an_unfinished_job(shared, rounds):
    queue = shared.queue("jobs")
    queue.push("a")
    for item in rounds(queue):
        job = item[1] if rounds is enumerate else item
        assert job.is_held()
        break
    assert not job.is_held() and queue.take().attempt == 2
    with pytest.raises(Lost, match="after its round"):
        job.done()


def test_the_next_round_and_the_end_of_async_for_return_the_job(async_shared):
    queue, kept = async_shared.queue("jobs", delays=[0]), []

    async def main():
        await queue.push("a")
        async for job in queue:
            kept.append(job)
            if len(kept) == 2:
                break
        assert [(it.attempt, it.is_held()) for it in kept] == [(1, False), (2, False)]
        assert (await queue.take()).attempt == 3

    asyncio.run(main())


@pytest.mark.parametrize("has_begun", [False, True])
def test_a_loop_that_passes_its_jobs_to_a_pool_raises(shared, has_begun):
    queue, results = shared.queue("jobs", delays=[0]), []
    is_in_block, is_next_round = threading.Event(), threading.Event()

    def work(job):
        assert has_begun or is_next_round.wait(40)
        with job:
            is_in_block.set()
            assert is_next_round.wait(40)

    queue.push("a")
    with pytest.raises(RuntimeError, match=r"take\(\)"), ThreadPoolExecutor() as pool:
        for job in queue:
            assert job.attempt < 3
            if job.attempt == 1:
                results.append(pool.submit(work, job))
                assert not has_begun or is_in_block.wait(40)
            else:
                is_next_round.set()
                assert isinstance(results[0].exception(40), Lost)
    eventually(lambda: queue.waiting() == 1)


def test_a_loop_that_waits_raises_if_a_pool_uses_its_last_job(node):
    queue = SharedClient(node, timeout=5).queue("jobs", attempts=1)

    def work(job):
        job.lost(timeout=40)
        eventually(queue.set_aside)
        job.done()

    queue.push("a")
    with pytest.raises(RuntimeError, match=r"take\(\)"), ThreadPoolExecutor() as pool:
        for job in queue:
            pool.submit(work, job)


@pytest.fixture(params=["blocking", "asynchronous"])
def modify(request, cluster):
    if request.param == "blocking":
        return SharedClient(cluster, timeout=40).map("map").modify
    values = AsyncSharedClient(cluster, timeout=40).map("map")
    return lambda *args, **kwargs: asyncio.run(values.modify(*args, **kwargs))


def test_modify_loses_no_update(shared, modify):
    def count(_):
        return [modify("key", lambda it: it + 1, default=0) for _ in range(100)]

    with ThreadPoolExecutor(4) as pool:
        assert sorted(sum(pool.map(count, range(4)), [])) == list(range(1, 401))
    assert shared.map("map")["key"] == 400


def test_modify_passes_a_copy_of_its_default(modify):
    def append(names):
        names.append("ann")
        return names

    default = []
    assert [modify(key, append, default) for key in "aba"] == [["ann"], ["ann"], ["ann", "ann"]]
    assert default == []


def test_modify_refuses_a_missing_key_and_a_function_without_a_result(shared, modify):
    shared.map("map")["names"] = ["ann"]
    with pytest.raises(KeyError, match="missing"):
        modify("missing", lambda _: 1)
    with pytest.raises(TypeError, match="must return the new value"):
        modify("names", lambda it: it.append("bob"))
    assert shared.map("map").copy() == {"names": ["ann"]}
