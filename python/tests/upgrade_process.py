"""A member or a remote client for `test_upgrade.py`: `upgrade_process.py NAME`.

It runs with the package of this build and with that of a release, in the folder of the config. It
uses the shared structures until the line `finish` or the end of its input. It also answers the
lines `hold LOCK`, `try LOCK` and `release LOCK`. Any error ends the process.
"""

import os
import sys
import threading
import traceback

import kontiki_raft
from kontiki_raft import Config, RaftNode, Remote, Shared, SharedClient

name, config = sys.argv[1], Config("cluster.json")
if name.startswith("node"):
    node = RaftNode(config, name, Shared)
    node.start()
    shared = SharedClient(node)
else:
    shared = SharedClient(Remote(config), lease=10)
is_ending = threading.Event()


def result(call):
    """In the release, `SharedClient` returns a `Pending`."""
    return call if hasattr(kontiki_raft, "AsyncSharedClient") else call.wait()


def record(token):
    with open("sections", "a") as file:
        file.write(f"{token} {name}\n")


def work():
    values, queue = shared.map("values"), shared.queue("jobs")
    try:
        while not is_ending.wait(0.02):
            with shared.lock("work") as guard:
                record(guard.token)
                values["count"] = values.get("count", 0) + 1
                record(guard.token)
            result(queue.push(name))
            with result(queue.take()):
                result(shared.counter("done").add())
    except BaseException:
        traceback.print_exc()
        os._exit(1)


def finish():
    is_ending.set()
    worker.join()


worker = threading.Thread(target=work, daemon=True)
worker.start()
guards = {}
for line in sys.stdin:
    action, _, lock = line.strip().partition(" ")
    if action == "hold":
        guards[lock] = result(shared.lock(lock).acquire())
        print(guards[lock].token, flush=True)
    elif action == "try":
        print(result(shared.lock(lock).try_acquire()), flush=True)
    elif action == "release":
        print(result(guards.pop(lock).release()), flush=True)
    else:
        print(finish(), flush=True)
finish()
