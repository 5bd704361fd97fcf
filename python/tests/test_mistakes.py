"""Habits of other libraries, and results that nobody reads."""

import asyncio
import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from support import Stock, Users, eventually

from kontiki_raft import (
    AsyncClient,
    AsyncSharedClient,
    Client,
    CloseError,
    Config,
    Conflict,
    Lost,
    RaftNode,
    Refused,
    Remote,
    RequestError,
    SharedClient,
    command,
)


@pytest.fixture
def config():
    return Config.local(["a"])


@pytest.fixture
def node(config):
    with RaftNode(config, "a", Stock, shared=True) as node:
        yield node


@pytest.fixture(params=["member", "remote"])
def cluster(request, config, node):
    return node if request.param == "member" else Remote(config)


def test_try_acquire_as_a_condition_is_true_only_with_the_lock(cluster):
    first, second = (SharedClient(cluster).lock("work") for _ in range(2))
    assert first.try_acquire()
    assert not second.try_acquire()
    with pytest.raises(Lost, match="does not hold the lock 'work'"):
        second.release()
    first.release()
    assert second.try_acquire()


@pytest.mark.parametrize(
    "claim",
    [
        lambda shared: shared.lock("work").acquire(),
        lambda shared: shared.lock("work").try_acquire(),
        lambda shared: shared.queue("work").take(),
        lambda shared: shared.map("keys").hold("work", 1),
    ],
)
def test_a_claim_that_nobody_waits_for_warns_and_blocks_nobody(cluster, claim):
    shared = AsyncSharedClient(cluster)
    pending = claim(shared)
    assert shared.list().wait() == []
    with pytest.warns(RuntimeWarning, match="nobody has waited for .* 'work'") as caught:
        del pending
    assert caught[0].filename == __file__


def test_acquire_blocks_until_it_has_the_lock(cluster):
    shared = SharedClient(cluster)
    lock = shared.lock("work")

    def work():
        lock.acquire()
        was_excluded = not guard.is_held()
        lock.release()
        return was_excluded

    with ThreadPoolExecutor() as pool:
        with shared.lock("work") as guard:
            worker = pool.submit(work)
            eventually(lambda: worker.done() or shared.list()[0].waiter_count)
        assert worker.result()


def test_acquire_raises_if_it_cannot_have_the_lock(node):
    async def in_event_loop():
        SharedClient(node).lock("work").acquire()

    with pytest.raises(RuntimeError, match="AsyncSharedClient"):
        asyncio.run(in_event_loop())
    with SharedClient(node).lock("work"), pytest.raises(TimeoutError):
        SharedClient(node, timeout=0.1).lock("work").acquire()
    node.stop()
    with pytest.raises(RequestError, match="stopped"):
        SharedClient(node).lock("work").acquire()


def test_acquire_blocks_in_the_thread_of_an_executor(node):
    lock = SharedClient(node).lock("work")
    asyncio.run(asyncio.to_thread(lock.acquire))
    assert lock.owner() is not None


def test_a_daemon_thread_keeps_its_lock_during_all_exit_handlers(spawn):
    first = "import atexit; atexit.register(lambda: print(guard.is_held(), stock.add('a').wait()))"
    last = "guard = SharedClient(cluster).lock('work').acquire()"
    assert spawn(first + PRELUDE + last, "node").communicate(timeout=60) == ("True 1\n", "")


def test_a_result_that_is_used_as_a_value_is_that_value(node):
    shared = SharedClient(node)
    seats, results = shared.map("seats"), []
    with shared.lock("work").acquire():
        second = shared.lock("work").try_acquire()
        results.append(second is None)
    for name in ["ann", "bob"]:
        results.append(seats.compare_and_set("1a", None, name) is None)
    if (seat := seats.read("1a")) is not None:
        results.append(seat.value)
    assert results == [True, False, True, "ann"]


def test_flush_as_a_statement_waits(node):
    sent = [AsyncSharedClient(node).counter("visits").add() for _ in range(200)]
    SharedClient(node).flush()
    assert sent[-1].wait(0) == 200


def test_hold_as_a_statement_holds_the_key(cluster):
    keys = SharedClient(cluster).map("keys")
    keys.hold("key", 1)
    assert keys.copy() == {"key": 1}


def test_a_wait_without_time_receives_only_a_free_lock_or_a_ready_job(cluster):
    shared = SharedClient(cluster)
    with shared.lock("work").acquire(timeout=0), pytest.raises(TimeoutError):
        shared.lock("work").acquire(timeout=0)
    shared.queue("jobs").push(1)
    shared.queue("jobs").take(timeout=0).done()
    with pytest.raises(TimeoutError):
        shared.queue("jobs").take(timeout=0)
    assert shared.list() == []


