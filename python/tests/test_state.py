"""The state of a class is a snapshot of its cluster, plus the commands after it."""

import contextlib
import errno
import json
import os
import sqlite3
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from support import NAMES, described, eventually, free_ports

from kontiki_raft import (
    AsyncClient,
    Client,
    Config,
    Error,
    RaftNode,
    Remote,
    Replicated,
    Request,
    RequestError,
    command,
    query,
)
from kontiki_raft._driver import Driver


def failure_of(node: RaftNode) -> str:
    eventually(lambda: node.check_committed_entry().health == "failed")
    return str(node.check_committed_entry().details["health"]["reason"])


def compare(node: RaftNode) -> list[str]:
    """Returns the members whose states differ."""

    def complete() -> Any:
        result = node.client_request(Request.compare_states()).wait().value
        return None if result["unchecked"] else result

    return list(eventually(complete)["different"])


def fill_disk() -> None:
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


class Counter(Replicated):
    def __init__(self) -> None:
        self.count = 0

    def write(self) -> object:
        """Stands for the access to a file or a database."""
        return None

    @command
    def add(self, amount: int) -> None:
        self.write()
        self.count += amount

    @query
    def read(self) -> int:
        return self.count


def counter_with(write: Callable[[], object]) -> type[Counter]:
    return type("Counter", (Counter,), {"write": staticmethod(write)})


def test_a_full_disk_stops_only_its_node(tmp_path: Path) -> None:
    config = Config.local(NAMES).replace(data_dir=tmp_path)
    with RaftNode(config, "node0", Counter) as first, RaftNode(config, "node1", Counter):
        with RaftNode(config, "node2", counter_with(fill_disk)) as full:
            Client(full).read()
            Client(first).add(100)
            assert os.strerror(errno.ENOSPC) in failure_of(full)
        with RaftNode(config, "node2", Counter) as repaired:
            assert Client(repaired).read() == 100


def run_sql(script: str) -> None:
    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        database.executescript(f"CREATE TABLE t (a UNIQUE); {script}")


def translate(write: Callable[[], object]) -> None:
    try:
        write()
    except Exception:
        raise ValueError("cannot write") from None


def throw(error: BaseException, cause: BaseException | None = None) -> None:
    raise error from cause


def raise_in_circle() -> None:
    first, second = ValueError(), ValueError()
    second.__cause__ = first
    raise first from second


ADD = '["add", [1], {}]'


@pytest.mark.parametrize(
    "write",
    [
        lambda: open(os.devnull + "/missing"),  # noqa: SIM115
        lambda: run_sql("PRAGMA max_page_count = 3; INSERT INTO t VALUES (zeroblob(99999))"),
        lambda: run_sql("PRAGMA query_only = 1; INSERT INTO t VALUES (1)"),
        lambda: sqlite3.connect(os.devnull + "/missing"),
        lambda: translate(fill_disk),
        lambda: throw(ValueError(), MemoryError()),
        lambda: throw(RecursionError()),
    ],
)
def test_an_error_of_the_system_is_doubted_in_commands_and_hooks(write):
    class Reading(counter_with(write)):
        @query
        def load(self) -> None:
            self.write()

    driver = Driver(Reading)
    reply, doubt = driver.apply(ADD, 1, 1)
    assert len(json.loads(reply)) == 4
    assert "Error: " in doubt.error
    assert driver.notify("write") == doubt
    assert len(json.loads(driver.answer('["load", [], {}]'))) == 4, "a query changes nothing"


@pytest.mark.parametrize(
    "write",
    [
        lambda: throw(FileNotFoundError("x")),
        lambda: throw(TimeoutError()),
        lambda: throw(PermissionError("ann", "is no admin")),
        lambda: run_sql("INSERT INTO t VALUES (1), (1)"),
        raise_in_circle,
    ],
)
def test_an_exception_of_the_program_is_a_reply(write: Callable[[], object]) -> None:
    assert len(json.loads(Driver(counter_with(write)).apply(ADD, 1, 1))) == 4


def with_attributes(**attributes: object) -> Callable[[], Counter]:
    def create() -> Counter:
        state = Counter()
        vars(state).update(attributes)
        return state

    return create


def test_only_errors_that_stop_old_nodes_are_doubted_beside_them():
    def stops_old_nodes(write):
        return Driver(counter_with(write)).apply(ADD, 1, 1)[1].stops_old_nodes

    assert stops_old_nodes(fill_disk)
    assert stops_old_nodes(lambda: throw(RecursionError()))
    assert not stops_old_nodes(lambda: throw(ValueError(), RecursionError()))
    assert not stops_old_nodes(lambda: throw(sqlite3.OperationalError("database table is locked")))


