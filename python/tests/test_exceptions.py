"""An exception of a command keeps its type and its text."""

import dataclasses
import datetime
import errno
import json
import pickle

import pytest

from kontiki_raft import Client, Config, RaftNode, Replicated, _outcome, command, query

DAY = datetime.date(2020, 1, 2)


class Late(Exception):
    def __init__(self, item, day):
        self.item, self.day = item, day

    def __str__(self):
        return f"{self.item} since {self.day}"


class Formatted(Late):
    def __str__(self):
        return f"{self.item} since {self.day.year}"


@dataclasses.dataclass(frozen=True)
class Frozen(Exception):
    item: str


class Slotted(Exception):
    __slots__ = ("item",)

    def __new__(cls, item):
        return super().__new__(cls)

    def __init__(self, item):
        self.item = item

    def __str__(self):
        return self.item


class DiskError(OSError):
    def __init__(self, item):
        super().__init__("full", "no space", item)


class Unprintable(Exception):
    def __str__(self):
        raise ValueError


# Each exception, and whether the caller receives exactly its class instead of a subclass.
CASES = [
    (lambda: Late("nails", DAY), True),
    (lambda: Formatted("nails", DAY), False),
    (lambda: Frozen("nails"), True),
    (lambda: Slotted("nails"), True),
    (lambda: DiskError("nails"), True),
    (lambda: FileNotFoundError(None, "missing", "/nails"), True),
    (lambda: OSError("plain"), True),
    (lambda: ValueError({1}), True),
    (lambda: json.JSONDecodeError("bad", "{", 1), True),
    (lambda: UnicodeDecodeError("utf-8", b"\xff", 0, 1, "bad"), False),
]


class Failing(Replicated):
    @command
    def fail(self, case):
        raise CASES[case][0]()

    @query
    def open(self):
        raise FileNotFoundError(errno.ENOENT, "missing", "/nails")

    @command
    def fail_without_text(self):
        raise Unprintable("\ud800")


@pytest.fixture
def client():
    with RaftNode(Config.local(["a"]), "a", Failing) as node:
        yield Client(node)


@pytest.mark.parametrize("case", range(len(CASES)))
def test_an_exception_has_its_type_its_text_and_its_plain_attributes(client, case):
    expected, is_exact = CASES[case][0](), CASES[case][1]
    with pytest.raises(type(expected)) as raised:
        client.fail(case)
    error = raised.value
    assert (str(error), type(error) is type(expected)) == (str(expected), is_exact)
    for name in ["item", "errno", "filename", "pos"]:
        assert getattr(error, name, None) == getattr(expected, name, None)
    assert is_exact or str(pickle.loads(pickle.dumps(error))) == str(expected)


def test_an_error_of_the_system_in_a_query_has_its_number(client):
    with pytest.raises(FileNotFoundError, match=r"\[Errno 2\] missing: '/nails'") as raised:
        client.open()
    assert (raised.value.errno, raised.value.filename) == (errno.ENOENT, "/nails")


def test_an_exception_without_a_text_gets_one(client):
    with pytest.raises(Unprintable, match="Unprintable"):
        client.fail_without_text()


def test_the_exceptions_of_a_node_of_the_release_have_a_text():
    assert str(_outcome.exception_of(__name__, "Late", ["nails since 2020"], {})) != ""
    assert _outcome.exception_of("builtins", "FileNotFoundError", [2, "missing"], {}).errno == 2
