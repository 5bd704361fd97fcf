"""Writes the Python states with release 911939c0. The argument is the folder `level_5`.

`PYTHONPATH` must contain `python` of the built release, and `python/tests` of this checkout.

| file | class in `support.py` | content of the snapshot, and of the entries after it |
|---|---|---|
| `python.txt` | `Stock` | a command with an id, and one with an id that has raised an exception |
| `python_types.txt` | `Routes` | a command with an id, which stores tuples, sets and other keys |

`0.2.0/level_4/python.txt` has the same content. `0.1.0/data_86f6c7bd/python.txt` also contains a
command that the class does not have. Its exceptions are not checked.
"""

import contextlib
import sys
import tempfile
from pathlib import Path

from support import Routes, Stock

from kontiki_raft import Client, Config, RaftNode


def fill_stock(node, part):
    Client(node, request_id=part).add(part, count=3)
    Client(node).take(part)
    with contextlib.suppress(KeyError):
        Client(node, request_id=f"{part} error").take("new")
    Client(node).add("padding", count=0)


def fill_routes(node, part):
    Client(node).visit(part, 1)
    Client(node, request_id=part).visit(part, 2)


def describe(directory):
    """Yields the lines in the format of `tests/common/stored_files.rs`."""
    for file in sorted(directory.iterdir()):
        content = file.read_bytes()
        yield f"{file.name} {len(content)}\n"
        for start in range(0, len(content), 4096):
            if block := content[start : start + 4096].rstrip(b"\0"):
                yield f"{start} {block.hex()}\n"


def write(name, state, fill):
    with tempfile.TemporaryDirectory() as folder:
        config = Config.local(["node0"]).replace(data_dir=folder)
        # Each stop saves a snapshot, so the files are read while the second node runs.
        with RaftNode(config, "node0", state) as node:
            fill(node, "snapshot")
        with RaftNode(config, "node0", state) as node:
            fill(node, "log")
            Path(sys.argv[1], name).write_text("".join(describe(Path(folder, "node0"))))


write("python.txt", Stock, fill_stock)
write("python_types.txt", Routes, fill_routes)
