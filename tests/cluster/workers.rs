//! Workers that join by themselves, and the tags of members, over real sockets.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use kontiki::{Config, Entry, Event, Fatal, Health, MemberStatus, RaftNode, Replicated, Request};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::common::captured_log::captured_log;
use crate::common::relay::Relay;
use crate::common::{
    Cluster, ClusterBuilder, address, ask, memory_config, state, until, until_some,
};

const SECRET: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";

type Tags = BTreeMap<String, String>;

/// The last tags that `on_member_tags` has reported for each member.
#[derive(Default, Serialize, Deserialize)]
struct Directory(BTreeMap<String, Tags>);

impl Replicated for Directory {
    type Command = Value;
    type Reply = ();
    fn apply(&mut self, _: Value, _: &Entry) -> Result<(), Fatal> {
        Ok(())
    }
    fn on_member_tags(&mut self, member: &str, tags: &Tags) {
        self.0.insert(member.to_string(), tags.clone());
    }
}

fn with_directory(config: Config) -> Config {
    config.state_machine(|_| Directory::default())
}

fn http(value: &str) -> Tags {
    Tags::from([("http".to_string(), value.to_string())])
}

/// Returns a builder for three voters that accept workers, and have these further keys.
fn accepting(mut keys: Value) -> ClusterBuilder {
    keys["accept_joins"] = json!(true);
    ClusterBuilder::voters(3).keys(keys)
}

/// Waits until all members are up, and returns the index of a follower.
fn follower(cluster: &Cluster) -> usize {
    crate::detector::all_up(cluster);
    (cluster.wait_leader() + 1) % 3
}

/// Returns the config of a worker whose file names only the node `known`.
fn worker_config(cluster: &Cluster, known: usize, name: &str, at: SocketAddr) -> Config {
    let nodes = json!({ &cluster.names[known]: cluster.address_of(known).to_string() });
    let config = cluster.configs[known].clone().with(json!({ "nodes": nodes }));
    config.and_then(|config| config.join_as(name, at)).expect("a valid worker")
}

fn start(config: Config, name: &str) -> RaftNode {
    let node = RaftNode::new(config, name).expect("a node");
    node.start().expect("the node starts");
    node
}

fn start_worker(cluster: &Cluster, known: usize, name: &str, at: SocketAddr) -> RaftNode {
    start(worker_config(cluster, known, name, at), name)
}

fn member(at: &RaftNode, name: &str) -> Option<MemberStatus> {
    at.check_committed_entry().members.into_iter().find(|member| member.name == name)
}

fn names(at: &RaftNode) -> Vec<String> {
    at.check_committed_entry().members.into_iter().map(|member| member.name).collect()
}

/// Waits until `node` and all nodes of the cluster report `node` as up. Returns its entry.
#[track_caller]
fn wait_up(cluster: &Cluster, node: &RaftNode) -> MemberStatus {
    let own = node.check_committed_entry();
    let up_at =
        |at| member(at, &own.node).filter(|it| it.is_up() && it.node_id == Some(own.node_id));
    until_some(&format!("{} to be up", own.node), || {
        up_at(node).filter(|_| cluster.all().all(|at| up_at(at).is_some()))
    })
}

#[track_caller]
fn wait_down(cluster: &Cluster, name: &str) {
    let is_down = |at| member(at, name).is_some_and(|it| !it.is_up() && it.tags.is_empty());
    until(&format!("{name} to be down, without tags"), || cluster.all().all(is_down));
}

#[track_caller]
fn wait_removed(cluster: &Cluster, name: &str) {
    until(&format!("the removal of {name}"), || cluster.all().all(|at| member(at, name).is_none()));
}

/// Waits until the status and the state machine of each node have these tags.
#[track_caller]
fn wait_tags<'a>(nodes: impl IntoIterator<Item = &'a RaftNode>, name: &str, tags: &Tags) {
    for at in nodes {
        until(&format!("{tags:?} of {name}"), || {
            member(at, name).is_some_and(|it| it.tags == *tags)
        });
        assert_eq!(state(at)[name], json!(tags));
    }
}

