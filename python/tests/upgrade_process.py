"""A member or a remote client for `test_upgrade.py`: `upgrade_process.py NAME`.

It runs with the package of this build and with that of a release, in the folder of the config. It
uses the shared structures and the class `Routes` until the line `finish` or the end of its input.
It also answers the lines `hold LOCK`, `try LOCK` and `release LOCK`. Any error ends the process.
"""

import os
import sys
import threading
import traceback

from support import Routes

from kontiki_raft import Client, Config, RaftNode, Remote, SharedClient

name, config = sys.argv[1], Config("cluster.json")
if name.startswith("node"):
    node = RaftNode(config, name, Routes, shared=True)
    node.start()
    shared = SharedClient(node)
    routes = Client(node)
else:
    remote = Remote(config)
    shared = SharedClient(remote, lease=10)
    routes = Client(remote, Routes)
is_ending = threading.Event()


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
                # Few different numbers keep the frequent snapshots small.
                routes.visit(name, 1 + guard.token % 7)
                record(guard.token)
            queue.push(name)
            with queue.take():
                shared.counter("done").add()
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
        guards[lock] = shared.lock(lock).acquire()
        print(guards[lock].token, flush=True)
    elif action == "try":
        print(shared.lock(lock).try_acquire(), flush=True)
    elif action == "release":
        print(guards.pop(lock).release(), flush=True)
    else:
        print(finish(), flush=True)
finish()