def test_each_call_of_a_command_has_the_same_depth():
    depths = set()
    driver = Driver(counter_with(lambda: depths.add(len(traceback.extract_stack()))))
    for index in range(1, 1_100):
        driver.apply(ADD, index, 1)
    assert len(depths) == 1


def test_a_digest_ignores_empty_attributes_and_the_order_of_keys() -> None:
    def digest(**attributes: object) -> int | None:
        return Driver(with_attributes(**attributes)).digest(lambda: False)

    assert digest(a=None, b=False, c=0.0, d="", e=[], f={}, g=(), h=set()) == digest()
    assert digest(a=1, b={"x": 1, "y": 2}) == digest(b={"y": 2, "x": 1}, a=1)
    assert digest(a={1: 0, 2: 0}) == digest(a={2: 0, 1: 0})
    values = [None, 1, "1", [0], [1, 2], [2, 1], {"x": 0}, {"y": 0}, {0: 0}, {"0": 0}]
    values += [(1, 2), (2, 1), {1, 2}, frozenset([1, 2]), {"(set)": [1, 2]}]
    assert len({digest(a=value) for value in values}) == len(values)


def test_a_state_that_cannot_be_saved_has_no_digest() -> None:
    driver = Driver(Counter)
    driver.notify("__setattr__", "count", range(1))
    with pytest.raises(TypeError, match="count"):
        driver.digest(lambda: False)


def test_the_default_digest_ends_at_its_limit() -> None:
    driver = Driver(with_attributes(rows=["x" * 1000] * 1000))
    with pytest.raises(TypeError, match="too large"):
        driver.digest(lambda: True)


def test_an_exception_in_digest_leaves_the_node_unchecked() -> None:
    class Broken(Counter):
        def digest(self) -> int:
            return 1 // (1 - self.count)

    with RaftNode(Config.local(["a"]).replace(compare_every_ms=100), "a", Broken) as node:
        Client(node).add(1)
        reason = eventually(lambda: node.check_committed_entry().details["unchecked_reason"])
        assert "ZeroDivisionError" in reason
        assert Client(node).read() == 1


def test_a_class_with_its_own_snapshot_has_only_its_own_digest() -> None:
    def digest(**methods: object) -> int | None:
        return Driver(type("Own", (Counter,), {"snapshot": lambda self: b"", **methods})).digest(
            lambda: False
        )

    assert digest() is None
    assert digest(digest=query(lambda self: 1)) is None
    results = [-1, 1, 2**64 + 1, b"a", b"b"]
    assert len({digest(digest=lambda self, it=it: it) for it in results} - {None}) == len(results)
    with pytest.raises(TypeError, match="must return an int or bytes"):
        digest(digest=lambda self: "text")


class Shop(Replicated):
    def __init__(self) -> None:
        self.orders = []

    @command
    def order(self, item: str) -> None:
        self.orders.append(item)
        self.newest = item

    @query
    def all(self) -> dict[str, object]:
        return vars(self)


class WithNotes(Shop):
    def __init__(self) -> None:
        self.notes = {}
        super().__init__()


class Renamed(Shop):
    def __init__(self) -> None:
        self.sales = []

    @command
    def order(self, item: str) -> None:
        self.sales.append(item)


class Migrated(Renamed):
    def restore(self, snapshot: bytes) -> None:
        super().restore(snapshot)
        if "orders" in vars(self):
            self.sales = vars(self).pop("orders")


def test_a_renamed_attribute_stops_the_node_until_restore_moves_it(tmp_path: Path) -> None:
    config = Config.local(["a"]).replace(data_dir=tmp_path, snapshot_every=5)
    with RaftNode(config, "a", Shop) as node:
        for _ in range(20):
            Client(node).order("secret")
        eventually(lambda: any(tmp_path.glob("a/*snap*")))
    del node
    try:
        with RaftNode(config, "a", Renamed) as node:
            reason = failure_of(node)
        del node
    except Error as error:
        reason = str(error)
    assert "attribute 'orders'" in reason and "secret" not in reason
    with RaftNode(config, "a", Migrated) as node:
        assert Client(node).all() == {"sales": ["secret"] * 20, "newest": "secret"}


def test_the_states_stay_equal_while_an_attribute_is_added_and_removed(tmp_path: Path) -> None:
    config = Config.local(NAMES).replace(data_dir=tmp_path, snapshot_every=5)
    with contextlib.ExitStack() as stack:
        nodes = {name: stack.enter_context(RaftNode(config, name, Shop)) for name in NAMES}
        for version in [WithNotes, Shop]:
            for name in NAMES:
                for _ in range(10):
                    Client(nodes[name]).order("nails")
                nodes[name].stop()
                nodes[name] = stack.enter_context(RaftNode(config, name, version))
                assert compare(nodes[name]) == []
        assert len(Client(nodes["node0"]).all()["orders"]) == 60


