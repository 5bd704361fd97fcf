"""A new version of a class can be deployed, and taken back."""

import contextlib
import shutil
import sqlite3

import pytest
from support import NAMES, eventually

from kontiki_raft import Client, Config, RaftNode, Refused, Replicated, SharedClient, command, query


class Tickets(Replicated):
    def __init__(self):
        self.left = 100

    @command
    def sell(self, count):
        self.left -= min(count, self.left)

    @query
    def read(self):
        return vars(self)


class WithSales(Tickets):
    def __init__(self):
        super().__init__()
        self.sales = []

    def on_program_version(self, old, new):
        if old < 2 <= new:
            self.sales.append(100 - self.left)

    @command
    def sell(self, count):
        super().sell(count)
        if self.program_version >= 2:
            self.sales.append(count)

    @command(version=2)
    def refund(self):
        self.left += self.sales.pop()


class Appending(WithSales):
    @command
    def sell(self, count):
        Tickets.sell(self, count)
        self.sales.append(count)


class Ungated(WithSales):
    @command
    def refund(self):
        self.left += 1


class Renamed(Replicated):
    def __init__(self):
        self.available = 100

    @command
    def sell(self, count):
        self.available -= min(count, self.available)


class WithProperty(Tickets):
    @property
    def available(self):
        return self.left


class HalfMigrated(Tickets):
    def on_program_version(self, old, new):
        self.left = 0
        raise KeyError("price")


class WithNotes(Tickets):
    def __init__(self):
        super().__init__()
        self.notes = []


def sell_and_refund(client):
    client.sell(1)
    client.refund()


def test_the_rules_of_the_manual_pass_the_test_of_an_upgrade(replicated):
    replicated.upgrade(Tickets, WithSales, sell_and_refund)
    replicated.upgrade(Tickets, WithProperty, lambda it: it.sell(1))
    replicated.upgrade(WithNotes, WithSales, sell_and_refund)


def test_the_fixture_has_the_version_that_the_commands_need(replicated):
    client = replicated(WithSales)
    client.sell(3)
    assert client.read() == {"left": 97, "sales": [0, 3]}
    client.refund()
    with pytest.raises(Refused, match="needs program version 2"):
        replicated.at_version(1)(WithSales).refund()


def test_the_next_version_needs_no_earlier_migration_after_a_crash(tmp_path):
    class Emptying(Tickets):
        def __init__(self):
            super().__init__()
            self.notes = ["old"]

        def on_program_version(self, old, new):
            self.notes = []

    class Asking(Tickets):
        @query
        def version(self):
            return self.program_version

    config = Config.local(["a"]).replace(data_dir=tmp_path / "running", program_version=2)
    with RaftNode(config, "a", Emptying) as node:
        Client(node).sell(1)
        folder = tmp_path / "running" / "a"
        eventually(lambda: not any(folder.glob("snapshot-1-*")))
        shutil.copytree(tmp_path / "running", tmp_path / "crashed")
    for name in ["crashed", "running"]:
        config = config.replace(data_dir=tmp_path / name, program_version=3)
        with RaftNode(config, "a", Asking) as node:
            assert Client(node).version() == 2


@pytest.mark.parametrize(
    ("new", "commands", "problem"),
    [
        (Appending, lambda it: it.sell(1), "have different states after the command"),
        (HalfMigrated, lambda it: it.sell(1), "on_program_version has raised KeyError"),
        (Ungated, sell_and_refund, "version 1 cannot apply .*refund"),
        (Renamed, lambda it: it.sell(1), "does not set the attribute 'left'"),
        (Renamed, lambda it: it.sell(100), "does not set the attribute 'left'"),
    ],
)
def test_the_test_of_an_upgrade_finds_each_mistake(replicated, new, commands, problem):
    with pytest.raises(AssertionError, match=problem):
        replicated.upgrade(Tickets, new, commands)


@contextlib.contextmanager
def cluster(tmp_path):
    """Yields the nodes, and a function that restarts one of them with a class and a version."""
    config = Config.local(NAMES).replace(data_dir=tmp_path, request_timeout_ms=30_000)
    nodes = {}

    def install(name, state, version):
        if name in nodes:
            nodes.pop(name).stop()
        nodes[name] = RaftNode(config.replace(program_version=version), name, state)
        nodes[name].start()

    try:
        for name in NAMES:
            install(name, Tickets, 1)
        yield nodes, install
    finally:
        for node in nodes.values():
            node.stop()


def test_a_new_command_is_refused_until_the_version_has_risen(tmp_path):
    with cluster(tmp_path) as (nodes, install):
        Client(nodes["node0"]).sell(10)
        for name in NAMES:
            install(name, WithSales, 2)
            with pytest.raises(Refused, match="needs program version 2"):
                Client(nodes[name]).refund()
        first = nodes["node0"]
        eventually(lambda: first.check_committed_entry().details["program_version"] == 2)
        Client(first).sell(5)
        assert Client(first).read() == {"left": 85, "sales": [10, 5]}
        Client(first).refund()
        assert [Client(node).read()["left"] for node in nodes.values()] == [90] * 3


def test_the_cluster_serves_after_a_version_that_changes_an_old_command(tmp_path):
    with cluster(tmp_path) as (nodes, install):
        for name in NAMES:
            Client(nodes[name]).sell(1)
            install(name, Appending, 2)
        first = nodes["node0"]
        eventually(lambda: first.check_committed_entry().details["program_version"] == 2)
        states = [Client(node).read() for node in nodes.values()]
        assert states == [states[0]] * 3
        assert states[0]["left"] == 97


@pytest.mark.parametrize(("rows", "shared"), [(1000, False), (1, False), (1, True)])
def test_a_database_that_is_copied_in_after_a_trial_start_is_kept(tmp_path, rows, shared):
    class Rows(Replicated):
        def __init__(self):
            self.db = sqlite3.connect(tmp_path / "rows.db", check_same_thread=False)
            self.db.execute("CREATE TABLE IF NOT EXISTS t (a)")

        def snapshot(self):
            return "\n".join(self.db.iterdump()).encode()

        def restore(self, snapshot):
            self.db.executescript("DROP TABLE t;" + snapshot.decode())

        @command
        def add(self):
            with self.db:
                self.db.execute("INSERT INTO t VALUES ('trial')")

        @query
        def count(self):
            return self.db.execute("SELECT count(*) FROM t").fetchone()[0]

    config = Config.local(["a"]).replace(data_dir=tmp_path)
    kept = tmp_path / "a" / "obsolete-data"
    for count in range(3):
        with RaftNode(config, "a", Rows, shared=shared) as node:
            assert Client(node).count() == count
            Client(node).add()
            if shared:
                SharedClient(node).map("flags").put("count", count)
    assert not kept.exists()
    with contextlib.closing(sqlite3.connect(tmp_path / "rows.db")) as db, db:
        db.execute("DELETE FROM t")
        db.executemany("INSERT INTO t VALUES (?)", [(it,) for it in range(rows)])
    with RaftNode(config, "a", Rows, shared=shared) as node:
        Client(node).count()
    assert kept.read_text().count("INSERT") == rows
