"""A service under real servers continues after an outage."""

import http.client
import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from support import NAMES, eventually, free_ports

from kontiki_raft import Shared, SharedClient

GUNICORN = "gunicorn wsgi_service:app --no-control-socket --workers 2 --bind fd://{}"
SERVERS = {
    "plain": GUNICORN,
    "preload": GUNICORN + " --preload",
    "gevent": GUNICORN + " --worker-class gevent",
    "gevent and preload": GUNICORN + " --worker-class gevent --preload",
    "uvicorn": "uvicorn asgi_service:app --fd {}",
}


@pytest.fixture
def config(tmp_path):
    nodes = {name: f"127.0.0.1:{port}" for name, port in zip(NAMES, free_ports(3), strict=True)}
    path = tmp_path / "cluster.json"
    path.write_text(json.dumps({"nodes": nodes, "data_dir": "data", "request_timeout_ms": 2000}))
    return path


@pytest.fixture(params=SERVERS)
def server(request, start, config, tmp_path):
    """Returns the nodes, the process of the server, a function for requests, and the log."""
    nodes, log = start(Shared, config), tmp_path / "log"
    SharedClient(nodes[0], timeout=40).flush()
    with socket.create_server(("127.0.0.1", 0)) as listener, log.open("w") as output:
        process = subprocess.Popen(
            [sys.executable, "-m", *SERVERS[request.param].format(listener.fileno()).split()],
            cwd=Path(__file__).parent,
            env={**os.environ, "CLUSTER": str(config)},
            pass_fds=[listener.fileno()],
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
        address = listener.getsockname()

    def get(path):
        connection = http.client.HTTPConnection(*address, timeout=40)
        try:
            connection.request("GET", f"/{path}")
            return connection.getresponse().status
        finally:
            connection.close()

    try:
        starts = 2 if request.param in ["plain", "gevent"] else 1
        eventually(lambda: SharedClient(nodes[0]).counter("starts").get() == starts)
        yield nodes, process, get, log
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        print(log.read_text())


def test_requests_jobs_watches_and_the_singleton_continue_after_an_outage(server):
    nodes, process, get, log = server
    shared = SharedClient(nodes[0], timeout=40)

    def check_service(name, earlier_token):
        eventually(lambda: get(name) == 200)
        eventually(lambda: name in shared.map("results"))
        shared.map("settings")[name] = 1
        eventually(lambda: name in shared.map("seen"))
        eventually(lambda: shared.map("leader").get("token", 0) > earlier_token)
        return shared.map("leader")["token"]

    token = check_service("before", 0)
    for node in nodes[1:]:
        node.stop()
    assert get("during") == 503
    for loop in ["a job of the queue 'jobs'", "the lock 'leader'", "changes of the map 'settings'"]:
        eventually(lambda loop=loop: f"still waiting for {loop}" in log.read_text())
    for node in nodes[1:]:
        node.start()
    check_service("after", token)

    process.terminate()
    assert process.wait(timeout=40) in (0, -signal.SIGTERM)
    assert "Traceback" not in log.read_text() and "Warning" not in log.read_text()
