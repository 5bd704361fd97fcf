"""The methods of a dict beside other clients, and the values that they return."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from kontiki_raft import Config, RaftNode, Remote, Shared, SharedClient


@pytest.fixture(params=["member", "remote"])
def connect(request):
    """Returns a function that creates a client."""
    config = Config.local(["a"]).replace(max_value_bytes=50_000)
    with RaftNode(config, "a", Shared) as node, Remote(config) as remote:
        yield lambda: SharedClient(node if request.param == "member" else remote)


def in_four_clients(connect, work):
    with ThreadPoolExecutor(4) as pool:
        return list(pool.map(lambda number: work(connect().map("map"), number), range(4)))


def test_setdefault_has_one_winner(connect):
    def work(values, number):
        return [values.setdefault(str(key), number) for key in range(100)]

    results = in_four_clients(connect, work)
    stored = [connect().map("map")[str(key)] for key in range(100)]
    assert results == [stored] * 4


def pop_each(values, _):
    popped = [values.pop(str(key), None) for key in range(200)]
    return [value for value in popped if value is not None]


def pop_any(values, _):
    popped = []
    with pytest.raises(KeyError, match="empty"):
        while True:
            popped.append(values.popitem()[1])
    return popped


@pytest.mark.parametrize("work", [pop_each, pop_any])
def test_one_client_pops_each_value(connect, work):
    connect().map("map").update((str(key), key) for key in range(200))
    assert sorted(sum(in_four_clients(connect, work), [])) == list(range(200))
    with pytest.raises(KeyError):
        connect().map("map").pop("0")


def test_clear_removes_all_keys_although_others_disappear(connect, monkeypatch):
    values, other = connect().map("map"), connect().map("map")
    values.update({f"{key:03}": key for key in range(300)})
    reads, copy = [], values.copy

    def copy_and_remove_one():
        reads.append(copy())
        del other[min(reads[-1])]
        return reads[-1]

    monkeypatch.setattr(values, "copy", copy_and_remove_one)
    values.clear()
    assert (len(other), len(reads)) == (0, 1)


def test_update_changes_its_keys_together_or_not_at_all(connect):
    def work(values, number):
        for _ in range(50):
            values.update({"a": number}, b=number)
            copies = [values.copy(), dict(values.items()), dict(enumerate(values.values()))]
            assert [len(set(it.values())) for it in copies] == [1, 1, 1]

    in_four_clients(connect, work)
    values = connect().map("large")
    with pytest.raises(TypeError, match="type set"):
        values.update(a=1, b=set())
    assert len(values) == 0
    large = {str(key): "x" * 20_000 for key in range(9)}
    values.update(large)
    assert values == large


def test_a_loop_over_the_keys_reads_current_values(connect):
    values = connect().map("map")
    values.update(a=1, b=1)
    for key in values.keys():  # noqa: SIM118
        connect().map("map")[key] = 2
        assert values[key] == 2
    assert dict(values) == {"a": 2, "b": 2}


def test_a_prefix_refuses_to_watch_another_key(connect):
    mine = connect().map("map").prefix("mine/")
    for watch in [mine.changes_since, mine.watch]:
        with pytest.raises(ValueError, match="does not start with the prefix 'mine/'"):
            watch(0, "other/key")


def test_integers_of_128_bits_stay_exact(connect):
    shared, numbers = connect(), [25000000000000000001, 2**128 - 1, -(2**127)]
    values = shared.map("map")
    values["key"] = {"numbers": numbers, "count": 1}
    values["key"] |= {"count": 2}
    assert list(values.copy()["key"].items()) == [("count", 2), ("numbers", numbers)]
    shared.queue("jobs").push(numbers)
    with shared.queue("jobs").take() as job:
        assert job.value == numbers
    for refused in [2**128, {"$serde_json::private::RawValue": "1"}]:
        with pytest.raises(TypeError, match="128 bits|reserved"):
            values["key"] = refused


READER = """
import sys
from kontiki_raft import Config, Remote, SharedClient
def peak_mb():
    return next(int(it.split()[1]) for it in open("/proc/self/status") if "VmHWM" in it) // 1024
values = SharedClient(Remote(Config([sys.argv[1]]).replace(secret=False))).map("map")
len(values)
before = peak_mb()
print(len(values.copy()), peak_mb() - before)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="reads the memory from /proc")
def test_a_large_read_needs_little_more_memory_than_its_result():
    with RaftNode(Config.local(["a"]).replace(secret=False), "a", Shared) as node:
        records = [{"id": number, "name": "ann", "is_on": True} for number in range(2_500)]
        SharedClient(node).map("map").update({str(key): records for key in range(40)})
        address = node.check_committed_entry().members[0].address
        count, grown_mb = subprocess.check_output([sys.executable, "-c", READER, address]).split()
    assert int(count) == 40 and int(grown_mb) < 80
