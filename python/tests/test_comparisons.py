"""The nodes compare their states without any setting."""

import time

from support import NAMES, Workers, eventually

from kontiki_raft import Client, Config, Remote


def test_a_command_that_depends_on_the_order_of_a_set_is_found(cluster_file, spawn, monkeypatch):
    program = """
        import sys
        from kontiki_raft import Config, RaftNode
        from support import Workers
        RaftNode(Config(sys.argv[1]), sys.argv[2], Workers).start()
        input()
    """
    children = []
    for seed, name in enumerate(NAMES, 1):
        monkeypatch.setenv("PYTHONHASHSEED", str(seed))
        children.append(spawn(program, cluster_file, name))
    remote = Remote(Config(cluster_file).replace(request_timeout_ms=40_000))
    Client(remote, Workers).choose([f"worker{number}" for number in range(100)])
    end = time.monotonic() + 60
    while not all(it.details["different_states"] for it in remote.statuses().values()):
        assert time.monotonic() < end, "no comparison within a minute"
        time.sleep(0.5)
    # No state has a majority.
    eventually(lambda: {status.health for status in remote.statuses().values()} == {"diverged"})
    for child in children:
        assert "`apply` is not deterministic" in child.communicate("\n", timeout=40)[1]
