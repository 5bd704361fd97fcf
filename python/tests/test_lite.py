import contextlib
import json
import random
import selectors
import socket
import threading

import pytest
from support import NAMES, eventually, free_ports

from kontiki_raft.lite import RaftNode


@pytest.fixture
def lossy_config():
    """A config whose nodes are behind relays that drop 30 % of the datagrams."""
    selector, is_done, rng = selectors.DefaultSelector(), threading.Event(), random.Random(1)
    relays = [socket.socket(type=socket.SOCK_DGRAM) for _ in NAMES]
    for relay in relays:
        relay.bind(("127.0.0.1", 0))
    config, dropped = {}, []
    for name, relay, port in zip(NAMES, relays, free_ports(3), strict=True):
        selector.register(relay, selectors.EVENT_READ, ("127.0.0.1", port))
        address = {"ip": "127.0.0.1", "port": str(relay.getsockname()[1])}
        config[name] = {**address, "listen": f"127.0.0.1:{port}"}

    def forward():
        while not is_done.is_set():
            for key, _ in selector.select(0.05):
                datagram = key.fileobj.recv(65536)
                if rng.random() < 0.3:
                    dropped.append(datagram)
                else:
                    key.fileobj.sendto(datagram, key.data)

    thread = threading.Thread(target=forward)
    thread.start()
    yield config
    is_done.set()
    thread.join()
    for relay in relays:
        relay.close()
    assert dropped


def send_five_values(config):
    nodes = [RaftNode(config, name) for name in NAMES]
    for node in nodes:
        node.start()
    for val in range(5):
        nodes[0].client_request({"val": val})
    return nodes


def test_every_node_has_the_last_of_five_values(cluster_file):
    nodes = send_five_values(str(cluster_file))
    assert [node.check_committed_entry() for node in nodes] == [{"val": 4}] * 3
    for node in nodes:
        node.stop()


def test_every_node_has_the_last_of_five_values_despite_loss(lossy_config):
    nodes = send_five_values(lossy_config)
    assert [node.check_committed_entry() for node in nodes] == [{"val": 4}] * 3
    for node in nodes:
        node.stop()


def test_ids_may_repeat_and_a_paused_leader_is_replaced(cluster_file):
    config = {**json.loads(cluster_file.read_text()), "leader": {"ip": "127.0.0.1", "port": "1"}}
    nodes = [RaftNode(config, name, "follower", False) for name in NAMES]
    assert nodes[0].check_committed_entry() == "Init Entry"
    for node in nodes:
        node.start()
    leader = eventually(lambda: [node for node in nodes if node.check_role() == "leader"])[0]
    leader.pause()
    for value, id_num in [("a", (1, 2)), ("b", (1, 2)), ("c", -1)]:
        leader.client_request(value, id_num)
    assert leader.check_role() == "none"
    eventually(lambda: any(node.check_role() == "leader" for node in nodes))
    leader.un_pause()
    entry = leader.check_committed_entry((1, 2))
    assert (entry["entry"], entry["id"], entry["term"] > 1) == ("b", (1, 2), True)
    assert (leader.check_committed_entry(), leader.check_committed_entry(7)) == ("c", None)
    for node in nodes:
        node.stop()


def test_a_file_of_raft_lite_needs_no_secret_and_no_directory(cluster_file):
    nodes = json.loads(cluster_file.read_text())
    nodes["node2"]["ip"] = "192.0.2.1"
    cluster_file.write_text(json.dumps(nodes))
    RaftNode(cluster_file, "node0")
    assert list(cluster_file.parent.iterdir()) == [cluster_file]


def test_only_a_data_dir_lets_a_file_with_settings_use_the_disk(cluster_file):
    nodes = json.loads(cluster_file.read_text())
    for name, keys in [("node0", {}), ("node1", {"data_dir": "data"})]:
        cluster_file.write_text(json.dumps({"nodes": nodes, **keys}))
        RaftNode(cluster_file, name)
    assert [it.name for it in (cluster_file.parent / "data").iterdir()] == ["node1"]


def test_processes_share_one_file(cluster_file, spawn):
    program = """
        import sys, time
        from kontiki_raft.lite import RaftNode
        node = RaftNode(sys.argv[1], sys.argv[2])
        node.start()
        if node.name == "node1":
            node.client_request("hello")
        while node.check_committed_entry() != "hello":
            time.sleep(0.01)
        print("agreed")
        input()
    """
    children = [spawn(program, cluster_file, name) for name in NAMES]
    assert [child.stdout.readline() for child in children] == ["agreed\n"] * 3


@pytest.mark.parametrize("count", [10, 50, 100])
def test_nodes_beyond_the_ninth_are_learners(tmp_path, count):
    names = [f"node{number}" for number in range(count)]
    with contextlib.ExitStack() as stack:
        # The nodes that do not run keep their sockets, so that no other program gets their ports.
        sockets = {it: stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)) for it in names}
        config = {}
        for name, held in sockets.items():
            held.bind(("127.0.0.1", 0))
            config[name] = {"ip": "127.0.0.1", "port": str(held.getsockname()[1])}
        path, nodes = tmp_path / "address_book.json", []
        path.write_text(json.dumps({**config, "leader": config["node0"]}))
        for name in [*names[:9], names[-1]]:
            sockets[name].close()
            nodes.append(RaftNode(str(path), name))
            stack.callback(nodes[-1].stop)
            nodes[-1].start()
        for sender in [nodes[0], nodes[-1]]:
            sender.client_request(sender.name)
            for node in nodes:
                eventually(lambda a=node, b=sender: a.check_committed_entry() == b.name)
        roles = [node._node.check_committed_entry().role for node in nodes]
        assert [role == "learner" for role in roles] == [False] * 9 + [True]
