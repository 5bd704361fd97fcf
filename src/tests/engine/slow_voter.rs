//! The bandwidth to one of three voters is below the rate of writes.

use serde_json::Value;

use crate::api::entry::Entry;
use crate::api::error::BoxError;
use crate::api::request::Request;
use crate::api::state_machine::StateMachine;
use crate::cluster::diagnostics::trace::{TraceEvent, TraceRecord};
use crate::engine::{Applier, EngineConfig};
use crate::rsm::ReplicatedState;
use crate::sim::bottleneck::Bottleneck;
use crate::sim::engine_cluster::{EngineCluster, Network};
use crate::sim::harness::{MILLISECOND, SECOND};
use crate::sim::network::Arrival;
use crate::types::ids::Time;

const MIB: usize = 1 << 20;
const COMMAND_BYTES: usize = MIB / 4;
/// The clients write 16 MiB/s.
const COMMAND_INTERVAL_US: u64 = SECOND / 64;
const SLOW_BYTES_PER_SECOND: u64 = 2 * MIB as u64;
/// The slow link drops datagrams that would wait longer than this.
const MAX_WAIT_US: u64 = 50 * MILLISECOND;
/// The entries that are kept for the slow voter, those since the last snapshot, and the uncommitted
/// ones.
const MAX_LOG_BYTES: usize = (64 + 64 + 32) * MIB;

struct SlowLink {
    /// The node behind the slow link.
    slow: Option<usize>,
    link: Bottleneck,
    failed: Option<usize>,
    /// Datagrams up to this length still reach the failed node, and come from it.
    surviving_bytes: usize,
    snapshot_bytes_per_second: Option<u64>,
    warnings: Vec<String>,
}

impl Default for SlowLink {
    fn default() -> SlowLink {
        SlowLink {
            slow: None,
            link: Bottleneck::new(SLOW_BYTES_PER_SECOND, MAX_WAIT_US),
            failed: None,
            surviving_bytes: 0,
            snapshot_bytes_per_second: None,
            warnings: Vec::new(),
        }
    }
}

impl Network for SlowLink {
    fn is_checked(&self) -> bool {
        false
    }

    fn configure(&self, config: &mut EngineConfig) {
        config.cluster.raft.snapshot_bytes_per_second = self.snapshot_bytes_per_second;
    }

    fn send(&mut self, from: usize, to: Option<usize>, bytes: &[u8], now: Time) -> Vec<Arrival> {
        if (to == self.failed || Some(from) == self.failed) && bytes.len() > self.surviving_bytes {
            return Vec::new();
        }
        let sent_at =
            if to == self.slow { self.link.pass(bytes.len(), now.0) } else { Some(now.0) };
        let Some(sent_at) = sent_at else { return Vec::new() };
        vec![Arrival { at: sent_at + MILLISECOND, bytes: bytes.to_vec() }]
    }

    fn on_trace(&mut self, record: TraceRecord) {
        if let TraceEvent::Warning(text) = record.event {
            self.warnings.push(text);
        }
    }
}

/// A state machine whose state has a fixed size.
#[derive(Clone, Copy)]
pub(super) struct FixedSize {
    pub(super) bytes: usize,
    pub(super) is_persistent: bool,
}

impl FixedSize {
    /// Gives each node of a new cluster this state machine.
    pub(super) fn add_to(self, cluster: &mut EngineCluster<impl Network>) {
        for engine in &mut cluster.nodes {
            let (own, machine) =
                (engine.cluster().raft().me(), Box::new(FixedMachine { size: self, applied: 0 }));
            let rsm = ReplicatedState::new("node", own, Some(machine), Vec::new());
            *engine.applier_mut() = Applier::here(rsm);
        }
    }
}

struct FixedMachine {
    size: FixedSize,
    applied: u64,
}

impl StateMachine for FixedMachine {
    fn apply(&mut self, _: &Entry) -> Value {
        Value::Null
    }

