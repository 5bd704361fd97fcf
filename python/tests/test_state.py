"""The state of a class is a snapshot of its cluster, plus the commands after it."""

import contextlib
import errno
import json
import os
import sqlite3
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from support import NAMES, eventually

from kontiki_raft import (
    Client,
    Config,
    Error,
    Fatal,
    RaftNode,
    Replicated,
    Request,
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
            Client(full).read().wait()
            Client(first).add(100).wait()
            assert os.strerror(errno.ENOSPC) in failure_of(full)
        with RaftNode(config, "node2", Counter) as repaired:
            assert Client(repaired).read().wait() == 100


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
    ],
)
def test_an_error_of_the_system_is_fatal_in_commands_and_hooks(write: Callable[[], object]) -> None:
    class Reading(counter_with(write)):
        @query
        def load(self) -> None:
            self.write()

    driver = Driver(Reading)
    with pytest.raises(Fatal):
        driver.apply(ADD, 1, 1)
    with pytest.raises(Fatal):
        driver.notify("write")
    assert len(json.loads(driver.answer('["load", [], {}]'))) == 4, "a query changes nothing"


@pytest.mark.parametrize(
    "write",
    [
        lambda: throw(FileNotFoundError("x")),
        lambda: throw(TimeoutError()),
        lambda: throw(PermissionError("ann", "is no admin")),
        lambda: throw(sqlite3.OperationalError("own")),
        lambda: run_sql("INSERT INTO t VALUES (1), (1)"),
        lambda: translate(lambda: run_sql("SELECT * FROM missing")),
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


def test_a_digest_ignores_empty_attributes_and_the_order_of_keys() -> None:
    def digest(**attributes: object) -> int | None:
        return Driver(with_attributes(**attributes)).digest()

    assert digest(a=None, b=False, c=0.0, d="", e=[], f={}) == digest()
    assert digest(a=1, b={"x": 1, "y": 2}) == digest(b={"y": 2, "x": 1}, a=1)
    values = [None, 1, "1", [0], [1, 2], [2, 1], {"x": 0}, {"y": 0}]
    assert len({digest(a=value) for value in values}) == len(values)


def test_a_class_with_its_own_snapshot_has_only_its_own_digest() -> None:
    def digest(**methods: object) -> int | None:
        return Driver(type("Own", (Counter,), {"snapshot": lambda self: b"", **methods})).digest()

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
            Client(node).order("secret").wait()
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
        assert Client(node).all().wait() == {"sales": ["secret"] * 20, "newest": "secret"}


def test_the_states_stay_equal_while_an_attribute_is_added_and_removed(tmp_path: Path) -> None:
    config = Config.local(NAMES).replace(data_dir=tmp_path, snapshot_every=5)
    with contextlib.ExitStack() as stack:
        nodes = {name: stack.enter_context(RaftNode(config, name, Shop)) for name in NAMES}
        for version in [WithNotes, Shop]:
            for name in NAMES:
                for _ in range(10):
                    Client(nodes[name]).order("nails").wait()
                nodes[name].stop()
                nodes[name] = stack.enter_context(RaftNode(config, name, version))
                assert compare(nodes[name]) == []
        assert len(Client(nodes["node0"]).all().wait()["orders"]) == 60


def test_the_release_and_this_version_read_the_snapshots_of_each_other() -> None:
    driver = Driver(Shop)
    driver.restore(b'{"newest":"a","(deleted)":["orders"]}')
    assert json.loads(driver.answer('["all", [], {}]')) == [{"newest": "a"}]
    # The release does this, so any further key would become an attribute there.
    state = json.loads(driver.snapshot())
    deleted = state.pop("(deleted)")
    assert state == {"newest": "a"} and "orders" in deleted and "newest" not in deleted