@pytest.mark.parametrize("timeout", [0, 3])
def test_an_outage_does_not_look_like_an_empty_queue(config, timeout):
    async def take():
        await AsyncSharedClient(Remote(config)).queue("jobs").take(timeout=timeout)

    with pytest.raises(RequestError) as blocking:
        SharedClient(Remote(config)).lock("work").acquire(timeout=timeout)
    with pytest.raises(RequestError) as awaited:
        asyncio.run(take())
    assert blocking.value.is_outage and awaited.value.is_outage


def test_a_dropped_job_returns_with_a_warning(cluster, caplog):
    queue = SharedClient(cluster).queue("jobs")
    queue.push(7)
    assert queue.take().value == 7
    assert "dropped without `with job`" in caplog.text
    with queue.take() as job:
        assert job.attempt == 2


def test_a_reply_that_json_cannot_keep_says_that_its_command_has_run(config):
    class Tags(Stock):
        @command
        def tag(self):
            return {1}

    with RaftNode(config, "a", Tags) as node, pytest.raises(TypeError, match="method has run"):
        Client(node).tag()


def test_a_client_reads_its_own_writes(cluster):
    for number in range(200):
        AsyncSharedClient(cluster).map("map").put("key", number)
        assert SharedClient(cluster).map("map")["key"] == number
        AsyncClient(cluster, Stock).add("nails")
        assert Client(cluster, Stock).everything() == {"nails": number + 1}


def test_flush_and_the_end_of_with_raise_a_refusal_once(cluster):
    shared = AsyncSharedClient(cluster)
    shared.map("seats").compare_and_set("1a", 7, "ann")
    with pytest.raises(TimeoutError):  # leaving a queue does not swallow the failure
        shared.queue("jobs").take(timeout=0).wait()
    with pytest.raises(CloseError, match="another version") as raised:
        shared.flush().wait()
    assert (raised.value.failed, raised.value.unknown) == (1, 0)
    with pytest.raises(CloseError, match="raised KeyError") as raised, cluster:
        guard = shared.lock("work").acquire().wait()
        AsyncClient(cluster, Stock).take("nails")
    assert raised.value.failed == 1 and not guard.is_held()


def test_a_daemon_thread_can_catch_the_end_of_its_loop(node):
    caught = []

    def watch():
        try:
            for _ in SharedClient(node).map("map").watch():
                node.stop()
        except RequestError as error:
            caught.append(error.kind)

    thread = threading.Thread(target=watch, daemon=True)
    thread.start()
    thread.join()
    assert caught == ["stopped"]


def test_a_transaction_without_commit_warns(node):
    shared = SharedClient(node)
    with pytest.warns(RuntimeWarning, match="without commit"):
        shared.transaction().add(shared.counter("visits"))


def test_the_options_of_pysyncobj_raise_unless_the_method_has_them(config):
    class Timer(Stock):
        @command
        def set(self, timeout):
            return timeout

    with RaftNode(config, "a", Timer) as node:
        with pytest.raises(TypeError, match="Timer.add has no parameter 'sync'.*AsyncClient"):
            Client(node).add("nails", sync=True)
        assert Client(node).set(timeout=5) == 5


PRELUDE = """
import sys
from kontiki_raft import AsyncClient, AsyncSharedClient, Config, RaftNode, Remote, SharedClient
from support import Stock
config = Config.local(["a"])
node = RaftNode(config, "a", Stock, shared=True)
node.start()
cluster = eval(sys.argv[1])
stock = AsyncClient(cluster, Stock)
"""
CLUSTERS = pytest.mark.parametrize("source", ["node", "Remote(config)"])


@CLUSTERS
def test_a_failure_that_nobody_reads_is_logged_once(spawn, source):
    program = """
try:
    stock.take("read").wait()
except KeyError:
    pass
for _ in range(3000):
    stock.take("nails")
stock.everything().wait()
AsyncSharedClient(cluster).queue("jobs").push("x" * 300_000)
input()
"""
    # A busy machine also warns that the state machine is behind, and reports the end of this.
    errors = spawn(PRELUDE + program, source).stderr
    lines = (line for line in errors if "behind" not in line and "caught up" not in line)
    assert 'it has raised KeyError with the arguments ["nails"]' in next(lines)
    assert "nobody waits for the call push" in next(lines)


