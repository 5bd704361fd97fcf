//! Log replication and the commit index (Raft §5.3).
//!
//! ```text
//!   leader                                 follower
//!   appends to its log
//!   AppendEntries ───────────────────►     checks the previous entry, removes conflicts, appends
//!   writes its log at the same time        writes its log
//!   ◄──────────────────────── Matched      has verified and written the log up to this index
//!   a majority has written it: commits
//!   next AppendEntries, or CommitNotice ►  commits the verified entries
//! ```
//!
//! A follower stores in `verified` up to which index its log equals the log of the current leader.
//! It never acknowledges or commits later entries, whatever the leader's commit index is: these
//! entries may come from an earlier leader.

use crate::types::conf_state::{ConfState, MAX_VOTERS};
use crate::types::ids::{Index, NodeId, Term, Time};
use crate::types::log_entry::{LogEntry, Payload};

use super::entries::append_bytes;
use super::event::{NewConf, RaftEvent, SuspectedViolation, TraceText};
use super::message::{
    AppendEntries, AppendEntriesReply, AppendOutcome, CommitNotice, Heartbeat, HeartbeatReply,
    RaftMessage,
};
use super::progress::Progress;
use super::{Raft, StepError, quorum};

impl Raft {
    /// Appends an entry to the log, and returns its index.
    #[inline(always)]
    pub(super) fn append_to_log(&mut self, entry: LogEntry) -> Index {
        let entries = [entry];
        self.prepare_append(&entries);
        let [entry] = entries;
        self.log.append(entry)
    }

    /// Checks the entries that are about to be appended, and records them for the next write. Their
    /// configurations are in force from now on. All new entries pass through this function.
    #[inline(always)]
    fn prepare_append(&mut self, entries: &[LogEntry]) {
        let (mut index, term, leads) = (self.log.last_index(), self.term(), self.leads());
        assert!(self.hard_state.cluster.is_some(), "new entries belong to no cluster");
        self.writes.appended(index.next());
        for entry in entries {
            index = index.next();
            assert!(entry.term <= term, "entry {index} of term {} in term {term}", entry.term);
            assert!(!leads || entry.term == term, "a leader appends an entry of an old term");
            self.writes.add_bytes(entry.size_bytes());
            if let Some(conf) = entry.payload.conf_state() {
                self.confs.push(index, conf);
                self.emit_new_conf();
            }
        }
    }

    /// Appends an entry of the leader's current term.
    pub(super) fn append_own(&mut self, payload: Payload) -> Index {
        assert!(self.leads(), "only a leader creates entries");
        // Internal entries start a term, or change the membership or the liveness of a member.
        // Other nodes wait for these changes, so their commit is sent immediately.
        let is_urgent = !matches!(payload, Payload::Client(_));
        let index = self.append_to_log(LogEntry { term: self.hard_state.term, payload });
        if let Some(leader) = self.role.as_leader_mut().filter(|_| is_urgent) {
            for progress in leader.progress.values_mut() {
                progress.commit_notifier.mark_urgent(index);
            }
        }
        index
    }

    /// Appends an entry that contains the configuration `next`. It is in force immediately (Raft
    /// §6).
    pub(super) fn append_conf(&mut self, payload: Payload, next: &ConfState) -> Index {
        assert!(self.may_change_members(), "the previous change of the members is not committed");
        // Then any two majorities overlap (thesis §4.1).
        let changed = next.voters_changed_since(self.conf().expect("a leader has members"));
        assert!(changed <= 1, "{changed} voters change in one entry");
        assert!(next.voter_count() <= MAX_VOTERS, "too many voters in {next:?}");
        let index = self.append_any_conf(payload);
        // If the new configuration has fewer voters, it may commit entries and confirm reads.
        self.advance_commit();
        self.confirm_reads();
        index
    }

    /// Appends a configuration without checking whether the change is allowed.
    pub(super) fn append_any_conf(&mut self, payload: Payload) -> Index {
        let index = self.append_own(payload);
        if let Some((leader, conf)) = self.role.as_leader_mut().zip(self.confs.current()) {
            // The caller then sets the last contact with the new members (`on_member_added`).
            leader.set_members(conf, index, Time(0));
        }
        index
    }

