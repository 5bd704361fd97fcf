"""Nodes whose classes have different commands."""

import functools
import inspect
import itertools
import sys

import pytest
from support import NAMES, eventually

from kontiki_raft import (
    Client,
    Config,
    RaftNode,
    Refused,
    Remote,
    Replicated,
    Request,
    command,
    query,
)


class Account(Replicated):
    def __init__(self):
        self.balance = 100

    @command
    def deposit(self, amount):
        self.balance += amount

    @query
    def read(self):
        return self.balance


class WithCommand(Account):
    @command
    def withdraw(self, amount):
        self.balance -= amount


class WithArgument(Account):
    @command
    def deposit(self, amount, fee=0):
        self.balance += amount - fee


def withdraw(client):
    return client.withdraw(30)


def pay_fee(client):
    return client.deposit(0, fee=30)


CHANGES = pytest.mark.parametrize(
    ("new", "call", "cause"),
    [
        (WithCommand, withdraw, 'Account has no command "withdraw"'),
        (WithArgument, pay_fee, 'Account.deposit has no parameter "fee"'),
    ],
)


def failure_of(node):
    eventually(lambda: node.check_committed_entry().health == "failed")
    return node.check_committed_entry().details["health"]["reason"]


def lead(node, name):
    Client(node).read()
    node.client_request(Request.transfer_leadership(name)).wait()


@CHANGES
def test_a_node_refuses_a_command_that_its_class_lacks(start, cluster_file, new, call, cause):
    nodes = start(Account, cluster_file)
    for cluster in [nodes[0], Remote(cluster_file)]:
        with pytest.raises(Refused, match=cause):
            call(Client(cluster, new))
    assert [Client(node).read() for node in nodes] == [100, 100, 100]


@CHANGES
def test_a_node_stops_at_such_a_command_until_it_is_upgraded(tmp_path, new, call, cause):
    config = Config.local(NAMES).replace(data_dir=tmp_path)
    with RaftNode(config, "node0", new) as first, RaftNode(config, "node1", new):
        with RaftNode(config, "node2", Account) as old:
            Client(old).read()
            lead(first, "node0")
            call(Client(first))
            assert cause in failure_of(old)
        with RaftNode(config, "node2", new) as upgraded:
            assert Client(upgraded).read() == 70


SIGNATURES = [
    lambda self: 0,
    lambda self, a, b=0: 0,
    lambda self, a, /, b, *, c: 0,
    lambda self, a=0, /, **more: 0,
    lambda self, a, /, *more, c=0, **others: 0,
    lambda self, a, *more, b: 0,
    lambda self, a, **more: 0,
]


@pytest.mark.parametrize("method", SIGNATURES, ids=lambda method: str(inspect.signature(method)))
def test_a_node_accepts_exactly_the_arguments_that_python_accepts(method):
    cls = type("Any", (Replicated,), {"run": command(method)})
    keys = [keys for count in range(4) for keys in itertools.combinations("abcd", count)]
    with RaftNode(Config.local(["a"]), "a", cls) as node:
        for count, names in itertools.product(range(4), keys):
            args, kwargs = [0] * count, dict.fromkeys(names, 0)
            try:
                method(None, *args, **kwargs)
            except TypeError:
                with pytest.raises(Refused):
                    Client(node).run(*args, **kwargs)
            else:
                assert Client(node).run(*args, **kwargs) == 0


def test_a_decorator_may_supply_arguments():
    def with_fee(method):
        @functools.wraps(method)
        def wrapper(self, *args):
            return method(self, *args, fee=1)

        return wrapper

    class Decorated(Replicated):
        @command
        @with_fee
        def pay(self, amount, fee):
            return amount + fee

        @staticmethod
        @command
        def double(amount):
            return 2 * amount

    with RaftNode(Config.local(["a"]), "a", Decorated) as node:
        assert [Client(node).pay(2), Client(node).double(2)] == [3, 4]


@pytest.mark.skipif(sys.version_info < (3, 14), reason="older ones evaluate annotations at once")
def test_an_annotation_may_name_a_class_that_only_type_checkers_import():
    class Prices(Replicated):
        @command
        def set(self, price: Decimal, timeout: float) -> Decimal:  # noqa: F821
            return price

    with RaftNode(Config.local(["a"]), "a", Prices) as node:
        assert Client(node).set(3, timeout=1) == 3
