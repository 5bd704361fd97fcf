"""The calls with which an operator sees and repairs queues and maps."""

import asyncio
import contextlib
import gc

import pytest

from kontiki_raft import AsyncSharedClient, Config, Conflict, RaftNode, Shared, SharedClient
from kontiki_raft._native import decode


@pytest.fixture
def node():
    with RaftNode(Config.local(["a"]), "a", Shared) as node:
        yield node


@pytest.fixture
def shared(node):
    return SharedClient(node, timeout=1)


def test_jobs_are_listed_with_their_reasons_and_cancelled(shared):
    queue = shared.queue("jobs", attempts=2, delays=[1000])
    first, second = queue.push("a"), queue.push("b")
    with contextlib.suppress(KeyError), queue.take():
        raise KeyError("no database")
    queue.take().retry_after(0, "\udcff")
    [job] = queue.jobs("delayed")
    assert (job.id, job.value, job.error) == (first, "a", "KeyError('no database')")
    assert 900 < job.due_in <= 1000
    queue.take().fail("again")
    assert [(it.id, it.error) for it in queue.set_aside()] == [(second, "again")]
    assert (queue.cancel(first), queue.clear()) == (True, 1)


def test_a_loop_returns_a_job_that_its_round_has_not_finished(node, shared):
    queue = shared.queue("jobs", attempts=2)
    queue.push("a")
    with pytest.raises(TimeoutError):
        for job in queue:
            assert job.value == "a"
    assert "without `with job`" in queue.set_aside()[0].error

    async def forget():
        async for job in AsyncSharedClient(node, timeout=1).queue("jobs", attempts=2):
            assert job.value == "b"

    queue.push("b")
    with pytest.raises(TimeoutError):
        asyncio.run(forget())
    assert len(queue.set_aside()) == 2


def test_prefixes_and_times_to_live(shared):
    keys = shared.map("keys", ttl=100)
    keys.update({"a/1": 1, "a/2": 2, "b": 3})
    assert keys.renew("b", 5000) and keys.time_left("b") > 4000
    assert list(keys.prefix("a/").times_left()) == ["a/1", "a/2"]
    with pytest.raises(Conflict, match="a/1"):
        shared.transaction().if_empty(keys.prefix("a/")).commit()
    shared.transaction().remove_all(keys.prefix("a/")).commit()
    assert keys.remove_all() == 1


@pytest.mark.parametrize("is_enabled", [False, True])
def test_decoding_leaves_the_collector_as_it_was(is_enabled):
    gc.enable() if is_enabled else gc.disable()
    try:
        assert decode("[{}]") == [{}]
        with pytest.raises(ValueError):
            decode("[")
        assert gc.isenabled() == is_enabled
    finally:
        gc.enable()
