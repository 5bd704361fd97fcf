//! Sends the commands and queries of the shared structures, from a member or a remote client.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use serde_core::de::DeserializeOwned;

use crate::{Client, Config, PendingReply, RaftNode, Remote, RequestError, Status};

use super::error::Error;
use super::format::{Command, FORMAT_2_LEVEL, Message, Query, Reply, Text, refusal, v1, v2};
use super::operation::Operation;
use super::state::Shared;
use super::tenure::Limits;

/// Maximum number of calls that wait at the same time, in a client and its clones.
pub const MAX_WAITS: usize = 4096;

/// A wait reads the state of one node. After this time, it confirms with a linearizable query that
/// nothing has happened, because the node may be disconnected.
const ROUND: Duration = Duration::from_secs(3);
/// The requests of a wait get at least this time, and three election timeouts, so that an election is
/// not an outage.
const MIN_REQUEST_TIME: Duration = Duration::from_secs(1);
/// Time for which a command waits for the first tick, below feature level 3.
const FIRST_TICK_TIME: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(50);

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
    timeout: Option<Duration>,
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

    /// Returns the client of the node, unless this is a remote client.
    pub fn as_member(&self) -> Option<Client<Shared>> {
        let Endpoint::Member(client) = &self.endpoint else { return None };
        Some(self.timeout.map_or(client.clone(), |timeout| client.within(timeout)))
    }

    pub fn as_remote(&self) -> Option<&Remote> {
        let Endpoint::Remote(client) = &self.endpoint else { return None };
        Some(client.cluster())
    }

    /// Returns a connection for a claim: it has no timeout of its own, and does not keep a remote
    /// client running. So the last handle of the program closes the client, and waits for releases.
    pub fn for_keeper(&self) -> Connection {
        let endpoint = match &self.endpoint {
            Endpoint::Remote(client) => Endpoint::Remote(Client::remote(&client.cluster().weak())),
            member => member.clone(),
        };
        Connection { endpoint, timeout: None, ..self.clone() }
    }

    /// Returns a connection whose requests overtake the other ones of a remote client.
    pub fn urgent(mut self) -> Connection {
        if let Endpoint::Remote(client) = &mut self.endpoint {
            *client = client.urgent();
        }
        self
    }

    /// Returns a number that changes when a remote client follows a restore.
    pub fn cluster_changes(&self) -> u64 {
        self.as_remote().map_or(0, Remote::cluster_changes)
    }

    /// Returns a level that the cluster has reached, or 0 if none is known. It may have a higher one.
    fn feature_level(&self) -> u32 {
        match &self.endpoint {
            Endpoint::Member(client) => client.node().check_committed_entry().feature_level,
            Endpoint::Remote(client) => client.cluster().feature_level(),
        }
    }

    /// Returns whether a command of format 2 is worth a try. An old node would count it as a failure.
    pub async fn may_have_format_2(&self) -> Result<bool, Error> {
        if self.feature_level() == 0 {
            // An old node states no level, and refuses this query.
            let probe = v2::Query::Count { map: Text::default(), prefix: Text::default() };
            match self.ask::<usize>(probe).await {
                Err(error) if is_refused(&error) => return Ok(false),
                answer => answer?,
            };
        }
        Ok(!(1..FORMAT_2_LEVEL).contains(&self.feature_level()))
    }

    /// Returns the command that starts the session of the member with this status.
    pub fn join_command(&self, status: &Status) -> Command {
        let (member, delay_ms) = (status.node.as_str().into(), millis(self.member_limits.total()));
        match status.feature_level >= FORMAT_2_LEVEL {
            true => v2::Action::Join { member, delay_ms }.into(),
            false => v1::Action::Join { member }.into(),
        }
    }

    pub fn within(&self, timeout: Option<Duration>) -> Connection {
        Connection { timeout, ..self.clone() }
    }

    /// Sends a command once.
    pub fn send(&self, command: impl Into<Command>) -> PendingReply<Reply> {
        with_client!(self, client => client.command(command.into()))
    }

    /// Commits a command. Returns `None` if it names a session that has ended.
    pub async fn try_command<T: DeserializeOwned>(
        &self,
        command: impl Into<Command>,
    ) -> Result<Option<T>, Error> {
        let (command, mut first_refused_at) = (command.into(), None);
        command.check_limits().map_err(Error::Limit)?;
        loop {
            let reply = self.send(command.clone()).await;
            let (reason, text) = match reply.map_err(|it| explain(it, command.is_format_2()))? {
                Ok(reply) => return serde_json::from_value(reply).map(Some).map_err(invalid_reply),
                Err(refusal) => refusal,
            };
            match reason.as_str() {
                refusal::OLD_SESSION => return Ok(None),
                refusal::OLD_LEVEL => return Err(old_level()),
                refusal::NO_TICKS => {}
                _ => return Err(Error::Limit(text)),
            }
            if first_refused_at.get_or_insert_with(Instant::now).elapsed() > FIRST_TICK_TIME {
                return Err(Error::NoTicks);
            }
            self.pause().await?;
        }
    }

    /// Commits a command that names no session.
    pub async fn command<T: DeserializeOwned>(
        &self,
        command: impl Into<Command>,
    ) -> Result<T, Error> {
        self.try_command(command).await?.ok_or_else(|| invalid_reply("it refuses a session"))
    }

    /// Starts the command of a call, unless it could not be encoded, and converts its reply.
    pub fn write<R: DeserializeOwned + 'static, T: 'static>(
        &self,
        command: Result<impl Into<Command>, Error>,
        finish: fn(R) -> T,
    ) -> Operation<T> {
        let (connection, command) = (self.clone(), command.map(Into::<Command>::into));
        let write = async move { connection.command(command?).await.map(finish) };
        Operation::start_write(self.as_remote(), write)
    }

    /// Starts a transaction with one effect, and no condition.
    pub fn commit_effect(&self, effect: Result<v2::Effect, Error>) -> Operation<()> {
        let (claims, versions) = Default::default();
        let action =
            effect.map(|it| v2::Action::Transaction { claims, versions, effects: vec![it] });
        self.write(action, drop::<v2::Outcome>)
    }

    /// Sends a linearizable query. Returns `None` if it has no answer yet.
    pub async fn try_ask<T: DeserializeOwned>(&self, query: &Query) -> Result<Option<T>, Error> {
        let answer = with_client!(self, client => client.ask::<Vec<T>>(query)).await;
        Ok(answer.map_err(|it| explain(it, matches!(query, Message::V2(_))))?.pop())
    }

    /// Sends a linearizable query that never waits.
    pub async fn ask<T: DeserializeOwned>(&self, query: impl Into<Query>) -> Result<T, Error> {
        self.try_ask(&query.into()).await?.ok_or_else(|| invalid_reply("it is empty"))
    }

    /// Lets one node wait for an answer. Returns `None` after this time, also in an outage.
    pub async fn watch<T: DeserializeOwned>(
        &self,
        query: &Query,
        time: Duration,
    ) -> Result<Option<T>, Error> {
        match with_client!(self.within(Some(time)), client => client.watch::<(T,)>(query)).await {
            Ok((answer,)) => Ok(Some(answer)),
            Err(RequestError::Unavailable { .. }) => Ok(None),
            Err(error) => Err(explain(error, matches!(query, Message::V2(_)))),
        }
    }

    /// Waits until the earlier commands have ended.
    pub async fn flush(&self) -> Result<(), Error> {
        let query = Query::from(v1::Query::Pause {});
        with_client!(self, client => client.after_commands().ask::<Vec<()>>(&query)).await?;
        Ok(())
    }

    /// Waits for a moment before the next attempt.
    pub async fn pause(&self) -> Result<(), Error> {
        self.watch::<()>(&v1::Query::Pause {}.into(), PAUSE).await.map(drop)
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

    /// Waits for the answer to a query, for the end of the time, or for an outage.
    pub async fn until<T: DeserializeOwned>(&self, query: &Query) -> Result<T, Error> {
        loop {
            if let Some(answer) = self.round(query).await? {
                return Ok(answer);
            }
        }
    }

    /// Like `until`, but returns `None` after a few seconds without an answer.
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

/// Names the level in the error of a node of release 0.1.0, which knows only format 1.
fn explain(error: RequestError, is_format_2: bool) -> Error {
    match error {
        RequestError::Invalid { reason } if is_format_2 && reason.contains("not version 2") => {
            old_level()
        }
        error => error.into(),
    }
}

fn old_level() -> Error {
    let reason = format!(
        "this call needs feature level {FORMAT_2_LEVEL}; upgrade all members, and remove the key \
         max_feature_level"
    );
    RequestError::Invalid { reason }.into()
}

/// Returns whether a request of format 2 was refused, so that one of format 1 is worth a try.
pub(super) fn is_refused(error: &Error) -> bool {
    matches!(error, Error::Request(RequestError::Invalid { .. }))
}

pub(super) fn invalid_reply(reason: impl std::fmt::Display) -> Error {
    Error::Value(format!("the reply is not one of the state machine `Shared`: {reason}"))
}

/// Rounds up, so that a period never ends early.
pub(super) fn millis(period: Duration) -> u64 {
    period.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(u64::MAX)
}
