//! Decides whether an error belongs to its entry, or to the host of this node.
//!
//! An error of the system is only a hint: a full disk causes one, but so does a wrong argument. So the node
//! stops applying entries, holds its replies and reads, and asks the other voters about this entry.
//!
//! | answer | the node |
//! |---|---|
//! | each running voter has failed there, too, and they are a majority | continues, and the caller gets the error |
//! | a voter has applied the entry | stops. If a majority has failed, it takes the state of this voter instead |
//! | a voter has passed the entry, but has forgotten its outcome | takes the state of this voter (`repair`) |
//! | a voter of an old release, which cannot answer, keeps running | stops, because that voter would have stopped at the error |
//!
//! If the transfer of a state fails, the node continues as one that needs a repair. It answers no request, but
//! it reaches later entries, at which the other voter may wait for it.
//!
//! The questions are messages instead of log entries, because the log fills up while no node applies it.
//! The outcomes are only in memory, so a voter forgets them at a restore.

use std::collections::{BTreeMap, VecDeque};

use crate::cluster::Cluster;
use crate::cluster::wire::state_message::{EntryOutcome, StateMessage};
use crate::types::ids::{Index, NodeId, Time};
use crate::types::limit::Limit;

use super::repair::is_gone;

/// Number of confirmed errors that a node remembers.
const MAX_CONFIRMED: Limit<usize> = Limit::new(4096, 1..=3);
/// Time without an answer after which a voter does not count as running, in microseconds.
const SILENCE_US: u64 = 2_000_000;

#[derive(Debug)]
pub(super) struct Doubts {
    retry_us: u64,
    /// Time after which a majority no longer waits for a voter that is behind, in microseconds.
    timeout_us: u64,
    open: Option<Doubt>,
    /// The entries after `forgotten_until` whose errors were confirmed, in log order.
    confirmed: VecDeque<Index>,
    forgotten_until: Index,
}

#[derive(Debug)]
struct Doubt {
    index: Index,
    error: String,
    since: Time,
    ask_at: Time,
    /// The last answer of each member, and its time.
    answers: BTreeMap<NodeId, (EntryOutcome, Time)>,
    /// The voters that were down when this node first asked. A voter that goes down later may have applied
    /// the entry.
    absent: Option<Vec<NodeId>>,
}

pub(super) enum Decision {
    /// The error belongs to the entry.
    Confirmed,
    /// The node must stop for this reason.
    Stop(String),
    /// The node takes the state of this member, which contains this entry.
    Fetch(NodeId, Index),
}

impl Doubts {
    pub(super) fn new(retry_us: u64, timeout_us: u64) -> Doubts {
        let confirmed = VecDeque::new();
        Doubts { retry_us, timeout_us, open: None, confirmed, forgotten_until: Index(0) }
    }

    /// Returns since when this node waits for a decision. It applies no entries meanwhile.
    pub(super) fn open_since(&self) -> Option<Time> {
        self.open.as_ref().map(|doubt| doubt.since)
    }

    pub(super) fn open(&mut self, index: Index, error: String, now: Time) {
        self.open = Some(Doubt {
            index,
            error,
            since: now,
            ask_at: now,
            answers: BTreeMap::new(),
            absent: None,
        });
    }

    /// Records that the state was replaced by one that contains the entries up to `index`.
    pub(super) fn on_restored(&mut self, index: Index) {
        self.open = None;
        self.forget_until(index);
    }

    fn forget_until(&mut self, index: Index) {
        self.forgotten_until = self.forgotten_until.max(index);
        while self.confirmed.front().is_some_and(|first| *first <= index) {
            self.confirmed.pop_front();
        }
    }

    /// Answers the question of a member. `applied` is the last entry whose outcome the engine knows.
    pub(super) fn answer(
        &mut self,
        from: NodeId,
        index: Index,
        applied: Index,
        now: Time,
    ) -> EntryOutcome {
        // The question shows that its sender has failed there.
        self.on_answer(from, index, EntryOutcome::Failed, now);
        let doubted = self.open.as_ref().map(|doubt| doubt.index);
        if doubted == Some(index) {
            EntryOutcome::Failed
        } else if self.confirmed.binary_search(&index).is_ok() {
            EntryOutcome::Confirmed
        } else if index <= self.forgotten_until {
            EntryOutcome::Forgotten
        } else if index <= doubted.unwrap_or(applied) {
            EntryOutcome::Applied
        } else {
            EntryOutcome::NotYet
        }
    }

    pub(super) fn on_answer(
        &mut self,
        from: NodeId,
        index: Index,
        outcome: EntryOutcome,
        now: Time,
    ) {
        if let Some(doubt) = self.open.as_mut().filter(|doubt| doubt.index == index) {
            doubt.answers.insert(from, (outcome, now));
        }
    }

