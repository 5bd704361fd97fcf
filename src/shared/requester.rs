//! Sends the commands and queries of the shared structures, from a member or a remote client.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime};

use serde::de::DeserializeOwned;

use crate::client::extension::Internal;
use crate::client::{Handle, Output, Tracking, WriteKind};
use crate::{Codec, RequestError, monotonic_time};

use super::error::Error;
use super::format::{Action, Command, Effect, Outcome, Query};
use super::operation::Operation;
use super::protocol::{Facts, Limits, ROUND, Request, Standing};
use super::reply::{self, invalid_reply};
use super::state::Shared;

/// Maximum number of calls that wait at the same time, in a client and its clones.
pub const MAX_WAITS: usize = 4096;

/// The requests of a wait get at least this time, and three election timeouts, so that an election is
/// not an outage.
const MIN_REQUEST_TIME: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct Requester {
    /// Its timeout also limits each wait, which has no limit otherwise.
    pub handle: Handle,
    /// Number of calls that wait.
    waits: Arc<AtomicUsize>,
}

/// A call that waits. It counts towards `MAX_WAITS`.
pub(super) struct Wait {
    /// For the requests of the call.
    pub requester: Requester,
    ends_at: Option<Instant>,
}

impl Requester {
    /// Creates a new client at the node or the remote client of this handle.
    pub fn new(endpoint: &Handle) -> Requester {
        Requester { handle: endpoint.new_client::<Shared>(), waits: Arc::default() }
    }

    /// Returns the limits of claims without a lease.
    pub fn member_limits(&self) -> Limits {
        let config = self.handle.config();
        Limits::of_member(config.max_election_time(), config.failure_detection_time())
    }

    pub fn facts(&self) -> Facts {
        let standing = self.handle.backend().standing();
        let unix_time = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        Facts {
            standing: standing
                .map(|(fencing_token, confirmed_at)| Standing { fencing_token, confirmed_at }),
            cluster_changes: self.cluster_changes(),
            unix_us: unix_time.as_micros() as u64,
            // This comes last, so that it includes a suspension of the process.
            now: monotonic_time(),
        }
    }

    /// Returns a requester with another form of its handle.
    pub fn with(&self, handle: impl FnOnce(&Handle) -> Handle) -> Requester {
        Requester { handle: handle(&self.handle), waits: Arc::clone(&self.waits) }
    }

    /// Returns a number that changes when a remote client follows a restore.
    pub fn cluster_changes(&self) -> u64 {
        self.handle.backend().cluster_changes()
    }

    pub fn within(&self, timeout: Option<Duration>) -> Requester {
        let mut requester = self.clone();
        requester.handle.timeout = timeout;
        requester
    }

    /// Sends a command at once, and returns the wait for its reply. If the command could not be created,
    /// the reply has already failed.
    pub fn start_command(
        &self,
        tracking: Tracking,
        action: Result<Action, Error>,
    ) -> impl Future<Output = Result<Output, Error>> + use<> {
        let action = action.and_then(|it| it.check_limits().map(|()| it).map_err(Error::Limit));
        let (request, failure) = match action {
            Ok(action) => (Command::from(action).to_request(Internal(())), None),
            Err(error) => (crate::Request::invalid(error.to_string()), Some(error)),
        };
        let sent = self.handle.call(request, tracking, |reply| reply.into_output());
        // The handle keeps the node or the remote client running until the reply has come.
        let handle = self.handle.clone();
        async move {
            let (reply, _handle) = (sent.await, handle);
            failure.map_or(reply.map_err(Error::from), Err)
        }
    }

    /// Like `start_command`, for a command that names no session.
    pub fn start_write<T: DeserializeOwned>(
        &self,
        tracking: Tracking,
        action: Result<Action, Error>,
    ) -> impl Future<Output = Result<T, Error>> + use<T> {
        let sent = self.start_command(tracking, action);
        async move { reply::required(reply::of_command(&sent.await?)?) }
    }

    /// Sends a request of the protocol at its first poll.
    pub async fn request(self, request: Request) -> Result<Output, Error> {
        match request {
            Request::Command(action) => self.start_command(Tracking::Claim, Ok(action)).await,
            Request::Urgent(action) => {
                let mut urgent = self.with(Handle::detached);
                urgent.handle.is_urgent = true;
                urgent.start_command(Tracking::Claim, Ok(action)).await
            }
            Request::Ask(query) => self.with(Handle::detached).read_output(&query, false).await,
            Request::Watch(query) => self.with(Handle::detached).read_output(&query, true).await,
        }
    }