def test_the_release_and_this_version_read_the_snapshots_of_each_other() -> None:
    driver = Driver(Shop)
    driver.restore(b'{"newest":"a","(deleted)":["orders"]}')
    assert json.loads(driver.answer('["all", [], {}]')) == [{"newest": "a"}]
    # The release does this, so any further key would become an attribute there.
    state = json.loads(driver.snapshot())
    deleted = state.pop("(deleted)")
    assert state == {"newest": "a"} and "orders" in deleted and "newest" not in deleted


def test_the_initial_state_reaches_an_added_node(tmp_path: Path) -> None:
    class Users(Replicated):
        def __init__(self, count: int = 0) -> None:
            self.users = [f"user{number}" for number in range(count)]

        @command
        def add(self, name: str) -> None:
            self.users.append(name)

        @query
        def count(self) -> int:
            return len(self.users)

    a, b = (f"127.0.0.1:{port}" for port in free_ports(2))
    config = Config({"nodes": {"a": a}}).replace(data_dir=tmp_path)
    with RaftNode(config, "a", lambda: Users(1000)) as first:
        Client(first, Users).add("ann")
        with RaftNode(config.replace(nodes={"a": a, "b": b}), "b", Users) as added:
            first.client_request(Request.add_member("b", b)).wait()
            assert Client(added).count() == 1001


class Ledger(Replicated):
    """Keeps its data in SQLite."""

    def __init__(self, path: Path | str) -> None:
        self.database = sqlite3.connect(path, check_same_thread=False)
        self.database.execute("CREATE TABLE IF NOT EXISTS payments (amount)")

    @command
    def pay(self, amount: int) -> None:
        with self.database:
            self.database.execute("INSERT INTO payments VALUES (?)", [amount])

    @query
    def total(self) -> int:
        return sum(amount for [amount] in json.loads(self.snapshot()))

    def snapshot(self) -> bytes:
        rows = self.database.execute("SELECT amount FROM payments ORDER BY rowid")
        return json.dumps(rows.fetchall()).encode()

    def restore(self, snapshot: bytes) -> None:
        with self.database:
            self.database.execute("DELETE FROM payments")
            self.database.executemany("INSERT INTO payments VALUES (?)", json.loads(snapshot))


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_restart_applies_no_command_twice_to_a_database(
    tmp_path: Path, spawn: Callable[..., Any], is_killed: bool
) -> None:
    program = """
        import sys
        from kontiki_raft import Client, RaftNode
        from test_state import Ledger
        with RaftNode(sys.argv[1], sys.argv[2], lambda: Ledger(sys.argv[3])) as node:
            for _ in sys.stdin:
                print(Client(node, Ledger).total())
    """
    config = tmp_path / "cluster.json"
    nodes = {name: f"127.0.0.1:{port}" for name, port in zip(NAMES, free_ports(3), strict=True)}
    keys = {"nodes": nodes, "data_dir": str(tmp_path / "logs"), "request_timeout_ms": 40_000}
    config.write_text(json.dumps(keys))

    def run(name: str) -> Any:
        return spawn(program, config, name, tmp_path / f"{name}.db")

    def total_of(child: Any) -> int:
        print(file=child.stdin, flush=True)
        return int(child.stdout.readline() or pytest.fail(child.stderr.read()))

    children = {name: run(name) for name in NAMES}
    with Remote(config) as remote:
        for _ in range(10):
            Client(remote, Ledger).pay(10)
    for name in NAMES:
        assert total_of(children[name]) == 100
        if is_killed:
            children[name].kill()
        children[name].communicate(timeout=40)
        children[name] = run(name)
        assert total_of(children[name]) == 100


def test_a_raised_limit_does_not_change_an_earlier_refusal(tmp_path: Path) -> None:
    class Account(Counter):
        limit = 100

        @command
        def withdraw(self, amount: int) -> None:
            if amount > self.limit:
                raise ValueError("above the limit")
            self.count -= amount

    class Generous(Account):
        limit = 1000

    config = Config.local(["a"]).replace(data_dir=tmp_path)
    with RaftNode(config, "a", Account) as node:
        Client(node).add(1000)
        Client(node).withdraw(50)
        with pytest.raises(ValueError, match="above the limit"):
            Client(node).withdraw(500)
    with RaftNode(config, "a", Generous) as node:
        assert Client(node).read() == 950