    /// Removes the entries from `from` on, and everything that depends on them.
    fn truncate(&mut self, from: Index) {
        assert!(!self.leads(), "a leader never removes its entries (Raft Figure 3)");
        assert!(
            from > self.commit_index,
            "truncation from {from}, but the commit index is {}",
            self.commit_index
        );
        assert!(from <= self.log.last_index(), "truncation from {from} removes no entry");
        self.trace_step(|| format!("removes its entries from {from} on"));
        self.log.truncate_from(from);
        self.emit(RaftEvent::Truncated(from));
        self.writes.truncated(from);
        if let Some(follower) = self.role.as_follower_mut() {
            follower.verified = follower.verified.min(from.previous());
        }
        if self.confs.truncate_from(from) && self.conf().is_some() {
            self.emit_new_conf();
        }
    }

    /// Reports that another configuration is in force.
    pub(super) fn emit_new_conf(&mut self) {
        let (index, term, role) = (self.confs.current_index(), self.term(), self.role());
        self.emit(RaftEvent::ConfChanged(NewConf { index, term, role }));
    }

    /// Handles the timeouts of the leader: unanswered messages and heartbeats.
    pub(super) fn tick_leader(&mut self, now: Time) {
        let Some((leader, conf)) = self.role.as_leader_mut().zip(self.confs.current()) else {
            return;
        };
        let progress = leader.progress.iter_mut();
        let late = progress.filter_map(|(member, it)| it.on_tick(now).then_some(*member));
        let late = Vec::from_iter(late);
        if now >= leader.heartbeat_at {
            let followers = leader.regular_recipients(conf, now);
            leader.heartbeat_at = now.plus(self.config.heartbeat_us);
            self.send_heartbeats(&followers, now);
            self.emit(RaftEvent::HeartbeatsSent);
        } else if !late.is_empty() {
            self.send_heartbeats(&late, now);
        }
        self.emit(RaftEvent::LeaderTicked);
    }

    /// Sends a heartbeat to these members. Returns its `seq`, or 0 if this node does not lead. Only
    /// replies to it or to later messages confirm this round.
    pub fn send_heartbeats(&mut self, members: &[NodeId], now: Time) -> u64 {
        let (term, leader_commit, quorum_at) =
            (self.term(), self.commit_index, self.quorum_at(now));
        let Some(leader) = self.role.as_leader_mut() else { return 0 };
        leader.begin_round(self.config.heartbeat_us / 8, now);
        let seq = leader.next_seq();
        for &member in members {
            // A member that the leader does not hear is disconnected, although it hears the leader.
            let contact_at = quorum_at.min(self.progress_mut(member).map(|it| it.contact_at));
            let quorum_age_us = contact_at.map_or(u64::MAX, |at| now.since(at));
            let heartbeat =
                Heartbeat { term, seq, leader_commit, quorum_age_us, confirmation: None };
            self.send(member, RaftMessage::Heartbeat(heartbeat));
        }
        seq
    }

    /// Starts a round of heartbeats for new reads. Then sends each member what it may receive now:
    /// entries, chunks of a snapshot, or the commit index.
    pub(super) fn flush_leader(&mut self, now: Time) {
        self.flush_reads(now);
        if let Some(leader) = self.role.as_leader_mut() {
            leader.snapshot_rate.reset_waiting();
            leader.entry_to_read = None;
        }
        let mut last = None;
        while let Some(member) = self.role.as_leader().and_then(|leader| leader.member_after(last))
        {
            let window = self.environment.send_window(member);
            if let Some(leader) = self.role.as_leader_mut()
                && let Some(progress) = leader.progress.get_mut(&member)
            {
                progress.set_window(window, leader.seq, now);
            }
            let sendable_bytes = self.unapplied_bytes().min(window.room);
            let max_bytes = append_bytes(self.config.message_bytes, sendable_bytes);
            while self.send_append(member, max_bytes, now) {}
            self.send_commit_notice(member, now);
            last = Some(member);
        }
        self.send_chunks(now);
        if let Some(leader) = self.role.as_leader_mut() {
            leader.selected.clear();
        }
    }

