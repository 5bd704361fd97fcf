"""No comparison and no error of an argument stops a cluster, and states that differ become one."""

import json
import shutil
import sqlite3
import time
from datetime import datetime, timezone
from zoneinfo import ZoneInfo

import pytest
from support import NAMES, Workers, eventually

from kontiki_raft import Client, Config, RaftNode, Remote, Replicated, Request, command, query


def test_a_command_that_depends_on_the_order_of_a_set_gets_one_result(
    cluster_file, spawn, monkeypatch
):
    program = """
        import sys
        from kontiki_raft import Client, Config, RaftNode
        from support import Workers
        node = RaftNode(Config(sys.argv[1]), sys.argv[2], Workers)
        node.start()
        input()
        print(Client(node).read())
        input()
    """
    children = []
    for seed, name in enumerate(NAMES, 1):
        monkeypatch.setenv("PYTHONHASHSEED", str(seed))
        children.append(spawn(program, cluster_file, name))
    remote = Remote(Config(cluster_file).replace(request_timeout_ms=40_000))
    Client(remote, Workers).choose([f"worker{number}" for number in range(100)])
    end = time.monotonic() + 60
    # No state has a majority.
    while sum(it.details["repairs"] for it in remote.statuses().values()) < 2:
        assert time.monotonic() < end, "no repair within a minute"
        time.sleep(0.5)
    for child in children:
        print(file=child.stdin, flush=True)
    [answer] = {child.stdout.readline() for child in children}
    assert answer.startswith("worker")


class Prices(Replicated):
    def __init__(self):
        self.cache = {}

    @query
    def price(self, item):
        return self.cache.setdefault(item, len(item))


def test_a_query_that_keeps_its_result_fails_and_changes_nothing(start):
    nodes = start(Prices)
    for _ in range(5):
        with pytest.raises(RuntimeError, match=r"Prices\.price has changed the state"):
            Client(nodes[0]).price("nails")

    def compare():
        result = nodes[0].client_request(Request.compare_states()).wait().value
        assert result["different"] == []
        return result["equal"] == NAMES

    eventually(compare)


class Calendar(Replicated):
    def __init__(self):
        self.count = 0

    @command
    def add(self):
        self.count += 1
        return self.count

    @command
    def at(self, seconds):
        try:
            datetime.fromtimestamp(seconds, timezone.utc)
        except OSError:
            raise ValueError("no valid time") from None

    @command
    def in_zone(self, name):
        ZoneInfo(name)

    @command
    def parse(self, text):
        json.loads(text)

    @command
    def update(self):
        database = sqlite3.connect(":memory:")
        database.executescript("CREATE TABLE t (a); INSERT INTO t VALUES (1), (2), (3)")
        rows = database.execute("UPDATE t SET a = a + 1 RETURNING a")
        database.commit()
        rows.close()


BAD_CALLS = [
    (lambda it: it.at(1_700_000_000 * 10**9), ValueError),
    (lambda it: it.in_zone("Europe/Berln"), KeyError),
    (lambda it: it.parse("[" * 1_000_000), RecursionError),
    (lambda it: it.update(), sqlite3.OperationalError),
]


@pytest.mark.parametrize("names", [NAMES[:1], NAMES])
def test_an_error_on_all_nodes_reaches_the_caller_also_after_a_restart(tmp_path, names):
    config = Config.local(names).replace(data_dir=tmp_path, request_timeout_ms=40_000)
    nodes = [RaftNode(config, name, Calendar) for name in names]
    try:
        for count in (1, 2):
            for node in nodes:
                node.start()
            for call, error in BAD_CALLS:
                with pytest.raises(error):
                    call(Client(nodes[-1]))
            assert Client(nodes[0]).add() == count
            assert all(node.check_committed_entry().health != "failed" for node in nodes)
            for node in nodes:
                node.stop()
    finally:
        for node in nodes:
            node.stop()