/// Starts a worker, and verifies that it logs this reason and that the members stay the same.
#[track_caller]
fn assert_refused(cluster: &Cluster, config: Config, name: &str, reason: &str) {
    let members = || {
        let members = cluster.status_of(cluster.wait_leader()).members.into_iter();
        Vec::from_iter(members.map(|it| (it.name, it.address, it.role, it.node_id)))
    };
    let (before, logged) = (members(), captured_log().len());
    let worker = start(config, name);
    until(&format!("{name} to log: {reason}"), || {
        captured_log()[logged..].iter().any(|(_, it)| it.starts_with(name) && it.contains(reason))
    });
    ask(cluster.node(0), json!("after the refusal"));
    assert_eq!(members(), before);
    assert!(!worker.check_committed_entry().health().is_ready());
}

#[test]
fn a_worker_joins_through_a_follower_and_all_nodes_see_its_tags() {
    let cluster = accepting(json!({ "secret": SECRET })).configure(with_directory).start();
    let config = worker_config(&cluster, follower(&cluster), "worker", address());
    let events = config.events();
    let worker = start(config.tags("worker", http("a")).expect("valid tags"), "worker");
    let joined = wait_up(&cluster, &worker);
    assert_eq!((joined.is_voter(), joined.tags), (false, http("a")));
    wait_tags(cluster.all().chain([&worker]), "worker", &http("a"));
    let mut reported = BTreeMap::new();
    until("an event of each node", || {
        reported.extend(events.try_iter().filter_map(|event| match event {
            Event::MemberUp { node, member, tags, .. } if member == "worker" => Some((node, tags)),
            _ => None,
        }));
        reported.len() == 4
    });
    assert!(reported.values().all(|tags| *tags == http("a")), "{reported:?}");
    ask(&worker, json!("from the worker"));
}

#[test]
fn workers_that_start_before_the_voters_join_later() {
    captured_log();
    let cluster = accepting(json!({})).build();
    let start = |n: usize| start_worker(&cluster, n % 3, &format!("early{n}"), address());
    let workers: Vec<RaftNode> = (0..6).map(start).collect();
    until("a warning that no member answers", || {
        captured_log().iter().any(|(_, it)| it.starts_with("early0") && it.contains("no answer"))
    });
    assert_eq!(workers[0].check_committed_entry().waiting_for, ["node0"]);
    cluster.all().for_each(|node| node.start().expect("the node starts"));
    workers.iter().for_each(|worker| drop(wait_up(&cluster, worker)));
    assert_eq!(cluster.voters(0), cluster.names);
}

#[test]
fn tags_last_for_one_start_and_survive_snapshots() {
    let keys = json!({ "snapshot_every": 20 });
    let mut cluster = accepting(keys).durable().configure(with_directory).start();
    let config = worker_config(&cluster, follower(&cluster), "worker", address());
    let start_with = |tags| start(config.clone().tags("worker", tags).expect("valid"), "worker");
    let worker = start_with(http("a"));
    wait_tags(cluster.all(), "worker", &http("a"));
    drop(worker);
    wait_down(&cluster, "worker");
    let worker = start_with(http("b"));
    wait_tags(cluster.all().chain([&worker]), "worker", &http("b"));

    // One follower restarts from its own snapshot, and a new worker gets that of the leader.
    let restarted = follower(&cluster);
    cluster.commit_all(restarted, 1, (0..100).map(|n| json!(n)));
    until("a snapshot", || snapshot_len(&cluster, restarted) > 0);
    cluster.drop_node(restarted);
    cluster.restart(restarted);
    let late = start_worker(&cluster, restarted, "late", address());
    wait_tags([cluster.node(restarted), &late], "worker", &http("b"));
}

