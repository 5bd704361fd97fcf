import asyncio
import logging

import pytest
from support import NAMES, eventually, free_ports

from kontiki_raft import (
    CloseError,
    Config,
    ConfigError,
    NotFound,
    RaftNode,
    Refused,
    Remote,
    Request,
    RequestError,
    Unavailable,
)


def test_a_node_has_five_functions():
    public = {name for name in vars(RaftNode) if not name.startswith("_")}
    assert public == {"start", "stop", "client_request", "check_committed_entry"}


def test_nodes_from_a_file_agree_on_the_newest_value(start, cluster_file):
    nodes = start(config=cluster_file)
    reply = nodes[1].client_request({"val": [1, 2.0, None]}).wait()
    for node in [*nodes, Remote(cluster_file)]:
        assert node.client_request(Request.query()).wait().value == {"val": [1, 2.0, None]}
    status = nodes[1].check_committed_entry()
    assert (status.entry.index, status.entry.value) == (reply.index, {"val": [1, 2.0, None]})
    assert [member.name for member in status.members] == NAMES
    assert Remote(cluster_file).statuses()["node2"].node == "node2"


def test_a_node_keeps_its_data_unless_it_chooses_memory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    config = Config({"nodes": {"a": f"127.0.0.1:{free_ports(1)[0]}"}})
    for in_memory in [config.replace(data_dir=False), Config.local(["a"])]:
        with RaftNode(in_memory, "a") as node:
            node.client_request("lost").wait()
    assert list(tmp_path.iterdir()) == []
    with RaftNode(config, "a") as node:
        node.client_request("kept").wait()
    with RaftNode(config, "a") as node:
        assert node.client_request(Request.query()).wait().value == "kept"
    assert (tmp_path / "data/a").is_dir()


def test_a_network_needs_a_secret_unless_the_config_declines_it():
    nodes = {"a": f"127.0.0.1:{free_ports(1)[0]}", "b": "192.0.2.1:5565"}
    config = Config({"nodes": nodes, "data_dir": False})
    with pytest.raises(ConfigError, match="kontiki keygen"):
        RaftNode(config, "a")
    RaftNode(config.replace(secret=False), "a")


def test_a_node_from_a_dict_runs_only_inside_with():
    with RaftNode(
        {"nodes": {"a": f"127.0.0.1:{free_ports(1)[0]}"}, "data_dir": False}, "a"
    ) as node:
        index = node.client_request(Request.command(1).id("first")).wait().index
        assert node.client_request(Request.lookup("first")).wait().index == index
        with pytest.raises(NotFound):
            node.client_request(Request.lookup("second")).wait()
    with pytest.raises(RequestError) as error:
        node.client_request(2)
    assert error.value.kind == "stopped"


def test_errors_name_their_cause():
    with pytest.raises(ConfigError, match="did you mean heartbeat_ms"):
        Config.local(NAMES).replace(hartbeat_ms=10)
    alone = RaftNode(Config.local(NAMES), "node0")
    with pytest.raises(CloseError, match="waiting for node1, node2"), alone:
        with pytest.raises(Unavailable):
            alone.client_request(Request.query().within(0.05)).wait()
        with pytest.raises(TimeoutError):
            alone.client_request(1).wait(timeout=0.05)
        with pytest.raises(Refused, match="-1 is not a time"):
            alone.client_request(Request.query().within(-1))


def test_tasks_await_replies_and_a_cancelled_command_continues(start):
    node = start()[0]

    async def main():
        task = asyncio.ensure_future(node.client_request(Request.command(0).id("cancelled")))
        await asyncio.sleep(0)
        task.cancel()
        replies = await asyncio.gather(*(node.client_request(number) for number in range(200)))
        return replies, await node.client_request(Request.lookup("cancelled"))

    replies, cancelled = asyncio.run(main())
    indexes = [reply.index for reply in [cancelled, *replies]]
    assert indexes == sorted(indexes)


def test_events_and_the_status_report_a_worker_with_its_tags(start):
    config = Config.local(NAMES).replace(accept_joins=True)
    nodes = start(config=config)
    events = config.events(timeout=40)
    worker = config.join_as("worker", f"127.0.0.1:{free_ports(1)[0]}")
    seen = (event for event in events if (event.node, event.member) == ("node0", "worker"))
    with RaftNode(worker.tags("worker", {"http": ":80"}), "worker"):
        assert next(event for event in seen if event.kind == "member_up").tags == {"http": ":80"}
        eventually(lambda: nodes[0].check_committed_entry().members[-1].tags == {"http": ":80"})
    assert next(seen).kind == "member_down"


def test_log_lines_reach_logging(start, caplog):
    caplog.set_level(logging.INFO, "kontiki")
    start()
    eventually(lambda: any("node0: node1 is up" in text for text in caplog.messages))