    /// Starts the command of a call, unless it could not be encoded, and converts its reply.
    pub fn write<R: DeserializeOwned + 'static, T: 'static>(
        &self,
        kind: &'static WriteKind,
        action: Result<Action, Error>,
        finish: fn(R) -> T,
    ) -> Operation<T> {
        let sent = self.start_write(Tracking::Write(kind), action);
        Operation::lazy(async move { sent.await.map(finish) })
    }

    /// Starts a transaction with one effect, and no condition.
    pub fn commit_effect<T: 'static>(
        &self,
        kind: &'static WriteKind,
        effect: Result<Effect, Error>,
        finish: fn(Outcome) -> T,
    ) -> Operation<T> {
        self.write(kind, effect.map(|it| Action::transaction(Vec::new(), vec![it])), finish)
    }

    /// Sends a query or a watch. Returns `None` if it has no answer yet.
    async fn read<T: DeserializeOwned>(
        &self,
        query: &Query,
        may_wait: bool,
    ) -> Result<Option<T>, Error> {
        reply::answer(&self.read_output(query, may_wait).await?)
    }

    async fn read_output(&self, query: &Query, may_wait: bool) -> Result<Output, Error> {
        let answer =
            self.handle.call(query.request(may_wait), Tracking::Claim, |it| Ok(it.output)).await?;
        answer.ok_or_else(|| reply::other_type("it is nested too deeply"))
    }

    /// Sends a linearizable query. Returns `None` if it has no answer yet.
    pub async fn try_ask<T: DeserializeOwned>(&self, query: &Query) -> Result<Option<T>, Error> {
        self.read(query, false).await
    }

    /// Sends a linearizable query that never waits.
    pub async fn ask<T: DeserializeOwned>(&self, query: Query) -> Result<T, Error> {
        self.try_ask(&query).await?.ok_or_else(|| invalid_reply("it is empty"))
    }

    /// Lets one node wait for an answer. Returns `None` after this time, also in an outage.
    pub async fn watch<T: DeserializeOwned>(
        &self,
        query: &Query,
        time: Duration,
    ) -> Result<Option<T>, Error> {
        match self.within(Some(time)).read(query, true).await {
            Ok(None) => Err(invalid_reply("it is empty")),
            Err(Error::Request(RequestError::Unavailable { .. })) => Ok(None),
            result => result,
        }
    }

    /// Returns a check that fails when the time of `within` has passed, for a call of several requests.
    pub fn timer(&self) -> impl Fn() -> Result<(), Error> + use<> {
        let ends_at = self.handle.timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        move || {
            if ends_at.is_some_and(|at| at <= Instant::now()) {
                Err(Error::TimedOut)
            } else {
                Ok(())
            }
        }
    }

    pub fn start_wait(&self) -> Result<Wait, Error> {
        let earlier_waits = self.waits.fetch_add(1, Ordering::Relaxed);
        let min_time = MIN_REQUEST_TIME.max(self.handle.config().max_election_time() * 3);
        let wait = Wait {
            requester: self.within(self.handle.timeout.map(|timeout| timeout.max(min_time))),
            ends_at: self.handle.timeout.and_then(|timeout| Instant::now().checked_add(timeout)),
        };
        match earlier_waits < MAX_WAITS {
            true => Ok(wait),
            false => {
                Err(Error::Limit(format!("{MAX_WAITS} calls of this client are already waiting")))
            }
        }
    }
}

impl Wait {
    pub fn time_left(&self) -> Duration {
        self.ends_at.map_or(Duration::MAX, |at| at.saturating_duration_since(Instant::now()))
    }

    /// Fails if the time of the call has passed.
    pub fn check_time(&self) -> Result<(), Error> {
        if self.time_left().is_zero() { Err(Error::TimedOut) } else { Ok(()) }
    }

    /// Waits for the answer to a query, for the end of the time, or for an outage. Returns `None` after a
    /// few seconds without an answer.
    pub async fn round<T: DeserializeOwned>(&self, query: &Query) -> Result<Option<T>, Error> {
        let time = self.time_left().min(ROUND);
        if !time.is_zero()
            && let Some(answer) = self.requester.watch(query, time).await?
        {
            return Ok(Some(answer));
        }
        match self.requester.try_ask(query).await? {
            None => self.check_time().map(|()| None),
            answer => Ok(answer),
        }
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        self.requester.waits.fetch_sub(1, Ordering::Relaxed);
    }
}