    /// Returns the last entry that a member must have to continue with the log. Otherwise it needs a
    /// snapshot.
    fn base_for(&self, member: NodeId) -> Index {
        match self.log.base_index() {
            Index(0) if self.environment.needs_initial_state.contains(&member) => Index(1),
            base => base,
        }
    }

    /// Sends one append if the member's window allows it. Returns whether it did. If the next entry
    /// is compacted, starts to send a snapshot instead.
    fn send_append(&mut self, member: NodeId, max_bytes: usize, now: Time) -> bool {
        let base = self.base_for(member);
        let Some(leader) = self.role.as_leader_mut() else { return false };
        let Some(progress) = leader.progress.get(&member) else { return false };
        let next_index = progress.next_index();
        if !progress.may_send(next_index <= self.log.last_index())
            || !self.environment.reachable.contains(&member)
        {
            return false;
        }
        // A follower that rejects entries still gets a snapshot, because this replaces its backlog.
        if next_index.previous() < base {
            self.begin_snapshot(member);
            return false;
        }
        if progress.is_full() {
            return false;
        }
        if self.log.needs_read(next_index) {
            leader.entry_to_read.get_or_insert(next_index);
            return false;
        }
        let (term, commit_index) = (self.hard_state.term, self.commit_index);
        let append = leader.next_append(member, &self.log, term, commit_index, max_bytes, now);
        let Some(append) = append else { return false };
        self.trace_append(member, &append);
        self.send(member, RaftMessage::AppendEntries(append))
    }

    fn trace_append(&mut self, member: NodeId, append: &AppendEntries) {
        let (from, count) = (append.prev_log_index.next(), append.entries.len());
        self.trace_step(|| match count {
            0 => TraceText::about("probes the log of ", member, format!(" at {}", from.previous())),
            1 => TraceText::about("sends ", member, format!(" entry {from}")),
            _ => {
                let last = from.0 + count as u64 - 1;
                TraceText::about("sends ", member, format!(" entries {from} to {last}"))
            }
        });
    }

    /// Sends a separate notice of the commit index if one is due (`commit_notifier`).
    fn send_commit_notice(&mut self, member: NodeId, now: Time) {
        let (term, leader_commit) = (self.hard_state.term, self.commit_index);
        let Some(progress) = self.progress_mut(member) else { return };
        let match_index = progress.match_index();
        if progress.commit_notifier.is_due(leader_commit, match_index, now) {
            progress.commit_notifier.on_notice_sent(leader_commit, now);
            self.send(member, RaftMessage::CommitNotice(CommitNotice { term, leader_commit }));
        }
    }

    pub(super) fn on_append_entries(
        &mut self,
        from: NodeId,
        m: AppendEntries,
        now: Time,
    ) -> Result<(), StepError> {
        check_append(&m)?;
        if !self.observe_leader(from, m.term, m.seq, now)? {
            // `seq` belongs to an old term. If the sender leads again in the current term, it may
            // have used the same number for another message, which this reply must not acknowledge.
            self.send_append_reply(from, 0, AppendOutcome::Stale);
            return Ok(());
        }
        let is_compacted = m.prev_log_index < self.log.base_index();
        let agrees = self.log.term_at(m.prev_log_index) == Some(m.prev_log_term);
        if !is_compacted && !agrees {
            return self.reject_append(from, &m);
        }
        let (prev_log_index, mut entries) =
            self.skip_compacted(from, m.prev_log_index, m.entries.into_vec())?;
        if self.refuses_entries() && !self.has_entries(prev_log_index, &entries) {
            // The entries count as lost. The next heartbeat reply contains the reason.
            entries.clear();
            let unapplied = self.applicable().0 - self.last_applied().0;
            self.trace_step(|| {
                format!("rejects new entries: {unapplied} commits are not applied yet")
            });
        }
        let last = Index(prev_log_index.0 + entries.len() as u64);
        let last_term = entries.last().map(|entry| entry.term);
        self.append_new(from, prev_log_index, entries)?;
        let term = self.log.term_at(last);
        assert!(term.is_some(), "verifies entry {last}, which is not in the log");
        assert!(last_term.is_none() || term == last_term, "entry {last} differs from the leader's");
        if let Some(follower) = self.role.as_follower_mut() {
            follower.on_message(m.seq);
            follower.on_verified(last);
            self.follow_commit(m.leader_commit);
        }
        Ok(())
    }