    fn query(&self, _: &Value) -> Value {
        Value::Null
    }

    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(vec![0; self.size.bytes])
    }

    fn persist(&mut self, index: u64) -> Result<bool, BoxError> {
        self.applied = index;
        Ok(self.size.is_persistent)
    }

    fn applied(&self) -> u64 {
        self.applied
    }

    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
}

/// Three voters. The clients of the leader write eight times as much as the slow link carries.
struct Load {
    cluster: EngineCluster<SlowLink>,
    leader: usize,
    state_bytes: usize,
}

impl Load {
    fn new(state_bytes: usize) -> Load {
        Load::with(FixedSize { bytes: state_bytes, is_persistent: false }, SlowLink::default())
    }

    fn with(machine: FixedSize, network: SlowLink) -> Load {
        let mut cluster = EngineCluster::new(3, 1, network);
        machine.add_to(&mut cluster);
        let leader = cluster.wait_for_leader(None);
        cluster.run_for(SECOND);
        cluster.network.slow = Some((leader + 1) % 3);
        Load { cluster, leader, state_bytes: machine.bytes }
    }

    fn log_bytes(&self) -> usize {
        let log = self.cluster.node_cluster(self.leader).raft().log();
        log.from(log.base_index().next()).map(|(_, entry)| entry.size_bytes()).sum()
    }

    /// Sends a command, and checks the size of the leader's log. Returns the ticket.
    fn write(&mut self) -> u64 {
        let ticket = self.cluster.request(self.leader, Request::bytes(vec![0; COMMAND_BYTES]));
        self.cluster.run_for(COMMAND_INTERVAL_US);
        assert!(self.log_bytes() <= MAX_LOG_BYTES, "a log of {} MiB", self.log_bytes() / MIB);
        ticket
    }

    /// Writes for 20 seconds, and checks that no commit waits for the slow voter. Returns the
    /// number of snapshots that this voter has installed.
    fn run(&mut self) -> usize {
        let (slow, mut installed) = ((self.leader + 1) % 3, 0);
        for _ in 0..20 * SECOND / COMMAND_INTERVAL_US {
            let last_index = self.cluster.node_cluster(slow).raft().log().last_index();
            let ticket = self.write();
            installed +=
                usize::from(self.cluster.node_cluster(slow).raft().log().base_index() > last_index);
            if let Some(earlier) = ticket.checked_sub(64) {
                self.cluster.answer(earlier).expect("a commit within a second");
            }
        }
        installed
    }

    fn fast_follower(&self) -> usize {
        (self.leader + 2) % 3
    }

    /// Checks that commits continue after a failure of the fast follower, as soon as the slow link
    /// has carried a snapshot and the log.
    fn fail_fast_follower(&mut self) {
        self.cluster.network.failed = Some(self.fast_follower());
        let last_index = self.cluster.node_cluster(self.leader).raft().log().last_index();
        let missing_bytes = (self.state_bytes + self.log_bytes()) as u64;
        let deadline = self.cluster.now + missing_bytes * SECOND / SLOW_BYTES_PER_SECOND * 5 / 4;
        while self.cluster.node_cluster(self.leader).raft().commit_index() <= last_index {
            assert!(self.cluster.now < deadline, "no new command is committed");
            match self.cluster.open_requests() < 200 {
                true => _ = self.write(),
                false => self.cluster.run_for(COMMAND_INTERVAL_US),
            }
        }
    }
}

#[test]
#[ignore = "long test"]
fn a_voter_that_needs_one_snapshot_after_another_can_replace_a_failed_one() {
    let mut load = Load::new(MIB);
    assert!(load.run() >= 2);
    load.fail_fast_follower();
}

/// The log stops growing after the failure, so the next transfer ends.
#[test]
#[ignore = "long test"]
fn a_voter_whose_snapshots_always_start_over_can_replace_a_failed_one() {
    let mut load = Load::new(16 * MIB);
    assert_eq!(load.run(), 0);
    assert!(load.cluster.network.warnings.iter().any(|text| text.contains("starts over")));
    load.fail_fast_follower();
}