/// Returns three voters whose file contains their names as tags.
fn tagged_voters(keys: Value) -> ClusterBuilder {
    ClusterBuilder::voters(3).keys(keys).configure(|config| {
        let node = |name: &str| {
            let address = config.address(name).expect("an address").to_string();
            (name.to_string(), json!({"ip": address, "tags": http(name)}))
        };
        let nodes: Map<_, _> = config.names().map(node).collect();
        with_directory(config.with(json!({ "nodes": nodes })).expect("valid tags"))
    })
}

#[test]
fn voters_have_the_tags_in_the_file() {
    let cluster = tagged_voters(json!({})).start();
    cluster.names.iter().for_each(|name| wait_tags(cluster.all(), name, &http(name)));
}

#[test]
fn an_operator_adds_a_voter_whose_file_names_only_a_follower() {
    let cluster = ClusterBuilder::voters(3).start();
    let (known, at) = (follower(&cluster), address());
    let nodes = [(&*cluster.names[known], cluster.address_of(known)), ("node3", at)];
    let node = start(memory_config(nodes).expect("valid nodes"), "node3");
    ask(cluster.node(known), Request::add_member("node3", at));
    wait_up(&cluster, &node);
    until("node3 to be a voter", || node.check_committed_entry().is_voter());
}

#[test]
fn the_name_of_a_voter_or_of_a_running_worker_is_refused() {
    let cluster = accepting(json!({})).named("taken").start();
    let known = follower(&cluster);
    let worker = start_worker(&cluster, known, "twin", address());
    let before = wait_up(&cluster, &worker).liveness;
    for name in [&cluster.names[(known + 1) % 3], &cluster.names[(known + 2) % 3], "twin"] {
        let config = worker_config(&cluster, known, name, address());
        assert_refused(&cluster, config, name, "another member has the name");
    }
    assert_eq!(wait_up(&cluster, &worker).liveness, before);
}

#[test]
fn a_worker_is_refused_without_accept_joins() {
    let cluster = ClusterBuilder::voters(3).start();
    let config = worker_config(&cluster, follower(&cluster), "uninvited", address());
    assert_refused(&cluster, config, "uninvited", "accept_joins");
}

#[test]
fn a_worker_with_a_wrong_secret_is_refused() {
    let cluster = accepting(json!({ "secret": SECRET })).start();
    let config = worker_config(&cluster, follower(&cluster), "stranger", address());
    let config = config.with(json!({"secret": SECRET.replace('0', "7")})).expect("a valid secret");
    assert_refused(&cluster, config, "stranger", "the same secret");
}

#[test]
fn a_full_cluster_refuses_a_worker() {
    let mut nodes = Map::from_iter([("node0".to_string(), json!(address().to_string()))]);
    let learner = |n| (format!("idle{n}"), json!({"ip": address().to_string(), "role": "learner"}));
    nodes.extend((1..256).map(learner));
    let at = nodes["node0"].as_str().and_then(|it| it.parse().ok()).expect("an address");
    let keys = json!({"nodes": nodes, "accept_joins": true});
    let cluster = ClusterBuilder::voters(1).addresses(vec![at]).keys(keys).start();
    until("256 members", || cluster.status_of(0).members.len() == 256);
    ask(cluster.node(0), json!("before"));
    let config = worker_config(&cluster, 0, "surplus", address());
    assert_refused(&cluster, config, "surplus", "already has 256 members");
}

