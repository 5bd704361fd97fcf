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
RELEASE = Path(RELEASES, "bf8b7c41") if RELEASES else None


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
