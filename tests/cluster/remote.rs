//! Clients that are not members.

use std::net::UdpSocket;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use kontiki::{
    BoxError, Client, Config, Entry, Fatal, Health, Pending, Remote, Replicated, Reply, Request,
    RequestError,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::common::forge::SECRET;
use crate::common::proxy::{Path, Proxy};
use crate::common::{Cluster, ClusterBuilder, address, ask, ms, until, until_some};

/// Accepts only the numbers 0, 1, 2 and so on, in this order.
#[derive(Default, Serialize, Deserialize)]
struct Sequence {
    next: u64,
}

impl Replicated for Sequence {
    type Command = u64;
    type Reply = bool;

    fn apply(&mut self, number: u64, _: &Entry) -> Result<bool, Fatal> {
        Ok(std::mem::replace(&mut self.next, number + 1) == number)
    }

    fn on_query(&self, query: &Value) -> Result<Value, BoxError> {
        Ok(json!(self.next + query.as_u64().ok_or("not a number")?))
    }
}

fn sequences(keys: Value) -> Cluster {
    let machine = |config: Config| config.state_machine(|_| Sequence::default());
    ClusterBuilder::voters(3).keys(keys).configure(machine).start()
}

fn connect(cluster: &Cluster) -> Remote {
    Remote::connect(&cluster.configs[0]).expect("a client")
}

fn send(remote: &Remote, request: impl Into<Request>) -> Result<Reply, RequestError> {
    remote.client_request(request).and_then(Pending::wait)
}

#[test]
fn a_typed_client_can_wait_for_its_replies_or_await_them() {
    let cluster = sequences(json!({ "secret": SECRET }));
    let client = Client::<Sequence>::remote(&connect(&cluster));
    assert_eq!(client.command(0).wait(), Ok(true));
    let mut reply = pin!(client.command_once("one", 1));
    let polled = until_some("the reply", || {
        Some(reply.as_mut().poll(&mut Context::from_waker(Waker::noop()))).filter(Poll::is_ready)
    });
    assert_eq!(polled, Poll::Ready(Ok(true)));
    assert_eq!(client.command_once("one", 1).wait(), Ok(true));
    drop(client.command(2));
    assert_eq!(client.after_commands().ask(&10).wait(), Ok(13));
    assert!(matches!(client.ask::<String>(&0).wait(), Err(RequestError::Invalid { .. })));
    assert_eq!(Client::<Sequence>::new(cluster.node(1)).ask(&0).wait(), Ok(3));
}

#[test]
#[ignore = "host test: load"]
fn a_remote_client_gets_the_same_errors_as_a_local_one() {
    let cluster = sequences(json!({"max_value_bytes": 100}));
    let (remote, leader) = (connect(&cluster), cluster.node(cluster.wait_leader()));
    let requests = [
        Request::from("no number"),
        Request::from("x".repeat(200)),
        Request::from(f64::NAN),
        Request::query("no number"),
        Request::lookup("unknown"),
        Request::remove_member("nobody"),
    ];
    for request in requests {
        let local = leader.client_request(request.clone()).and_then(Pending::wait);
        assert_eq!(send(&remote, request), Err(local.expect_err("an error")));
    }
}

#[test]
#[ignore = "host test: load"]
fn commands_are_applied_once_and_in_order_while_the_leaders_stop() {
    let mut cluster = sequences(json!({"secret": SECRET, "request_timeout_ms": 60_000}));
    let client = Client::<Sequence>::remote(&connect(&cluster));
    for round in 0..4 {
        let leader = cluster.wait_leader();
        let mut replies = (2_000 * round..2_000 * (round + 1)).map(|number| client.command(number));
        let (first, later) = (replies.next().expect("a reply"), Vec::from_iter(replies));
        assert_eq!(first.wait(), Ok(true));
        cluster.drop_node(leader);
        assert!(later.into_iter().all(|reply| reply.wait() == Ok(true)), "round {round}");
        cluster.restart(leader);
        until("the node to rejoin", || {
            cluster.all().all(|it| it.check_committed_entry().has_rejoined())
        });
    }
    assert_eq!(client.ask(&0).wait(), Ok(8_000));
}

/// Returns a proxy for the nodes, and a client whose datagrams pass it.
fn behind_proxy(cluster: &Cluster) -> (Proxy, Remote) {
    let proxy = Proxy::new(&cluster.addresses);
    let config = proxy.config(cluster).with(json!({"request_timeout_ms": 60_000}));
    (proxy, Remote::connect(config.expect("a config")).expect("a client"))
}

#[test]
fn commands_stay_in_order_although_datagrams_are_lost() {
    let machine = |config: Config| config.state_machine(|_| Sequence::default());
    let cluster = ClusterBuilder::voters(1).configure(machine).relay(1).start();
    let (proxy, remote) = behind_proxy(&cluster);
    proxy.set_paths(Path::with_loss(10), Path::with_loss(10));
    let client = Client::<Sequence>::remote(&remote);
    let send = |number| {
        std::thread::sleep(ms(1));
        client.command(number)
    };
    assert!(Vec::from_iter((0..500).map(send)).into_iter().all(|it| it.wait() == Ok(true)));
}

#[test]
#[ignore = "host test: real time"]
fn a_client_that_stops_reading_delays_neither_commits_nor_stop() {
    let cluster = ClusterBuilder::voters(1).relay(1).start();
    let (proxy, remote) = behind_proxy(&cluster);
    send(&remote, "x".repeat(900_000)).expect("a commit");
    proxy.set_paths(Path::default(), Path::with_loss(100));
    let _queries = Vec::from_iter((0..50).map(|_| remote.client_request(Request::query(&()))));
    (0..100).for_each(|number| drop(ask(cluster.node(0), number)));
    let start = std::time::Instant::now();
    cluster.node(0).stop();
    assert!(start.elapsed() < ms(9_000), "the node has waited for the idle timeout");
}

/// Takes a second for the command 0.
#[derive(Default, Serialize, Deserialize)]
struct SlowStart;

impl Replicated for SlowStart {
    type Command = u64;
    type Reply = ();

    fn apply(&mut self, number: u64, _: &Entry) -> Result<(), Fatal> {
        std::thread::sleep(ms(if number == 0 { 1_000 } else { 0 }));
        Ok(())
    }
}

/// If the node refused it, a later command could overtake its repetition at another node.
#[test]
fn a_command_waits_while_the_node_has_many_requests() {
    let machine = |config: Config| config.state_machine(|_| SlowStart);
    let keys = json!({"request_timeout_ms": 60_000});
    let cluster = ClusterBuilder::voters(1).keys(keys).configure(machine).start();
    let remote = connect(&cluster);
    send(&remote, 1).expect("a commit");
    let local = Vec::from_iter((0..40_000).map(|number| cluster.node(0).client_request(number)));
    assert!(send(&remote, 1).expect("a commit").index > 40_000);
    drop(local);
}

#[test]
fn a_command_is_not_sent_while_there_is_no_leader() {
    let cluster = ClusterBuilder::voters(3).build();
    cluster.node(0).start().expect("the node starts");
    let remote = connect(&cluster);
    until("an error that names the missing leader", || {
        let error = send(&remote, Request::from(1).within(ms(1_000))).expect_err("an error");
        assert!(error.is_retryable(), "{error}");
        error.to_string().contains("node0 has no leader")
    });
}

#[test]
fn long_values_cross_the_connection_in_both_directions() {
    let keys = json!({"datagram_bytes": 1_200, "request_timeout_ms": 60_000});
    let cluster = ClusterBuilder::voters(1).keys(keys).start();
    let (remote, value) = (connect(&cluster), json!("x".repeat(900_000)));
    send(&remote, &value).expect("a commit");
    assert!(send(&remote, Request::query(&())).expect("an answer").value == value);
}

#[test]
fn a_client_follows_the_cluster_to_members_that_its_config_lacks() {
    let mut cluster = ClusterBuilder::voters(1).start();
    let remote = connect(&cluster);
    let added = cluster.new_member();
    send(&remote, cluster.add_request(added)).expect("a new voter");
    assert!(remote.statuses().into_values().map(|status| status.is_ok()).eq([true, true]));
    send(&remote, Request::transfer_leadership(&cluster.names[added])).expect("a new leader");
    ask(cluster.node(added), Request::remove_member(&cluster.names[0]));
    cluster.drop_node(0);
    send(&remote, "after").expect("a commit");
}

#[test]
fn a_remote_status_equals_that_of_the_node() {
    let cluster = ClusterBuilder::voters(1).learners(1).start();
    cluster.commit_everywhere(0, json!(1));
    let mut statuses = connect(&cluster).statuses();
    let remote = statuses.remove("node0").expect("a node").expect("a status");
    let local = cluster.status_of(0);
    assert_eq!((remote.node_id, remote.role, remote.term), (local.node_id, local.role, local.term));
    assert_eq!(
        (remote.health(), remote.is_voter(), remote.entry.is_none()),
        (Health::Ready, true, true)
    );
    assert_eq!(remote.members[1].address, local.members[1].address);
    assert_eq!(json!(remote)["health"], json!({"kind": "ready", "message": "ready"}));
}

#[test]
fn the_key_remote_clients_limits_the_access() {
    for (access, has_status) in [("status", true), ("none", false)] {
        let cluster = ClusterBuilder::voters(1).keys(json!({ "remote_clients": access })).start();
        let remote = connect(&cluster);
        cluster.wait_leader();
        assert_eq!(remote.statuses()["node0"].is_ok(), has_status);
        for request in
            [Request::from(1), Request::query(&()), Request::transfer_leadership("node0")]
        {
            until("an error that names the key", || {
                let error = send(&remote, request.clone().within(ms(500))).expect_err("no access");
                error.to_string().contains("remote_clients") || error == RequestError::Unknown
            });
        }
        assert!(cluster.status_of(0).entry.is_none());
    }
}

/// Returns the first datagram of a client with these keys, and the node's answer to it.
fn first_exchange(cluster: &Cluster, keys: Value) -> (Vec<u8>, Option<Vec<u8>>) {
    let socket = UdpSocket::bind(address()).expect("a socket");
    let config = Config::new([("node0", socket.local_addr().expect("an address"))]);
    let remote = Remote::connect(config.and_then(|it| it.with(keys)).expect("a config"));
    let remote = remote.expect("a client");
    let _pending = remote.client_request(1);
    let receive = |timeout| {
        let mut buffer = [0; 2_000];
        socket.set_read_timeout(Some(timeout)).expect("a timeout");
        socket.recv_from(&mut buffer).ok().map(|(length, from)| (buffer[..length].to_vec(), from))
    };
    let (hello, _) = receive(Duration::from_secs(20)).expect("a hello");
    drop(remote);
    socket.send_to(&hello, cluster.addresses[0]).expect("a sent datagram");
    let mut answers = std::iter::from_fn(|| receive(Duration::from_secs(2)));
    (hello, answers.find(|(_, from)| *from == cluster.addresses[0]).map(|(bytes, _)| bytes))
}

#[test]
fn a_stranger_gets_nothing_and_a_new_address_no_more_than_it_has_sent() {
    let cluster = ClusterBuilder::voters(1).keys(json!({ "secret": SECRET })).start();
    let (hello, answer) = first_exchange(&cluster, json!({ "secret": SECRET }));
    assert!(answer.expect("a challenge").len() <= hello.len());
    for keys in [json!({}), json!({"secret": "00112233445566778899aabbccddeeff".repeat(2)})] {
        assert_eq!(first_exchange(&cluster, keys).1, None);
    }
}

#[test]
fn a_client_of_another_cluster_is_refused() {
    let cluster = ClusterBuilder::voters(1).keys(json!({"cluster": "orders"})).start();
    let config = cluster.configs[0].clone().with(json!({"cluster": "users"})).expect("a config");
    let remote = Remote::connect(config).expect("a client");
    until("an error that names the key", || {
        let error = send(&remote, Request::from(1).within(ms(1_000))).expect_err("a refusal");
        assert!(error.is_retryable(), "{error}");
        error.to_string().contains("key cluster")
    });
}

#[test]
fn dropping_a_client_ends_its_requests() {
    let remote = Remote::connect(Config::new([("absent", address())]).expect("a config"));
    let pending = remote.expect("a client").client_request(1).expect("room");
    assert_eq!(pending.wait(), Err(RequestError::Stopped));
}
