//! Tests of the order in which a job does its work.

use std::sync::{Arc, Mutex};

use serde_json::Value;

use super::*;
use crate::api::error::BoxError;
use crate::api::state_machine::StateMachine;
use crate::api::status::{Liveness, MemberRole};
use crate::types::encoding::command_buf::CommandBuf;
use crate::types::ids::{BootId, ClusterId, NodeId, NodeInstance};
use crate::types::membership::Member;
use crate::types::operation;

/// A state machine that records the entries and the liveness changes that it receives.
struct Recorder {
    applied: u64,
    lines: Arc<Mutex<Vec<String>>>,
}

impl Recorder {
    fn line(&self, line: String) {
        self.lines.lock().expect("the lock is not poisoned").push(line);
    }
}

impl StateMachine for Recorder {
    fn apply(&mut self, entry: &Entry) -> Value {
        self.line(format!("entry {}", entry.index));
        Value::Null
    }

    fn on_liveness_change(&mut self, member: &str, liveness: Liveness) {
        let state = if liveness.up { "up" } else { "down" };
        self.line(format!("{member} {state} {}", liveness.index));
    }

    fn query(&self, _: &Value) -> Value {
        Value::Null
    }

    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(Vec::new())
    }

    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }

    fn persist(&mut self, index: u64) -> Result<bool, BoxError> {
        self.applied = index;
        self.line("persist".to_string());
        Ok(true)
    }

    fn applied(&self) -> u64 {
        self.applied
    }
}

/// Returns the calls to a state machine that had already applied the entries up to `applied`.
/// Node b goes down at entry 3, restarts at entry 5, and goes down at entry 7, which is the
/// last one.
fn calls(applied: u64) -> Vec<String> {
    let mut lines = perform_job(applied).0;
    lines.retain(|line| line != "report" && line != "persist");
    lines
}

/// Returns the state and the job of `calls`, and the list to which the state machine adds its calls.
fn prepare_job(applied: u64) -> (ReplicatedState, ApplyJob, Arc<Mutex<Vec<String>>>) {
    let own = NodeInstance { node_id: NodeId(1), boot_id: BootId(1) };
    let lines = Arc::new(Mutex::new(Vec::new()));
    let recorder = Recorder { applied, lines: Arc::clone(&lines) };
    let replica = ReplicatedState::new("a", own, Some(Box::new(recorder)), Vec::new());
    let command = |seq| {
        let buf = CommandBuf::new(b"1");
        Payload::Client(operation::command(buf, None, Index(1), seq, 0))
    };
    let open = Payload::Client(operation::open(own));
    let internal = || Payload::Internal(InternalEntry::Empty);
    let payloads = [open, command(0), internal(), command(1), internal(), command(2), internal()];
    let entries = payloads.map(|payload| LogEntry { term: Term(1), payload });
    let change = |up, index| LivenessChange { name: "b".to_string(), up, index: Index(index) };
    let job = ApplyJob {
        restore: None,
        entries: (1..).map(Index).zip(entries).collect(),
        liveness_changes: vec![
            change(false, 3),
            change(false, 5),
            change(true, 5),
            change(false, 7),
        ],
        queries: Vec::new(),
        needs_digest: false,
        snapshot: None,
    };
    (replica, job, lines)
}

/// Like `calls`, but includes reports and `persist`, and also returns the result of the job.
fn perform_job(applied: u64) -> (Vec<String>, ApplyResult) {
    let (mut replica, mut job, lines) = prepare_job(applied);
    let continues = |_: &_, _: &mut _, must_report: bool| {
        lines.lock().expect("not poisoned").extend(must_report.then(|| "report".to_string()));
        true
    };
    let result =
        perform(&mut replica, &mut job, continues, || true).expect("the job is not interrupted");
    assert_eq!(result.state.index, Index(7));
    drop(replica);
    let lines = Arc::into_inner(lines).expect("the machine was dropped");
    (lines.into_inner().expect("not poisoned"), result)
}

/// Found by a review: after a restart, the node waited with the next snapshot as if it had to
/// write the whole state.
#[test]
fn a_state_machine_that_was_ahead_of_the_log_is_recognized_as_persistent() {
    let is_persistent = [0, 4, 7, 8].map(|applied| perform_job(applied).1.is_persistent);
    assert_eq!(is_persistent, [false, true, true, false]);
    let lines = perform_job(6).0;
    assert_eq!(lines, ["b down 7", "report", "persist"], "reports measure only `apply`");
}

#[test]
fn state_machines_receive_liveness_changes_in_log_order() {
    let expected = ["entry 2", "b down 3", "entry 4", "b down 5", "b up 5", "entry 6", "b down 7"];
    assert_eq!(calls(0), expected);
}

#[test]
fn state_machines_do_not_receive_liveness_changes_again() {
    assert_eq!(calls(4), ["b down 5", "b up 5", "entry 6", "b down 7"]);
    assert_eq!(calls(5), ["entry 6", "b down 7"]);
}

#[test]
fn an_interrupted_job_can_continue_without_repeating_or_omitting_work() {
    // There is one check after each of the seven entries, one more, and one after each query.
    for checks in 1..=11 {
        let (mut replica, mut job, lines) = prepare_job(0);
        job.queries = (1..=3).map(|number| (number, StateQuery::Id("id".to_string()))).collect();
        let (mut checks_left, mut first) = (checks, UnreportedResults::default());
        let continues = |_: &_, results: &mut _, _| {
            checks_left -= 1;
            if checks_left == 0 {
                first = std::mem::take(results);
            }
            checks_left > 0
        };
        assert!(perform(&mut replica, &mut job, continues, || true).is_none());
        let rest = perform(&mut replica, &mut job, |_, _, _| true, || true).unwrap();
        assert_eq!(*lines.lock().unwrap(), calls(0), "after {checks} checks");
        assert_eq!(first.outcomes.len() + rest.outcomes.len(), 4);
        let answered = first.query_results.iter().chain(&rest.query_results);
        assert_eq!(Vec::from_iter(answered.map(|(number, _)| *number)), [1, 2, 3]);
    }
}

fn snapshot_of(replica: &mut ReplicatedState) -> Snapshot {
    let voter = Member {
        name: "a".to_string(),
        address: ([127, 0, 0, 1], 1).into(),
        node_id: Some(NodeId(1)),
        role: MemberRole::Voter,
    };
    let request = SnapshotRequest {
        at: replica.applied_entry(),
        members: (Index(1), Membership::new(ClusterId(9), vec![voter])),
        liveness: LivenessTable::default(),
        is_complete: true,
    };
    PendingSnapshot::new(replica, request).unwrap().write(|_| Ok(Vec::new()), || false).unwrap()
}

#[test]
fn an_interrupted_job_does_not_restore_its_snapshot_again() {
    let (mut source, mut first_part, _) = prepare_job(0);
    let entries = first_part.entries.split_off(3);
    perform(&mut source, &mut first_part, |_, _, _| true, || true).unwrap();
    let restore = Some(Box::new(snapshot_of(&mut source)));
    let (mut replica, job, lines) = prepare_job(0);
    let mut job = ApplyJob { restore, entries, liveness_changes: Vec::new(), ..job };
    assert!(perform(&mut replica, &mut job, |_, _, _| false, || true).is_none());
    perform(&mut replica, &mut job, |_, _, _| true, || true).unwrap();
    assert_eq!(*lines.lock().unwrap(), ["persist", "entry 4", "entry 6"]);
}
