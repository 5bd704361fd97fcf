"""A service for gunicorn. Each worker serves requests, takes jobs and may be the singleton."""

import functools
import logging
import os
import threading

from kontiki_raft import AsyncSharedClient, Remote, RequestError, SharedClient

logging.basicConfig(format="%(process)d %(message)s")

# With --preload, the parent uses a client before it forks.
SharedClient(Remote(os.environ["CLUSTER"])).counter("starts").add()


@functools.cache
def connect(process_id):
    remote = Remote(os.environ["CLUSTER"])
    # The loops do not wait for their writes, because an outage would end them with an exception.
    shared, writer = SharedClient(remote, lease=1), AsyncSharedClient(remote)
    for loop in [work, lead, follow]:
        threading.Thread(target=loop, args=[shared, writer], daemon=True).start()
    return shared


def work(shared, writer):
    for job in shared.queue("jobs"):
        with job:
            writer.map("results").put(job.value, os.getpid())


def lead(shared, writer):
    for guard in shared.lock("leader").campaign():
        writer.map("leader").put("token", guard.token)
        guard.lost()


def follow(shared, writer):
    for changes in shared.map("settings").watch():
        for key in changes.changed:
            writer.map("seen").put(key, True)


def app(environ, start_response):
    shared = connect(os.getpid())
    try:
        shared.queue("jobs").push(environ["PATH_INFO"][1:])
        start_response("200 OK", [])
    except RequestError:
        start_response("503 Service Unavailable", [])
    return []