def test_a_voter_that_has_missed_an_error_passes_it(tmp_path):
    config = Config.local(NAMES).replace(data_dir=tmp_path, request_timeout_ms=40_000)
    with RaftNode(config, "node0", Calendar) as first, RaftNode(config, "node1", Calendar):
        with RaftNode(config, "node2", Calendar) as late:
            Client(late).add()
        call, error = BAD_CALLS[0]
        with pytest.raises(error):
            call(Client(first))
        with RaftNode(config, "node2", Calendar) as late:
            assert Client(late).add() == 2


HOSTS = """
    import pathlib, sys
    from kontiki_raft import Client, Config, RaftNode, Replicated, command, query

    folder, name = pathlib.Path(sys.argv[1]).parent, sys.argv[2]

    class Archive(Replicated):
        def __init__(self):
            self.items = []
            # No snapshot follows a comparison of such a state, so a start applies all commands.
            self.ballast = "x" * 2**20

        @command
        def add(self, item):
            (folder / f"volume-{name}" / "last").write_text(item)
            self.items.append(item)

        @command
        def load(self, path):
            open(path).close()

        @query
        def read(self):
            return self.items

    config = Config(sys.argv[1]).replace(data_dir=folder / "data", request_timeout_ms=30_000)
    node = RaftNode(config, name, Archive)
    node.start()
    client = Client(node)
    for line in sys.stdin:
        try:
            print(eval(line))
        except Exception as error:
            print(type(error).__name__, repr(str(error)))
"""


class Hosts:
    """Three processes, each with a volume that its commands need."""

    def __init__(self, cluster_file, spawn):
        self.start_one = lambda name: spawn(HOSTS, cluster_file, name)
        self.volumes = {name: cluster_file.parent / f"volume-{name}" for name in NAMES}
        for volume in self.volumes.values():
            volume.mkdir()
        self.children = {}
        self.start(NAMES)

    def start(self, names):
        self.children |= {name: self.start_one(name) for name in names}

    def kill(self):
        for child in self.children.values():
            child.kill()
            child.wait()

    def ask(self, name, expression):
        print(expression, file=self.children[name].stdin, flush=True)
        return self.children[name].stdout.readline().strip()

    def health(self, name):
        return self.ask(name, "node.check_committed_entry().health")


def test_an_error_only_after_a_crash_loses_no_acknowledged_command(cluster_file, spawn):
    hosts = Hosts(cluster_file, spawn)
    for name in NAMES:
        assert hosts.ask(name, "client.add(name)") == "None"
    assert hosts.ask(NAMES[0], "client.load('/missing')").startswith("FileNotFoundError")
    assert hosts.ask(NAMES[0], "client.load('/dev/null')") == "None"
    assert {hosts.ask(name, "client.read()") for name in NAMES} == {str(NAMES)}
    hosts.kill()
    for name in NAMES[:2]:
        shutil.rmtree(hosts.volumes[name])
    hosts.start(NAMES[:2])
    failed = eventually(lambda: [name for name in NAMES[:2] if hosts.health(name) == "failed"])
    assert "without this error before" in hosts.ask(failed[0], "client.read()")

    hosts.kill()
    for name in NAMES[:2]:
        hosts.volumes[name].mkdir()
    hosts.start(NAMES)
    assert {hosts.ask(name, "client.read()") for name in NAMES} == {str(NAMES)}


def test_errors_of_arguments_stop_no_node_after_a_crash(cluster_file, spawn):
    hosts = Hosts(cluster_file, spawn)
    for count in range(1, 3):
        for name in NAMES[:2]:
            assert hosts.ask(name, "client.load('/missing')").startswith("FileNotFoundError")
            assert hosts.ask(name, "client.add('')") == "None"
        hosts.kill()
        hosts.start(NAMES)
        assert {hosts.ask(name, "len(client.read())") for name in NAMES} == {str(2 * count)}


def test_a_majority_with_an_error_takes_the_state_of_the_voter_without_it(cluster_file, spawn):
    hosts = Hosts(cluster_file, spawn)
    for name in NAMES:
        assert hosts.ask(name, "client.read()") == "[]"
    for name in NAMES[:2]:
        shutil.rmtree(hosts.volumes[name])
    assert hosts.ask(NAMES[2], "client.add('a')") == "None"
    assert {hosts.ask(name, "client.read()") for name in NAMES} == {"['a']"}
