"""Writes `data_86f6c7bd/python.txt` with the Python package of commit 86f6c7bd.

The argument is an empty directory. The snapshot and the entries after it each contain a command
with an id, one that has raised an exception, and one that the class does not have.
"""

import contextlib
import sys
from pathlib import Path

from kontiki_raft import Client, Config, RaftNode, Replicated, command


class Stock(Replicated):
    def __init__(self) -> None:
        self.items: dict[str, int] = {}

    @command
    def add(self, item: str, count: int = 1) -> int:
        self.items[item] = self.items.get(item, 0) + count
        return self.items[item]

    @command
    def take(self, item: str) -> None:
        self.items[item] -= 1


out = Path(sys.argv[1])
config = Config.local(["node0"]).replace(data_dir=out, snapshot_every=20)
events = config.events(timeout=0.1)
with RaftNode(config, "node0", Stock) as node:
    for part in ["snapshot", "log"]:
        Client(node, request_id=part).add(part, count=3).wait()
        Client(node).take(part).wait()
        with contextlib.suppress(KeyError):
            Client(node).take("missing").wait()
        assert node.client_request(["unknown", [], {}]).wait().value[1] == "AttributeError"
        while part == "snapshot" and all(event.kind != "snapshot" for event in events):
            Client(node).add("padding", 0).wait()

# The format of `tests/common/stored_files.rs`.
with open(out / "python.txt", "w") as text:
    for file in sorted((out / "node0").iterdir()):
        content = file.read_bytes()
        print(file.name, len(content), file=text)
        for start in range(0, len(content), 4096):
            if block := content[start : start + 4096].rstrip(b"\0"):
                print(start, block.hex(), file=text)
