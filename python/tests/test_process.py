"""The interpreter is busy, is interrupted, exits or forks."""

import signal
import time

import pytest
from support import NAMES, Stock

from kontiki_raft import Client, Config, RaftNode, Remote, Request, Shared, SharedClient


# The second loop never releases the GIL, so its state machine would hang at the first tick.
@pytest.mark.parametrize(
    ("loop", "tick_ms"), [("while True: pass", 20), ("any(itertools.repeat(False))", 600_000)]
)
def test_an_endless_loop_causes_no_election(cluster_file, spawn, loop, tick_ms):
    program = """
        import itertools, logging, sys
        from kontiki_raft import Config, RaftNode
        from support import Stock
        logging.getLogger("kontiki").setLevel(logging.DEBUG)
        keys = {"inline_apply_ms": 5, "tick_ms": int(sys.argv[4]), "heartbeat_ms": 100}
        keys["election_timeout_ms"] = [1000, 1500]
        RaftNode(Config(sys.argv[1]).replace(**keys), sys.argv[2], Stock).start()
        input()
        print("busy")
        exec(sys.argv[3])
    """
    children = [spawn(program, cluster_file, name, loop, tick_ms) for name in NAMES]
    remote = Remote(Config(cluster_file).replace(request_timeout_ms=40_000))
    Client(remote, Stock).add("nails")
    before = max(status.term for status in remote.statuses().values())
    for child in children:
        print(file=child.stdin, flush=True)
        assert child.stdout.readline() == "busy\n"
    time.sleep(4)
    statuses = remote.statuses().values()
    assert {status.term for status in statuses} == {before}
    assert sorted(status.role for status in statuses) == ["follower", "follower", "leader"]


@pytest.mark.parametrize(
    "call",
    [
        "AsyncClient(node, timeout=600).everything().wait()",
        "Client(node, timeout=600).everything()",
    ],
)
def test_ctrl_c_interrupts_a_wait(cluster_file, spawn, call):
    program = f"""
        import sys
        from kontiki_raft import AsyncClient, Client, RaftNode
        from support import Stock
        with RaftNode(sys.argv[1], "node0", Stock) as node:
            print("waiting")
            {call}
    """
    child = spawn(program, cluster_file)
    assert child.stdout.readline() == "waiting\n"
    time.sleep(0.2)
    child.send_signal(signal.SIGINT)
    assert "KeyboardInterrupt" in child.communicate(timeout=30)[1]


def test_an_exit_under_load_without_stop_is_clean(spawn):
    program = """
        import contextlib, threading
        from kontiki_raft import AsyncClient, Client, Config, Error, RaftNode
        from support import NAMES, Stock
        config = Config.local(NAMES).replace(tick_ms=10, snapshot_every=50)
        nodes = [RaftNode(config, name, Stock) for name in NAMES]
        for node in nodes:
            node.start()
        def load(stock):
            while True:
                with contextlib.suppress(Error):
                    [stock.add("nails") for _ in range(50)][-1].wait()
        for node in nodes:
            threading.Thread(target=load, args=[AsyncClient(node)], daemon=True).start()
        threading.Thread(target=list, args=[config.events()], daemon=True).start()
        while Client(nodes[0]).add("nails") < 200:
            pass
    """
    for _ in range(5):
        for child in [spawn(program) for _ in range(4)]:
            errors = child.communicate(timeout=120)[1]
            assert child.returncode == 0 and "panic" not in errors, errors


def test_only_inherited_objects_raise_in_a_forked_child_and_the_parent_continues(spawn):
    program = """
        import asyncio, os, sys
        from kontiki_raft import AsyncClient, Client, Config, Forked, RaftNode, Remote, SharedClient
        from support import Stock
        config = Config.local(["a"])
        events = config.events()
        node = RaftNode(config, "a", Stock, shared=True)
        node.start()
        stock, remote = Client(node), Remote(config)
        lock = SharedClient(remote).lock("work")
        guard, pending = lock.acquire(), AsyncClient(node).add("nails")
        async def add(cluster):
            return await AsyncClient(cluster, Stock).add("nails")
        pending.wait()
        if os.fork() == 0:
            calls = [node.start, node.stop, node.check_committed_entry, pending.wait, remote.close]
            for call in [*calls, stock.everything, lock.owner, guard.release, events.__next__]:
                try:
                    print(call())
                except Forked:
                    pass
            with RaftNode(Config.local(["b"]), "b", Stock) as own:
                print(asyncio.run(add(own)), asyncio.run(add(Remote(config))))
            AsyncClient(Remote(config), Stock).add("nails")
            sys.exit()
        print(os.wait()[1], stock.add("nails"), lock.owner().token == guard.token)
    """
    output, errors = spawn(program).communicate(timeout=60)
    assert output == "1 2\n0 4 True\n", errors