def test_close_counts_a_failure_that_was_logged_earlier(config, node, caplog):
    remote = Remote(config)
    AsyncClient(remote, Stock).add()
    eventually(lambda: "needs the argument" in caplog.text)
    with pytest.raises(CloseError, match="needs the argument") as raised:
        remote.close()
    assert (raised.value.failed, raised.value.unknown) == (1, 0)


@CLUSTERS
def test_the_exit_reports_an_exception_that_nobody_has_read(spawn, source):
    child = spawn(PRELUDE + "stock.take('nails')", source)
    errors = child.communicate(timeout=60)[1]
    assert child.returncode == 120 and "the call take, which has failed" in errors


ENDS = {
    "kept = stock.take('nails'); stock.everything().wait()": 120,
    # The thread keeps the global variables, so that nothing drops the result.
    "import threading; kept = AsyncSharedClient(cluster).queue('q').push('x' * 300_000)\n"
    "threading.Thread(target=lambda: threading.Event().wait(), daemon=True).start()": 120,
    "stock.take('nails'); 1 / 0": 1,
    "try: stock.take('nails').wait()\nexcept KeyError: pass": 0,
    "stock.take('nails')\ntry: cluster.__exit__(None)\nexcept Exception: pass": 0,
}


@CLUSTERS
@pytest.mark.parametrize("end", ENDS)
def test_the_exit_code_shows_a_failure_that_no_call_has_raised(spawn, source, end):
    child = spawn(PRELUDE + end, source)
    errors = child.communicate(timeout=60)[1]
    assert child.returncode == ENDS[end], errors


@CLUSTERS
@pytest.mark.parametrize("end", ["", "with cluster: pass\ntime.sleep(0.5)"])
def test_a_daemon_thread_ends_without_a_traceback(spawn, source, end):
    program = """
import threading, time
started = threading.Event()
def watch():
    for changes in SharedClient(cluster).map("map").watch():
        started.set()
threading.Thread(target=watch, daemon=True).start()
started.wait()
"""
    child = spawn(PRELUDE + program + end, source)
    assert (child.communicate(timeout=60)[1], child.returncode) == ("", 0)


@pytest.mark.parametrize(
    ("method", "key", "problem"),
    [
        ("add", "1", "after Users.add, the state cannot be saved"),
        ("get", "1", "the query Users.get has changed the state"),
    ],
)
def test_a_method_that_spoils_the_state_is_logged_at_once(config, caplog, method, key, problem):
    with RaftNode(config, "a", Users) as node, contextlib.suppress(RuntimeError):
        getattr(Client(node), method)(key)
    assert problem in caplog.text


def test_the_checks_of_the_state_and_of_old_guards_become_rare(node, monkeypatch):
    from kontiki_raft import _native, _runtime

    saved, encode_state = [], _native.encode_state
    monkeypatch.setattr(_native, "encode_state", lambda *it: saved.append(1) or encode_state(*it))
    for _ in range(500):
        Client(node).add("nails")
    assert 1 < len(saved) < 20

    class Held:
        checks = 0

        def is_held(self):
            Held.checks += 1
            return True

    process = _runtime.Process()
    for _ in range(1000):
        process.keep(Held())
    assert Held.checks < 2000


@pytest.mark.parametrize("waits", [True, False])
def test_a_block_returns_a_job_whose_transaction_has_failed(cluster, waits):
    shared = AsyncSharedClient(cluster, timeout=10)
    queue = shared.queue("jobs")
    queue.push(1)

    async def main():
        async with await queue.take() as job:
            pending = shared.transaction().if_version(shared.map("m"), "k", 7).done(job).commit()
            if waits:
                with pytest.raises(Conflict):
                    await pending
        assert (await queue.take()).attempt == 2
        with pytest.raises(Conflict):
            await pending

    asyncio.run(main())


def test_a_request_id_refuses_a_second_command(node):
    stock = Client(node, request_id="order")
    assert [stock.add("nails"), stock.add("nails")] == [1, 1]
    for other, item in [(stock.add, "screws"), (Client(node, request_id="order").take, "nails")]:
        with pytest.raises(Refused, match="its request id belongs to another command"):
            other(item)
    assert stock.everything() == {"nails": 1}


def test_a_node_without_the_structures_names_the_remedy(config):
    with RaftNode(config, "a", Stock) as node:
        for cluster in [node, Remote(config)]:
            with pytest.raises(Refused, match="shared=True"):
                SharedClient(cluster).counter("visits").add()