#[test]
fn replayed_datagrams_do_not_add_a_worker_again() {
    let addresses = [address(), address(), address()];
    let relay = Relay::new(addresses.to_vec(), 1);
    let keys = json!({"accept_joins": true, "secret": SECRET, "remove_after_ms": 100});
    let config = memory_config([("node0", relay.address_of(0))]).and_then(|it| it.with(keys));
    let config = config.expect("a valid config").listen_at("node0", addresses[0]);
    let voter = start(config.clone(), "node0");
    let join = |name: &str, n: usize| {
        let config = config.clone().join_as(name, relay.address_of(n)).expect("a valid worker");
        let worker = start(config.listen_at(name, addresses[n]), name);
        until("the worker to be up", || member(&voter, name).is_some_and(|it| it.is_up()));
        worker
    };
    relay.start_recording();
    drop(join("recorded", 1));
    until("the removal", || names(&voter) == ["node0"]);
    let mut recorded = relay.stop_recording();
    recorded.retain(|datagram| datagram.from == 1);
    assert!(!recorded.is_empty());

    let events = config.events();
    recorded.iter().for_each(|datagram| relay.inject(0, &datagram.bytes));
    // The leader receives the greeting of this worker after the replayed ones.
    let _next = join("next", 2);
    for event in events.try_iter() {
        if let Event::Members { node, learners, .. } = event {
            assert!(node != "node0" || !learners.contains(&"recorded".to_string()));
        }
    }
    assert_eq!(member(&voter, "recorded"), None);
}

#[test]
fn only_workers_are_removed_when_they_stay_down() {
    let mut cluster = accepting(json!({ "remove_after_ms": 300 })).learners(1).start();
    let stopped = follower(&cluster);
    let worker = start_worker(&cluster, stopped, "worker", address());
    wait_up(&cluster, &worker);
    for node_index in [stopped, 3] {
        cluster.drop_node(node_index);
        wait_down(&cluster, &cluster.names[node_index]);
    }
    drop(worker);
    wait_removed(&cluster, "worker");
    cluster.all().for_each(|node| assert_eq!(names(node), cluster.names));
}

#[test]
fn a_worker_that_was_removed_while_down_joins_again_with_its_data() {
    let cluster = accepting(json!({ "remove_after_ms": 100 })).durable().start();
    let config = worker_config(&cluster, follower(&cluster), "worker", address());
    for _ in 0..3 {
        let worker = start(config.clone(), "worker");
        wait_up(&cluster, &worker);
        ask(&worker, json!("joined"));
        drop(worker);
        wait_removed(&cluster, "worker");
    }
}

#[test]
fn a_removed_worker_joins_again_only_after_its_next_start() {
    for is_durable in [false, true] {
        let cluster = accepting(json!({})).durable_if(is_durable).start();
        let known = follower(&cluster);
        let worker = start_worker(&cluster, known, "worker", address());
        wait_up(&cluster, &worker);
        ask(cluster.node(0), Request::remove_member("worker"));
        until("the worker to learn of its removal", || {
            worker.check_committed_entry().health() == Health::Removed
        });
        // The leader would add both workers at the same time.
        let other = start_worker(&cluster, known, "other", address());
        wait_up(&cluster, &other);
        assert_eq!(member(cluster.node(0), "worker"), None);
        worker.stop();
        worker.start().expect("the worker restarts");
        wait_up(&cluster, &worker);
        ask(&worker, json!("joined again"));
    }
}

/// One voter with the index 0, and workers that a relay can cut off.
struct RelayedCluster {
    voter: RaftNode,
    relay: Relay,
    config: Config,
    addresses: [SocketAddr; 3],
}

impl RelayedCluster {
    fn start(remove_after_ms: u64) -> RelayedCluster {
        let addresses = [address(), address(), address()];
        let relay = Relay::new(addresses.to_vec(), 1);
        let keys = json!({"accept_joins": true, "remove_after_ms": remove_after_ms});
        let config = memory_config([("node0", relay.address_of(0))]).and_then(|it| it.with(keys));
        let config = config.expect("a valid config").listen_at("node0", addresses[0]);
        RelayedCluster { voter: start(config.clone(), "node0"), relay, config, addresses }
    }

    fn join(&self, name: &str, index: usize) -> RaftNode {
        let config = self.config.clone().join_as(name, self.relay.address_of(index));
        let config = config.and_then(|it| it.tags(name, http(name))).expect("a valid worker");
        let worker = start(config.listen_at(name, self.addresses[index]), name);
        self.wait_up(&worker, 0);
        worker
    }