    /// Returns whether this follower rejects new entries. It does so only while it has committed
    /// entries to apply. Otherwise, it could wait for a commit that depends on this follower.
    pub(super) fn refuses_entries(&self) -> bool {
        self.environment.is_log_full && self.last_applied() < self.applicable()
    }

    fn send_append_reply(&mut self, to: NodeId, seq: u64, outcome: AppendOutcome) {
        let reply = AppendEntriesReply { term: self.hard_state.term, seq, outcome };
        self.send(to, RaftMessage::AppendEntriesReply(reply));
    }

    /// Rejects an append because the previous entry is missing. The reply states up to which index
    /// the two logs may agree.
    fn reject_append(&mut self, from: NodeId, m: &AppendEntries) -> Result<(), StepError> {
        if m.prev_log_index <= self.commit_index {
            return Err(self.report_contradiction(m.prev_log_index, from));
        }
        let (hint_index, hint_term) =
            self.log.find_conflict_by_term(m.prev_log_index.previous(), m.prev_log_term);
        self.trace_step(|| {
            let reason = format!(
                ": entry {} of term {} is missing, the logs may agree up to {hint_index}",
                m.prev_log_index, m.prev_log_term
            );
            TraceText::about("rejects entries from ", from, reason)
        });
        let outcome =
            AppendOutcome::Mismatch { prev_log_index: m.prev_log_index, hint_index, hint_term };
        self.send_append_reply(from, m.seq, outcome);
        Ok(())
    }

    /// Returns whether the log contains all of these entries, which start after `prev_log_index`.
    fn has_entries(&self, prev_log_index: Index, entries: &[LogEntry]) -> bool {
        let last = Index(prev_log_index.0 + entries.len() as u64);
        entries.last().is_none_or(|entry| self.log.term_at(last) == Some(entry.term))
    }

    /// Appends the new entries. Existing entries stay, and so do the entries after them, unless
    /// there is a conflict: a delayed append must not remove newer entries.
    fn append_new(
        &mut self,
        from: NodeId,
        prev_log_index: Index,
        mut entries: Vec<LogEntry>,
    ) -> Result<(), StepError> {
        let index_of = |position: usize| Index(prev_log_index.0 + 1 + position as u64);
        let is_new = |&at: &usize| self.log.term_at(index_of(at)) != Some(entries[at].term);
        let Some(first_new) = (0..entries.len()).find(is_new) else { return Ok(()) };
        let (first, last) = (index_of(first_new), index_of(entries.len() - 1));
        if first <= self.commit_index {
            return Err(self.report_contradiction(first, from));
        }
        if first <= self.log.last_index() {
            self.truncate(first);
        }
        assert!(first == self.log.last_index().next(), "entry {first} is not the next one");
        entries.drain(..first_new);
        self.prepare_append(&entries);
        self.log.extend(entries);
        self.trace_step(|| match first == last {
            true => format!("appends entry {last}"),
            false => format!("appends entries {first} to {last}"),
        });
        Ok(())
    }

    /// Reports that a leader contradicts a committed entry.
    pub(super) fn report_contradiction(&mut self, index: Index, leader: NodeId) -> StepError {
        let violation = SuspectedViolation::CommittedContradicted { leader, index };
        self.report_violation(violation, vec![leader])
    }

    /// Commits the entries that the leader has committed and that this node has verified.
    pub(super) fn follow_commit(&mut self, leader_commit: Index) {
        let Some(follower) = self.role.as_follower() else { return };
        let reached = leader_commit.min(follower.verified);
        self.commit_to(reached);
    }

