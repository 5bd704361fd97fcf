import contextlib
import os
import socket
import time
import uuid
from pathlib import Path

from kontiki_raft import Fatal, Replicated, command, query

NAMES = ["node0", "node1", "node2"]
# The folder in which `.ci/build-release` has built the latest release.
RELEASES = os.environ.get("KONTIKI_RELEASES")
RELEASE = Path(RELEASES, "911939c0") if RELEASES else None


class SoldOut(Exception):
    def __init__(self, item):
        super().__init__(f"no {item}")
        self.item = item


class Stock(Replicated):
    def __init__(self):
        self.items = {}

    @command
    def add(self, item, count=1):
        self.items[item] = self.items.get(item, 0) + count
        return self.items[item]

    @command
    def take(self, item):
        if self.items[item] == 0:
            raise SoldOut(item)
        self.items[item] -= 1

    @command
    def fail(self):
        raise Fatal("the disk is broken")

    @query
    def everything(self):
        return self.items


class Routes(Replicated):
    """A state with tuples, sets and keys that are no texts. `tests/released` contains it."""

    def __init__(self):
        self.stops = {}
        self.visits = set()
        self.by_pair = {}
        self.by_number = {None: (), 0.5: set(), False: {"(set)": [1]}}

    @command
    def visit(self, name, number):
        """Returns the number of calls with this name. Fails if a restore has changed a type."""
        self.stops[name] = self.stops.get(name, ()) + (number,)
        self.visits.add((name, number))
        self.by_pair[name, number] = frozenset([name, number])
        self.by_number.setdefault(number, set()).add(name)
        return len(self.stops[name])

    @query
    def describe(self):
        return described(vars(self))


class Users(Replicated):
    def __init__(self):
        self.users = {}

    @command
    def add(self, key):
        self.users[key] = b"ann"  # a state cannot contain bytes

    @command
    def add_any(self):
        self.users[uuid.uuid4().hex] = "ann"

    @query
    def get(self, key):
        return self.users.setdefault(key, None)


class Workers(Replicated):
    def __init__(self):
        self.chosen = None

    @command
    def choose(self, names):
        self.chosen = next(iter(set(names)))

    @query
    def read(self):
        return self.chosen


def described(value):
    """Shows what `==` ignores: the types, and the order of the keys."""
    if isinstance(value, dict):
        return ["dict", *([described(key), described(item)] for key, item in value.items())]
    if isinstance(value, set | frozenset):
        return [type(value).__name__, *sorted(map(described, value), key=repr)]
    if isinstance(value, list | tuple):
        return [type(value).__name__, *map(described, value)]
    return repr(value)


def free_ports(count):
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)) for _ in range(count)]
        for held in sockets:
            held.bind(("127.0.0.1", 0))
        return [held.getsockname()[1] for held in sockets]


def eventually(condition):
    end = time.monotonic() + 40
    while not (result := condition()):
        assert time.monotonic() < end, "the condition is not met"
        time.sleep(0.01)
    return result
