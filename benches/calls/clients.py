"""The clients in Python. `run.py` describes the calls, and starts this program.

`clients.py MODE CONFIG ETCD VALKEY [NODE]` works like the program in Rust. Each call is a
coroutine. In the mode `threads`, it blocks, and so never yields.
"""

import asyncio
import json
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from queue import SimpleQueue
from typing import Any

import grpc
import valkey.asyncio
from aetcd import rpc

from kontiki_raft import AsyncSharedClient, RaftNode, Remote, Shared, SharedClient

Result = Callable[[Any], Awaitable[Any]]


@dataclass
class Load:
    call: str
    is_peer: bool
    name: str
    value: Any
    count: int
    clients: int
    seconds: float
    limit: int


async def awaited(pending: Any) -> Any:
    return await pending


async def waited(pending: Any) -> Any:
    return pending.wait()


async def returned(result: Any) -> Any:
    return result


class Kontiki:
    """`shared` is the client of the mode. `pipelined` sends several calls before it waits."""

    def __init__(self, config: str, shared: Any, pipelined: AsyncSharedClient, load: Load) -> None:
        self.config, self.shared, self.pipelined, self.load = config, shared, pipelined, load
        self.is_async = isinstance(shared, AsyncSharedClient)
        self.result: Result = awaited if self.is_async else returned
        self.wait: Result = awaited if self.is_async else waited
        self.map, self.queue = shared.map(load.name), shared.queue(load.name)
        self.worker, self.version = aiter(self.queue) if self.is_async else iter(self.queue), 0

    async def put(self, key: str) -> None:
        await self.result(self.map.put(key, self.load.value))

    async def get(self, key: str) -> None:
        assert await self.result(self.map.read(key))

    async def transaction(self, key: str) -> None:
        both = self.shared.transaction().if_version(self.map, "missing", None)
        both.put(self.map, key, self.load.value).put(self.map, "last", self.load.value)
        await self.result(both.commit())

    async def read(self, key: str) -> None:
        assert len((await self.result(self.map.changes_since(0))).changed) == self.load.count

    async def watch(self, key: str) -> None:
        version = self.version or await self.result(self.map.put(key, self.load.value))
        watched = self.pipelined.map(self.load.name)
        watches = [watched.changes_since(version) for _ in range(self.load.count)]
        self.version = await self.result(self.map.put(key, self.load.value))
        for watch in watches:
            assert (await self.wait(watch)).changed

    async def renew(self, key: str) -> None:
        assert await self.result(self.map.renew(key, 3600))

    async def remove_all(self, key: str) -> None:
        puts = self.shared.transaction()
        for number in range(self.load.count):
            puts.put(self.map, str(number), self.load.value)
        await self.result(puts.commit())
        assert await self.result(self.map.remove_all()) == self.load.count

    async def lock(self, key: str) -> None:
        guard = await self.result(self.shared.lock(f"{self.load.name}/{key}").acquire())
        await self.result(guard.release())

    async def hold(self, key: str) -> None:
        await self.result((await self.result(self.map.hold(key, self.load.value))).release())

    async def shards(self, key: str) -> None:
        self.version += 1
        shards = self.pipelined.shards(f"{self.load.name}/{self.version}", self.load.count)
        held = [await self.wait(shards.acquire()) for _ in range(self.load.count)]
        shards.leave()
        for release in [shard.release() for shard in held]:
            await self.wait(release)

    async def push(self, key: str) -> None:
        await self.result(self.queue.push(self.load.value))

    async def take(self, key: str) -> None:
        if self.is_async:
            async with await anext(self.worker):
                pass
        else:
            with next(self.worker):
                pass

    async def cancel(self, key: str) -> None:
        job = await self.result(self.queue.push(self.load.value))
        assert await self.result(self.queue.cancel(job))

    async def jobs(self, key: str) -> None:
        assert len(await self.result(self.queue.jobs("waiting"))) == self.load.count

    async def connect(self, key: str) -> None:
        remote = Remote(self.config)
        assert await self.result(type(self.shared)(remote).map(self.load.name).read(key))
        await remote.aclose() if self.is_async else remote.close()


