"""The calls with which an operator sees and repairs queues and maps."""

import asyncio
import contextlib
import gc

import pytest

from kontiki_raft import Config, Conflict, RaftNode, Shared, SharedClient
from kontiki_raft._native import decode


@pytest.fixture
def shared():
    with RaftNode(Config.local(["a"]), "a", Shared) as node:
        yield SharedClient(node, timeout=1)


def test_jobs_are_listed_with_their_reasons_and_cancelled(shared):
    queue = shared.queue("jobs", attempts=2, delays=[1000])
    first, second = queue.push("a").wait(), queue.push("b").wait()
    with contextlib.suppress(KeyError), queue.take().wait():
        raise KeyError("no database")
    queue.take().wait().retry_after(0, "\udcff").wait()
    [job] = queue.jobs("delayed").wait()
    assert (job.id, job.value, job.error) == (first, "a", "KeyError('no database')")
    assert 900 < job.due_in <= 1000
    queue.take().wait().fail("again").wait()
    assert [(it.id, it.error) for it in queue.set_aside().wait()] == [(second, "again")]
    assert (queue.cancel(first).wait(), queue.clear().wait()) == (True, 1)


def test_a_loop_returns_a_job_that_only_its_variable_keeps(shared):
    queue = shared.queue("jobs", attempts=2)
    queue.push("a")
    with pytest.raises(TimeoutError):
        for job in queue:
            assert job.value == "a"
    assert "without `with job`" in queue.set_aside().wait()[0].error

    async def forget():
        async for job in queue:
            assert job.value == "b"

    queue.push("b")
    with pytest.raises(TimeoutError):
        asyncio.run(forget())
    assert len(queue.set_aside().wait()) == 2


def test_a_loop_leaves_a_job_that_the_program_has_kept(shared):
    queue, kept = shared.queue("jobs"), []
    for value in range(4):
        queue.push(value)
    jobs = iter(queue)
    with pytest.raises(TimeoutError):
        for pair in zip(jobs, jobs, strict=True):
            kept += pair
            for job in jobs:
                kept.append(job)
    assert [(job.value, job.is_held()) for job in kept] == [(it, True) for it in range(4)]


def test_prefixes_and_times_to_live(shared):
    keys = shared.map("keys", ttl=100)
    keys.update({"a/1": 1, "a/2": 2, "b": 3})
    assert keys.renew("b", 5000).wait() and keys.time_left("b").wait() > 4000
    assert list(keys.prefix("a/").times_left().wait()) == ["a/1", "a/2"]
    with pytest.raises(Conflict, match="a/1"):
        shared.transaction().if_empty(keys.prefix("a/")).commit().wait()
    shared.transaction().remove_all(keys.prefix("a/")).commit().wait()
    assert keys.remove_all().wait() == 1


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
