import asyncio
import contextlib
import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from support import eventually

from kontiki_raft import AsyncSharedClient, Config, Lost, RaftNode, Remote, Shared, SharedClient


def test_a_map_is_a_mapping_with_versions(start):
    nodes = start(Shared)
    flags, other = (SharedClient(node).map("flags") for node in nodes[:2])
    watcher = other.watch()
    assert next(watcher).changed == {}
    flags["beta"] = None
    version = next(watcher).changed["beta"].version
    assert (dict(other), len(other), "alpha" in other) == ({"beta": None}, 1, False)
    assert flags.compare_and_set("beta", None, 1) is None
    assert flags.compare_and_set("beta", version, [1]) > version
    assert other.pop("beta") == [1]
    with pytest.raises(KeyError):
        del flags["beta"]
    SharedClient(nodes[0]).map("flags", ttl=0.1)["short"] = 1
    eventually(lambda: not flags)


def test_a_lock_excludes_threads_and_tasks(start):
    nodes = start(Shared)
    clients = [SharedClient(node) for node in nodes]
    eventually(clients[0].lock("ready").try_acquire)
    steps = []

    def work(client):
        with client.lock("work") as guard:
            steps.append(guard.token)
            time.sleep(0.01)
            steps.append(guard.token)

    async def work_async(lock):
        async with lock as guard:
            steps.append(guard.token)
            await asyncio.sleep(0.01)
            steps.append(guard.token)

    async def main(lock):
        await asyncio.gather(*(work_async(lock) for _ in range(3)))

    with ThreadPoolExecutor(6) as pool:
        list(pool.map(work, clients * 2))
    asyncio.run(main(AsyncSharedClient(nodes[0]).lock("work")))
    assert steps == sorted(steps) and len(set(steps)) == 9


def test_a_wait_that_times_out_does_not_keep_its_place(start):
    node = start(Shared)[0]
    lock = SharedClient(node).lock("work")
    with lock as guard:
        assert lock.owner() == (guard.token, "node0")
        assert lock.try_acquire() is None
        with pytest.raises(TimeoutError):
            lock.acquire(timeout=0.2)
        waiting = AsyncSharedClient(node, timeout=40).lock("work").acquire()
        with pytest.raises(TimeoutError):
            waiting.wait(timeout=0.2)
    eventually(lambda: lock.owner() is None)
    with pytest.raises(Lost, match="^this process has already released"):
        guard.release()


def test_a_lock_survives_its_guard_and_can_be_left_in_another_thread(start):
    shared = SharedClient(start(Shared)[0])
    shared.lock("kept").acquire()
    lock = shared.lock("moved")
    with ThreadPoolExecutor() as pool:
        pool.submit(lock.__enter__).result()
    lock.__exit__(None, None, None)
    assert lock.owner() is None
    assert shared.lock("kept").owner().member == "node0"


def test_a_job_returns_to_its_queue_after_an_exception(start):
    shared = SharedClient(start(Shared)[0])
    queue = shared.queue("mail")
    queue.push({"to": "ann"})
    with pytest.raises(OSError), queue.take():
        raise OSError
    loop = iter(queue)
    with next(loop) as job:
        assert job.value == {"to": "ann"}
        assert shared.counter("sent").add() == 1
    assert (queue.waiting(), shared.counter("sent").get()) == (0, 1)


def test_python_and_rust_members_share_the_structures(cluster_file):
    config = Config(cluster_file)
    rust = subprocess.Popen([os.environ["KONTIKI_RUST_MEMBER"], cluster_file, "node2"])
    try:
        with RaftNode(config, "node0", Shared) as node, RaftNode(config, "node1", Shared):
            squares = SharedClient(Remote(config)).map("squares")
            with SharedClient(node).lock("squares"):
                queue = SharedClient(node).queue("numbers")
                queue.push(12)
                eventually(lambda: queue.waiting() == 0)
                assert "12" not in squares
            eventually(lambda: squares.get("12") == 144)
    finally:
        rust.kill()
        rust.wait()


def test_forked_children_do_not_share_a_claim(start, cluster_file, spawn):
    shared = SharedClient(start(Shared, Config(cluster_file).replace(tick_ms=50))[0])
    program = """
        import os, sys
        from kontiki_raft import Config, Remote, SharedClient
        config = Config(sys.argv[1])
        for _ in range(4):
            if os.fork() == 0:
                with SharedClient(Remote(config), lease=60).lock("work") as guard:
                    os.write(1, f"{guard.token}\\n".encode())
                    sys.stdin.buffer.raw.read(1)
                os._exit(0)
        for _ in range(4):
            os.wait()
    """
    child = spawn(program, cluster_file)
    tokens = []
    for _ in range(4):
        tokens.append(int(child.stdout.readline()))
        assert shared.lock("work").owner().token == tokens[-1]
        print(file=child.stdin, flush=True)
    assert tokens == sorted(set(tokens))


def test_short_waits_notice_a_loss_and_the_lost_lock_is_released(start):
    nodes = start(Shared)
    lock = SharedClient(nodes[0], lease=2).lock("work")
    guard = lock.acquire()
    for node in nodes[1:]:
        node.stop()

    def is_lost():
        with contextlib.suppress(TimeoutError):
            return guard.lost(timeout=0.05) is None

    eventually(is_lost)
    for node in nodes[1:]:
        node.start()
    with lock as successor:
        assert successor.is_held() and not guard.is_held()
    with pytest.raises(Lost), guard:
        pass


@pytest.mark.parametrize(
    "attempt",
    [
        "assert lock.try_acquire() is None",
        "lock.acquire(timeout=1)",
        "async_lock.acquire().wait(timeout=1)",
        "asyncio.run(asyncio.wait_for(async_lock.acquire(), 1))",
    ],
)
def test_a_process_that_gives_up_and_exits_is_not_queued(start, cluster_file, spawn, attempt):
    node = start(Shared, Config(cluster_file).replace(tick_ms=50))[0]
    program = """
        import asyncio, os, sys
        from kontiki_raft import AsyncSharedClient, Config, Remote, SharedClient
        remote = Remote(Config(sys.argv[1]))
        lock = SharedClient(remote, lease=600).lock("work")
        async_lock = AsyncSharedClient(remote, lease=600).lock("work")
        try:
            exec(sys.argv[2])
        except (TimeoutError, asyncio.TimeoutError):
            pass
        os._exit(0)
    """
    lock = SharedClient(node, lease=600).lock("work")
    with lock:
        assert spawn(program, cluster_file, attempt).wait(timeout=60) == 0
    assert lock.owner() is None
