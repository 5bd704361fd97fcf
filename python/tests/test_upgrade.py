"""A rolling upgrade of nodes from the latest release, with old and new clients. The nodes have the
shared structures, and a class with tuples and sets.

`KONTIKI_RELEASES` is the folder of `.ci/build-release`, and `KONTIKI_PROGRAM` is the program
`kontiki` of this build.
"""

import json
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support import NAMES, RELEASE, Routes, described, eventually, free_ports

from kontiki_raft import Client, Config, RaftNode, Remote, SharedClient

pytestmark = pytest.mark.skipif(RELEASE is None, reason="KONTIKI_RELEASES is not set")

BUILDS = ["old", "new"]
RELEASE_LEVEL = 5
# Runs until the test creates the file `end`, or deletes its folder.
HOLD = "echo $KONTIKI_LOCK_TOKEN > $0; while [ -e $0 ] && [ ! -e end ]; do sleep 0.1; done"
SECTION = "for step in 1 2; do echo $KONTIKI_LOCK_TOKEN $0 >> sections; sleep 0.01; done"


class Site:
    """The folder of the cluster, and the processes that run in it."""

    def __init__(self, folder):
        self.folder, self.processes = folder, {}
        self.pool, self.is_ending = ThreadPoolExecutor(), threading.Event()
        self.loops = []
        addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
        nodes = dict(zip(NAMES, addresses, strict=True))
        config = {"nodes": nodes, "data_dir": "data"}
        config |= {"snapshot_every": 40, "election_timeout_ms": [300, 500]}
        config |= {"max_feature_level": RELEASE_LEVEL}
        # A busy machine must not take the locks of a member.
        config |= {"failure_timeout_ms": 30_000, "request_timeout_ms": 30_000}
        (folder / "cluster.json").write_text(json.dumps(config))
        (folder / "sections").touch()
        remote = Remote(folder / "cluster.json")
        self.shared = SharedClient(remote)
        self.routes = Client(remote, Routes)

    def spawn(self, name, command, **options):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self.processes[name] = subprocess.Popen(command, cwd=self.folder, **pipes, **options)

    def start_python(self, name, build):
        package = {"PYTHONPATH": str(RELEASE / "python")} if build == "old" else {}
        script = Path(__file__).with_name("upgrade_process.py")
        self.spawn(name, [sys.executable, script, name], env=os.environ | package)

    def ask(self, name, line):
        process = self.processes[name]
        print(line, file=process.stdin, flush=True)
        return self.pool.submit(process.stdout.readline).result(timeout=60).strip()

    def stop(self, name):
        self.processes[name].communicate(timeout=60)
        assert self.processes.pop(name).returncode == 0, name

    def try_run(self, build, *arguments):
        command = [program(build), *arguments]
        return subprocess.run(command, cwd=self.folder, capture_output=True, text=True, timeout=90)

    def run(self, build, *arguments):
        result = self.try_run(build, *arguments)
        assert result.returncode == 0, result
        return result.stdout

    def use_program(self, build):
        name = f"{build}-program"
        while not self.is_ending.wait(0.05):
            self.run(build, "lock", "work", "--lease", "10", "--", "sh", "-c", SECTION, name)
            version = int(self.run(build, "put", "values", name, "[1]"))
            for reader in BUILDS:
                found = json.loads(self.run(reader, "get", "values", name))
                assert (found["value"], found["version"]) == ([1], version)

    def sections(self):
        """Returns the token and the client for each start and each end of a critical section."""
        return [line.split() for line in (self.folder / "sections").read_text().split("\n")[:-1]]

    def check_clients(self):
        """Fails if a client has failed."""
        assert {name: it.poll() for name, it in self.processes.items() if it.poll()} == {}
        for loop in self.loops:
            assert not loop.done(), loop.result()

    def wait_for_each_client(self):
        clients = {*NAMES, *(f"{build}-{it}" for build in BUILDS for it in ["python", "program"])}
        start = len(self.sections())

        def have_worked():
            self.check_clients()
            names = [name for _, name in self.sections()[start:]]
            return all(names.count(client) >= 6 for client in clients)

        eventually(have_worked)

    def close(self):
        self.is_ending.set()
        (self.folder / "end").touch()
        for process in self.processes.values():
            process.kill()
            process.wait()
        self.pool.shutdown()


def program(build):
    return RELEASE / "kontiki" if build == "old" else Path(os.environ["KONTIKI_PROGRAM"])


def highest_level():
    """Returns the feature level at which a new cluster of this build starts."""
    with RaftNode(Config.local(["a"]), "a") as node:
        return eventually(lambda: node.check_committed_entry().feature_level)


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path)
    yield site
    site.close()