def test_a_node_that_differs_repairs_itself() -> None:
    class Wrong(Counter):
        def write(self) -> None:
            self.count += os.getpid()

    config = Config.local(NAMES).replace(compare_every_ms=100)
    with contextlib.ExitStack() as stack:
        versions = zip(NAMES, [Counter, Counter, Wrong], strict=True)
        first, _, wrong = (stack.enter_context(RaftNode(config, *it)) for it in versions)
        Client(first).add(1)
        eventually(lambda: wrong.check_committed_entry().details["repairs"])
        assert Client(wrong).read() == 1
        first.client_request(Request.repair_from("node2")).wait()
        eventually(lambda: first.check_committed_entry().details["repairs"])


def test_a_batch_is_committed_before_its_replies_and_a_failed_commit_stops_the_node(tmp_path):
    class Rows(Replicated):
        def __init__(self):
            self.db = sqlite3.connect(tmp_path / "rows", check_same_thread=False)
            self.db.execute("create table if not exists rows (value)")

        @command
        def insert(self, value):
            self.db.execute("insert into rows values (?)", [value])

        def end_batch(self, index):
            if self.db.execute("select 1 from rows where value < 0").fetchone():
                raise ValueError("a negative row")
            self.db.commit()

        def snapshot(self):
            return json.dumps(self.db.execute("select value from rows").fetchall()).encode()

        def restore(self, snapshot):
            self.db.execute("delete from rows")
            self.db.executemany("insert into rows values (?)", json.loads(snapshot))

    with RaftNode(Config.local(["a"]), "a", Rows) as node:
        rows = Client(node)
        [AsyncClient(node).insert(value) for value in range(500)][-1].wait()
        with contextlib.closing(sqlite3.connect(tmp_path / "rows")) as other:
            assert other.execute("select count(*) from rows").fetchone() == (500,)
        with pytest.raises(RequestError):
            rows.insert(-1)
        with pytest.raises(RequestError, match="a negative row"):
            rows.insert(1)


def rich_values():
    return {
        "by_id": {5: "five", "5": "text", -1: {2: [(), set()]}, None: 0, 1.5: 0, False: 0},
        "by_pair": {(1, ("a", 2)): {frozenset("abcdefgh"), frozenset(), (1, 2)}},
        "names": {f"name{number}" for number in range(50)},
        "nested": ([{"a": (1,)}], frozenset([(frozenset([1]),)])),
        "lookalikes": [{"(set)": [1]}, {"(tuple)": {"(dict)": []}}, {"(set)": [1], "b": 2}],
    }


class Rich(Replicated):
    def __init__(self):
        self.initial = {1: ({2},)}

    @command
    def fill(self):
        vars(self).update(rich_values() | vars(self))

    @query
    def describe(self):
        return described(vars(self))


FILLED = described(vars(Rich()) | rich_values())


def test_keys_tuples_and_sets_survive_a_restart_and_reach_a_new_member(tmp_path):
    class Restored(Rich):
        @command
        def fill(self):
            """A replay of the log must not hide a wrong snapshot."""

    a, b = (f"127.0.0.1:{port}" for port in free_ports(2))
    config = Config({"nodes": {"a": a}}).replace(data_dir=tmp_path)
    with RaftNode(config, "a", Rich) as node:
        Client(node).fill()
    with RaftNode(config, "a", Restored) as node:
        assert Client(node).describe() == FILLED
        with RaftNode(config.replace(nodes={"a": a, "b": b}), "b", Restored) as added:
            node.client_request(Request.add_member("b", b)).wait()
            assert Client(added).describe() == FILLED
            assert compare(node) == []


def test_the_fixture_accepts_keys_tuples_and_sets(replicated):
    rich = replicated(Rich)
    rich.fill()
    rich.fill()  # changes nothing, but compares a restored state with the others
    assert rich.describe() == FILLED


def test_the_hash_seed_changes_neither_the_digest_nor_the_snapshot(spawn, monkeypatch):
    program = """
        from test_state import Driver, rich_values, with_attributes
        driver = Driver(with_attributes(**rich_values()))
        print(rich_values()["names"], driver.digest(lambda: False), driver.snapshot(), sep="\\n")
    """
    results = []
    for seed in "12":
        monkeypatch.setenv("PYTHONHASHSEED", seed)
        results.append(spawn(program).communicate(timeout=60)[0].splitlines())
    (first_order, *first), (second_order, *second) = results
    assert first_order != second_order
    assert first == second and first[0].isdigit()


def test_a_state_of_json_types_has_a_snapshot_of_plain_json():
    state = with_attributes(b={"y": [1.5, None], "(set)": True}, a="x")()
    assert state.snapshot() == b'{"count":0,"b":{"y":[1.5,null],"(set)":true},"a":"x"}'
    # Version 0.2.0 has written such a dict as it is.
    state.restore(b'{"a":{"(set)":[1]}}')
    assert vars(state) == {"a": {"(set)": [1]}}
