//! Leader election with pre-votes (Raft §5.2, §5.4.1; thesis §9.6).
//!
//! ```text
//!   follower ──timeout──► pre-candidate ──majority──► candidate ──majority──► leader
//!      ▲                        │                         │                      │
//!      │   hears a leader or a newer term                 │                      │
//!      └────────────────────────┴─────────────────────────┘                      │
//!      ▲   hears a newer term, loses its majority, or hands over                 │
//!      └─────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! A pre-candidate asks whether a majority would vote for it. This changes no term, so a node that
//! cannot win does not disturb the others.
//!
//! A voter that has heard from a leader within the shortest election timeout rejects pre-votes and
//! votes, and ignores the newer term in such a request, unless it is a leadership transfer (thesis
//! §4.2.3). So a node that was cut off cannot depose a working leader. The voter uses the
//! *shortest* timeout, so that the first node that notices the failure of a leader can win the
//! votes of the others.
//!
//! # A leader that has ended
//!
//! The caller can end the wait for a leader that has probably ended (`abandon_leader`). The voters
//! often do so at the same moment. So they start their pre-votes in the order of their node ids, and a
//! voter that grants one waits for its whole timeout again.
//!
//! # Slow disks and networks
//!
//! Replies may take longer than an election timeout. These rules handle this:
//!
//! - A node starts no pre-vote while its own term and vote are being written. A vote restarts the
//!   election timeout once more when it is durable.
//! - When the timeout of a candidate expires, it starts another pre-vote, but late votes for its
//!   current term still count.
//! - The timeouts grow while no leader is elected (`election_backoff`).
//!
//! # Elections without a vote
//!
//! Two kinds of nodes start elections although they are not voters according to their own logs,
//! because they may be the only ones with the newest log:
//!
//! - a former voter whose removal is not known to be committed (thesis §4.2.2)
//! - a node that has refused a pre-vote because its own log is newer. The candidate counts it as a
//!   voter, and may need its vote.
//!
//! They need the votes of a majority in their own logs, and do not count themselves. When such a
//! leader has committed its log, it transfers the leadership to a voter.

use crate::types::ids::{NodeId, Term, Time};
use crate::types::log_entry::Payload;

use super::check_quorum::QuorumCheck;
use super::election_timer::Haste;
use super::environment::Elections;
use super::event::{RaftEvent, RaftTrace, SuspectedViolation, TraceLevel, TraceText};
use super::leader::Leader;
use super::message::{
    PreVote, PreVoteReply, RaftMessage, RequestVote, RequestVoteReply, TimeoutNow,
};
use super::rate_limit::RateLimit;
use super::role_state::{Candidate, PreCandidate, RoleState};
use super::{Raft, StepError};

/// Number of times that a node repeats its pre-vote early after it has abandoned its leader.
const HASTY_REPETITIONS: u32 = 3;

impl Raft {
    /// Gives up the leader before the election timeout. Each voter that comes earlier in the order gets
    /// `turn_us` microseconds for its pre-vote.
    pub fn abandon_leader(&mut self, turn_us: u64, now: Time) {
        let (term, leader) = (self.hard_state.term, self.leader());
        let voters = self.conf().into_iter().flat_map(|conf| &conf.voters);
        let others = voters.filter(|voter| Some(**voter) != leader);
        let earlier = others.clone().filter(|voter| **voter < self.me.node_id).count() as u64;
        let interval_us = turn_us * others.count().max(1) as u64;
        self.become_follower(term, None, now, "the port of its leader is closed");
        self.leader_contact.heard_at = None;
        let timer = &mut self.election_timer;
        timer.haste = Some(Haste { term, repetitions: HASTY_REPETITIONS, interval_us });
        timer.deadline = timer.deadline.min(now.plus(earlier * turn_us));
    }

    /// Returns whether this request has crossed an equal one of this node, which comes earlier in the
    /// order. If both were granted, the two nodes would split the votes.
    fn wins_crossing(&self, from: NodeId, m: &PreVote) -> bool {
        self.election_timer.haste.is_some()
            && matches!(self.role, RoleState::PreCandidate(_))
            && self.election_timer.unanswered.contains(&from)
            && self.me.node_id < from
            && (m.last_log_term, m.last_log_index) == (self.log.last_term(), self.log.last_index())
    }

    /// Returns whether this node starts elections without a vote, see the introduction of this
    /// module.
    pub(super) fn campaigns_without_vote(&self) -> bool {
        let is_removal_uncommitted = || {
            let before = self.confs.before_current();
            self.confs.current_index() > self.commit_index
                && before.is_some_and(|conf| conf.is_voter(self.me.node_id))
        };
        self.election_timer.refused_older_log || is_removal_uncommitted()
    }

