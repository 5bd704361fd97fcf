//! A program for the first build of 0.1.0 (commit 12069e1). It compiles and passes with that build,
//! and uses the names that later releases keep as deprecated aliases.
#![allow(deprecated)]

use std::net::UdpSocket;
use std::panic::{RefUnwindSafe, UnwindSafe};

#[allow(unused_imports)]
use kontiki::guide::{no_start, one_program, processes, secrets, sizing, timeouts, upgrading};
use kontiki::{
    BoxError, Committed, Config, Entry, Member, RaftNode, Request, Role, StateMachine, Verdict,
};
use serde_json::{Value, json};

#[derive(Default)]
struct Sum {
    total: i64,
    up: Vec<String>,
}

impl StateMachine for Sum {
    fn apply(&mut self, entry: &Entry) -> Value {
        self.total += entry.parse::<i64>().unwrap_or(0);
        json!(self.total)
    }

    fn verdict(&mut self, member: &str, verdict: Verdict) {
        self.up.extend(verdict.up.then(|| member.to_string()));
    }

    fn query(&self, query: &Value) -> Value {
        if query == "up" { json!(self.up) } else { json!(self.total) }
    }

    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(self.total.to_le_bytes().to_vec())
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.total = i64::from_le_bytes(snapshot.try_into()?);
        Ok(())
    }
}

#[test]
fn two_of_three_voters_create_a_cluster_with_the_key_founding() -> Result<(), BoxError> {
    let sockets = [(); 3].map(|()| UdpSocket::bind("127.0.0.1:0").expect("a free port"));
    let addresses = sockets.each_ref().map(|socket| socket.local_addr().expect("an address"));
    let config = Config::new(["a", "b", "c"].into_iter().zip(addresses))?
        .with(json!({"founding": "majority"}))?
        .state_machine(|_| Sum::default());
    let [a, b, _never_started] = sockets;
    drop((a, b));
    let nodes = [RaftNode::new(&config, "a")?, RaftNode::new(&config, "b")?];

    nodes[0].start()?;
    assert!(matches!(nodes[0].check_committed_entry().role, Role::Fresh));
    nodes[1].start()?;
    assert_eq!(nodes[0].client_request(json!(2))?.wait()?.value, json!(2));
    assert_eq!(nodes[1].client_request(Request::query(&()))?.wait()?.value, json!(2));

    let known: Committed = nodes[0].check_committed_entry();
    let own: &Member = &known.members[0];
    assert!(known.is_voter() && own.name == "a" && known.role != Role::Fresh);
    let Verdict { up, index, .. } = Verdict::new(true, 7);
    assert_eq!((up, index), (true, 7));
    Ok(())
}

#[test]
fn the_status_and_the_state_machine_report_the_only_member() -> Result<(), BoxError> {
    let address = UdpSocket::bind("127.0.0.1:0")?.local_addr()?;
    let config = Config::new([("a", address)])?.state_machine(|_| Sum::default());
    let node = RaftNode::new(config, "a")?;
    node.start()?;
    node.client_request(json!(1))?.wait()?;
    assert_eq!(node.client_request(Request::query("up"))?.wait()?.value, json!(["a"]));

    let known = node.check_committed_entry();
    let member @ Member { voter, joining, .. } = &known.members[0];
    assert!(*voter && !joining && member.address == address);
    assert_eq!(member.incarnation, Some(known.incarnation));
    assert_eq!(known.up_since, Some(member.verdict.expect("a verdict").index));
    assert_eq!(known.campaigns_in, None);
    Ok(())
}

#[test]
fn all_config_keys_are_accepted() -> Result<(), BoxError> {
    let config = Config::try_from(json!({
        "nodes": {
            "a": {"ip": "127.0.0.1", "port": 5565, "role": "voter"},
            "b": {"ip": "127.0.0.1", "port": "5566", "role": "learner"},
        },
        "data_dir": "data", "heartbeat_ms": 30, "election_timeout_ms": [150, 300],
        "failure_timeout_ms": 200, "request_timeout_ms": 10_000, "snapshot_every": 10_000,
        "max_value_bytes": 1_048_576, "founding": "all",
    }))?;
    config.clone().with(json!({"secret_file": "cluster.key"}))?;
    config.with(json!({"secret": "0123456789abcdef".repeat(4)}))?;
    Ok(())
}

#[test]
fn requests_accept_ipv6_addresses_as_bytes_and_are_unwind_safe() {
    fn is_unwind_safe(_: impl UnwindSafe + RefUnwindSafe) {}
    is_unwind_safe(Request::add_member("d", (std::net::Ipv6Addr::LOCALHOST.octets(), 5565)));
}

#[cfg(feature = "sim")]
#[test]
fn simulations_can_be_configured() {
    use kontiki::sim::linear::{self, Cell, WORK_LIMIT};
    use kontiki::sim::{
        Chance, Crossed, NODES_LIMIT, Simulation, VOTERS_LIMIT, Vigil, Watched, WideArea,
    };
    use std::time::Duration;

    let simulation = Simulation::new(1).storm(Duration::from_millis(100));
    let _ = Simulation::new(1).beyond_a_minority().voters(VOTERS_LIMIT.min(NODES_LIMIT));
    let _ = |time| -> (Option<Watched>, Crossed) {
        (Vigil::new(1).lost(10).run(time).ok(), WideArea::new(1).lost(10).run(time))
    };
    assert_eq!(Chance::new(1).between(3, 3), 3);
    let result = linear::check_within::<Cell>(&[], WORK_LIMIT);
    assert!(matches!(result, linear::Verdict::Linearizable { .. }));
    assert_ne!(simulation.describe(), "");
}
