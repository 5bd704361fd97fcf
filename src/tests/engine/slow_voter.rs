//! The bandwidth to one of three voters is below the rate of writes.

use serde_json::Value;

use crate::api::client::Request;
use crate::api::entry::Entry;
use crate::api::error::BoxError;
use crate::api::state_machine::StateMachine;
use crate::cluster::diagnostics::trace::{TraceEvent, TraceRecord};
use crate::engine::{Applier, EngineConfig};
use crate::rsm::ReplicatedState;
use crate::sim::bottleneck::Bottleneck;
use crate::sim::engine_cluster::{EngineCluster, Network};
use crate::sim::harness::{MILLISECOND, SECOND};
use crate::sim::network::Arrival;
use crate::types::ids::{Index, Time};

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

    fn snapshot_index(&self) -> Index {
        self.cluster.node_cluster(self.leader).raft().snapshots().latest_index()
    }

    /// Writes until the leader has taken this number of snapshots, and then `more_mib` more.
    fn write_beyond(&mut self, snapshots: usize, more_mib: usize) {
        for _ in 0..snapshots {
            let before = self.snapshot_index();
            while self.snapshot_index() == before {
                self.write();
            }
        }
        (0..more_mib * MIB / COMMAND_BYTES).for_each(|_| _ = self.write());
    }

    /// Cuts off a node. Returns the time until a new command is committed, in microseconds.
    fn pause_after_failure_of(&mut self, failed: usize) -> u64 {
        let failed_at = self.cluster.now;
        self.cluster.network.failed = Some(failed);
        let node = if failed == self.leader { self.fast_follower() } else { self.leader };
        loop {
            assert!(self.cluster.now < failed_at + 60 * SECOND, "commits do not continue");
            let ticket = self.cluster.request(node, Request::bytes(vec![0]));
            if self.cluster.answer_within(60 * SECOND, ticket).is_ok() {
                return self.cluster.now - failed_at;
            }
        }
    }

    /// Cuts off a node for this time, while a command waits. Returns whether the leader or the fast
    /// follower has taken a snapshot or compacted its log in the meantime.
    fn compacts_after_failure_of(&mut self, failed: usize, micros: u64) -> bool {
        let bounds = |load: &Load| {
            let nodes =
                [load.leader, load.fast_follower()].map(|node| load.cluster.node_cluster(node));
            nodes.map(|node| {
                (node.raft().snapshots().latest_index(), node.raft().log().base_index())
            })
        };
        let before = bounds(self);
        self.cluster.network.failed = Some(failed);
        self.cluster.request(self.leader, Request::bytes(vec![0]));
        self.cluster.run_for(micros);
        bounds(self) != before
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
#[cfg_attr(debug_assertions, ignore = "takes long in a debug build")]
fn a_voter_that_needs_one_snapshot_after_another_can_replace_a_failed_one() {
    let mut load = Load::new(MIB);
    assert!(load.run() >= 2);
    load.fail_fast_follower();
}

/// The log stops growing after the failure, so the next transfer ends.
#[test]
#[cfg_attr(debug_assertions, ignore = "takes long in a debug build")]
fn a_voter_whose_snapshots_always_start_over_can_replace_a_failed_one() {
    let mut load = Load::new(16 * MIB);
    assert_eq!(load.run(), 0);
    assert!(load.cluster.network.warnings.iter().any(|text| text.contains("starts over")));
    load.fail_fast_follower();
}

/// The pause consists of a wait of three seconds and one transfer. With the largest state, the new
/// snapshot replaces one that is still in transit.
#[test]
#[cfg_attr(debug_assertions, ignore = "takes long in a debug build")]
fn a_slow_voter_gets_a_new_snapshot_if_commits_wait_for_it() {
    for (is_leader_failed, state_mib, snapshots, more_mib) in
        [(false, 1, 1, 0), (false, 1, 1, 30), (true, 1, 1, 30), (false, 12, 2, 30)]
    {
        let mut load = Load::new(state_mib * MIB);
        load.write_beyond(snapshots, more_mib);
        let failed = if is_leader_failed { load.leader } else { load.fast_follower() };
        let pause_us = load.pause_after_failure_of(failed);
        let transfer_us = load.state_bytes as u64 * SECOND / SLOW_BYTES_PER_SECOND;
        assert!(pause_us < 4 * SECOND + transfer_us * 5 / 4, "a pause of {pause_us} us");
    }
}

/// The fast follower still answers heartbeats, as it would with a stalled disk.
#[test]
#[cfg_attr(debug_assertions, ignore = "takes long in a debug build")]
fn a_slow_voter_gets_a_new_snapshot_if_the_fast_one_acknowledges_no_entries() {
    let mut load = Load::new(MIB);
    load.write_beyond(1, 30);
    load.cluster.network.surviving_bytes = 200;
    load.cluster.network.failed = Some(load.fast_follower());
    let ticket = load.write();
    load.cluster.answer_within(5 * SECOND, ticket).expect("a commit");
    assert!(load.log_bytes() > 2 * MIB, "members that are slightly behind need no snapshot");
    let warnings = &load.cluster.network.warnings;
    assert_eq!(warnings.iter().filter(|text| text.contains("a voter is far behind")).count(), 1);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes long in a debug build")]
fn a_short_failure_causes_no_early_snapshot() {
    for is_leader_failed in [false, true] {
        let mut load = Load::new(MIB);
        load.write_beyond(1, 30);
        let failed = if is_leader_failed { load.leader } else { load.fast_follower() };
        assert!(!load.compacts_after_failure_of(failed, 5 * SECOND / 2));
        assert!(load.compacts_after_failure_of(failed, 3 * SECOND / 2));
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes long in a debug build")]
fn a_slow_voter_gets_the_entries_if_a_snapshot_may_not_be_much_faster() {
    for (bytes, is_persistent, snapshot_bytes_per_second) in
        [(32 * MIB, false, None), (MIB, true, None), (MIB, false, Some(100_000))]
    {
        let network = SlowLink { snapshot_bytes_per_second, ..SlowLink::default() };
        let mut load = Load::with(FixedSize { bytes, is_persistent }, network);
        load.write_beyond(1, 10);
        let compacts = load.compacts_after_failure_of(load.fast_follower(), 10 * SECOND);
        assert!(!compacts, "{bytes} bytes, persistent: {is_persistent}");
    }
}