    /// Returns whether the current term, or the vote in it, is not durable yet.
    pub(super) fn is_writing_vote(&self) -> bool {
        !self.writes.is_completed(self.writes.hard_gate())
    }

    /// Restarts the election timeout when a vote is durable.
    pub(super) fn on_vote_written(&mut self, now: Time) {
        if self.hard_state.voted_for.is_some() && self.leader().is_none() && !self.is_writing_vote()
        {
            self.reset_election_timer(now);
        }
    }

    pub(super) fn tick_election(&mut self, now: Time) {
        if self.leads() {
            return;
        }
        if now < self.election_timer.deadline {
            return self.repeat_requests(now);
        }
        if self.leader().is_some() {
            if now.since(self.election_timer.deadline) > self.config.heartbeat_us {
                // This node was suspended, perhaps together with the leader. So it does not know
                // how long the leader has been silent.
                self.leader_contact.heard_at = None;
            }
            let term = self.hard_state.term;
            self.become_follower(term, None, now, "its election timeout has expired");
        }
        let skips_election = match self.environment.elections {
            Elections::Allowed => false,
            Elections::Postponed => self.election_timer.try_postpone(),
            Elections::Forbidden => true,
        };
        if skips_election {
            self.reset_election_timer(now);
        } else if self.may_campaign() && !self.is_writing_vote() {
            self.become_pre_candidate(now);
        }
    }

    /// Starts a pre-vote. This does not change the term.
    pub(super) fn become_pre_candidate(&mut self, now: Time) {
        assert!(self.may_campaign(), "this node must not start a pre-vote");
        assert!(!self.leads(), "a leader cannot start a pre-vote");
        let round = self.random.secure.next_nonzero();
        let candidacy = self.role.candidacy().cloned();
        self.role = RoleState::PreCandidate(PreCandidate::new(self.me.node_id, round, candidacy));
        self.election_timer.pre_vote_attempts += 1;
        self.reset_election_timer(now);
        self.election_timer.hasten(self.hard_state.term, now);
        // An isolated node starts one pre-vote after another, so only the first one is logged at
        // `info`.
        let is_first = self.election_timer.pre_vote_attempts == 1;
        let level = if is_first { TraceLevel::Changes } else { TraceLevel::Steps };
        self.trace(level, || RaftTrace::Role("starts a pre-vote".into()));
        self.election_timer.backoff.on_pre_vote(round, now);
        self.emit(RaftEvent::PreVoteStarted);
        self.request_votes();
        self.count_pre_votes(now);
    }

    /// Requests pre-votes or votes from all other voters.
    fn request_votes(&mut self) {
        let voters = self.conf().into_iter().flat_map(|conf| &conf.voters).copied();
        self.election_timer.unanswered = voters.filter(|voter| *voter != self.me.node_id).collect();
        self.send_vote_requests();
    }

    /// Returns when to repeat the requests for pre-votes or votes.
    pub(super) fn repeats_requests_at(&self) -> Option<Time> {
        let is_candidate =
            matches!(self.role, RoleState::PreCandidate(_) | RoleState::Candidate(_));
        (is_candidate && !self.is_writing_vote()).then_some(self.election_timer.repeats_requests_at)
    }

    /// Repeats the unanswered requests with each heartbeat interval, because messages may be lost.
    fn repeat_requests(&mut self, now: Time) {
        if self.repeats_requests_at().is_none_or(|at| now < at) {
            return;
        }
        self.election_timer.repeats_requests_at = now.plus(self.config.heartbeat_us);
        if self.environment.elections != Elections::Forbidden {
            self.send_vote_requests();
        }
    }

    fn send_vote_requests(&mut self) {
        let (term, log) = (self.hard_state.term, &self.log);
        let message = match &self.role {
            RoleState::PreCandidate(role) => RaftMessage::PreVote(role.request(term, log)),
            RoleState::Candidate(role) => RaftMessage::RequestVote(role.request(term, log)),
            RoleState::Follower(_) | RoleState::Leader(_) => return,
        };
        for voter in self.election_timer.unanswered.clone() {
            self.send(voter, message.clone());
        }
    }

