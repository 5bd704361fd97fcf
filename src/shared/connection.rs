//! Sends the commands and queries of the shared structures, from a member or a remote client.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;

use crate::api::client::ledger::{Tracking, WriteKind};
use crate::runtime::client_side::ClientSide;
use crate::runtime::clock::unix_time_us;
use crate::types::encoding::output::Output;
use crate::{Client, Config, PendingReply, RaftNode, Remote, RequestError, monotonic_time};

use super::claimant::{Facts, Limits, ROUND, Request, Standing};
use super::error::Error;
use super::format::{Action, Command, Effect, Outcome, Query, Reply, Text};
use super::operation::Operation;
use super::reply::{self, invalid_reply, millis};
use super::state::Shared;

/// Maximum number of calls that wait at the same time, in a client and its clones.
pub const MAX_WAITS: usize = 4096;

/// The requests of a wait get at least this time, and three election timeouts, so that an election is
/// not an outage.
const MIN_REQUEST_TIME: Duration = Duration::from_secs(1);

#[derive(Clone)]
enum Endpoint {
    Member(Client<Shared>),
    Remote(Client<Shared, Remote>),
}

/// Evaluates an expression with the client of an endpoint, which has one of two types.
macro_rules! with_client {
    ($connection:expr, $client:ident => $expression:expr) => {
        match &$connection.endpoint {
            Endpoint::Member(client) => {
                let $client = $connection.timeout.map_or(client.clone(), |it| client.within(it));
                $expression
            }
            Endpoint::Remote(client) => {
                let $client = $connection.timeout.map_or(client.clone(), |it| client.within(it));
                $expression
            }
        }
    };
}

#[derive(Clone)]
pub(super) struct Connection {
    endpoint: Endpoint,
    /// The limit of each request and each wait. `None`: `request_timeout_ms`, and no limit for waits.
    pub timeout: Option<Duration>,
    /// Number of calls that wait.
    waits: Arc<AtomicUsize>,
    min_request_time: Duration,
    /// The limits of claims without a lease.
    pub member_limits: Limits,
}

/// A call that waits. It counts towards `MAX_WAITS`.
pub(super) struct Wait {
    /// For the requests of the call.
    pub connection: Connection,
    ends_at: Option<Instant>,
}

impl Connection {
    pub fn member(node: &RaftNode) -> Connection {
        let client = Client::new(node);
        Connection::new(Endpoint::Member(client.clone()), client.config())
    }

    pub fn remote(cluster: &Remote) -> Connection {
        Connection::new(Endpoint::Remote(Client::remote(cluster)), cluster.config())
    }

    fn new(endpoint: Endpoint, config: &Config) -> Connection {
        let election_time = config.max_election_time();
        Connection {
            endpoint,
            timeout: None,
            waits: Arc::default(),
            min_request_time: MIN_REQUEST_TIME.max(election_time * 3),
            member_limits: Limits::of_member(election_time, config.failure_detection_time()),
        }
    }

    /// Returns the name of the node, unless this is a remote client.
    pub fn member_name(&self) -> Option<Text> {
        let Endpoint::Member(client) = &self.endpoint else { return None };
        Some(client.node().check_committed_entry().node.into())
    }

    pub fn as_remote(&self) -> Option<&Remote> {
        let Endpoint::Remote(client) = &self.endpoint else { return None };
        Some(client.cluster())
    }

    pub fn facts(&self) -> Facts {
        let standing = match &self.endpoint {
            Endpoint::Member(client) => client.node().standing(),
            Endpoint::Remote(_) => None,
        };
        Facts {
            standing: standing
                .map(|(fencing_token, confirmed_at)| Standing { fencing_token, confirmed_at }),
            cluster_changes: self.cluster_changes(),
            unix_us: unix_time_us(),
            // This comes last, so that it includes a suspension of the process.
            now: monotonic_time(),
        }
    }

    pub fn client_side(&self) -> &ClientSide {
        match &self.endpoint {
            Endpoint::Member(client) => client.node().client_side(),
            Endpoint::Remote(client) => client.cluster().client_side(),
        }
    }

    /// Returns a connection for a claim: it has no timeout of its own, and does not keep its node or its
    /// remote client running. So the last handle of the program ends these, and waits for releases.
    pub fn for_keeper(&self) -> Connection {
        let endpoint = match &self.endpoint {
            Endpoint::Member(client) => Endpoint::Member(client.through(client.node().weak())),
            Endpoint::Remote(client) => Endpoint::Remote(client.through(client.cluster().weak())),
        };
        Connection { endpoint, timeout: None, ..self.clone() }
    }