    /// Waits until a worker is up with its tags and a greater fencing token. Returns the token.
    #[track_caller]
    fn wait_up(&self, worker: &RaftNode, old_token: u64) -> u64 {
        until_some("the worker to be up", || {
            let own = worker.check_committed_entry();
            let is_listed = member(&self.voter, &own.node).is_some_and(|it| {
                it.is_up() && it.node_id == Some(own.node_id) && it.tags == http(&own.node)
            });
            own.fencing_token.filter(|it| *it > old_token && is_listed && own.health().is_ready())
        })
    }

    #[track_caller]
    fn wait_alone(&self) {
        until("the removal of all workers", || names(&self.voter) == ["node0"]);
    }
}

#[test]
fn a_worker_that_was_removed_while_cut_off_joins_again_without_a_restart() {
    let cluster = RelayedCluster::start(100);
    let worker = cluster.join("worker", 1);
    let mut token = cluster.wait_up(&worker, 0);
    for _ in 0..3 {
        cluster.relay.cut_off(&[1]);
        cluster.wait_alone();
        ask(&cluster.voter, json!("missed"));
        cluster.relay.heal();
        token = cluster.wait_up(&worker, token);
        ask(&worker, json!("joined again"));
    }
}

#[test]
fn a_worker_that_an_operator_has_removed_while_cut_off_stays_removed() {
    let cluster = RelayedCluster::start(3_000);
    let worker = cluster.join("worker", 1);
    cluster.relay.cut_off(&[1]);
    ask(&cluster.voter, Request::remove_member("worker"));
    // The removal of a successor with the same name must not delete the record.
    drop(cluster.join("worker", 2));
    cluster.wait_alone();
    cluster.relay.heal();
    until("the notice", || worker.check_committed_entry().health() == Health::Removed);
    let _other = cluster.join("other", 2);
    assert_eq!(member(&cluster.voter, "worker"), None);
}

#[test]
fn a_worker_whose_name_was_taken_while_cut_off_joins_again_after_its_successor() {
    captured_log();
    let cluster = RelayedCluster::start(3_000);
    let worker = cluster.join("displaced", 1);
    let token = cluster.wait_up(&worker, 0);
    cluster.relay.cut_off(&[1]);
    let successor = cluster.join("displaced", 2);
    cluster.relay.heal();
    until("a warning about the name", || {
        let is_refusal = |it: &str| it.starts_with("displaced") && it.contains("has the name");
        captured_log().iter().any(|(_, line)| is_refusal(line))
    });
    cluster.wait_up(&successor, 0);
    drop(successor);
    cluster.wait_up(&worker, token);
}

#[test]
fn workers_that_return_at_other_addresses_do_not_displace_a_former_voter() {
    let mut cluster = accepting(json!({})).durable().start();
    crate::detector::all_up(&cluster);
    cluster.drop_node(2);
    cluster.wait_leader_among(0..2);
    ask(cluster.node(0), Request::remove_member("node2"));
    let shared = memory_config([("node0", cluster.address_of(0))]).expect("a valid config");
    let names = Vec::from_iter((0..10).map(|n| format!("worker{n}")));
    // The cluster remembers 64 former members.
    for _ in 0..8 {
        let join = |name: &String| {
            start(shared.clone().join_as(name, address()).expect("a valid worker"), name)
        };
        let workers = Vec::from_iter(names.iter().map(join));
        workers.iter().for_each(|worker| drop(wait_up(&cluster, worker)));
        drop(workers);
        names.iter().for_each(|name| wait_down(&cluster, name));
    }
    cluster.restart(2);
    until("the notice", || cluster.status_of(2).health() == Health::Removed);
}

