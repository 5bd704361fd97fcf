"""The watchdog, the cause of a loss, held keys with two holders, and workers that end."""

import asyncio
import sys
import threading

import pytest
from support import eventually

from kontiki_raft import Config, Lost, RaftNode, Remote, Shared, SharedClient


@pytest.fixture(params=["member", "remote"])
def cluster(request):
    config = Config.local(["a"])
    with RaftNode(config, "a", Shared) as node:
        if request.param == "member":
            yield node
        else:
            with Remote(config) as remote:
                yield remote


def test_a_program_that_hangs_loses_its_lock(cluster):
    shared, other = SharedClient(cluster, watchdog=1), SharedClient(cluster, timeout=40)
    guard = shared.lock("lock").acquire()
    eventually(lambda: shared.keep_alive() or other.lock("lock").owner().held_for > 2)
    assert guard.loss() is None
    with other.lock("lock"), pytest.raises(Lost, match="keep_alive") as error:
        guard.release()
    assert error.value.cause == guard.loss() == "watchdog"


def test_the_former_holder_of_a_key_waits(cluster):
    old, new = SharedClient(cluster).map("services"), SharedClient(cluster).map("services")
    losses = []

    def register():
        for key in old.keep_holding("web", "old"):
            if losses:
                return
            key.lost()
            losses.append(key.loss())

    thread = threading.Thread(target=register)
    thread.start()
    eventually(lambda: "web" in new)
    assert new.try_hold("web", "new") is None
    with new.hold("web", "new") as key:
        eventually(lambda: losses == ["taken_over"])
        with pytest.raises(Lost):
            old["web"] = "late"
        thread.join(0.5)
        assert thread.is_alive() and key.is_held() and new["web"] == "new"
    thread.join()


def test_a_worker_that_exits_uses_no_attempt(cluster):
    queue = SharedClient(cluster, timeout=40).queue("jobs", attempts=2)
    queue.push(7)
    with pytest.raises(SystemExit), queue.take():
        sys.exit()
    for end in [KeyboardInterrupt, asyncio.CancelledError, SystemExit(1)]:
        with (
            pytest.raises((KeyboardInterrupt, asyncio.CancelledError, SystemExit)),
            queue.take() as job,
        ):
            raise end
        assert job.attempt == 1
    job = queue.take()
    job.put_back()
    with queue.take() as job:
        assert job.attempt == 2