    /// Replies to a pre-vote. This changes neither the term, nor the vote, nor a regular
    /// election timeout.
    pub(super) fn on_pre_vote(&mut self, from: NodeId, m: PreVote, now: Time) {
        if let Some(leader) = self.role.as_leader_mut() {
            leader.contact_soon(from, now);
        }
        let has_recent_leader = self.has_recent_leader(now);
        let is_up_to_date = self.log.is_up_to_date(m.last_log_term, m.last_log_index);
        self.election_timer.refused_older_log |= !has_recent_leader && !is_up_to_date;
        let granted = m.term > self.hard_state.term
            && !has_recent_leader
            && is_up_to_date
            && !self.wins_crossing(from, &m);
        self.trace_step(|| {
            let start = format!("{} a pre-vote to ", verb(granted));
            TraceText::about(start, from, format!(" for term {}", m.term))
        });
        if granted {
            if self.election_timer.haste.take().is_some() {
                self.reset_election_timer(now);
            }
            // If this node is a candidate too, stop repeating its requests, so that the two nodes
            // do not compete for the remaining voters.
            self.election_timer.repeats_requests_at = self.election_timer.deadline;
        }
        let reply = PreVoteReply { round: m.round, term: self.hard_state.term, granted };
        self.send(from, RaftMessage::PreVoteReply(reply));
    }

    /// Returns whether this node is the leader, or has heard from a leader within the shortest
    /// election timeout.
    fn has_recent_leader(&self, now: Time) -> bool {
        let heard_at = self.leader_contact.heard_at;
        let shortest_us = self.config.election_timeout_us.0;
        self.leads() || heard_at.is_some_and(|at| now.since(at) < shortest_us)
    }

    pub(super) fn on_pre_vote_reply(&mut self, from: NodeId, m: PreVoteReply, now: Time) {
        self.step_down_if_newer(from, m.term, now);
        let is_voter = self.conf().is_some_and(|conf| conf.is_voter(from));
        let RoleState::PreCandidate(pre_candidate) = &mut self.role else { return };
        // A late reply to an earlier round of pre-votes must not start an election.
        if m.round != pre_candidate.round {
            if m.granted && is_voter && self.election_timer.backoff.on_reply(m.round, now) {
                self.reset_election_timer(now);
            }
            return;
        }
        self.election_timer.on_answered(from);
        if m.granted && is_voter {
            pre_candidate.on_granted(from);
            self.count_pre_votes(now);
        }
    }

    fn count_pre_votes(&mut self, now: Time) {
        let RoleState::PreCandidate(pre_candidate) = &self.role else { return };
        if self.conf().is_some_and(|conf| pre_candidate.would_win(conf)) {
            let reply_time_us = self.election_timer.backoff.reply_time_us(now);
            if reply_time_us > self.config.election_timeout_us.1 {
                self.emit(RaftEvent::SlowReplies { reply_time_us });
            }
            self.become_candidate(false, now);
        }
    }

    /// Handles a leadership transfer. This node starts an election immediately, without a pre-vote
    /// (thesis §3.10).
    pub(super) fn on_timeout_now(&mut self, from: NodeId, m: TimeoutNow, now: Time) {
        let is_from_leader = m.term == self.hard_state.term && self.leader() == Some(from);
        if is_from_leader
            && self.may_campaign()
            && self.environment.elections != Elections::Forbidden
        {
            self.trace_step(|| TraceText::about("takes over the leadership from ", from, ""));
            self.become_candidate(true, now);
        }
    }

    /// Starts an election in the next term. `leadership_transfer` is true if the leader has asked
    /// for it.
    pub(super) fn become_candidate(&mut self, leadership_transfer: bool, now: Time) {
        assert!(!self.leads(), "a leader cannot become a candidate");
        assert!(self.may_campaign(), "this node must not start an election");
        if self.hard_state.term == Term(u64::MAX) {
            return self.emit(RaftEvent::TermsExhausted);
        }
        self.hard_state.term = self.hard_state.term.next();
        self.hard_state.voted_for = Some(self.me.node_id);
        self.writes.hard_changed();
        let own_vote = self.writes.hard_gate();
        self.role = RoleState::Candidate(Candidate::new(own_vote, leadership_transfer, now));
        self.reset_election_timer(now);
        assert!(self.is_writing_vote(), "the own vote is not written");
        self.trace(TraceLevel::Changes, || RaftTrace::Role("requests votes".into()));
        self.request_votes();
        if self.election_timer.backoff.on_election(self.config.election_timeout_us) {
            self.reset_election_timer(now);
        }
    }