def test_the_children_of_a_busy_parent_can_use_new_clients(spawn):
    program = """
        import multiprocessing, threading
        from kontiki_raft import AsyncSharedClient, Config, RaftNode, Remote, Shared, SharedClient
        config = Config.local(["a"])
        node = RaftNode(config, "a", Shared)
        node.start()
        def load(cluster):
            while True:
                with SharedClient(cluster).lock("load"):
                    AsyncSharedClient(cluster).counter("load").add()
        for cluster in [node, Remote(config)]:
            threading.Thread(target=load, args=[cluster], daemon=True).start()
        def child():
            AsyncSharedClient(Remote(config)).counter("children").add()
        for _ in range(30):
            process = multiprocessing.get_context("fork").Process(target=child)
            process.start()
            process.join()
        print(SharedClient(node).counter("children").get())
    """
    output, errors = spawn(program).communicate(timeout=120)
    assert output == "30\n", errors


MEMBER = """
    import sys
    from kontiki_raft import AsyncClient, AsyncSharedClient, RaftNode, Shared
    from support import Stock
    node = RaftNode(sys.argv[1], "node2", eval(sys.argv[2]))
    node.start()
    for number in range(int(sys.argv[4])):
        exec(sys.argv[3])
"""
SENDERS = {
    "Stock": "AsyncClient(node).add('nails')",
    "Shared": "AsyncSharedClient(node).counter('nails').add()",
    "None": "node.client_request(number + 1)",
}


@pytest.mark.parametrize("state", SENDERS)
def test_the_exit_waits_for_the_commands_of_a_node(cluster_file, spawn, state):
    machine = {"Stock": Stock, "Shared": Shared, "None": None}[state]
    with RaftNode(cluster_file, "node0", machine) as node, RaftNode(cluster_file, "node1", machine):
        errors = spawn(MEMBER, cluster_file, state, SENDERS[state], 100).communicate(timeout=60)[1]
        assert "given up" not in errors
        read = {
            "Stock": lambda: Client(node).add("nails", 0),
            "Shared": lambda: SharedClient(node).counter("nails").get(),
            "None": lambda: node.client_request(Request.query()).wait().value,
        }
        assert read[state]() == 100


@pytest.mark.parametrize("state", SENDERS)
def test_a_node_without_a_majority_fails_at_the_exit_if_it_has_commands(cluster_file, spawn, state):
    for count in [0, 1]:
        child = spawn(MEMBER, cluster_file, state, SENDERS[state], count)
        errors = child.communicate(timeout=60)[1]
        assert (child.returncode, errors.count("given up")) == (120 * count, count), errors


@pytest.mark.parametrize("main_imports_first", [False, True])
def test_a_subinterpreter_is_refused_with_the_remedy(spawn, main_imports_first):
    program = f"""
        import sys
        if {main_imports_first}:
            import kontiki_raft
        # Like those of mod_wsgi, this interpreter shares the GIL.
        if sys.version_info >= (3, 13):
            import _interpreters as interpreters
            other = interpreters.create("legacy")
        else:
            import _xxsubinterpreters as interpreters
            other = interpreters.create(isolated=False)
        interpreters.run_string(other, sys.argv[1])
        interpreters.destroy(other)
        from kontiki_raft import Client, Config, RaftNode
        from support import Stock
        node = RaftNode(Config.local(["a"]), "a", Stock)
        node.start()
        print(Client(node).add("nails"))
    """
    attempt = "try: import kontiki_raft\nexcept ImportError as error: print(error, flush=True)"
    child = spawn(program, attempt)
    output, errors = child.communicate(timeout=60)
    assert (child.returncode, errors, output.splitlines()[-1:]) == (0, "", ["1"])
    assert "subinterpreter" in output and "WSGIApplicationGroup %{GLOBAL}" in output
