"""Compares this package with PySyncObj: `python benches/compare.py [ROUNDS]`.

Three processes on this host run one node each, without disks. The leader increments a replicated
counter: first one call at a time, then in batches of 1,000 calls. The libraries take turns, and the
table has the medians of the rounds. The ratios use the best setting of PySyncObj in each column.
"""

import contextlib
import multiprocessing
import socket
import statistics
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, replicated

from kontiki_raft import AsyncClient, Client, RaftNode, Replicated, command

SECONDS = 2.0
BATCH = 1000
SETTINGS: dict[str, dict[str, Any]] = {
    "PySyncObj": {},
    "PySyncObj without batches": {"appendEntriesUseBatch": False},
    "PySyncObj with 1 ms periods": {"appendEntriesPeriod": 0.001, "autoTickPeriod": 0.001},
}

# Returns whether this node leads; and sends this many commands, and waits for them.
Node = tuple[Callable[[], bool], Callable[[int], None]]


class Counter(Replicated):
    def __init__(self) -> None:
        self.value = 0

    @command
    def add(self, amount: int) -> int:
        self.value += amount
        return self.value


class PeerCounter(SyncObj):
    def __init__(self, own: str, others: list[str], conf: SyncObjConf) -> None:
        super().__init__(own, others, conf)
        self.value = 0

    @replicated
    def add(self, amount: int) -> int:
        self.value += amount
        return self.value


def kontiki_node(own: str, addresses: list[str]) -> Node:
    nodes = {f"node{number}": address for number, address in enumerate(addresses)}
    node = RaftNode({"nodes": nodes, "data_dir": False}, f"node{addresses.index(own)}", Counter)
    node.start()
    counter, pipelined = Client(node), AsyncClient(node)

    def send(count: int) -> None:
        if count == 1:
            counter.add(1)
        else:
            for pending in [pipelined.add(1) for _ in range(count)]:
                pending.wait()

    return lambda: node.check_committed_entry().role == "leader", send


def peer_node(own: str, addresses: list[str], settings: dict[str, Any]) -> Node:
    counter = PeerCounter(own, [it for it in addresses if it != own], SyncObjConf(**settings))

    def send(count: int) -> None:
        errors: list[int] = []
        is_done = threading.Event()

        def on_reply(result: object, error: int) -> None:
            errors.append(error)
            if len(errors) == count:
                is_done.set()

        for _ in range(count):
            counter.add(1, callback=on_reply)
        if not is_done.wait(30) or set(errors) != {FAIL_REASON.SUCCESS}:
            raise RuntimeError(f"commands have failed: {set(errors)}")

    return lambda: bool(counter.getStatus()["leader"] == counter.selfNode), send


def times_of(send: Callable[[int], None], count: int) -> list[float]:
    times: list[float] = []
    end = time.perf_counter() + SECONDS
    while (start := time.perf_counter()) < end:
        send(count)
        times.append(time.perf_counter() - start)
    return times


def run_node(library: str, own: str, addresses: list[str], results: Any) -> None:
    if library in SETTINGS:
        leads, send = peer_node(own, addresses, SETTINGS[library])
    else:
        leads, send = kontiki_node(own, addresses)
    while not leads():
        time.sleep(0.2)
    time.sleep(0.5)
    latency = statistics.median(times_of(send, 1))
    results.put((latency * 1000, BATCH / statistics.mean(times_of(send, BATCH))))
    time.sleep(60)


def free_addresses() -> list[str]:
    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(3)]
        return [f"127.0.0.1:{server.getsockname()[1]}" for server in servers]


def measure(library: str) -> tuple[float, float]:
    """Returns the latency in milliseconds, and the commands per second."""
    context, addresses = multiprocessing.get_context("spawn"), free_addresses()
    results = context.Queue()
    arguments = [(library, own, addresses, results) for own in addresses]
    processes = [context.Process(target=run_node, args=args) for args in arguments]
    for process in processes:
        process.start()
    try:
        return results.get(timeout=60)
    finally:
        for process in processes:
            process.kill()
            process.join()


def main() -> None:
    libraries = ["kontiki-raft", *SETTINGS]
    count = int(sys.argv[1]) if len(sys.argv) > 1 else 3
    rounds = [{library: measure(library) for library in libraries} for _ in range(count)]
    latency = {name: statistics.median(it[name][0] for it in rounds) for name in libraries}
    rate = {name: statistics.median(it[name][1] for it in rounds) for name in libraries}
    print(f"{'':30}{'latency, ms':>12}{'commands/s':>12}")
    for name in libraries:
        print(f"{name:30}{latency[name]:12.3f}{rate[name]:12.0f}")
    best = min(latency[name] for name in SETTINGS), max(rate[name] for name in SETTINGS)
    ratios = latency["kontiki-raft"] / best[0], rate["kontiki-raft"] / best[1]
    print(f"{'ratio to the best':30}{ratios[0]:12.2f}{ratios[1]:12.2f}")


if __name__ == "__main__":
    main()