    /// Asks the other voters if this is due, and returns the decision if there is one.
    pub(super) fn decide(&mut self, cluster: &mut Cluster, now: Time) -> Option<Decision> {
        let doubt = self.open.as_mut()?;
        let me = cluster.raft().me().node_id;
        let members = cluster.members().into_iter().flat_map(|members| members.voters());
        let voters = Vec::from_iter(members.map(|voter| voter.node_id));
        // A node that is far behind may know none of the current voters.
        let leader = cluster.raft().leader().filter(|it| !voters.contains(&Some(*it)));
        let known = voters.iter().flatten().copied().chain(leader);
        let others = Vec::from_iter(known.filter(|it| *it != me));
        // The question also reports the failure of this node, so it precedes even an immediate decision.
        if doubt.ask_at <= now {
            doubt.ask_at = now.plus(self.retry_us);
            for voter in &others {
                cluster.send_state_message(*voter, StateMessage::Doubt(doubt.index));
            }
        }
        let gone = || others.iter().copied().filter(|it| is_gone(cluster, *it)).collect();
        doubt.absent.get_or_insert_with(gone);
        let index = doubt.index;
        if doubt.find(&others, EntryOutcome::Confirmed).is_none() {
            let has_failed = |voter: &&NodeId| {
                **voter == me || doubt.outcome(**voter) == Some(EntryOutcome::Failed)
            };
            let has_majority =
                voters.iter().flatten().filter(has_failed).count() > voters.len() / 2;
            let is_late = now.since(doubt.since) >= self.timeout_us;
            let is_complete = is_late || !others.iter().any(|it| doubt.awaits(cluster, *it, now));
            let applied_by = doubt.find(&others, EntryOutcome::Applied);
            let forgotten_by = doubt.find(&others, EntryOutcome::Forgotten);
            // A voter that has applied the command may have acknowledged it. A majority must not stop, so
            // it takes the state of that voter.
            if let Some(voter) = applied_by.filter(|_| has_majority).or(forgotten_by) {
                return Some(Decision::Fetch(voter, index));
            }
            if let Some(voter) = applied_by.filter(|_| is_complete) {
                let problem = format!("{} has applied this entry", cluster.name_of(voter));
                return Some(Decision::Stop(doubt.describe(&problem)));
            }
            if let Some(voter) = others.iter().find(|it| is_old_and_running(cluster, **it)) {
                let problem = format!("{} has not stopped there", cluster.name_of(*voter));
                return is_late.then(|| Decision::Stop(doubt.describe(&problem)));
            }
            if !has_majority || !is_complete {
                return None;
            }
        }
        self.open = None;
        self.confirmed.push_back(index);
        if self.confirmed.len() > MAX_CONFIRMED.get() {
            self.forget_until(self.confirmed[0]);
        }
        Some(Decision::Confirmed)
    }

    /// Ends the doubt without a decision, and returns its entry.
    pub(super) fn abandon(&mut self) -> Option<Index> {
        let index = self.open.take()?.index;
        self.forget_until(index);
        Some(index)
    }

    /// Returns why this node must stop, if it has failed at an entry and cannot get another state.
    pub(super) fn without_repair(&self, reason: &str) -> Option<String> {
        let problem = format!("It cannot take the state of another voter: {reason}");
        self.open.as_ref().map(|doubt| doubt.describe(&problem))
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        self.open.as_ref().map(|doubt| doubt.ask_at)
    }
}

fn is_old_and_running(cluster: &Cluster, voter: NodeId) -> bool {
    cluster.lacks_repairs(voter) && !is_gone(cluster, voter)
}

impl Doubt {
    fn outcome(&self, voter: NodeId) -> Option<EntryOutcome> {
        self.answers.get(&voter).map(|(outcome, _)| *outcome)
    }

    fn find(&self, voters: &[NodeId], wanted: EntryOutcome) -> Option<NodeId> {
        voters.iter().copied().find(|voter| self.outcome(*voter) == Some(wanted))
    }

    /// Returns whether this voter may be running, and has not reached the entry.
    fn awaits(&self, cluster: &Cluster, voter: NodeId, now: Time) -> bool {
        let heard_at = self.answers.get(&voter).map_or(self.since, |(_, at)| *at);
        let was_absent = self.absent.as_ref().is_some_and(|absent| absent.contains(&voter));
        let is_absent = was_absent && is_gone(cluster, voter);
        let is_running = !is_absent && now.since(heard_at) < SILENCE_US;
        is_running && matches!(self.outcome(voter), None | Some(EntryOutcome::NotYet))
    }

    fn describe(&self, problem: &str) -> String {
        format!(
            "the state machine failed at entry {}: {}. {problem}, so fix the problem on this host, \
             and start the node again",
            self.index, self.error
        )
    }
}
