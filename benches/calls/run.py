"""Times each call through each interface, beside etcd and Valkey, and prints one table of ratios.

It needs the programs etcd, etcdctl, valkey-server, valkey-cli and protoc, and these packages:

    pip install ./python -r benches/calls/requirements.txt
    python benches/calls/run.py

Kontiki and etcd have three processes each, on loopback, with their default settings. They answer a
write after a majority has synced it, and each read is linearizable. Only Kontiki encrypts. Queues
are compared with one process of Valkey, which syncs each write, but has no replica.

A client sends its next call when it has the previous result. Both sides convert each value from and
to JSON. They take turns, and a cell is the median of the ratios in each round.
"""

import argparse
import contextlib
import dataclasses
import itertools
import json
import random
import re
import statistics
import string
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

from aetcd import rpc
from clients import Load, Peer, finish
from servers import HERE, Servers, output_of

from kontiki_raft import AsyncSharedClient, Remote, SharedClient

INTERFACES = ["Rust member", "Rust remote", "Python member", "Python remote", "asyncio", "program"]
QUEUE_CALLS = ("push", "take", "cancel", "jobs")


class Case(NamedTuple):
    title: str
    call: str
    size: int = 64
    clients: int = 1
    # The number of keys, jobs, watchers or shards. By default, each client has a key.
    count: int = 0


CASES = [
    Case("put, 64 B", "put"),
    Case("put, 64 B, 32 clients", "put", 64, 32),
    Case("put, 4 KB", "put", 4_000),
    Case("put, 4 KB, 32 clients", "put", 4_000, 32),
    Case("put, 200 KB, 8 clients", "put", 200_000, 8),
    Case("get, 64 B", "get"),
    Case("get, 4 KB, 32 clients", "get", 4_000, 32),
    Case("get, 200 KB, 32 clients", "get", 200_000, 32),
    Case("transaction, 4 KB, 32 clients", "transaction", 4_000, 32),
    Case("read 100 keys of 4 KB", "read", 4_000, count=100),
    Case("read 1,000 keys of 4 KB", "read", 4_000, count=1_000),
    Case("read 20 keys of 200 KB", "read", 200_000, count=20),
    Case("put with 100 watchers, 64 B", "watch", count=100),
    Case("put with 100 watchers, 4 KB", "watch", 4_000, count=100),
    Case("renew a time to live", "renew"),
    Case("put 100 keys, remove their prefix", "remove_all", count=100),
    Case("lock and release", "lock"),
    Case("lock and release, 32 clients", "lock", 64, 32),
    Case("hold and release", "hold"),
    Case("acquire and release 16 shards", "shards", count=16),
    Case("a new client and its first get", "connect"),
    Case("import 100 keys of 4 KB", "import", 4_000, count=100),
    Case("push, 64 B", "push"),
    Case("push, 4 KB, 32 clients", "push", 4_000, 32),
    Case("take and done, 64 B", "take", count=3_000),
    Case("take and done, 64 B, 32 clients", "take", 64, 32, 8_000),
    Case("push and cancel", "cancel"),
    Case("list 100 jobs of 4 KB", "jobs", 4_000, count=100),
    # It comes first in a run, while the database of etcd has no history.
    Case("backup of 9 MB", "backup", 4_000, count=2_250),
]


def value_of(size: int, rng: random.Random) -> Any:
    """A nested document for 4 KB, and otherwise a text, with about this many bytes of JSON."""

    def text(length: int) -> str:
        return "".join(rng.choices(string.ascii_letters + " ", k=length))

    def part(depth: int) -> Any:
        leaves = [
            rng.randrange(10**9),
            round(rng.random() * 100, 2),
            True,
            None,
            text(12),
            text(30),
        ]
        if depth == 0 or rng.random() < 0.4:
            return rng.choice(leaves)
        parts = [part(depth - 1) for _ in range(rng.randrange(2, 6))]
        return parts if rng.random() < 0.3 else {text(rng.randrange(3, 10)): it for it in parts}

    if size != 4_000:
        return text(size - 2)
    document: dict[str, Any] = {}
    while len(json.dumps(document, separators=(",", ":"))) < size - 100:
        document[text(8)] = part(2)
    return document


