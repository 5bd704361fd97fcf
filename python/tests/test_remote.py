"""Remote clients: plain addresses, `wait_ready`, `close`, and pending commands at the exit."""

import asyncio
import gc
import json
import os
import signal
import time

import pytest
from delay import delayed
from support import eventually, free_ports

from kontiki_raft import (
    AsyncSharedClient,
    CloseError,
    Config,
    ConfigError,
    RaftNode,
    Remote,
    RequestError,
    Shared,
    SharedClient,
    Unavailable,
)

PRELUDE = """
import atexit, gc, multiprocessing, os, sys, threading, time
def connect():
    from kontiki_raft import Remote
    return Remote([sys.argv[1]])
def open_blocking():
    from kontiki_raft import SharedClient
    return SharedClient(connect(), lease=600)
def open_async():
    from kontiki_raft import AsyncSharedClient
    return AsyncSharedClient(connect(), lease=600)
def push(shared):
    for job in range(10):
        shared.queue("jobs").push(job)
"""


@pytest.fixture
def address():
    """An address at which no node runs yet."""
    return f"127.0.0.1:{free_ports(1)[0]}"


def node_at(address, **keys):
    config = {"nodes": {"a": address}, "data_dir": False, "tick_ms": 50, **keys}
    return RaftNode(config, "a", Shared)


@pytest.fixture
def shared(address):
    with node_at(address) as node:
        yield SharedClient(node)


@pytest.fixture
def run(address, spawn):
    """Runs a program with round trips of 20 ms. Returns its exit code and its standard error."""

    def run(program):
        child = spawn(PRELUDE + program, far)
        errors = child.communicate(timeout=60)[1]
        return child.returncode, errors

    with delayed(address, 0.01) as far:
        yield run


def test_addresses_replace_the_config_file(address, tmp_path):
    secret = tmp_path / "key"
    secret.touch(0o600)
    secret.write_text(os.urandom(32).hex())
    keys = {"secret_file": str(secret), "cluster": "orders"}
    with node_at(address, **keys), Remote(Config([address]).replace(**keys)) as remote:
        assert SharedClient(remote).counter("visits").add() == 1
        assert list(remote.statuses()) == ["a"]


@pytest.mark.parametrize(
    ("config", "cause"),
    [([], "empty"), (["a"], "port"), (("a:1", "a:1"), "twice"), ("a:1", "as a list")],
)
def test_invalid_addresses_are_explained(config, cause):
    with pytest.raises(ConfigError, match=cause):
        Remote(config)


def test_addresses_are_texts_and_do_not_suffice_for_a_node(address):
    with pytest.raises(TypeError, match="text such as"):
        Remote([("127.0.0.1", 1)])
    with pytest.raises(ConfigError, match="only addresses"):
        RaftNode([address], "a")


def test_wait_ready_ends_when_the_cluster_answers(address):
    async def start_while_waiting():
        async with Remote([address]) as remote:
            waiting = asyncio.ensure_future(remote.ready(60))
            await asyncio.sleep(0.05)
            assert not waiting.done()
            with node_at(address):
                await waiting
                remote.wait_ready(60)

    with pytest.raises(Unavailable, match=address):
        Remote([address]).wait_ready(1)
    asyncio.run(start_while_waiting())


@pytest.mark.parametrize("call", ["wait_ready", "close"])
def test_ctrl_c_interrupts_wait_ready_and_close(address, spawn, call):
    program = f"""
from kontiki_raft import Request
remote = connect()
remote.client_request(Request.command(1).within(600))
try:
    print("waiting")
    remote.{call}(600)
except KeyboardInterrupt:
    print("interrupted")
"""
    child = spawn(PRELUDE + program, address)
    assert child.stdout.readline() == "waiting\n"
    time.sleep(0.2)
    child.send_signal(signal.SIGINT)
    output, errors = child.communicate(timeout=30)
    assert output == "interrupted\n" and "1 not committed" in errors, errors