def start_clients(site):
    """Starts each kind of remote client with a lock of its own. Returns the tokens by lock."""
    tokens = {}
    for build in BUILDS:
        name = f"{build}-python"
        site.start_python(name, build)
        tokens[name] = int(site.ask(name, f"hold {name}"))
        name = f"{build}-program"
        site.spawn(name, [program(build), "lock", name, "--lease=10", "--", "sh", "-c", HOLD, name])
        file = site.folder / name
        tokens[name] = int(eventually(lambda file=file: file.exists() and file.read_text()))
        site.loops.append(site.pool.submit(site.use_program, build))
    return tokens


def check_cluster(site, tokens):
    site.wait_for_each_client()
    for lock, token in tokens.items():
        assert site.shared.lock(lock).owner().token == token, lock
        for build in BUILDS:
            assert site.ask(f"{build}-python", f"try {lock}") == "None", (build, lock)
    for build in BUILDS:
        eventually(lambda build=build: are_equal(site, build))


def are_equal(site, build):
    # A difference fails at once. A node can remain unchecked while it catches up.
    result = site.try_run(build, "compare")
    assert result.returncode in (0, 1), result
    # At the level of the release, new nodes are unchecked, because they compute other digests.
    is_mixed = (
        "feature level of the cluster is below" in site.try_run("new", "status", "--json").stdout
    )
    return is_mixed or result.stdout == f"equal: {', '.join(NAMES)}\n"


def replace(site, name, build):
    """Restarts a node with this build, and makes it the leader."""
    site.stop(name)
    site.start_python(name, build)
    site.run("old", "wait", "rejoined", name)
    eventually(lambda: site.try_run("old", "transfer", name).returncode == 0)


def test_old_and_new_clients_keep_their_locks_and_lose_nothing(site):
    for name in NAMES:
        site.start_python(name, "old")
    site.run("new", "wait", "rejoined")
    tokens = start_clients(site)
    check_cluster(site, tokens)

    replace(site, "node0", "new")
    tokens["node0"] = int(site.ask("node0", "hold node0"))
    check_cluster(site, tokens)
    # With `max_feature_level`, a node can return to the release with the files of this build.
    for name, build in [("node1", "new"), ("node2", "new"), ("node1", "old")]:
        replace(site, name, build)
        check_cluster(site, tokens)

    config = json.loads((site.folder / "cluster.json").read_text())
    del config["max_feature_level"]
    (site.folder / "next.json").write_text(json.dumps(config))
    (site.folder / "next.json").replace(site.folder / "cluster.json")
    # A restart ends the locks of a member.
    assert site.ask("node0", "release node0") == "None"
    for name in ["node0", "node2"]:
        replace(site, name, "new")
    tokens["node0"] = int(site.ask("node0", "hold node0"))
    replace(site, "node1", "new")
    level = highest_level()

    def has_risen():
        site.check_clients()
        statuses = json.loads(site.try_run("new", "status", "--json").stdout)
        return all(it.get("feature_level") == level for it in statuses.values())

    eventually(has_risen)
    check_cluster(site, tokens)
    # A lock of the highest level also excludes the old clients, and survives a restart of a node.
    tokens["later"] = int(site.ask("new-python", "hold later"))
    replace(site, "node1", "new")
    check_cluster(site, tokens)
    site.run("old", "backup", "backup")
    site.run("new", "inspect", "backup")

    # A release fails if its lock was lost. Then a client of the other build gets the lock.
    for name in ["old-python", "new-python", "node0"]:
        assert site.ask(name, f"release {name}") == "None"
    (site.folder / "end").touch()
    for build in BUILDS:
        site.stop(f"{build}-program")
    for lock in tokens.keys() - {"later"}:
        other = "new-python" if lock.startswith("old") else "old-python"
        assert int(site.ask(other, f"hold {lock}")) > tokens[lock]

    site.is_ending.set()
    for loop in site.loops:
        loop.result(timeout=60)
    for name in ["old-python", "new-python"]:
        site.stop(name)
    for name in NAMES:
        assert site.ask(name, "finish") == "None"
    sections = site.sections()
    assert sections[::2] == sections[1::2], "two clients have held the lock at once"
    section_tokens = [int(token) for token, _ in sections[::2]]
    assert section_tokens == sorted(set(section_tokens))
    count = sum(not name.endswith("program") for _, name in sections[::2])
    assert site.shared.map("values")["count"] == count
    assert site.shared.counter("done").get() == count
    assert site.shared.queue("jobs").waiting() == 0
    check_routes(site, sections[::2])


def check_routes(site, sections):
    """Each Python process has called `visit` in each of its critical sections."""
    expected = Routes()
    for token, name in sections:
        if not name.endswith("program"):
            expected.visit(name, 1 + int(token) % 7)
    assert site.routes.describe() == described(vars(expected))