class Bench:
    def __init__(self, servers: Servers, remote: Remote, seconds: float) -> None:
        self.servers, self.seconds = servers, seconds
        self.shared, self.pipelined = SharedClient(remote), AsyncSharedClient(remote)
        self.numbers = itertools.count()

    def applies(self, case: Case, interface: str) -> bool:
        if interface == "program":
            return case.clients == 1 and self.commands(self.load_of(case, 0, False)) is not None
        is_for_others = case.call == "connect" and interface.endswith("member")
        return case.call not in ("import", "backup") and not is_for_others

    def load_of(self, case: Case, value: Any, is_peer: bool) -> Load:
        name, count = f"{next(self.numbers):06}", case.count or case.clients
        limit = count // case.clients if case.call == "take" else 10**9
        return Load(case.call, is_peer, name, value, count, case.clients, self.seconds, limit)

    def rate(self, case: Case, interface: str, value: Any, is_peer: bool) -> float:
        load = self.load_of(case, value, is_peer)
        self.servers.prepare_for(interface)
        with self.content_of(load):
            if interface == "program":
                return self.rate_of_program(load)
            client = self.servers.clients[interface]
            assert client.stdin and client.stdout
            print(json.dumps(dataclasses.asdict(load)), file=client.stdin, flush=True)
            return float(client.stdout.readline())

    @contextlib.contextmanager
    def content_of(self, load: Load) -> Any:
        """Stores the keys or jobs that a load needs, and removes everything afterwards."""
        has_keys = load.call in ("get", "read", "renew", "connect", "backup")
        keys = [f"{number:04}" for number in range(load.count if has_keys else 0)]
        jobs = [load.value] * (load.count if load.call in ("take", "jobs") else 0)
        if not load.is_peer:
            self.shared.map(load.name).update(dict.fromkeys(keys, load.value))
            for job in jobs:
                self.pipelined.queue(load.name).push(job)
            self.pipelined.flush().wait()
            yield
            self.shared.map(load.name).remove_all()
            self.shared.queue(load.name).clear()
            return
        peer = Peer(self.servers.etcd, self.servers.valkey, False, load)
        step = min(100, 1_000_000 // len(json.dumps(load.value)))
        for first in range(0, len(keys), step):
            peer.commit("missing", [*map(peer.put_of, keys[first : first + step])])
        if jobs:
            peer.valkey.rpush(load.name, *map(json.dumps, jobs))
        yield
        peer.etcd.DeleteRange(rpc.DeleteRangeRequest(**peer.all))
        peer.valkey.flushall()
        finish(peer.close())

    def commands(self, load: Load) -> tuple[list[Any], str] | None:
        """Returns the arguments and the input of `kontiki`, `etcdctl` or `valkey-cli`."""
        name, key, value = load.name, f"{load.name}/0000", json.dumps(load.value, separators=",:")
        copy = self.servers.folder / f"backup{next(self.numbers)}"
        numbers = range(load.count if load.call == "import" else 0)
        lines = "".join(f'{{"key":"{it}","value":{value}}}\n' for it in numbers)
        puts = "".join(f"put {name}/{it} {json.dumps(value)}\n" for it in numbers)
        both: dict[str, tuple[list[Any], list[Any]]] = {
            "put": (["put", name, "0000", value], ["put", key, value]),
            "get": (["get", name, "0000"], ["get", key]),
            "read": (["get", name], ["get", "--prefix", name]),
            "lock": (["lock", name, "--", "true"], ["lock", name, "true"]),
            "import": (["import", name, "--from", "kontiki"], ["txn"]),
            "backup": (["backup", copy], ["snapshot", "save", copy]),
            "push": (["push", name, value], ["rpush", name, value]),
            "jobs": (["jobs", name, "--json"], ["lrange", name, 0, 99]),
        }
        if load.call not in both:
            return None
        return (
            (both[load.call][1], f"\n{puts}\n\n") if load.is_peer else (both[load.call][0], lines)
        )

    def rate_of_program(self, load: Load) -> float:
        program = ["kontiki", "--config", self.servers.config]
        if load.is_peer and load.call in QUEUE_CALLS:
            program = ["valkey-cli", "-p", self.servers.valkey_port]
        elif load.is_peer:
            program = ["etcdctl", "--endpoints", self.servers.etcd]
        times: list[float] = []
        while sum(times) < load.seconds:
            arguments, text = self.commands(load) or ([], "")
            command, start = [*program, *map(str, arguments)], time.perf_counter()
            subprocess.run(command, input=text.encode(), capture_output=True, check=True)
            times.append(time.perf_counter() - start)
        return len(times) / sum(times)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="of the values")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=0.25, help="of each measurement")
    parser.add_argument("--only", default="", help="a regular expression for 'CALL: INTERFACE'")
    parser.add_argument("--rates", action="store_true", help="also print the calls per second")
    parser.add_argument("--rust", type=Path, help="the clients in Rust, instead of building them")
    options = parser.parse_args()
    if not options.rust:
        target = ["--manifest-path", HERE / "Cargo.toml", "--target-dir", HERE / "target"]
        output_of("cargo", "build", "--release", "--locked", *target)
    rng, rounds = random.Random(options.seed), dict[tuple[Case, str], list[tuple[float, float]]]()
    with contextlib.ExitStack() as cleanup:
        # The usual folder for temporary files may be in memory.
        folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory(dir=HERE)))
        servers = Servers(folder, options.rust or HERE / "target/release/calls", cleanup)
        bench = Bench(servers, cleanup.enter_context(Remote(servers.config)), options.seconds)
        cells = [(case, it) for it in INTERFACES for case in CASES if bench.applies(case, it)]
        cells = [it for it in cells if re.search(options.only, f"{it[0].title}: {it[1]}")]
        backups = [cell for cell in cells if cell[0].call == "backup"]
        turns = (
            backups * options.rounds + [it for it in cells if it not in backups] * options.rounds
        )
        for number, (case, interface) in enumerate(turns):
            print(f"\r{number} of {len(turns)}", end="", file=sys.stderr)
            value, order = value_of(case.size, rng), rng.sample([False, True], 2)
            rates = {is_peer: bench.rate(case, interface, value, is_peer) for is_peer in order}
            rounds.setdefault((case, interface), []).append((rates[False], rates[True]))
    print(f"\rseed {options.seed}        \n\n| call | peer | {' | '.join(INTERFACES)} |")
    print("|---" * (2 + len(INTERFACES)) + "|")
    for case in CASES:
        row = [text_of(rounds.get((case, it), []), options.rates) for it in INTERFACES]
        if any(row):
            peer = "Valkey" if case.call in QUEUE_CALLS else "etcd"
            print(f"| {case.title} | {peer} | {' | '.join(row)} |")


def text_of(rounds: list[tuple[float, float]], has_rates: bool) -> str:
    if not rounds:
        return ""
    ratio = statistics.median(ours / theirs for ours, theirs in rounds)
    ours, theirs = map(statistics.median, zip(*rounds, strict=True))
    text = f"{ratio:.2f}" if ratio < 1 else f"{ratio:.1f}"
    return f"{text} ({ours:.0f}/{theirs:.0f})" if has_rates else text


if __name__ == "__main__":
    main()