    pub(super) fn on_request_vote(&mut self, from: NodeId, m: RequestVote, now: Time) {
        if m.term > self.hard_state.term && (m.leadership_transfer || !self.has_recent_leader(now))
        {
            self.become_follower(m.term, None, now, "a candidate has a newer term");
        }
        // If the term has a leader, no other node can win it. The check matters for a node whose
        // disk has lost its vote: it must not help to elect a second leader.
        let has_other_leader = self.leader().is_some_and(|leader| leader != from);
        // This also refuses the request on a candidate or leader, which has voted for itself.
        let has_voted_for_other =
            self.hard_state.voted_for.is_some_and(|candidate| candidate != from);
        // The candidate's log must contain all committed entries (Raft §5.4.1). A refusal does not
        // use up the vote of this term.
        let granted = m.term == self.hard_state.term
            && !has_other_leader
            && !has_voted_for_other
            && self.log.is_up_to_date(m.last_log_term, m.last_log_index);
        if granted && self.hard_state.voted_for.is_none() {
            self.hard_state.voted_for = Some(from);
            self.writes.hard_changed();
            // Only a new vote resets the election timeout. A repeated request gets the same reply.
            self.reset_election_timer(now);
            if !self.role.is_follower() {
                self.become_follower(m.term, None, now, "voted for another candidate");
            }
        }
        self.trace_step(|| {
            let start = format!("{} its vote to ", verb(granted));
            TraceText::about(start, from, format!(" in term {}", m.term))
        });
        let reply = RequestVoteReply { term: self.hard_state.term, granted };
        self.send(from, RaftMessage::RequestVoteReply(reply));
    }

    pub(super) fn on_request_vote_reply(&mut self, from: NodeId, m: RequestVoteReply, now: Time) {
        self.step_down_if_newer(from, m.term, now);
        let is_current = m.term == self.hard_state.term;
        if is_current && matches!(self.role, RoleState::Candidate(_)) {
            self.election_timer.on_answered(from);
        }
        let Some(candidate) = self.role.candidacy_mut() else { return };
        if is_current && m.granted {
            candidate.on_granted(from);
            self.count_votes(now);
        }
    }

    /// Counts the candidate's own vote when it is durable.
    pub(super) fn count_own_vote(&mut self, now: Time) {
        let Some(candidate) = self.role.candidacy_mut() else { return };
        if self.writes.is_completed(candidate.own_vote) && candidate.on_granted(self.me.node_id) {
            self.count_votes(now);
        }
    }

    fn count_votes(&mut self, now: Time) {
        let Some(candidate) = self.role.candidacy() else { return };
        let requested_at = candidate.started_at;
        if self.conf().is_some_and(|conf| candidate.has_won(conf)) {
            self.become_leader(requested_at, now);
        }
    }

    /// Becomes the leader. `requested_at` is when this node requested the votes.
    fn become_leader(&mut self, requested_at: Time, now: Time) {
        assert!(self.role.candidacy().is_some(), "only a candidate can become the leader");
        assert!(
            self.hard_state.voted_for == Some(self.me.node_id),
            "a candidate votes for itself before it can win"
        );
        // Only the leader of a term creates entries in it, and a term has one leader (Raft §5.2).
        let (last_term, term) = (self.log.last_term(), self.hard_state.term);
        assert!(last_term < term, "an entry of term {last_term} before the leader of {term}");
        let me = self.me.node_id;
        // Messages of the previous leader do not count any more when this node is the leader.
        let previous_leader = self.leader_contact.leader.take().zip(self.leader_contact.heard_at);
        let term_start = self.log.last_index().next();
        let mut leader = Leader::new(me, term_start, now);
        let is_transfer = self.role.candidacy().is_some_and(|it| it.leadership_transfer);
        leader.quorum_check = QuorumCheck::new(&self.config, requested_at, now);
        leader.snapshot_rate = RateLimit::new(self.config.snapshot_bytes_per_second);
        if let Some(conf) = self.confs.current() {
            // The votes were sent after this time. They may have waited in the socket buffer since.
            leader.set_members(conf, self.log.last_index(), requested_at);
        }
        self.role = RoleState::Leader(Box::new(leader));
        self.election_timer.on_leader_known();
        assert!(self.elected_in < term, "elected again after term {}", self.elected_in);
        self.elected_in = term;
        self.emit(RaftEvent::BecameLeader { previous_leader, is_transfer });
        self.trace(TraceLevel::Changes, || RaftTrace::Role("was elected".into()));
        self.trace(TraceLevel::Changes, || RaftTrace::Leader(Some(me)));
        // An entry of its own term commits all previous entries (Raft §8).
        self.append_own(Payload::Internal(self.environment.first_entry.clone()));
        assert!(self.log.last_index() == term_start, "the term does not start at {term_start}");
        self.tick_leader(now);
    }

