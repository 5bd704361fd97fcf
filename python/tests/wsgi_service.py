"""A service for gunicorn. Each worker serves requests, takes jobs and may be the singleton."""

import functools
import logging
import os
import threading

from kontiki_raft import Remote, RequestError, SharedClient

logging.basicConfig(format="%(process)d %(message)s")

# With --preload, the parent uses a client before it forks.
SharedClient(Remote(os.environ["CLUSTER"])).counter("starts").add().wait()


@functools.cache
def connect(process_id):
    shared = SharedClient(Remote(os.environ["CLUSTER"]), lease=1)
    for loop in [work, lead, follow]:
        threading.Thread(target=loop, args=[shared], daemon=True).start()
    return shared


def work(shared):
    for job in shared.queue("jobs"):
        with job:
            shared.map("results").put(job.value, os.getpid())


def lead(shared):
    for guard in shared.lock("leader").campaign():
        shared.map("leader").put("token", guard.token)
        guard.lost().wait()


def follow(shared):
    for changes in shared.map("settings").watch():
        for key in changes.changed:
            shared.map("seen").put(key, True)


def app(environ, start_response):
    shared = connect(os.getpid())
    try:
        shared.queue("jobs").push(environ["PATH_INFO"][1:]).wait()
        start_response("200 OK", [])
    except RequestError:
        start_response("503 Service Unavailable", [])
    return []