def test_the_end_of_a_with_block_waits_for_commands_and_refuses_new_ones(address, shared):
    with delayed(address, 0.01) as far, Remote([far]) as remote:
        queue = AsyncSharedClient(remote).queue("jobs")
        for job in range(10):
            queue.push(job)
    assert shared.queue("jobs").waiting() == 10
    with pytest.raises(RequestError) as raised:
        queue.push(10).wait()
    assert raised.value.kind == "stopped"
    remote.close()


def test_close_reports_what_remains(address):
    remote = Remote([address])
    for value in range(3):
        remote.client_request(value)
    with pytest.raises(RequestError, match="time in seconds"):
        remote.close(-1)
    with pytest.raises(CloseError, match=address) as raised:
        remote.close(timeout=1)
    assert (raised.value.failed, raised.value.unknown) == (3, 0)
    assert raised.value.reason in str(raised.value)
    remote.close()


def test_close_reports_a_job_that_was_too_long(address, shared):
    remote = Remote([address])
    remote.wait_ready(float("inf"))
    AsyncSharedClient(remote).queue("jobs").push("x" * 300_000)
    with pytest.raises(CloseError, match="1 not committed"):
        remote.close(float("inf"))
    assert remote.cluster_changes == 0


def test_a_failed_close_does_not_hide_the_exception_of_the_block(address, caplog):
    config = Config([address]).replace(request_timeout_ms=200)
    with pytest.raises(CloseError), Remote(config) as remote:
        remote.client_request(1)
    with pytest.raises(KeyError), Remote(config) as remote:
        remote.client_request(1)
        raise KeyError
    assert "1 not committed" in caplog.text


@pytest.mark.parametrize("hold", ["remote", "queue(remote)", "queue(remote).waiting()"])
def test_dropping_a_client_does_not_block_and_logs_what_it_gives_up(address, spawn, hold):
    program = f"""
from kontiki_raft import AsyncSharedClient
queue = lambda remote: AsyncSharedClient(remote).queue("jobs")
remote = connect()
remote.client_request(1)
last_user = {hold}
started_at = time.monotonic()
del remote, last_user
print(time.monotonic() - started_at)
input()
"""
    child = spawn(PRELUDE + program, address)
    assert float(child.stdout.readline()) < 2.5
    assert address in child.stderr.readline()
    assert "exit code 120" in child.communicate("\n", timeout=60)[1] and child.returncode == 120


@pytest.mark.skipif(not os.path.isdir("/proc/self/fd"), reason="counts descriptors in /proc")
def test_a_client_lives_as_long_as_its_last_user(address, shared):
    first = Remote([address])
    first.wait_ready(60)  # the node opens a descriptor for its first client
    gc.collect()
    before = len(os.listdir("/proc/self/fd"))
    for _ in range(20):
        with SharedClient(Remote([address])).lock("work").acquire() as guard:
            assert guard.is_held()
    eventually(lambda: len(os.listdir("/proc/self/fd")) <= before)


