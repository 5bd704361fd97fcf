//! Slow queries and commands take turns in the thread of the state machine.

use super::*;

/// The tickets of commands are lower, and those of queries are at least this high.
const FIRST_QUERY: u64 = 1_000_000;

/// The only node of a cluster. A job applies up to 100 entries, and has time for one query.
struct SlowNode {
    engine: Engine<u64>,
    rsm: ReplicatedState,
    output: EngineOutput<u64>,
    now: Time,
}

impl SlowNode {
    /// Starts the node, and commits one command.
    fn start() -> SlowNode {
        let mut engine = start_alone(PersistedState::empty(NodeId(1)), Persistence::Memory, 10_000);
        let rsm = ReplicatedState::new("node0", engine.cluster().raft().me(), None, Vec::new());
        *engine.applier_mut() = Applier::elsewhere(&rsm);
        let mut node = SlowNode { engine, rsm, output: EngineOutput::default(), now: Time(1) };
        node.send_commands(1);
        node.run_until("the first command", |node| node.answered_commands() == 1);
        node
    }

    fn send_commands(&mut self, count: u64) {
        (0..count).for_each(|ticket| self.engine.request(ticket, json!(ticket).into(), self.now));
    }

    fn send_query(&mut self) {
        self.engine.request(FIRST_QUERY, Request::local(&()), self.now);
    }

    fn answered_queries(&self) -> usize {
        self.output.results.iter().filter(|(ticket, _)| *ticket >= FIRST_QUERY).count()
    }

    fn answered_commands(&self) -> usize {
        self.output.results.len() - self.answered_queries()
    }

    /// Calls `is_done` before each job, until it returns `true`.
    fn run_until(&mut self, what: &str, mut is_done: impl FnMut(&mut SlowNode) -> bool) {
        let deadline = self.now.plus(SECOND);
        while !is_done(self) {
            assert!(self.now < deadline, "timed out waiting for {what}");
            self.now = self.now.plus(MILLISECOND);
            self.engine.tick(self.now);
            self.engine.flush(&mut self.output, self.now);
            let Some(mut job) = self.output.job.take() else { continue };
            let duration_us = job.entries.len() as u64 * 2 * MILLISECOND;
            let mut is_first = true;
            let has_time = || std::mem::take(&mut is_first);
            let result = perform(&mut self.rsm, &mut job, |_, _, _| true, has_time);
            let result = result.expect("the job is not cancelled");
            self.engine.done(ApplyResult { duration_us, ..result }, self.now);
        }
        assert!(self.output.results.iter().all(|(_, result)| result.is_ok()));
    }
}

#[test]
fn all_waiting_entries_are_applied_between_two_turns_of_slow_queries() {
    let mut node = SlowNode::start();
    node.send_commands(300);
    (0..20).for_each(|_| node.send_query());
    node.run_until("two queries", |node| node.answered_queries() == 2);
    assert_eq!(node.answered_commands(), 301);
}

/// Found by a review: a follower with a long backlog answered no local queries for minutes.
#[test]
fn a_long_backlog_delays_queries_by_only_half_a_second() {
    let mut node = SlowNode::start();
    node.send_commands(900);
    (0..2).for_each(|_| node.send_query());
    node.run_until("two queries", |node| node.answered_queries() == 2);
    // The first job, 250 entries in the pause, and the rest of the job in which it ends.
    assert!(node.answered_commands() <= 451, "{}", node.answered_commands());
}

/// No query is postponed, because the next one arrives only after the job.
#[test]
fn a_single_slow_query_ends_the_turn_of_queries() {
    let mut node = SlowNode::start();
    node.send_commands(300);
    node.run_until("two queries", |node| {
        node.send_query();
        node.answered_queries() == 2
    });
    assert_eq!(node.answered_commands(), 301);
}

#[test]
fn slow_queries_are_answered_while_entries_always_wait() {
    let mut node = SlowNode::start();
    node.send_commands(300);
    (0..5).for_each(|_| node.send_query());
    node.run_until("all queries", |node| {
        node.send_commands(100);
        node.answered_queries() == 5
    });
}