    /// Sets the commit index, unless it is higher already.
    pub(super) fn commit_to(&mut self, index: Index) {
        if index <= self.commit_index {
            return;
        }
        assert!(index <= self.log.last_index(), "{index} beyond {}", self.log.last_index());
        let is_verified = self.role.as_follower().is_some_and(|it| index <= it.verified);
        assert!(self.leads() || is_verified, "commits entry {index}, which is not verified");
        let before = std::mem::replace(&mut self.commit_index, index);
        self.snapshots.drop_committed(index);
        self.trace_step(|| format!("commits up to {index}"));
        let conf = self.confs.at(index);
        let is_conf_new = conf.is_some_and(|(since, _)| *since > before);
        self.emit(RaftEvent::Committed { before, index, is_conf_new });
    }

    /// Acknowledges the entries that are verified and durable.
    pub(super) fn flush_follower(&mut self) {
        let Some(follower) = self.role.as_follower_mut() else { return };
        let seq = follower.seq;
        if let Some((leader, index)) = follower.next_acknowledgement(self.writes.durable()) {
            self.send_append_reply(leader, seq, AppendOutcome::Matched { index });
        }
    }

    pub(super) fn on_heartbeat(
        &mut self,
        from: NodeId,
        m: Heartbeat,
        now: Time,
    ) -> Result<(), StepError> {
        // An old heartbeat says nothing about the latest contact with a majority.
        if m.term == self.hard_state.term && !self.leader_contact.is_new(from, m.term, m.seq) {
            return Err(StepError::Outdated);
        }
        let mut seq = 0;
        let mut verified = Index(0);
        if self.observe_leader(from, m.term, m.seq, now)? {
            self.follow_commit(m.leader_commit);
            let arrived_after = self.environment.caught_up_at;
            self.last_quorum_at = Some(Time(arrived_after.0.saturating_sub(m.quorum_age_us)));
            if let Some(follower) = self.role.as_follower() {
                (seq, verified) = (m.seq, follower.verified);
            }
        }
        let matched = match self.is_writing_vote() {
            true => Index(0),
            false => verified.min(self.writes.durable()),
        };
        let (term, full) = (self.hard_state.term, self.refuses_entries());
        let reply = HeartbeatReply { term, seq, matched, verified, full, ..Default::default() };
        let reply = RaftMessage::HeartbeatReply(reply);
        if seq > 0 {
            // A member whose disk is slow must not look dead after an election, so the reply does
            // not wait until the new term is durable. It acknowledges no entries before. It also
            // confirms that this node has not voted in a later term. This stays true if the node
            // crashes now, because votes are durable before they are sent.
            self.send_after(self.writes.cluster_gate(), from, reply);
        } else {
            self.send(from, reply);
        }
        Ok(())
    }

    pub(super) fn on_commit_notice(
        &mut self,
        from: NodeId,
        m: CommitNotice,
        now: Time,
    ) -> Result<(), StepError> {
        if self.observe_leader(from, m.term, 0, now)? {
            self.follow_commit(m.leader_commit);
        }
        Ok(())
    }

    /// Records a reply to the message `seq`. See `Leader::on_reply` for the result. It is also
    /// `None` if this node does not lead in the term of the reply.
    pub(super) fn record_reply(
        &mut self,
        from: NodeId,
        term: Term,
        seq: u64,
        now: Time,
    ) -> Result<Option<&mut Progress>, StepError> {
        self.step_down_if_newer(from, term, now);
        if term != self.hard_state.term {
            return Ok(None);
        }
        let Some(leader) = self.role.as_leader_mut() else { return Ok(None) };
        leader.on_reply(from, seq)
    }

    /// Returns an error if a reply in the leader's term confirms entries that the leader lacks.
    fn check_matched(&self, term: Term, matched: Index) -> Result<(), StepError> {
        let leads = self.leads() && term == self.hard_state.term;
        if leads && matched > self.log.last_index() {
            return Err(StepError::Malformed);
        }
        Ok(())
    }

