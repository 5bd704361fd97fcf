"""Habits of other libraries, and results that nobody reads."""

import contextlib
import warnings
from concurrent.futures import ThreadPoolExecutor

import pytest
from support import Stock, Users, eventually

from kontiki_raft import (
    Client,
    CloseError,
    Config,
    Conflict,
    Lost,
    RaftNode,
    Refused,
    Remote,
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
    with pytest.raises(Lost), ThreadPoolExecutor() as pool:
        pool.submit(first.release).result()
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
def test_a_claim_that_nobody_waits_for_warns_and_ends(cluster, claim):
    shared = SharedClient(cluster)
    with pytest.warns(RuntimeWarning, match="nobody has waited for .* 'work'") as caught:
        claim(shared)
    assert caught[0].filename == __file__
    eventually(lambda: shared.list().wait() == [])


def test_a_pending_is_true_and_warns_only_if_nobody_waits_for_this_condition(node):
    shared = SharedClient(node)
    with warnings.catch_warnings(record=True) as caught, shared.lock("work") as guard:
        warnings.simplefilter("always")
        waiting, writing = shared.lock("work").acquire(), shared.map("m").remove("k")
        assert waiting and writing
        guard.release()
        waiting.wait(), writing.wait()
        del waiting, writing
    assert caught == []
    with pytest.warns(RuntimeWarning, match="used as a condition"):
        bool(shared.map("m").compare_and_set("k", 7, 1))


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
        with pytest.raises(TypeError, match="Timer.add has no parameter 'sync'.*wait"):
            Client(node).add("nails", sync=True)
        assert Client(node).set(timeout=5).wait() == 5


PRELUDE = """
import sys
from kontiki_raft import Client, Config, RaftNode, Remote, SharedClient
from support import Stock
config = Config.local(["a"])
node = RaftNode(config, "a", Stock, shared=True)
node.start()
cluster = eval(sys.argv[1])
stock = Client(cluster, Stock)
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
SharedClient(cluster).queue("jobs").push("x" * 300_000)
input()
"""
    lines = spawn(PRELUDE + program, source).stderr
    assert 'it has raised KeyError with the arguments ["nails"]' in lines.readline()
    assert "nobody waits for the call push" in lines.readline()


def test_close_counts_a_failure_that_was_logged_earlier(config, node, caplog):
    remote = Remote(config)
    Client(remote, Stock).add()
    eventually(lambda: "needs the argument" in caplog.text)
    with pytest.raises(CloseError, match="needs the argument") as raised:
        remote.close()
    assert (raised.value.failed, raised.value.unknown) == (1, 0)


@CLUSTERS
def test_the_exit_reports_an_exception_that_nobody_has_read(spawn, source):
    errors = spawn(PRELUDE + "stock.take('nails')", source).communicate(timeout=60)[1]
    assert "the call take, which has failed" in errors


@pytest.mark.parametrize(
    ("method", "key", "problem"),
    [
        ("add", 1, "after Users.add, the state cannot be saved"),
        ("get", "1", "the query Users.get has changed the state"),
    ],
)
def test_a_method_that_spoils_the_state_is_logged_at_once(config, caplog, method, key, problem):
    with RaftNode(config, "a", Users) as node:
        getattr(Client(node), method)(key).wait()
    assert problem in caplog.text


def test_the_checks_of_the_state_and_of_old_guards_become_rare(node, monkeypatch):
    from kontiki_raft import _native, _runtime

    saved, encode_state = [], _native.encode_state
    monkeypatch.setattr(_native, "encode_state", lambda *it: saved.append(1) or encode_state(*it))
    for _ in range(500):
        Client(node).add("nails").wait()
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
    shared = SharedClient(cluster, timeout=10)
    queue = shared.queue("jobs")
    queue.push(1)
    with queue.take().wait() as job, contextlib.suppress(Conflict):
        pending = shared.transaction().if_version(shared.map("m"), "k", 7).done(job).commit()
        if waits:
            pending.wait()
    assert queue.take().wait().attempt == 2


def test_a_request_id_warns_of_a_second_command(node):
    stock = Client(node, request_id="order")
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert [stock.add("nails").wait(), stock.add("nails").wait()] == [1, 1]
        stock.everything().wait()
    with pytest.warns(RuntimeWarning, match="'order' is for one command"):
        stock.add("screws").wait()


def test_a_node_without_the_structures_names_the_remedy(config):
    with RaftNode(config, "a", Stock) as node:
        for cluster in [node, Remote(config)]:
            with pytest.raises(Refused, match="shared=True"):
                SharedClient(cluster).counter("visits").add().wait()