#[test]
fn a_worker_ignores_a_cluster_with_another_name_that_knows_its_address() {
    let at = address();
    let staging = accepting(json!({ "cluster": "staging" })).named("staging").start();
    let shop = accepting(json!({ "cluster": "shop" })).named("shop").start();
    let stopped = start_worker(&staging, follower(&staging), "stopped", at);
    wait_up(&staging, &stopped);
    drop(stopped);
    let worker = start_worker(&shop, follower(&shop), "newcomer", at);
    wait_up(&shop, &worker);
    // The leader of staging sends heartbeats at once, and greetings after 1.5 s of silence.
    let since = Instant::now();
    until("the messages of staging", || {
        let health = worker.check_committed_entry().health();
        assert!(!matches!(health, Health::Split { .. }), "{health:?}");
        since.elapsed() > Duration::from_secs(4)
    });
}

#[test]
fn a_new_worker_replaces_a_dead_one_with_its_name_or_address() {
    let cluster = accepting(json!({})).start();
    let (known, first, second) = (follower(&cluster), address(), address());
    for (name, at) in [("a", first), ("a", first), ("a", second), ("b", second), ("a", first)] {
        let worker = start_worker(&cluster, known, name, at);
        assert_eq!(wait_up(&cluster, &worker).address, at);
        ask(&worker, json!(name));
        let members = worker.check_committed_entry().members;
        assert_eq!(members.iter().filter(|it| it.name == name || it.address == at).count(), 1);
        drop(worker);
        wait_down(&cluster, name);
    }
}

/// Returns the length of the longest snapshot file of a node.
fn snapshot_len(cluster: &Cluster, node_index: usize) -> u64 {
    let files = std::fs::read_dir(cluster.folder(node_index)).expect("a folder").flatten();
    let snapshots = files.filter(|file| file.file_name().to_string_lossy().contains("snap"));
    snapshots.filter_map(|file| Some(file.metadata().ok()?.len())).max().unwrap_or(0)
}

#[test]
#[ignore = "host test: load"]
fn replacing_1000_workers_leaves_members_and_snapshots_bounded() {
    let keys = json!({"heartbeat_ms": 5, "remove_after_ms": 100, "snapshot_every": 50});
    let cluster = accepting(keys).durable().start();
    let nodes = cluster.names.iter().zip(cluster.addresses.iter().copied());
    let shared = memory_config(nodes).and_then(|it| it.with(json!({ "heartbeat_ms": 5 })));
    let shared = shared.expect("a valid config");
    let replace = |workers: std::ops::Range<usize>| {
        for name in workers.map(|n| format!("worker{n}")) {
            let config = shared.clone().join_as(&name, address());
            let config = config.and_then(|it| it.tags(&name, http(&name))).expect("a valid worker");
            let worker = start(config, &name);
            until(&format!("{name} to be up"), || {
                member(&worker, &name).is_some_and(|it| it.is_up())
            });
            assert!(names(&worker).len() < 100);
        }
        until("the removal of all workers", || names(cluster.node(0)) == cluster.names);
        let (events, mut snapshots) = (cluster.configs[0].events(), 0);
        let is_snapshot =
            |it: &Event| matches!(it, Event::Snapshot { node, .. } if node == "node0");
        until("three snapshots without workers", || {
            ask(cluster.node(0), json!(null));
            snapshots += events.try_iter().filter(is_snapshot).count();
            snapshots >= 3
        });
        snapshot_len(&cluster, 0)
    };
    let (early, late) = (replace(0..100), replace(100..1000));
    assert!(early > 0 && late <= early + 100, "the snapshot grew from {early} to {late} bytes");
}

#[test]
fn two_workers_with_one_name_do_not_keep_replacing_each_other() {
    let voter = ClusterBuilder::voters(1)
        .keys(json!({ "accept_joins": true, "failure_timeout_ms": 1_000 }));
    let cluster = voter.start();
    let is_up = || member(cluster.node(0), "twin").is_some_and(|it| it.is_up());
    let first = start_worker(&cluster, 0, "twin", address());
    until("the first worker to be up", is_up);
    drop(first);
    until("the first worker to be down", || !is_up());
    let before = cluster.status_of(0).last_index;
    let _twins = [(); 2].map(|()| start_worker(&cluster, 0, "twin", address()));
    until("one of its successors to be up", is_up);
    assert!(cluster.status_of(0).last_index - before < 10, "{:?}", cluster.status_of(0));
}

