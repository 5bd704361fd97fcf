"""Work that is divided among processes, and the faults with which a user tests it."""

import asyncio
import sys
import threading
import time

import pytest
from support import eventually

from kontiki_raft import (
    AsyncSharedClient,
    Config,
    RaftNode,
    Remote,
    Request,
    RequestError,
    Shared,
    SharedClient,
)


@pytest.fixture
def node():
    with RaftNode(Config.local(["a"]).replace(failure_timeout_ms=5000), "a", Shared) as node:
        yield node


def start(shards):
    numbers = set()

    def work(shard):
        numbers.add(shard.number)
        shard.wanted_back()
        numbers.remove(shard.number)

    thread = threading.Thread(target=shards.run, args=[work], daemon=True)
    thread.start()
    return numbers, thread


def test_a_member_and_a_remote_client_divide_the_shards():
    config = Config.local(["a"])
    with RaftNode(config, "a", Shared) as node, Remote(config) as remote:
        first = SharedClient(node, timeout=0.5).shards("work", 6)
        second = SharedClient(remote).shards("work", 6)
        (ones, one), (others, other) = start(first), start(second)
        eventually(lambda: len(ones) == len(others) == 3 and len(ones | others) == 6)
        with pytest.raises(RequestError, match=r"into 7 shards, but .* into 6"):
            SharedClient(node).shards("work", 7).run(print)
        first.leave()
        one.join()
        assert not ones
        eventually(lambda: len(others) == 6)
        second.leave()
        other.join()


def test_an_exit_ends_all_work_and_is_raised(node):
    started, finished = threading.Barrier(3), []

    def work(shard):
        started.wait()
        if shard.number == 0:
            sys.exit("broken")
        shard.wanted_back()
        SharedClient(node).transaction().if_held(shard).commit()
        finished.append(shard.number)

    with pytest.raises(SystemExit, match="broken"):
        SharedClient(node).shards("work", 3).run(work)
    assert sorted(finished) == [1, 2]
    eventually(lambda: SharedClient(node).list() == [])


def test_an_exception_pauses_only_its_shard(node, caplog):
    shards, starts = SharedClient(node).shards("work", 3), []

    def work(shard):
        starts.append((shard.number, time.monotonic()))
        if shard.number == 1 and len(starts) < 5:
            raise KeyError("bad record")
        shard.wanted_back()

    thread = threading.Thread(target=shards.run, args=[work], daemon=True)
    thread.start()
    eventually(lambda: len(starts) == 5)
    shards.leave()
    thread.join()
    assert sorted(number for number, _ in starts) == [0, 1, 1, 1, 2]
    _, second, third = (at for number, at in starts if number == 1)
    assert third - second >= 5
    assert "shard 1 of 'work' has raised" in caplog.text and "bad record" in caplog.text


def test_other_threads_do_not_keep_a_shard_alive_that_hangs(node):
    shared = SharedClient(node, watchdog=2)
    shards = shared.shards("work", 2)
    hanging, working = shards.acquire(), shards.acquire()
    hanging.keep_alive()
    eventually(lambda: shared.keep_alive() or working.keep_alive() or hanging.loss())
    assert (hanging.loss(), working.loss()) == ("watchdog", None)
    hanging._claim.abandon()
    working.release()


def test_a_cancellation_waits_for_the_tasks_and_frees_the_shards(node):
    async def main():
        numbers = asyncio.Queue()

        async def work(shard):
            await numbers.put(shard.number)
            await shard.wanted_back()
            await numbers.put(shard.is_held())

        task = asyncio.create_task(AsyncSharedClient(node).shards("work", 2).run(work))
        assert {await numbers.get(), await numbers.get()} == {0, 1}
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert [numbers.get_nowait(), numbers.get_nowait()] == [True, True]

    asyncio.run(main())
    eventually(lambda: SharedClient(node).list() == [])


def test_work_that_hangs_ends_the_run_of_a_client_with_a_watchdog(node):
    finished = []

    def work(shard):
        if shard.number == 1:
            threading.Event().wait()
        while not shard.is_wanted_back():
            shard.keep_alive()
            time.sleep(0.01)
        finished.append(shard.number)

    with pytest.raises(RequestError, match=r"shards \[1\] of 'work' hangs: .*keep_alive"):
        SharedClient(node, watchdog=2, timeout=2).shards("work", 2).run(work)
    assert finished == [0]
    eventually(lambda: SharedClient(node).list() == [])


def test_a_node_waits_until_it_is_up_is_down_or_has_crashed():
    config = Config.local(["a", "b", "c"])
    with RaftNode(config, "a") as a, RaftNode(config, "b"), RaftNode(config, "c"):
        token = a.client_request(Request.until_up()).wait(30).value
        config.faults().isolate("a")
        a.client_request(Request.until_down(token)).wait(30)
        config.faults().heal()
        ended = a.client_request(Request.until_ended())
        config.faults().crash("a")
        with pytest.raises(RequestError, match="crash"):
            ended.wait(30)
