"""Starts the three systems, and the processes of the clients."""

import contextlib
import json
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import valkey

HERE = Path(__file__).parent


def free_addresses(count: int) -> list[str]:
    with contextlib.ExitStack() as sockets:
        servers = [
            sockets.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)
        ]
        return [f"127.0.0.1:{server.getsockname()[1]}" for server in servers]


def output_of(*command: object, stdin: str = "") -> str:
    arguments = [*map(str, command)]
    return subprocess.run(arguments, input=stdin, stdout=-1, text=True, check=True).stdout


class Servers:
    """The voters of Kontiki are the member in Rust, the member in Python, and `kontiki serve`."""

    def __init__(self, folder: Path, rust: Path, cleanup: contextlib.ExitStack) -> None:
        self.folder, self._cleanup = folder, cleanup
        self.config = str(folder / "cluster.json")
        self.etcd = self._start_etcd()
        self.valkey_port = free_addresses(1)[0].split(":")[1]
        self.valkey = f"redis://127.0.0.1:{self.valkey_port}"
        durable = ["--appendonly", "yes", "--appendfsync", "always", "--save", "", "--dir", folder]
        self._start("valkey-server", "--bind", "127.0.0.1", "--port", self.valkey_port, *durable)
        nodes = map("{}={}".format, ["rust", "python", "serve"], free_addresses(3))
        self.kontiki("init", *nodes)
        self._start("kontiki", "--config", self.config, "serve", "serve")
        python, systems = (
            [sys.executable, HERE / "clients.py"],
            [self.config, self.etcd, self.valkey],
        )
        commands: dict[str, list[Any]] = {
            "Rust member": [rust, *systems, "rust"],
            "Rust remote": [rust, *systems],
            "Python member": [*python, "threads", *systems, "python"],
            "Python remote": [*python, "threads", *systems],
            "asyncio": [*python, "asyncio", *systems],
        }
        self.clients = {name: self._start(*it, is_client=True) for name, it in commands.items()}
        self.kontiki("wait", "rejoined")
        self._leader = ""
        valkey.from_url(self.valkey).ping()

    def kontiki(self, *arguments: object, stdin: str = "") -> str:
        return output_of("kontiki", "--config", self.config, *arguments, stdin=stdin)

    def prepare_for(self, interface: str) -> None:
        """A member leads during its measurements. A remote client has a leader of its own."""
        leader = interface.split()[0].lower() if interface.endswith("member") else "serve"
        if leader != self._leader:
            self.kontiki("transfer", leader)
            self._leader = leader

    def _start(self, *command: object, is_client: bool = False) -> "subprocess.Popen[str]":
        pipe = subprocess.PIPE if is_client else subprocess.DEVNULL
        errors = None if is_client else subprocess.DEVNULL
        process = subprocess.Popen([*map(str, command)], -1, None, pipe, pipe, errors, text=True)
        self._cleanup.enter_context(process)
        self._cleanup.callback(process.kill)
        return process

    def _start_etcd(self) -> str:
        """Returns the address of the leader."""
        urls = [f"http://{address}" for address in free_addresses(6)]
        members = ",".join(f"{node}={urls[3 + node]}" for node in range(3))
        for node in range(3):
            self._start(
                "etcd",
                f"--name={node}",
                f"--initial-cluster={members}",
                f"--data-dir={self.folder / f'etcd{node}'}",
                f"--quota-backend-bytes={8 << 30}",  # it keeps all versions
                *[f"--{it}-client-urls={urls[node]}" for it in ["listen", "advertise"]],
                *[f"--{it}-peer-urls={urls[3 + node]}" for it in ["listen", "initial-advertise"]],
            )
        ask = ["etcdctl", "--endpoints", ",".join(urls[:3]), "endpoint", "status", "-w", "json"]
        for _ in range(100):
            time.sleep(0.3)
            for node in json.loads(subprocess.run(ask, capture_output=True).stdout or "[]") or []:
                if node["Status"].get("leader") == node["Status"]["header"]["member_id"]:
                    return str(node["Endpoint"].removeprefix("http://"))
        raise TimeoutError("etcd has elected no leader")
