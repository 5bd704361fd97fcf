//! Commands that need a feature level.

use std::time::Duration;

use serde_json::json;

use super::cluster::{FaultyNetwork, TestCluster};
use crate::api::error::RequestError;
use crate::api::request::{Request, RequestKind};
use crate::raft::log::Log;
use crate::sim::checker::ClusterHistory;
use crate::sim::harness::SECOND;
use crate::types::ids::Index;
use crate::types::internal_entry::InternalEntry;
use crate::types::log_entry::Payload;
use crate::types::membership::versions::ClusterVersions;
use crate::types::operation::{Operation, session_and_seq};

/// The nodes support level 6, and their configs limit the cluster to `level`.
fn start(size: usize, level: u32, seed: u64) -> TestCluster {
    let mut network = FaultyNetwork::new(size, true, seed);
    network.newest_feature_level = 6;
    network.max_feature_level = Some(level);
    TestCluster::new(size, seed, network)
}

fn command(value: u64, level: u32) -> Request {
    let mut request = Request::command(&value);
    let RequestKind::Command { buf } = &mut request.kind else { unreachable!() };
    buf.set_needed_versions(ClusterVersions { features: level, program: 0 });
    request
}

/// The first commands arrive before the cluster is bootstrapped.
#[test]
fn only_commands_above_the_level_are_refused_and_the_others_keep_their_order() {
    for seed in 0..18 {
        let (size, level) = ([1, 3][seed as usize % 2], 5 + (seed / 2 % 2) as u32);
        let (mut cluster, node) = (start(size, level, seed), seed as usize % size);
        cluster.faults(3);
        let needed = |value: u64| [6, 1, 5, 6][value as usize % 4];
        for value in 0..100 {
            cluster.request(node, command(value, needed(value)));
            cluster.run_for(10_000);
        }
        cluster.wait_for_answers(2 * SECOND);
        for value in 0..100 {
            let is_refused = matches!(cluster.answer(value), Err(RequestError::Invalid { .. }));
            assert_eq!(is_refused, needed(value) > level, "seed {seed}, command {value}");
        }
        let accepted = (0..100).filter(|value| needed(*value) <= level).map(|it| it.to_string());
        assert_eq!(cluster.committed(node), Vec::from_iter(accepted), "seed {seed}");
    }
}

#[test]
fn a_node_that_has_missed_the_rise_of_the_level_does_not_refuse_a_command() {
    let mut cluster = start(3, 5, 1);
    cluster.wait_for_leader(None);
    cluster.network.max_feature_level = None;
    (0..3).for_each(|node| cluster.restart(node, true));
    let leader = cluster.wait_for_leader(None);
    let node = (leader + 1) % 3;
    cluster.command(node, json!(0));
    cluster.wait_for_answers(SECOND);
    let members = |cluster: &TestCluster| cluster.node_cluster(leader).members().cloned();
    cluster.run_until(30 * SECOND, |it| members(it).is_some_and(|it| it.versions.features == 6));
    cluster.isolate(node);
    cluster.run_until(SECOND, |cluster| cluster.node_cluster(leader).feature_level() == 6);
    assert_eq!(cluster.node_cluster(node).feature_level(), 5);
    cluster.request(node, command(1, 6));
    cluster.request(node, command(2, 1));
    cluster.run_for(SECOND);
    cluster.heal();
    cluster.wait_for_answers(5 * SECOND);
    assert_eq!(cluster.committed(node), ["0", "1", "2"]);
}

#[test]
fn entries_have_fingerprints_that_distinguish_a_retry_from_another_command() {
    let mut cluster = start(3, 5, 1);
    let send = |cluster: &mut TestCluster, node, id: &str, value: u64| {
        let mut request = Request::command(&value).id(id);
        let RequestKind::Command { buf } = &mut request.kind else { unreachable!() };
        buf.add_fingerprint();
        cluster.request(node, request);
        cluster.wait_for_answers(5 * SECOND);
    };
    send(&mut cluster, 0, "a", 1);
    for (node, id, value) in [(1, "a", 1), (2, "a", 2), (0, "b", 3), (1, "b", 3), (2, "b", 4)] {
        send(&mut cluster, node, id, value);
    }
    let is_refused = |ticket| matches!(cluster.answer(ticket), Err(RequestError::Refused { .. }));
    assert_eq!(Vec::from_iter((0..6).filter(|it| is_refused(*it))), [2, 5]);
    let log = cluster.node_cluster(2).raft().log().from(Index(1));
    let has_fingerprints = log.filter_map(|(_, entry)| match &entry.payload {
        Payload::Client(bytes) => match Operation::decode(bytes)? {
            Operation::Command(command) => Some(command.fingerprint.is_some()),
            _ => None,
        },
        Payload::Internal(_) => None,
    });
    assert_eq!(Vec::from_iter(has_fingerprints), [true; 6]);
}

/// Returns nodes that have just started with logs of feature level 1.
fn start_with_old_logs(size: usize) -> TestCluster {
    let mut cluster = start(size, 5, 1);
    cluster.wait_for_leader(None);
    cluster.run_for(SECOND);
    for node in 0..size {
        cluster.restart_with(node, |mut saved| {
            let mut log = Log::new();
            for (_, entry) in saved.log.from(Index(1)) {
                let mut entry = entry.clone();
                if let Payload::Internal(InternalEntry::Members(members)) = &mut entry.payload {
                    members.versions.features = 1;
                }
                log.append(entry);
            }
            saved.log = log;
            Some(saved)
        });
    }
    cluster.history = ClusterHistory::for_long_runs();
    cluster
}

#[test]
fn an_outdated_level_rises_at_once_and_requests_wait_for_it() {
    for (size, node) in [(1, 0), (3, 0), (3, 1), (3, 2)] {
        let mut cluster = start_with_old_logs(size);
        cluster.request(node, command(7, 5));
        cluster.request(node, Request::compare_states());
        cluster.request((node + 1) % size, command(8, 1));
        cluster.wait_for_answers(2 * SECOND);
        assert!((0..3).all(|ticket| cluster.answer(ticket).is_ok()), "{size} nodes");
        let mut levels = Vec::new();
        for (index, entry) in cluster.node_cluster(node).raft().log().from(Index(1)) {
            match &entry.payload {
                Payload::Internal(it) => levels.extend(it.members().map(|it| it.versions.features)),
                Payload::Client(bytes) => {
                    let is_comparison =
                        matches!(Operation::decode(bytes), Some(Operation::Comparison(_)));
                    let needs_level = is_comparison || session_and_seq(bytes).is_some();
                    assert!(!needs_level || levels.last() == Some(&5), "entry {index}: {levels:?}");
                }
            }
        }
        assert_eq!(levels, [1, 2, 3, 4, 5]);
    }
}

#[test]
fn a_request_that_times_out_before_the_rise_names_the_remedy() {
    let mut cluster = start_with_old_logs(3);
    let leader = |cluster: &TestCluster| (0..3).find(|it| cluster.node_cluster(*it).raft().leads());
    cluster.run_until(2 * SECOND, |cluster| leader(cluster).is_some());
    let node = leader(&cluster).expect("a leader");
    cluster.isolate(node);
    for request in [command(7, 1), Request::compare_states()] {
        cluster.request(node, request.within(Duration::from_millis(10)));
    }
    cluster.wait_for_answers(SECOND);
    for ticket in 0..2 {
        let error = cluster.answer(ticket).as_ref().expect_err("a timeout").to_string();
        assert!(error.contains("remove the key max_feature_level"), "{error}");
    }
}
