import collections
import re

import pytest
from support import NAMES, SoldOut, Stock, eventually

from kontiki_raft import (
    AsyncClient,
    Client,
    CommandError,
    Config,
    Error,
    RaftNode,
    Refused,
    Remote,
    Replicated,
    RequestError,
    command,
    query,
)


def test_calls_take_effect_in_order_on_all_nodes(start, cluster_file):
    nodes = start(Stock, cluster_file)
    stock = AsyncClient(nodes[0])
    pending = [stock.add("nails", count=2) for _ in range(100)]
    assert stock.everything().wait() == {"nails": 200}
    assert [reply.wait() for reply in pending] == list(range(2, 202, 2))
    remote = Client(Remote(cluster_file), Stock, request_id="once")
    assert [remote.add("nails"), remote.add("nails")] == [201, 201]
    eventually(lambda: Client(nodes[2], local=True).everything() == {"nails": 201})


def test_an_exception_is_raised_at_the_caller(start):
    stock = Client(start(Stock)[0])
    with pytest.raises(KeyError, match="nails"):
        stock.take("nails")
    stock.add("nails", 0)
    with pytest.raises(SoldOut, match="no nails") as error:
        stock.take("nails")
    assert error.value.item == "nails"
    with pytest.raises(AttributeError, match="no command or query 'restore'"):
        stock.restore(b"")


def test_a_class_that_the_caller_cannot_find_becomes_a_command_error(start):
    class Local(Replicated):
        @command
        def fail(self):
            raise type("Hidden", (Exception,), {})({1, 2})

    with pytest.raises(CommandError, match="Hidden"):
        Client(start(Local)[0]).fail()


@pytest.mark.parametrize("code", ["{}[2**20000]", "raise SystemExit(1)"])
def test_odd_exceptions_do_not_stop_the_nodes(start, code):
    class Odd(Stock):
        @command
        def run(self):
            exec(code)

    client = Client(start(Odd)[0])
    with pytest.raises((KeyError, CommandError)):
        client.run()
    assert client.add("nails") == 1


def test_a_list_in_the_class_is_refused():
    class Listed(Replicated):
        names = []

    with pytest.raises(Error, match="the class attribute names is not saved"):
        RaftNode(Config.local(["a"]), "a", Listed)


def test_other_commands_cannot_call_methods_or_stop_a_node(start):
    node = start(Stock)[0]
    with pytest.raises(Refused):
        node.client_request({"not": "a call"}).wait()
    for name in ["restore", "everything"]:
        with pytest.raises(Refused, match=f'Stock has no command "{name}"'):
            node.client_request([name, ["{}"], {}]).wait()
    assert Client(node).add("nails") == 1


def test_fatal_stops_the_node(start):
    node = start(Stock)[0]
    with pytest.raises(RequestError):
        Client(node).fail()
    eventually(lambda: node.check_committed_entry().health == "failed")
    assert "the disk is broken" in node.check_committed_entry().details["health"]["reason"]


def test_a_snapshot_keeps_the_state_and_the_order_of_its_keys(tmp_path):
    config = Config.local(["a"]).replace(data_dir=tmp_path, snapshot_every=10)
    events, items = config.events(timeout=40), [f"item{number}" for number in range(50, 0, -1)]
    with RaftNode(config, "a", Stock) as node:
        for item in items:
            Client(node).add(item)
        next(event for event in events if event.kind == "snapshot")
    with RaftNode(config, "a", Stock) as node:
        assert list(Client(node).everything()) == items


SAME = []


