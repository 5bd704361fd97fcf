//! The watches and the request ids of a remote client leave room for other requests.

use std::collections::VecDeque;
use std::time::Duration;

use kontiki::{Client, Config, PendingReply, Remote};
use serde_json::json;

use crate::common::machine::Count;
use crate::common::{Cluster, ClusterBuilder, until};

/// More than a client may have unanswered at a node.
const WATCHES: usize = 9_000;

fn connect() -> (Cluster, Client<Count, Remote>) {
    let machine = |config: Config| config.state_machine(|_| Count::default());
    let keys = json!({"request_timeout_ms": 30_000});
    let cluster = ClusterBuilder::voters(1).keys(keys).configure(machine).start();
    let client = Client::remote(&Remote::connect(&cluster.configs[0]).unwrap());
    (cluster, client)
}

/// Starts watches for this count, and waits until the node has many of them.
fn watch(cluster: &Cluster, client: &Client<Count, Remote>, count: u64) -> Vec<PendingReply<u64>> {
    let client = client.within(Duration::from_secs(3_600));
    let watches = Vec::from_iter((0..WATCHES).map(|_| client.watch(&count)));
    until("the watches at the node", || cluster.status_of(0).pending_requests >= 1_000);
    watches
}

#[test]
#[ignore = "host test: load"]
fn dropped_watches_end_at_the_node_and_leave_room_for_commands_and_watches() {
    let (cluster, client) = connect();
    drop(watch(&cluster, &client, u64::MAX));
    let next = client.watch::<u64>(&1);
    assert_eq!((client.command(()).wait(), next.wait()), (Ok(1), Ok(1)));
    until("the end of the watches", || cluster.status_of(0).pending_requests == 0);
}

#[test]
#[ignore = "host test: load"]
fn waiting_watches_block_neither_commands_nor_queries() {
    let (cluster, client) = connect();
    let watches = watch(&cluster, &client, 2);
    assert_eq!(client.command(()).wait(), Ok(1));
    assert_eq!(client.ask(&1).wait(), Ok("x".to_string()));
    assert_eq!(client.command(()).wait(), Ok(2));
    assert!(watches.into_iter().all(|watch| watch.wait() == Ok(2)));
}

#[test]
#[ignore = "host test: load"]
fn commands_without_ids_do_not_displace_the_id_of_a_user() {
    let (_cluster, client) = connect();
    assert_eq!(client.command_once("order-17", ()).wait(), Ok(1));
    let mut pending = VecDeque::new();
    for count in 2..200_002 {
        pending.extend((pending.len()..2_000.min(200_002 - count)).map(|_| client.command(())));
        assert_eq!(pending.pop_front().unwrap().wait(), Ok(count as u64));
    }
    assert_eq!(client.command_once("order-17", ()).wait(), Ok(1));
}