#[test]
fn a_named_cluster_whose_files_name_one_voter_reports_a_split() {
    let keys = json!({ "accept_joins": true, "cluster": "shop" });
    let mut cluster = ClusterBuilder::voters(1).keys(keys).start();
    let voters = ["second", "third"].map(|name| {
        let at = address();
        let node = start_worker(&cluster, 0, name, at);
        until("the worker to be up", || node.check_committed_entry().fencing_token.is_some());
        ask(cluster.node(0), Request::add_member(name, at));
        until("its vote", || node.check_committed_entry().is_voter());
        node
    });
    cluster.drop_node(0);
    ask(&voters[0], json!("in the first cluster"));
    cluster.restart_as_second_cluster(0);
    until("the split", || matches!(cluster.status_of(0).health(), Health::Split { .. }));
}

#[test]
#[ignore = "host test: load"]
fn workers_remove_themselves_at_the_same_time() {
    let cluster = accepting(json!({"request_timeout_ms": 30_000})).start();
    let names = ["w0", "w1", "w2", "w3"];
    let workers = names.map(|name| start_worker(&cluster, 0, name, address()));
    until("all to rejoin", || workers.iter().all(|it| it.check_committed_entry().has_rejoined()));
    let leave =
        |(worker, name): (&RaftNode, _)| worker.client_request(Request::remove_member(name));
    for removal in Vec::from_iter(workers.iter().zip(names).map(leave)) {
        removal.unwrap().wait().unwrap();
    }
    until("the removals", || cluster.status_of(0).members.len() == 3);
}

#[test]
fn a_stopped_worker_is_named_as_the_blocker_of_a_version_and_an_old_one_fails() {
    let keys = json!({"accept_joins": true});
    let mut cluster = ClusterBuilder::voters(1).keys(keys).durable().start();
    let old = worker_config(&cluster, 0, "late", address());
    let worker = start_worker(&cluster, 0, "stopped", address());
    ask(&worker, Request::until_up());
    worker.stop();
    cluster.drop_node(0);
    cluster.configs[0] = cluster.configs[0].clone().program_version(2);
    cluster.restart(0);
    until("the blocker", || cluster.status_of(0).version_blockers() == ["stopped"]);
    ask(cluster.node(0), Request::remove_member("stopped"));
    until("version 2", || cluster.status_of(0).program_version == 2);
    let error = crate::common::request_error(&start(old, "late"), Request::until_ended());
    assert!(error.to_string().contains("this worker has program version 0"), "{error}");
}

#[test]
#[ignore = "host test: load"]
fn in_a_full_cluster_a_new_worker_replaces_the_one_that_has_been_down_longest() {
    let cluster = ClusterBuilder::voters(1).keys(json!({"accept_joins": true})).start();
    let leader = cluster.node(0);
    let join_and_stop = |names: &[String]| {
        let is_up = |name| member(leader, name).is_some_and(|it| it.is_up());
        let workers =
            Vec::from_iter(names.iter().map(|it| start_worker(&cluster, 0, it, address())));
        until("the workers to join", || names.iter().all(|name| is_up(name)));
        drop(workers);
        until("the workers to stop", || !names.iter().any(|name| is_up(name)));
    };
    join_and_stop(&["oldest".to_string()]);
    Vec::from_iter((0..254).map(|n| format!("worker{n}"))).chunks(20).for_each(join_and_stop);
    assert_eq!(cluster.status_of(0).members.len(), 256);
    join_and_stop(&["newest".to_string()]);
    assert!(member(leader, "oldest").is_none());
    assert_eq!(cluster.status_of(0).members.len(), 256);
}
