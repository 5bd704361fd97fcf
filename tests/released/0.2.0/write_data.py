"""Prints `level_4/python.txt`: a directory with the class `Stock` of the tests.

`PYTHONPATH` must contain `python` and `sources/python/tests` of the built release. The snapshot and
the entries after it each contain a command with an id, and one that has raised an exception.
"""

import contextlib
import tempfile
from pathlib import Path

from support import Stock

from kontiki_raft import Client, Config, RaftNode


def fill(node, part):
    Client(node, request_id=part).add(part, count=3).wait()
    Client(node).take(part).wait()
    with contextlib.suppress(KeyError):
        Client(node, request_id=f"{part} error").take("new").wait()


def describe(directory):
    """Uses the format of `tests/common/stored_files.rs`."""
    for file in sorted(directory.iterdir()):
        content = file.read_bytes()
        print(file.name, len(content))
        for start in range(0, len(content), 4096):
            if block := content[start : start + 4096].rstrip(b"\0"):
                print(start, block.hex())


with tempfile.TemporaryDirectory() as folder:
    config = Config.local(["node0"]).replace(data_dir=folder, snapshot_every=20)
    events = config.events(timeout=40)
    with RaftNode(config, "node0", Stock) as node:
        fill(node, "snapshot")
        for _ in range(20):
            Client(node).add("padding", count=0).wait()
        next(event for event in events if event.kind == "snapshot")
    with RaftNode(config.replace(snapshot_every=1_000), "node0", Stock) as node:
        fill(node, "log")
    describe(Path(folder, "node0"))
