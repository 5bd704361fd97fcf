//! Sends the commands and queries of the shared structures, from a member or a remote client.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use serde_core::Serialize;
use serde_core::de::DeserializeOwned;

use crate::{Client, Codec, Config, PendingReply, RaftNode, Remote, RequestError, Status};

use super::error::Error;
use super::format::{self, Action, Command, FORMAT_2_LEVEL, Query, Reply, refusal};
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
/// Time for which a command waits for the first tick.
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

    /// Returns a level that the cluster has reached. It may have a higher one.
    pub fn feature_level(&self) -> u32 {
        match &self.endpoint {
            Endpoint::Member(client) => client.node().check_committed_entry().feature_level,
            Endpoint::Remote(client) => client.cluster().feature_level(),
        }
    }

    /// Returns the command that starts the session of the member with this status.
    pub fn join_action(&self, status: &Status) -> Action {
        let delay_ms = millis(self.member_limits.total());
        let delay_ms = (status.feature_level >= FORMAT_2_LEVEL).then_some(delay_ms);
        Action::Join { member: status.node.clone(), delay_ms }
    }

    pub fn within(&self, timeout: Option<Duration>) -> Connection {
        Connection { timeout, ..self.clone() }
    }

    /// Sends a command once.
    pub fn send(&self, action: Action) -> PendingReply<Reply> {
        with_client!(self, client => client.command(Command(action)))
    }

    /// Commits a command. Returns `None` if it names a session that has ended.
    pub async fn try_command<T: DeserializeOwned>(
        &self,
        action: Action,
    ) -> Result<Option<T>, Error> {
        format::check_lengths(&action).map_err(Error::Limit)?;
        let mut first_refused_at = None;
        loop {
            match self.send(action.clone()).await? {
                Ok(reply) => return serde_json::from_value(reply).map(Some).map_err(invalid_reply),
                Err((reason, _)) if reason == refusal::OLD_SESSION => return Ok(None),
                Err((reason, text)) if reason != refusal::NO_TICKS => {
                    return Err(Error::Limit(text));
                }
                Err(_)
                    if first_refused_at.get_or_insert_with(Instant::now).elapsed()
                        > FIRST_TICK_TIME =>
                {
                    return Err(Error::NoTicks);
                }
                Err(_) => self.pause().await?,
            }
        }
    }

    /// Commits a command that names no session.
    pub async fn command<T: DeserializeOwned>(&self, action: Action) -> Result<T, Error> {
        self.try_command(action).await?.ok_or_else(|| invalid_reply("it refuses a session"))
    }

    /// Sends a linearizable query. Returns `None` if it has no answer yet.
    pub async fn try_ask<T: DeserializeOwned>(&self, query: &Query) -> Result<Option<T>, Error> {
        let query = query.encode();
        Ok(with_client!(self, client => client.ask::<Vec<T>>(&query)).await?.pop())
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
        let query = query.encode();
        match with_client!(self.within(Some(time)), client => client.watch::<(T,)>(&query)).await {
            Ok((answer,)) => Ok(Some(answer)),
            Err(RequestError::Unavailable { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Waits until the earlier commands have ended.
    pub async fn flush(&self) -> Result<(), Error> {
        let query = Query::Pause.encode();
        with_client!(self, client => client.after_commands().ask::<Vec<()>>(&query)).await?;
        Ok(())
    }

    /// Waits for a moment before the next attempt.
    pub async fn pause(&self) -> Result<(), Error> {
        self.watch::<()>(&Query::Pause, PAUSE).await.map(drop)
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

pub(super) fn invalid_reply(reason: impl std::fmt::Display) -> Error {
    Error::Value(format!("the reply is not one of the state machine `Shared`: {reason}"))
}

/// Returns the JSON of a value. Fails unless `decode_value` would return the same value.
pub(super) fn encode_value<V: Serialize + DeserializeOwned>(value: &V) -> Result<String, Error> {
    // A snapshot is compared with its copy. It is text only if JSON keeps the value.
    if let Ok(Ok(json)) = crate::Restorable::save_snapshot(value).map(String::from_utf8) {
        return Ok(json);
    }
    let json = value.encode().map_err(|error| Error::Value(error.to_string()))?;
    Err(Error::Value(match V::decode(&json) {
        Err(error) => format!(
            "the value cannot be read back from its JSON: {error}; check `skip_serializing_if`, \
             and use texts as the keys of maps inside `#[serde(tag)]`, `untagged` and `flatten`"
        ),
        Ok(_) => "the value would be read back as another value; check untagged enums, and \
                  replace `skip_deserializing` by `skip`"
            .to_string(),
    }))
}

/// `what` names the value in an error.
pub(super) fn decode_value<V: DeserializeOwned>(
    json: &str,
    what: impl FnOnce() -> String,
) -> Result<V, Error> {
    serde_json::from_str(json)
        .map_err(|error| Error::Value(format!("{} has another type: {error}", what())))
}

/// Rounds up, so that a period never ends early.
pub(super) fn millis(period: Duration) -> u64 {
    period.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(u64::MAX)
}
