//! Passes requests to a node, and reads its status. Local and remote clients both use this.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use futures_channel::oneshot;

use crate::api::callback_guard;
use crate::api::client::ledger::NewCommand;
use crate::api::client::{Pending, Request, RequestKind};
use crate::api::config::Config;
use crate::api::error::RequestError;
use crate::api::state_machine::CommandCheck;
use crate::api::status::{MemberStatus, Role, Status};
use crate::types::encoding::command_buf::CommandBuf;
use crate::types::encoding::content::without_mark;

use super::clock::Moment;
use super::mailbox::{
    LastContact, Mailbox, NodeInput, PublishedMember, PublishedStatus, Responder, RunState,
};

/// A node, as its clients see it.
#[derive(Clone, Copy)]
pub(super) struct NodeAccess<'a> {
    pub(super) mailbox: &'a Mailbox,
    pub(super) config: &'a Config,
}

impl NodeAccess<'_> {
    /// Checks a request, and queues it for the thread of the node.
    pub(super) fn request(
        &self,
        request: Request,
        command: Option<NewCommand>,
    ) -> Result<Pending, RequestError> {
        let label = request.label();
        let recorder = &self.mailbox.recorder;
        self.enqueue_request(request, command)
            .inspect_err(|_| recorder.record_failed_request(label))
    }

    fn enqueue_request(
        &self,
        mut request: Request,
        command: Option<NewCommand>,
    ) -> Result<Pending, RequestError> {
        if let Some(error) = self.mailbox.request_error() {
            return Err(error);
        }
        // Waking the node's thread takes a system call anyway, so one more does not matter. If the
        // thread was awake at the time of the fork, the `Pending` detects the fork.
        if self.mailbox.is_asleep() && !self.mailbox.process.is_current() {
            return Err(RequestError::Forked);
        }
        let bytes = request.checked_size(self.config.settings().max_value_bytes)?;
        if let RequestKind::Command { buf, .. } = &mut request.kind {
            self.check_command(buf)?;
        }
        let (sender, receiver) = oneshot::channel();
        let mut responder = Responder::acquire(&self.mailbox.limiter, bytes, sender)?;
        // Check again: the request is counted now, so a run that ends waits for it.
        if let Some(error) = self.mailbox.request_error() {
            return Err(error);
        }
        responder.command = command.map(NewCommand::open);
        self.mailbox.enqueue(NodeInput::Request(responder, request));
        Ok(Pending::new(receiver, self.mailbox.process))
    }

    /// Decodes a command for a typed state machine. Other nodes stop if they cannot decode a checked
    /// command, so garbage must not reach the log.
    fn check_command(&self, buf: &mut CommandBuf) -> Result<(), RequestError> {
        let Some(check) = &*self.mailbox.command_check.read() else { return Ok(()) };
        let feature_level = decode_value(check, buf.value()).map_err(|reason| {
            self.mailbox.recorder.record_codec_failures(1);
            RequestError::Invalid { reason }
        })?;
        buf.set_checked();
        buf.set_feature_level(feature_level);
        Ok(())
    }

    pub(super) fn status(&self) -> Status {
        if !self.mailbox.process.is_current() {
            // The published status may be locked by a thread that does not exist in this process.
            return self.status_from(RunState::Stopped, &PublishedStatus::empty());
        }
        let run_state = self.mailbox.run_state();
        self.status_from(run_state, &self.mailbox.published.lock())
    }

    /// Converts the published status.
    fn status_from(&self, run_state: RunState, published: &PublishedStatus) -> Status {
        // Read the clock last. If the process is suspended before this line, all ages include the
        // pause.
        let now = Moment::now();
        let time_since = |at: Moment| now.since(at);
        let is_running = run_state == RunState::Running;
        let member = |member: &PublishedMember| MemberStatus {
            heard_ago: match member.last_contact {
                LastContact::Never => None,
                LastContact::At(at) => Some(time_since(at)),
                LastContact::Own => Some(Duration::ZERO),
            },
            suspected: is_running
                && member.suspicion.as_ref().is_some_and(|period| period.contains(&now)),
            lag_entries: member.status.lag_entries.filter(|_| is_running),
            round_trip: member.status.round_trip.filter(|_| is_running),
            ..member.status.clone()
        };
        Status {
            node: self.mailbox.name.clone(),
            role: if is_running { published.role } else { Role::Stopped },
            term: published.term,
            leader: published.leader.clone().filter(|_| is_running),
            entry: published.entry.clone(),
            members: published.members.iter().map(member).collect(),
            node_id: published.node_id,
            fencing_token: published.fencing_token.filter(|_| is_running),
            quorum_ago: published.quorum_at.map(time_since),
            skipped_until: Some(published.faults.skipped_until)
                .filter(|until| *until > self.config.settings().accept_skipped_until),
            diverged_at: published.faults.diverged_at.map(|index| index.0),
            different_states: published.different_states,
            snapshot_failure: published.snapshot_failure.clone(),
            split_from: published.split_from.clone(),
            waiting_for: if is_running { published.waiting_for.clone() } else { Vec::new() },
            needs_operator: is_running && published.needs_operator,
            voted_for: published.voted_for.clone(),
            commit_index: published.commit_index,
            commit_stalled_for: published.commit_stalled_at.filter(|_| is_running).map(time_since),
            applied_index: published.applied_index,
            state_age: published.state_fresh_at.map(time_since),
            unapplied_commits: published.unapplied_commits,
            machine_busy_for: published.machine_busy_at.map(time_since),
            heartbeat: published.heartbeat,
            cluster_name: self.config.settings().cluster_name.clone(),
            last_index: published.last_index,
            election_in: published.election_at.filter(|_| is_running).map(|at| at.since(now)),
            program_version: published.program_version,
            feature_level: published.feature_level,
            pending_requests: self.mailbox.limiter.requests(),
            failure: (run_state == RunState::Failed).then(|| self.mailbox.failure_reason()),
            recorder: Some(Arc::clone(&self.mailbox.recorder)),
        }
    }
}

/// Returns the feature level that the value of a command needs, or why the state machine cannot
/// decode it. A panic is an error, too.
pub(super) fn decode_value(check: &CommandCheck, value: &[u8]) -> Result<u32, String> {
    match catch_unwind(AssertUnwindSafe(|| check(without_mark(value)))) {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(panic) => Err(format!(
            "decoding the command panicked: {}",
            callback_guard::panic_message(&*panic)
        )),
    }
}