@pytest.mark.parametrize(
    ("value", "problem"),
    [
        ({"a": [0, b""]}, '["a"][1], because it has the type bytes'),
        ({5: (0, b"")}, "[5][1], because it has the type bytes"),
        ([{b""}], "[0][0], because it has the type bytes"),
        ({b"": 2}, ", because it has a key that has the type bytes"),
        ([set()] * 2, "[1], because it is the same object"),
        ((SAME, SAME), "[1], because it is the same object"),
        (collections.defaultdict(int), ", because it has the type defaultdict"),
        ([SAME, SAME], "[1], because it is the same object"),
        (float("nan"), ", because it is not finite"),
        (2**64, ", because it has more than 64 bits"),
    ],
)
def test_a_state_that_a_snapshot_would_change_is_refused_with_the_path(value, problem):
    class Odd(Replicated):
        def __init__(self):
            self.value = value

    with pytest.raises(Error, match=re.escape('state["value"]' + problem)):
        RaftNode(Config.local(["a"]), "a", Odd)


def test_a_command_that_spoils_the_state_is_reported_at_the_next_snapshot():
    class Spoiled(Replicated):
        @command
        def spoil(self):
            self.numbers = range(2)

    with RaftNode(Config.local(["a"]).replace(snapshot_every=10), "a", Spoiled) as node:
        client = Client(node)
        eventually(lambda: client.spoil() or node.check_committed_entry().health != "ready")
        assert 'state["numbers"]' in node.check_committed_entry().details["health"]["reason"]


def test_a_class_sees_liveness_tags_and_ticks(start):
    class Fleet(Replicated):
        def __init__(self):
            self.seen = {}

        def on_liveness_change(self, member, is_up, index):
            self.seen[member] = is_up

        def on_member_tags(self, member, tags):
            self.seen["tags"] = tags

        def on_tick(self, time, index):
            self.seen["has_time"] = time > 0

        @query
        def all(self):
            return self.seen

    nodes = start(Fleet, Config.local(NAMES).replace(tick_ms=50).tags("node1", {"a": "b"}))
    expected = {**dict.fromkeys(NAMES, True), "tags": {"a": "b"}, "has_time": True}
    eventually(lambda: Client(nodes[0]).all() == expected)
    nodes[2].stop()
    eventually(lambda: Client(nodes[0]).all()["node2"] is False)


def test_on_tick_needs_no_key():
    class Clock(Replicated):
        def __init__(self):
            self.times = []

        def on_tick(self, time, index):
            self.times.append(time)

        @query
        def all(self):
            return self.times

    with RaftNode(Config.local(["a"]), "a", Clock) as node:
        eventually(lambda: len(Client(node).all()) >= 2)
        first, second, *_ = Client(node).all()
        assert second - first >= 0.999


def test_a_snapshot_keeps_new_attributes_but_not_deleted_ones(tmp_path):
    class Old(Replicated):
        def __init__(self):
            self.count, self.draft = 0, []

        @command
        def add(self):
            self.count += 1
            vars(self).pop("draft", None)

        @query
        def all(self):
            return vars(self)

    class New(Old):
        def __init__(self):
            super().__init__()
            self.names = []

    config = Config.local(["a"]).replace(data_dir=str(tmp_path), snapshot_every=5)
    for version, expected in [(Old, {"count": 20}), (New, {"count": 40, "names": []})]:
        with RaftNode(config, "a", version) as node:
            for _ in range(20):
                Client(node).add()
            assert Client(node).all() == expected
            eventually(lambda: any(tmp_path.glob("a/*snap*")))
        del node


def test_a_command_cannot_wait_for_its_own_node():
    class Nested(Replicated):
        @command
        def outer(self):
            return Client(node).outer_query()

        @query
        def outer_query(self):
            return 1

    node = RaftNode(Config.local(["a"]), "a", Nested)
    with node, pytest.raises(RequestError) as error:
        Client(node).outer()
    assert error.value.kind == "in_callback"


def test_a_loop_that_drops_its_results_waits_for_room_without_the_gil():
    config = Config.local(["a"]).replace(request_timeout_ms=600_000)
    with RaftNode(config, "a", Stock) as node:
        stock = AsyncClient(node)
        for _ in range(100_000):
            stock.add("nails")
        assert stock.add("nails").wait() == 100_001
