"""The service of `wsgi_service` for uvicorn, with tasks instead of threads."""

import asyncio
import contextlib
import logging
import os

from fastapi import FastAPI, Response

from kontiki_raft import AsyncSharedClient, Remote, RequestError

logging.basicConfig(format="%(process)d %(message)s")


async def work(shared):
    async for job in shared.queue("jobs"):
        async with job:
            shared.map("results").put(job.value, os.getpid())


async def lead(shared):
    async for guard in shared.lock("leader").campaign():
        shared.map("leader").put("token", guard.token)
        await guard.lost()


async def follow(shared):
    async for changes in shared.map("settings").watch():
        for key in changes.changed:
            shared.map("seen").put(key, True)


@contextlib.asynccontextmanager
async def lifespan(app):
    async with Remote(os.environ["CLUSTER"]) as remote:
        app.state.shared = shared = AsyncSharedClient(remote, lease=1)
        await shared.counter("starts").add()
        tasks = [asyncio.create_task(loop(shared)) for loop in [work, lead, follow]]
        yield
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


app = FastAPI(lifespan=lifespan)


@app.get("/{job}")
async def push(job):
    try:
        await app.state.shared.queue("jobs").push(job)
    except RequestError:
        return Response(status_code=503)
