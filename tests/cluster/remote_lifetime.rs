//! A remote client waits for its cluster at the start, and for its commands at the end.

use std::thread;

use kontiki::{Pending, Remote, RequestError};
use serde_json::json;

use crate::common::proxy::{Path, Proxy};
use crate::common::{Cluster, ClusterBuilder, TIMEOUT, ms, state, until};

/// Returns a single voter, and a client with round trips of 20 ms.
fn connect() -> (Cluster, Proxy, Remote) {
    let keys = json!({"request_timeout_ms": 60_000, "max_value_bytes": 100});
    let cluster = ClusterBuilder::voters(1).keys(keys).tally().relay(1).start();
    let proxy = Proxy::new(&cluster.addresses);
    proxy.set_paths(Path::with_delay(ms(10)), Path::with_delay(ms(10)));
    let remote = Remote::connect(proxy.config(&cluster)).unwrap();
    (cluster, proxy, remote)
}

#[test]
fn close_waits_for_pending_commands_and_stops_all_clones() {
    let (cluster, _proxy, remote) = connect();
    let (clone, kept) = (remote.clone(), remote.client_request("kept").unwrap());
    (0..100).for_each(|number| drop(remote.client_request(number).unwrap()));
    remote.close(TIMEOUT).unwrap();
    assert_eq!(state(cluster.node(0))["entries"], 101);
    assert_eq!(kept.wait().unwrap().value, 1);
    assert_eq!(clone.client_request(0).and_then(Pending::wait), Err(RequestError::Stopped));
    clone.close(TIMEOUT).unwrap();
}

#[test]
fn close_reports_the_commands_that_were_never_sent() {
    let cluster = ClusterBuilder::voters(1).build();
    let remote = Remote::connect(&cluster.configs[0]).unwrap();
    (0..3).for_each(|number| drop(remote.client_request(number).unwrap()));
    let error = remote.close(ms(300)).unwrap_err();
    assert_eq!((error.failed, error.unknown), (3, 0), "{error}");
    assert!(error.to_string().contains("node0"), "{error}");
}

#[test]
#[ignore = "host test: real time"]
fn close_reports_the_commands_whose_replies_are_missing() {
    let (cluster, proxy, remote) = connect();
    remote.client_request("first").unwrap().wait().unwrap();
    proxy.set_paths(Path::default(), Path::with_loss(100));
    let pending = Vec::from_iter((0..3).map(|number| remote.client_request(number).unwrap()));
    until("the commands", || state(cluster.node(0))["entries"] == 4);
    let error = remote.close(ms(300)).unwrap_err();
    assert_eq!((error.failed, error.unknown), (0, 3), "{error}");
    assert!(pending.into_iter().all(|it| it.wait().is_err_and(|error| !error.is_retryable())));
}

#[test]
fn close_reports_a_command_that_has_failed_unnoticed() {
    let (cluster, _proxy, remote) = connect();
    let config = remote.config().clone().with(json!({"max_value_bytes": 1_000}));
    let remote = Remote::connect(config.unwrap()).unwrap();
    drop(remote.client_request("x".repeat(200)).unwrap());
    drop(remote.client_request("short").unwrap());
    let error = remote.close(TIMEOUT).unwrap_err();
    assert_eq!((error.failed, error.unknown), (1, 0), "{error}");
    assert_eq!(state(cluster.node(0))["entries"], 1);
}

#[test]
fn wait_ready_ends_when_the_cluster_answers() {
    let cluster = ClusterBuilder::voters(3).build();
    let remote = Remote::connect(&cluster.configs[0]).unwrap();
    let error = remote.wait_ready(ms(300)).unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("node2"), "{error}");
    cluster.node(0).start().unwrap();
    until("an error that names the cause", || {
        // The timeout of the client or that of the node comes first.
        let error = remote.wait_ready(ms(300)).unwrap_err().to_string();
        error.contains("no leader") || error.contains("waiting for node1, node2")
    });
    thread::scope(|scope| {
        scope.spawn(|| remote.wait_ready(TIMEOUT).unwrap());
        (1..3).for_each(|node_index| cluster.node(node_index).start().unwrap());
    });
    remote.wait_ready(TIMEOUT).unwrap();
}

#[cfg(feature = "shared")]
mod with_shared {
    use kontiki::shared::SharedClient;
    use kontiki::{Client, Entry, Fatal, Replicated};

    use super::*;

    #[test]
    fn close_reports_dropped_writes_that_were_never_queued() {
        let (_cluster, _proxy, remote) = connect();
        let (queue, typed) =
            (SharedClient::remote(&remote).queue("jobs"), Client::<Text>::remote(&remote));
        // The first exceeds `max_value_bytes`, and the second the limit of a job.
        for text in [200, 300_000].map(|bytes| "x".repeat(bytes)) {
            drop((queue.push(&text), typed.command(text.clone())));
            assert!(queue.push(&text).wait().is_err() && typed.command(text).wait().is_err());
        }
        let error = remote.close(TIMEOUT).unwrap_err();
        assert_eq!((error.failed, error.unknown), (4, 0), "{error}");
    }

    #[derive(Default, serde::Serialize, serde::Deserialize)]
    struct Text;

    impl Replicated for Text {
        type Command = String;
        type Reply = ();

        fn apply(&mut self, _: String, _: &Entry) -> Result<(), Fatal> {
            Ok(())
        }
    }
}
