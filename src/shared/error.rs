//! The errors of the shared structures.

use std::fmt;

use crate::{CloseError, RequestError};

/// An error of a map, a counter, a queue, a lock or a transaction.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error {
    /// The cluster has not answered, or has refused the request. After
    /// [`Unknown`](RequestError::Unknown), a write may have taken effect.
    Request(RequestError),
    /// The time of [`SharedClient::within`](super::SharedClient::within) has passed. The cluster
    /// works, and has confirmed that the awaited event has not happened, or has not sent all pages of a
    /// large read yet.
    TimedOut,
    /// The client has lost the lock, the job or the held key, for this reason.
    Lost(Loss),
    /// The request would exceed the limit that the text describes. Nothing has changed.
    Limit(String),
    /// A value cannot be encoded, or a stored value has another type.
    Value(String),
    /// A condition of a [transaction](super::Transaction) on a key or a prefix does not hold. Nothing has changed.
    #[non_exhaustive]
    Conflict {
        /// The name of the map.
        map: String,
        /// The key.
        key: String,
        /// Its current version, or `None` if it is missing.
        version: Option<u64>,
    },
    /// [`flush`](super::SharedClient::flush) has found writes that have failed, and whose results were
    /// dropped.
    Unread(CloseError),
}

/// The reason why a lock, a job or a held key is no longer held.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Loss {
    /// The cluster has not confirmed it in time, has marked its member down, or was restored.
    Outage,
    /// A client has [broken](super::Lock::break_lock) the lock.
    Broken,
    /// Another call [holds](super::Map::hold) the key now.
    TakenOver,
    /// A client has removed the key, or cancelled the job.
    Removed,
    /// The program has not called [`keep_alive`](super::SharedClient::keep_alive) in time.
    Watchdog,
    /// This process has released it, or has ended its node or its remote client.
    Ended,
}

/// Converts the timeout of a claim that may not wait to `None`.
pub(super) fn in_time<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(Error::TimedOut) => Ok(None),
        result => result.map(Some),
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Loss::Outage => "of an outage: the cluster has not confirmed it in time",
            Loss::Broken => "a client has broken the lock",
            Loss::TakenOver => "another call has taken the key over",
            Loss::Removed => "a client has removed the key or the job",
            Loss::Watchdog => "the watchdog has expired: keep_alive was not called in time",
            Loss::Ended => "this process has ended it",
        })
    }
}

impl Error {
    /// Returns whether the cluster has not answered, so that a later call may succeed. A write may
    /// still have taken effect. It is `false` after the node has stopped, or the client was closed.
    pub fn is_outage(&self) -> bool {
        let Error::Request(error) = self else { return false };
        error.is_retryable()
            || matches!(error, RequestError::Unknown | RequestError::NoReply { .. })
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // These calls take no request id, which the usual text recommends.
            Error::Request(RequestError::Unknown) => f.write_str(
                "the outcome is unknown: the call may or may not take effect, now or later; the \
                 cluster may have no majority",
            ),
            Error::Request(error) => error.fmt(f),
            Error::Unread(error) => error.fmt(f),
            Error::TimedOut => f.write_str("the wait has timed out; the cluster works"),
            Error::Lost(cause) => {
                write!(f, "the lock, the job or the held key is no longer held, because {cause}")
            }
            Error::Limit(reason) | Error::Value(reason) => f.write_str(reason),
            Error::Conflict { map, key, version } => {
                write!(f, "the transaction has changed nothing, because {key:?} in {map:?} ")?;
                match version {
                    Some(version) => write!(f, "has the version {version}"),
                    None => f.write_str("is missing"),
                }
            }
        }
    }
}

/// Writes the readable text.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Error {}

impl From<RequestError> for Error {
    fn from(error: RequestError) -> Error {
        Error::Request(error)
    }
}
