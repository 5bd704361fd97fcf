"""Loops and waits in an outage, with a slow log, and under gevent."""

import asyncio
import logging
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from support import NAMES, eventually

from kontiki_raft import (
    AsyncSharedClient,
    CloseError,
    Config,
    Lost,
    RequestError,
    Shared,
    SharedClient,
    Unavailable,
)


@pytest.fixture
def nodes(start):
    nodes = start(Shared, Config.local(NAMES).replace(request_timeout_ms=1500))
    SharedClient(nodes[0], timeout=40).flush()
    return nodes


def stop(nodes):
    for node in nodes:
        node.stop()


def test_only_a_loop_without_a_timeout_survives_the_loss_of_its_job(nodes, caplog):
    queue, patient = (SharedClient(nodes[0], timeout=it).queue("jobs") for it in [None, 40])
    for number in range(3):
        patient.push(number)
    loops = [iter(queue), iter(patient)]
    in_loop, *others = *map(next, loops), queue.take()
    stop(nodes[1:])
    with in_loop:
        in_loop.lost(timeout=40)
    assert "the end of a job of the queue 'jobs' is unconfirmed" in caplog.text
    for job in others:
        with pytest.raises(Lost), job:
            job.lost(timeout=40)


def test_a_job_of_a_loop_ends_without_an_answer_and_is_done_after_the_outage(nodes, caplog):
    queue = SharedClient(nodes[0], timeout=40).queue("jobs")
    queue.push(1)
    loop = iter(SharedClient(nodes[0], lease=3600).queue("jobs"))
    with next(loop):
        stop(nodes[1:])
    assert "unconfirmed" not in caplog.text
    for node in nodes[1:]:
        node.start()
    eventually(lambda: not queue.jobs("running"))
    assert queue.waiting() == 0


def test_a_loop_raises_with_a_timeout_and_after_its_node_has_stopped(nodes, caplog):
    stop(nodes[1:])
    with pytest.raises(Unavailable):
        next(SharedClient(nodes[0], timeout=0.1).map("flags").watch())
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(next, SharedClient(nodes[0]).map("flags").watch())
        try:
            eventually(lambda: "still waiting for changes of the map 'flags'" in caplog.text)
        finally:
            nodes[0].stop()
        with pytest.raises(RequestError) as raised:
            waiting.result(timeout=40)
    assert (raised.value.kind, raised.value.is_outage) == ("stopped", False)


def test_a_key_is_held_again_after_an_outage_and_ends_with_its_loop(nodes, caplog):
    def end_the_outage():
        eventually(lambda: "still waiting for the key 'web'" in caplog.text)
        for node in nodes[1:]:
            node.start()

    services, tokens = SharedClient(nodes[0]).map("services"), []
    for key in services.keep_holding("web", "10.0.0.1"):
        tokens.append(key.token)
        assert services["web"] == "10.0.0.1"
        if len(tokens) == 2:
            break
        stop(nodes[1:])
        key.lost(timeout=40)
        threading.Thread(target=end_the_outage, daemon=True).start()
    assert tokens[0] < tokens[1]
    eventually(lambda: "web" not in services)


def test_a_cancelled_singleton_releases_its_lock(nodes):
    lock = AsyncSharedClient(nodes[0]).lock("leader")

    async def lead(has_started):
        async for guard in lock.campaign():
            has_started.set()
            await guard.lost()

    async def main():
        for _ in range(2):
            has_started = asyncio.Event()
            task = asyncio.create_task(lead(has_started))
            await asyncio.wait_for(has_started.wait(), 40)
            task.cancel()

    asyncio.run(main())
    eventually(lambda: lock.owner().wait() is None)


def test_a_log_handler_that_blocks_delays_no_task(nodes, caplog):
    has_blocked, may_continue = threading.Event(), threading.Event()

    class Blocking(logging.Handler):
        def emit(self, record):
            has_blocked.set()
            may_continue.wait()

    async def wait_for_the_loss(guard):
        asyncio.get_running_loop().call_later(0.1, stop, nodes[1:])
        await asyncio.wait_for(guard.lost(), 20)

    shared, handler = AsyncSharedClient(nodes[0]), Blocking()
    guard = shared.lock("work").acquire().wait()
    logging.getLogger("kontiki").addHandler(handler)
    try:
        shared.queue("jobs").push("x" * 300_000)
        assert has_blocked.wait(40)
        with pytest.raises(CloseError):
            shared.flush().wait()
        asyncio.run(wait_for_the_loss(guard))
    finally:
        may_continue.set()
        logging.getLogger("kontiki").removeHandler(handler)


@pytest.mark.parametrize("first", ["", "import kontiki_raft"])
def test_greenlets_wait_for_each_other_at_a_member_and_at_a_remote_client(spawn, first):
    program = """
        import sys
        exec(sys.argv[1])
        from gevent import monkey
        monkey.patch_all()
        import atexit, gevent
        from kontiki_raft import Client, Config, RaftNode, Remote, SharedClient
        from support import Stock
        config = Config.local(["a"])
        events = gevent.spawn(next, config.events())
        gevent.sleep(0.01)
        node = RaftNode(config, "a", Stock, shared=True)
        node.start()
        def add(cluster):
            with SharedClient(cluster).lock("stock"):
                gevent.sleep(0.001)
                return Client(cluster, Stock).add("nails")
        greenlets = [gevent.spawn(add, it) for it in [node, Remote(config)] * 10]
        print(sorted(it.get() for it in greenlets) == list(range(1, 21)), events.get().node)
        queue = SharedClient(node).queue("jobs")
        with gevent.Timeout(0.1, False):
            queue.take()
        queue.push(1)
        print(queue.waiting())
        # This greenlet starts during the exit, and must not block it.
        node.stop()
        atexit.register(gevent.spawn, next, SharedClient(Remote(config)).map("flags").watch())
    """
    assert spawn(program, first).communicate(timeout=60) == ("True a\n1\n", "")


def test_close_ends_a_watch_that_waits(nodes):
    async def main():
        watch = AsyncSharedClient(nodes[0]).map("flags").watch()
        async for _ in watch:
            asyncio.get_running_loop().call_later(0.05, watch.close)

    asyncio.run(asyncio.wait_for(main(), 10))
    watch = SharedClient(nodes[0], timeout=10).map("flags").watch()
    for _ in watch:
        threading.Timer(0.05, watch.close).start()