IN_A_CHILD = """
def work():
    global kept
    kept = open_async()
    {}
child = multiprocessing.get_context("fork").Process(target=work)
child.start()
child.join()
"""
LATER = "threading.Thread(target=lambda: (threading.main_thread().join(), push(kept))).start()"
DESTRUCTOR = """
class Last:
    def __del__(self):
        push(self.shared)
last = Last()
last.shared = open_async()
"""
ENDINGS = {
    "global": (0, "kept = open_async(); push(kept)"),
    "dropped": (0, "push(open_async())"),
    "cycle": (0, "kept = [open_async()]; kept.append(kept); push(kept[0]); del kept"),
    "exception": (1, "kept = open_async(); push(kept); sys.excepthook = print; 1 / 0"),
    "sys.exit": (7, "kept = open_async(); push(kept); sys.exit(7)"),
    "thread": (0, f"kept = open_async(); {LATER}"),
    "earlier handler": (0, "atexit.register(lambda: push(kept)); kept = open_async()"),
    "client of a handler": (0, "atexit.register(lambda: push(open_async())); connect()"),
    "later handler": (0, "kept = open_async(); atexit.register(push, kept)"),
    "destructor": (0, DESTRUCTOR),
    "daemon thread": (
        0,
        "kept = open_async(); idle = kept.queue('idle').take()\n"
        "threading.Thread(target=idle.wait, daemon=True).start(); push(kept)",
    ),
    "multiprocessing": (0, IN_A_CHILD.format("push(kept)")),
    "multiprocessing with a thread": (0, "import kontiki_raft" + IN_A_CHILD.format(LATER)),
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_jobs_that_nobody_waits_for_arrive_before_the_exit(shared, run, ending):
    code, program = ENDINGS[ending]
    assert run(program) == (code, "")
    assert shared.queue("jobs").waiting() == 10


def test_an_exit_while_daemon_threads_create_and_drop_clients_is_clean(shared, run):
    program = """
def load():
    while True:
        open_blocking().counter("visits").add()
        open_async().counter("visits").add()
open_blocking().counter("visits").get()
for _ in range(4):
    threading.Thread(target=load, daemon=True).start()
time.sleep(0.2)
"""
    for _ in range(3):
        assert run(program) == (0, "")


def test_the_exit_closes_a_client_before_it_stops_the_node(address, run, tmp_path):
    keys = json.dumps({"nodes": {"a": address}, "data_dir": str(tmp_path)})
    program = f"""
from kontiki_raft import RaftNode, Shared
RaftNode({keys}, "a", Shared).start()
kept = open_async()
push(kept)
"""
    assert run(program) == (0, "")
    with node_at(address, data_dir=str(tmp_path)) as node:
        assert SharedClient(node).queue("jobs").waiting() == 10


def test_the_exit_releases_jobs_but_no_lock_that_a_daemon_thread_has(shared, run):
    shared.queue("jobs").push(1)
    hold = "kept = open_blocking(); kept.lock('work').acquire()\n"
    assert run(hold + "job = kept.queue('jobs').take()") == (0, "")
    assert shared.lock("work").owner() is None
    assert shared.queue("jobs").waiting() == 1
    work = """
def work(guard):
    time.sleep(600)
guard = open_blocking().lock("work").acquire()
threading.Thread(target=work, args=[guard], daemon=True).start()
"""
    assert run(work) == (0, "")
    assert shared.lock("work").owner() is not None


def test_the_exit_warns_once_for_each_client_that_gives_up_and_waits_for_all_at_once(run):
    started_at = time.monotonic()
    code, errors = run("kept = [open_async() for _ in range(9)]; [*map(push, kept)]; kept.pop()")
    assert (code, errors.count("10 not committed"), len(errors.splitlines())) == (120, 9, 9), errors
    assert time.monotonic() - started_at < 20


def test_a_child_of_multiprocessing_fails_if_it_gives_up_jobs(run):
    code, errors = run(IN_A_CHILD.format("push(kept)") + "sys.exit(child.exitcode)")
    assert code == 120 and "10 not committed" in errors


def test_the_timeout_of_a_client_ends_a_write(address):
    with pytest.raises(Unavailable):
        SharedClient(Remote([address]), timeout=0.1).map("map").put("key", 1)


def test_a_forked_child_neither_waits_for_the_client_of_its_parent_nor_closes_it(address, spawn):
    program = """
from kontiki_raft import AsyncSharedClient, Config, Forked, Remote
kept, dropped = [Remote(Config([sys.argv[1]]).replace(request_timeout_ms=60_000)) for _ in "ab"]
push(AsyncSharedClient(kept))
if os.fork() == 0:
    del dropped
    try:
        kept.close()
    except Forked:
        sys.exit()
print(os.wait()[1])
kept.wait_ready(60)
"""
    child = spawn(PRELUDE + program, address)
    assert child.stdout.readline() == "0\n"
    with node_at(address) as node:
        assert "given up" not in child.communicate(timeout=60)[1]
        assert SharedClient(node).queue("jobs").waiting() == 10