    /// Returns a connection whose reads wait for no commands, and whose commands delay no reads.
    pub fn detached(&self) -> Connection {
        let endpoint = match &self.endpoint {
            Endpoint::Member(client) => Endpoint::Member(client.detached()),
            Endpoint::Remote(client) => Endpoint::Remote(client.detached()),
        };
        Connection { endpoint, ..self.clone() }
    }

    /// Returns a detached connection whose requests overtake the other ones of a remote client.
    fn urgent(&self) -> Connection {
        let mut connection = self.detached();
        if let Endpoint::Remote(client) = &mut connection.endpoint {
            *client = client.urgent();
        }
        connection
    }

    /// Returns a number that changes when a remote client follows a restore.
    pub fn cluster_changes(&self) -> u64 {
        self.as_remote().map_or(0, Remote::cluster_changes)
    }

    pub fn within(&self, timeout: Option<Duration>) -> Connection {
        Connection { timeout, ..self.clone() }
    }

    /// Sends a command once. If it could not be created, the reply has already failed.
    pub fn send(&self, tracking: Tracking, action: Result<Action, String>) -> PendingReply<Reply> {
        let command = action.map(Command::from);
        with_client!(self, client => client.command_as(tracking, command))
    }

    /// Sends a command at once, and returns the wait for its reply.
    pub fn start_command(
        &self,
        tracking: Tracking,
        action: Result<Action, Error>,
    ) -> impl Future<Output = Result<Output, Error>> + use<> {
        let action = action.and_then(|it| it.check_limits().map(|()| it).map_err(Error::Limit));
        let failure = action.as_ref().err().cloned();
        let sent = self.send(tracking, action.map_err(|error| error.to_string()));
        // The connection keeps the node or the remote client running until the reply has come.
        let connection = self.clone();
        async move {
            let (reply, _connection) = (sent.await, connection);
            failure.map_or(Ok(()), Err)?;
            Ok(reply?.0)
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

    /// Sends a request of the claimant at its first poll.
    pub async fn request(self, request: Request) -> Result<Output, Error> {
        match request {
            Request::Command(action) => self.start_command(Tracking::Claim, Ok(action)).await,
            Request::Urgent(action) => {
                self.urgent().start_command(Tracking::Claim, Ok(action)).await
            }
            Request::Ask(query) => self.detached().read_output(&query, false).await,
            Request::Watch(query) => self.detached().read_output(&query, true).await,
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
        let request = query.request(may_wait);
        let answer = with_client!(self, client => client.read_output(request)).await?;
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

    /// Returns a wait for the end of the commands that are pending now. Each of them has a timeout, so
    /// the wait needs one only with `within`.
    pub fn earlier_commands(&self) -> impl Future<Output = Result<(), Error>> + use<> {
        let (ledger, connection) = (self.client_side().ledger(), self.clone());
        let mark = if ledger.is_forked() { Err(RequestError::Forked) } else { Ok(ledger.mark()) };
        async move {
            let Some(mark) = mark? else { return Ok(()) };
            let mut timer = pin!(connection.timeout());
            poll_fn(|context| match mark.poll(context) {
                Poll::Ready(()) => Poll::Ready(Ok(())),
                Poll::Pending => timer.as_mut().poll(context).map(Err),
            })
            .await
        }
    }

    /// Ends after the time of `within`, unless the node or the remote client ends first.
    async fn timeout(&self) -> Error {
        if let Some(time) = self.timeout
            && self.watch::<()>(&Query::Pause, time).await.is_ok()
        {
            let time_ms = millis(time);
            let reason =
                format!("timed out after {time_ms} ms: an earlier command is still pending");
            return RequestError::Unavailable { reason }.into();
        }
        std::future::pending().await
    }

    /// Removes and returns the failures of this client's writes that nobody has read.
    pub fn take_failures(&self) -> Result<(), Error> {
        with_client!(self, client => client.caller().map_or(Ok(()), |it| it.take_failures()))
            .map_err(Error::Unread)
    }

    /// Returns a check that fails when the time of `within` has passed, for a call of several requests.
    pub fn timer(&self) -> impl Fn() -> Result<(), Error> + use<> {
        let ends_at = self.timeout.and_then(|timeout| Instant::now().checked_add(timeout));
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
        let wait = Wait {
            connection: self.within(self.timeout.map(|timeout| timeout.max(self.min_request_time))),
            ends_at: self.timeout.and_then(|timeout| Instant::now().checked_add(timeout)),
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
            && let Some(answer) = self.connection.watch(query, time).await?
        {
            return Ok(Some(answer));
        }
        match self.connection.try_ask(query).await? {
            None => self.check_time().map(|()| None),
            answer => Ok(answer),
        }
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        self.connection.waits.fetch_sub(1, Ordering::Relaxed);
    }
}
