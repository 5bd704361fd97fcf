"""The program `kontiki` in the wheel."""

import re
import signal
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
from support import NAMES, eventually, free_ports

from kontiki_raft import (
    Client,
    Fatal,
    RaftNode,
    Replicated,
    RequestError,
    Shared,
    SharedClient,
    command,
)

SCRIPT = [Path(sysconfig.get_path("scripts"), "kontiki")]
MODULE = [sys.executable, "-m", "kontiki_raft"]


@pytest.mark.parametrize("program", [SCRIPT, MODULE], ids=["script", "module"])
def test_the_program_is_the_third_vote_of_two_python_nodes(program, tmp_path):
    config = tmp_path / "cluster.json"
    program = [*program, "--config", config]

    def run(*arguments):
        return subprocess.run([*program, *arguments], capture_output=True, text=True, timeout=60)

    ports = dict(zip(NAMES, free_ports(3), strict=True))
    assert run("init", *(f"{name}=127.0.0.1:{ports[name]}" for name in NAMES)).returncode == 0
    with subprocess.Popen([*program, "serve", "node2"], stderr=subprocess.PIPE) as third:
        try:
            with (
                RaftNode(config, "node0", Shared) as first,
                RaftNode(config, "node1", Shared) as second,
            ):
                assert run("wait", "rejoined").returncode == 0
                first.stop()
                SharedClient(second).map("m").put("k", [1])
                assert '"value":[1]' in run("get", "m", "k").stdout
                assert run("lock", "l", "--", "sh", "-c", "exit 7").returncode == 7
                # Python ignores these signals, but the command must not.
                for name in ["PIPE", "XFSZ"]:
                    ended = run("lock", "l", "--", "sh", "-c", f"ulimit -c 0; kill -{name} $$")
                    assert ended.returncode == 128 + signal.Signals[f"SIG{name}"]
        finally:
            third.terminate()
        assert b"another kind" not in third.communicate(timeout=60)[1]
        assert third.returncode == 0


class Failing(Replicated):
    @command
    def pay(self):
        raise Fatal("on purpose")


def test_a_retry_of_a_skipped_command_has_no_reply(tmp_path):
    config = {"nodes": {"a": f"127.0.0.1:{free_ports(1)[0]}"}, "data_dir": str(tmp_path)}
    with RaftNode(config, "a", Failing) as node:
        with pytest.raises(RequestError):
            Client(node, request_id="x").pay()
        eventually(lambda: list((tmp_path / "a").glob("failed-*")))
    index = re.sub(r"\D", "", next((tmp_path / "a").glob("failed-*")).name)
    subprocess.run([*SCRIPT, "skip", tmp_path / "a", index], check=True, timeout=60)
    with RaftNode(config, "a", Failing) as node, pytest.raises(RequestError) as raised:
        Client(node, request_id="x").pay()
    assert raised.value.kind == "no_reply" and "skipped" in str(raised.value)