class Peer:
    """etcd, and Valkey for queues. The clients of a load share one object."""

    def __init__(self, etcd: str, valkey_url: str, is_async: bool, load: Load) -> None:
        self.address, self.is_async, self.load = etcd, is_async, load
        self.result: Result = awaited if is_async else returned
        self.channel = self.open()
        self.etcd, self.lease = rpc.KVStub(self.channel), 0
        self.valkey = (valkey.asyncio if is_async else valkey).from_url(valkey_url)
        self.all = {"key": load.name.encode(), "range_end": load.name.encode() + b"\xff"}
        self.requests: SimpleQueue[Any] = SimpleQueue()

    def open(self) -> Any:
        options = [("grpc.max_receive_message_length", -1), ("grpc.use_local_subchannel_pool", 1)]
        return (grpc.aio if self.is_async else grpc).insecure_channel(self.address, options)

    async def prepare(self) -> None:
        leases = rpc.LeaseStub(self.channel)
        self.lease = (await self.result(leases.LeaseGrant(rpc.LeaseGrantRequest(TTL=3600)))).ID
        calls = {"renew": leases.LeaseKeepAlive, "watch": rpc.WatchStub(self.channel).Watch}
        if start := calls.get(self.load.call):
            self.stream = start() if self.is_async else start(iter(self.requests.get, None))
        for _ in range(self.load.count if self.load.call == "watch" else 0):
            await self.send(rpc.WatchRequest(create_request=rpc.WatchCreateRequest(**self.all)))
            assert (await self.receive()).created

    async def close(self) -> None:
        self.requests.put(None)
        await self.result(self.channel.close())
        await self.valkey.aclose() if self.is_async else self.valkey.close()

    async def send(self, request: Any) -> None:
        await self.stream.write(request) if self.is_async else self.requests.put(request)

    async def receive(self) -> Any:
        return await self.stream.read() if self.is_async else next(self.stream)

    def key(self, key: object) -> bytes:
        return f"{self.load.name}/{key}".encode()

    def put_of(self, key: object, lease: int = 0) -> Any:
        value = json.dumps(self.load.value, separators=(",", ":")).encode()
        return rpc.PutRequest(key=self.key(key), value=value, lease=lease)

    def commit(self, missing: object, puts: list[Any]) -> Any:
        steps = [rpc.RequestOp(request_put=put) for put in puts]
        condition = rpc.Compare(key=self.key(missing), version=0)
        return self.etcd.Txn(rpc.TxnRequest(compare=[condition], success=steps))

    async def claim(self, key: object) -> None:
        put = rpc.PutRequest(key=self.key(key), lease=self.lease)
        assert (await self.result(self.commit(key, [put]))).succeeded

    async def delete(self, **keys: bytes) -> Any:
        return await self.result(self.etcd.DeleteRange(rpc.DeleteRangeRequest(**keys)))

    async def put(self, key: str) -> None:
        await self.result(self.etcd.Put(self.put_of(key)))

    async def get(self, key: str, etcd: Any = None) -> None:
        found = await self.result((etcd or self.etcd).Range(rpc.RangeRequest(key=self.key(key))))
        json.loads(found.kvs[0].value)

    async def transaction(self, key: str) -> None:
        await self.result(self.commit("missing", [self.put_of(key), self.put_of("last")]))

    async def read(self, key: str) -> None:
        found = await self.result(self.etcd.Range(rpc.RangeRequest(**self.all)))
        assert len({it.key.decode(): json.loads(it.value) for it in found.kvs}) == self.load.count

    async def watch(self, key: str) -> None:
        await self.put(key)
        for _ in range(self.load.count):
            json.loads((await self.receive()).events[0].kv.value)

    async def renew(self, key: str) -> None:
        await self.send(rpc.LeaseKeepAliveRequest(ID=self.lease))
        assert (await self.receive()).TTL

    async def remove_all(self, key: str) -> None:
        await self.result(self.commit("missing", [*map(self.put_of, range(self.load.count))]))
        assert (await self.delete(**self.all)).deleted == self.load.count

    async def lock(self, key: str) -> None:
        await self.claim(key)
        await self.delete(key=self.key(key))

    async def hold(self, key: str) -> None:
        await self.result(self.etcd.Put(self.put_of(key, self.lease)))
        await self.delete(key=self.key(key))

    async def shards(self, key: str) -> None:
        await self.claim("process")
        await self.result(self.etcd.Range(rpc.RangeRequest(**self.all)))
        if self.is_async:
            await asyncio.gather(*map(self.claim, range(self.load.count)))
        for number in range(0 if self.is_async else self.load.count):
            await self.claim(number)
        await self.delete(**self.all)

    async def push(self, key: str) -> str:
        job = json.dumps(self.load.value, separators=(",", ":"))
        await self.result(self.valkey.rpush(self.load.name, job))
        return job

    async def take(self, key: str) -> None:
        job = await self.result(self.valkey.blmove(self.load.name, self.key(key), 0))
        json.loads(job)
        assert await self.result(self.valkey.lrem(self.key(key), 1, job))

    async def cancel(self, key: str) -> None:
        assert await self.result(self.valkey.lrem(self.load.name, 1, await self.push(key)))

    async def jobs(self, key: str) -> None:
        jobs = await self.result(self.valkey.lrange(self.load.name, 0, 999))
        assert len([json.loads(job) for job in jobs]) == self.load.count

    async def connect(self, key: str) -> None:
        channel = self.open()
        await self.get(key, rpc.KVStub(channel))
        await self.result(channel.close())


def finish(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Runs a coroutine that never yields."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value


async def measure(load: Load, clients: list[Kontiki] | list[Peer], is_async: bool) -> float:
    async def repeat(index: int) -> int:
        call, key, calls = getattr(clients[index], load.call), f"{index % load.count:04}", 0
        while calls < load.limit and time.perf_counter() < start + load.seconds:
            await call(key)
            calls += 1
        return calls

    start, loops = time.perf_counter(), [*map(repeat, range(load.clients))]
    if is_async:
        calls = sum(await asyncio.gather(*loops))
    else:
        with ThreadPoolExecutor(load.clients) as threads:
            calls = sum(threads.map(finish, loops))
    return calls / (time.perf_counter() - start)


async def serve(is_async: bool, config: str, etcd: str, valkey_url: str, node: str = "") -> None:
    cluster = RaftNode(config, node, Shared) if node else Remote(config)
    with cluster:
        pipelined = AsyncSharedClient(cluster)
        shared = pipelined if is_async else SharedClient(cluster)
        for line in sys.stdin:
            load = Load(**json.loads(line))
            if load.is_peer:
                peer = Peer(etcd, valkey_url, is_async, load)
                await peer.prepare()
                rate = await measure(load, [peer] * load.clients, is_async)
                await peer.close()
            else:
                clients = [Kontiki(config, shared, pipelined, load) for _ in range(load.clients)]
                rate = await measure(load, clients, is_async)
            print(rate, flush=True)


if __name__ == "__main__":
    if sys.argv[1] == "asyncio":
        asyncio.run(serve(True, *sys.argv[2:]))
    else:
        finish(serve(False, *sys.argv[2:]))
