import json
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
from support import NAMES, free_ports

from kontiki_raft import Config, RaftNode


@pytest.fixture
def start():
    """Starts three nodes in this process, and stops them after the test."""
    nodes = []

    def start(state=None, config=None):
        config = config or Config.local(NAMES).replace(tick_ms=50)
        new = [RaftNode(config, name, state) for name in NAMES]
        nodes.extend(new)
        for node in new:
            node.start()
        return new

    yield start
    for node in nodes:
        node.stop()


@pytest.fixture
def cluster_file(tmp_path):
    """A config in the format of raft-lite."""
    path = tmp_path / "cluster.json"
    ports = dict(zip(NAMES, free_ports(3), strict=True))
    nodes = {name: {"ip": "127.0.0.1", "port": str(port)} for name, port in ports.items()}
    path.write_text(json.dumps(nodes))
    return path


@pytest.fixture
def spawn():
    """Runs a Python program that can import `support`, and kills it after the test."""
    children = []

    def spawn(program, *args):
        command = [sys.executable, "-u", "-c", textwrap.dedent(program), *map(str, args)]
        pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
        children.append(subprocess.Popen(command, cwd=Path(__file__).parent, text=True, **pipes))
        return children[-1]

    yield spawn
    for child in children:
        child.kill()
        child.communicate()