    pub(super) fn on_append_entries_reply(
        &mut self,
        from: NodeId,
        m: AppendEntriesReply,
        now: Time,
    ) -> Result<(), StepError> {
        if let AppendOutcome::Matched { index } = m.outcome {
            self.check_matched(m.term, index)?;
        }
        // The follower's hint excludes entries whose terms are too high for the leader's log. The
        // leader then excludes its own entries in the same way. So each round trip skips at least
        // one term (Raft §5.3).
        let agree = match m.outcome {
            AppendOutcome::Mismatch { prev_log_index, hint_index, hint_term } => {
                let agrees_to = hint_index.min(prev_log_index.previous());
                self.log.find_conflict_by_term(agrees_to, hint_term).0
            }
            AppendOutcome::Matched { .. } | AppendOutcome::Stale => Index(0),
        };
        let base = self.base_for(from);
        let Some(progress) = self.record_reply(from, m.term, m.seq, now)? else { return Ok(()) };
        match m.outcome {
            AppendOutcome::Matched { index } => {
                progress.on_matched(m.seq, index, now);
                progress.end_unneeded_snapshot(base);
            }
            AppendOutcome::Mismatch { prev_log_index, .. } => {
                progress.on_mismatch(m.seq, prev_log_index, agree);
            }
            AppendOutcome::Stale => {}
        }
        self.advance_commit();
        self.emit(RaftEvent::FollowerReplied);
        self.confirm_reads();
        Ok(())
    }

    pub(super) fn on_heartbeat_reply(
        &mut self,
        from: NodeId,
        m: HeartbeatReply,
        now: Time,
    ) -> Result<(), StepError> {
        if m.matched > m.verified {
            return Err(StepError::Malformed);
        }
        self.check_matched(m.term, m.verified)?;
        let base = self.base_for(from);
        let Some(progress) = self.record_reply(from, m.term, m.seq, now)? else { return Ok(()) };
        if m.matched > progress.match_index() {
            progress.on_matched(m.seq, m.matched, now);
            progress.end_unneeded_snapshot(base);
        }
        progress.on_heartbeat_reply(m.seq, m.verified, now);
        progress.set_full(m.seq, m.full);
        self.advance_commit();
        self.emit(RaftEvent::FollowerReplied);
        self.confirm_reads();
        Ok(())
    }

    /// Applies the commit rule (Raft §5.3, §5.4.2). The leader counts itself only for entries that
    /// it has written to disk, like any other voter.
    pub(super) fn advance_commit(&mut self) {
        let Some(leader) = self.role.as_leader() else { return };
        let Some(conf) = self.confs.current() else { return };
        if self.commit_index == self.log.last_index() {
            return;
        }
        let match_index = |voter: NodeId| match leader.progress.get(&voter) {
            _ if voter == self.me.node_id => self.writes.durable(),
            Some(progress) => progress.match_index(),
            None => Index(0),
        };
        let (term, term_at) = (self.hard_state.term, |index| self.log.term_at(index));
        let reached = quorum::commit_index(conf, match_index, term_at, term, self.commit_index);
        let is_own = reached == self.commit_index || reached >= leader.term_start;
        assert!(is_own, "commits entry {reached} of an earlier term by its copies (Raft §5.4.2)");
        self.commit_to(reached);
    }
}

/// Checks that the terms in an append never decrease and are not above the leader's term, and that
/// the indexes do not overflow. Index 0 must have term 0, and entry 1 must be a configuration.
fn check_append(m: &AppendEntries) -> Result<(), StepError> {
    let is_rising = m.entries.windows(2).all(|pair| pair[0].term <= pair[1].term);
    let continues_previous = m.entries.first().is_none_or(|entry| entry.term >= m.prev_log_term);
    let is_within_term = m.entries.last().map_or(m.prev_log_term, |entry| entry.term) <= m.term;
    let has_room = m.prev_log_index.0.checked_add(m.entries.len() as u64).is_some();
    let starts_with_conf = || m.entries.first().is_none_or(|it| it.payload.conf_state().is_some());
    let is_start_valid =
        m.prev_log_index != Index(0) || m.prev_log_term == Term(0) && starts_with_conf();
    if is_rising && continues_previous && is_within_term && has_room && is_start_valid {
        Ok(())
    } else {
        Err(StepError::Malformed)
    }
}
