//! Nodes that find empty directories, although their cluster may exist.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};

use kontiki::{Config, Health, Remote, Request, RequestError, Role};
use serde_json::{Value, json};

use crate::common::{
    Cluster, ClusterBuilder, TIMEOUT, ask, ms, port, rejection_reason, state, until,
};

/// Returns running nodes that listen on all interfaces, like those on several hosts.
fn beyond_loopback(voters: usize, durable: bool, mut keys: Value) -> Cluster {
    let addresses = Vec::from_iter((0..voters).map(|_| (Ipv4Addr::LOCALHOST, port()).into()));
    let listen = |config: Config| {
        let names = Vec::from_iter(config.names().map(String::from));
        names.iter().fold(config, |config, name| {
            let port = config.address(name).expect("a node").port();
            config.listen_at(name, SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)))
        })
    };
    keys["secret"] = json!("0123456789abcdef".repeat(4));
    let builder = ClusterBuilder::voters(voters).addresses(addresses).keys(keys);
    builder.durable_if(durable).configure(listen).start()
}

fn wait_for_request(cluster: &Cluster) {
    until("all nodes to wait for the request", || {
        cluster.all().map(|node| node.check_committed_entry().health()).all(|health| {
            matches!(health, Health::Starting { needs_operator: true, .. })
                && health.to_string().contains("kontiki bootstrap")
        })
    });
}

fn lose_all_directories(cluster: &mut Cluster) {
    for node in 0..cluster.count() {
        cluster.drop_node(node);
        fs::rename(cluster.folder(node), cluster.folder(node).with_extension("away")).unwrap();
    }
    (0..cluster.count()).for_each(|node| cluster.restart(node));
}

#[test]
fn beyond_loopback_each_node_accepts_the_request_and_no_cluster_exists_without_it() {
    for (voters, asked) in [(1, 0), (3, 0), (3, 2)] {
        let mut cluster = beyond_loopback(voters, true, json!({}));
        wait_for_request(&cluster);
        until("an error with the remedy", || {
            let reason = rejection_reason(cluster.node(0), Request::from(1).within(ms(500)));
            reason.contains("kontiki bootstrap")
        });
        ask(cluster.node(asked), Request::bootstrap().within(TIMEOUT));
        cluster.commit_everywhere(0, json!("kept"));
        ask(cluster.node(asked), Request::bootstrap().within(TIMEOUT));
        assert_eq!(state(cluster.node(0)), "kept");

        lose_all_directories(&mut cluster);
        wait_for_request(&cluster);
    }
}

#[test]
fn a_request_that_has_timed_out_creates_no_cluster_later() {
    let mut cluster = beyond_loopback(2, true, json!({}));
    cluster.drop_node(1);
    until("the silence", || cluster.status_of(0).waiting_for == ["node1"]);
    let reason = rejection_reason(cluster.node(0), Request::bootstrap().within(ms(1)));
    assert!(reason.contains("timed out"), "{reason}");
    cluster.restart(1);
    wait_for_request(&cluster);
    let remote = Remote::connect(&cluster.configs[0]).unwrap();
    remote.client_request(Request::bootstrap().within(TIMEOUT)).unwrap().wait().unwrap();
    cluster.commit_everywhere(0, json!(1));
}

#[test]
fn logs_in_memory_and_the_key_bootstrap_need_no_request() {
    for (durable, keys) in [(false, json!({})), (true, json!({"bootstrap": "all"}))] {
        beyond_loopback(2, durable, keys).commit_everywhere(0, json!(1));
    }
}

#[test]
fn a_running_client_uses_no_new_cluster_and_returns_to_its_own() {
    let mut cluster = ClusterBuilder::voters(3).durable().start();
    let remote = Remote::connect(&cluster.configs[0]).unwrap();
    let send = |request: Request| remote.client_request(request)?.wait().map(|it| it.value);
    send(Request::from("kept").within(TIMEOUT)).unwrap();

    lose_all_directories(&mut cluster);
    cluster.commit_everywhere(0, json!("wrong"));
    until("an error that names the other cluster", || {
        match send(Request::query(&()).within(ms(500))) {
            Err(RequestError::Unavailable { reason, .. }) => reason.contains("another cluster"),
            other => panic!("{other:?}"),
        }
    });

    for node in 0..3 {
        cluster.drop_node(node);
        fs::remove_dir_all(cluster.folder(node)).unwrap();
        fs::rename(cluster.folder(node).with_extension("away"), cluster.folder(node)).unwrap();
    }
    (0..3).for_each(|node| cluster.restart(node));
    assert_eq!(send(Request::query(&()).within(TIMEOUT)), Ok(json!("kept")));
    assert_eq!(remote.cluster_changes(), 0);
}

/// Pitfall: second-cluster.
#[test]
#[ignore = "host test: real time"]
fn the_first_node_of_a_grown_cluster_creates_no_second_one() {
    for (voters, learners) in [(2, 0), (3, 0), (1, 1)] {
        let mut cluster = ClusterBuilder::voters(1).durable().start();
        (1..voters).for_each(|_| _ = cluster.add_voter(0));
        for _ in 0..learners {
            let new = cluster.new_member();
            ask(
                cluster.node(0),
                Request::add_learner(&cluster.names[new], cluster.address_of(new)),
            );
        }
        cluster.commit_everywhere(0, json!("before"));
        cluster.kill(0);
        fs::remove_dir_all(cluster.folder(0)).unwrap();
        // By now, the others contact a silent node less often.
        std::thread::sleep(ms(2_700));
        cluster.restart(0);
        let reason = rejection_reason(cluster.node(0), Request::from(1).within(ms(5_000)));
        assert!(reason.contains("add the other members to its config"), "{reason}");
        assert_eq!(cluster.status_of(0).role, Role::Uninitialized);

        (1..cluster.count()).for_each(|node| cluster.drop_node(node));
        cluster.commit_everywhere(0, json!("after the end of the first cluster"));
    }
}