    /// Becomes a follower in `term`. Only a newer term resets the vote.
    pub(super) fn become_follower(
        &mut self,
        term: Term,
        leader: Option<NodeId>,
        now: Time,
        why: impl Into<TraceText>,
    ) {
        assert!(term >= self.hard_state.term, "term {term} after {}", self.hard_state.term);
        let (previous_leader, is_new_term) = (self.leader(), term > self.hard_state.term);
        let was_follower = self.role.is_follower();
        assert!(leader != Some(self.me.node_id), "a follower cannot follow itself");
        let has_two = !is_new_term && previous_leader.zip(leader).is_some_and(|(a, b)| a != b);
        assert!(!has_two, "follows {leader:?} after {previous_leader:?} in term {term}");
        if let Some(leader) = self.role.as_leader() {
            self.last_quorum_at = self.conf().map(|conf| leader.quorum_at(conf, now));
            self.emit(RaftEvent::SteppedDown);
        }
        if is_new_term {
            self.hard_state.term = term;
            self.hard_state.voted_for = None;
            self.writes.hard_changed();
        }
        if !was_follower {
            self.reset_election_timer(now);
        }
        self.role = RoleState::follower(leader);
        if !was_follower {
            self.trace(TraceLevel::Changes, || RaftTrace::Role(why.into()));
        }
        if previous_leader != leader || leader.is_some() && is_new_term {
            self.trace(TraceLevel::Changes, || RaftTrace::Leader(leader));
        }
    }

    /// Lets a leader step down before its next heartbeats if it has lost contact with the majority.
    pub(super) fn check_quorum(&mut self, now: Time) {
        if let Some((leader, conf)) = self.role.as_leader_mut().zip(self.confs.current())
            && now >= leader.heartbeat_at
            && !leader.has_quorum(conf, self.config.heartbeat_us, now)
        {
            self.step_down("cannot reach a majority", now);
        }
    }

    /// Stops being a candidate. The vote and the election timeout stay the same.
    pub(super) fn abandon_candidacy(&mut self, why: &str) {
        if matches!(self.role, RoleState::PreCandidate(_) | RoleState::Candidate(_)) {
            self.role = RoleState::follower(None);
            self.trace(TraceLevel::Changes, || RaftTrace::Role(why.into()));
        }
    }

    /// Becomes a follower if a reply contains a newer term (Raft §5.1). The caller can continue,
    /// because a follower ignores all replies.
    pub(super) fn step_down_if_newer(&mut self, from: NodeId, term: Term, now: Time) {
        if term > self.hard_state.term {
            self.become_follower(term, None, now, TraceText::about("", from, " has a newer term"));
        }
    }

    /// Handles a message from the leader of `term`: becomes its follower. Returns false and does
    /// nothing if the term is old. Returns an error if this node knows another leader of the same
    /// term, or if it knows none and the message is outdated.
    ///
    /// `seq` is the number of the message, or 0 if it has none. Only a message that is newer than
    /// all previous ones is a contact with the leader. Otherwise, delayed or repeated messages of a
    /// leader that has stepped down could prevent an election.
    pub(super) fn observe_leader(
        &mut self,
        from: NodeId,
        term: Term,
        seq: u64,
        now: Time,
    ) -> Result<bool, StepError> {
        if term < self.hard_state.term {
            return Ok(false);
        }
        let is_new = self.leader_contact.is_new(from, term, seq);
        match self.leader().filter(|_| term == self.hard_state.term) {
            Some(leader) if leader == from && !is_new => return Ok(true),
            Some(leader) if leader == from => {}
            Some(leader) => {
                let violation = SuspectedViolation::TwoLeaders { term, one: leader, other: from };
                return Err(self.report_violation(violation, vec![leader, from]));
            }
            None if !is_new => return Err(StepError::Outdated),
            None => {
                let why = TraceText::about("", from, " is the leader");
                self.become_follower(term, Some(from), now, why);
            }
        }
        let follows = self.hard_state.term == term && self.role.is_follower();
        assert!(follows, "does not follow {from} in term {term}");
        (self.leader_contact.leader, self.leader_contact.heard_at) = (Some(from), Some(now));
        self.leader_contact.newest = (term, seq);
        self.election_timer.on_leader_known();
        self.reset_election_timer(now);
        Ok(true)
    }
}

fn verb(granted: bool) -> &'static str {
    if granted { "grants" } else { "refuses" }
}
