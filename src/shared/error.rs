//! The errors of the shared structures.

use std::fmt;

use crate::RequestError;

/// An error of a map, a counter, a queue or a lock.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error {
    /// The cluster has not answered, or has refused the request. After
    /// [`Unknown`](RequestError::Unknown), a write may have taken effect.
    Request(RequestError),
    /// The time of [`SharedClient::within`](super::SharedClient::within) has passed. The cluster
    /// works, and has confirmed that the awaited event has not happened.
    TimedOut,
    /// The client has lost the lock or the job, because its node was marked down or stopped, or
    /// because the cluster has not confirmed it in time.
    Lost,
    /// The request would exceed the limit that the text describes. Nothing has changed.
    Limit(String),
    /// An expiry or a lease needs the key `tick_ms` in the configs of all voters, and no tick has
    /// come within two seconds. Nothing has changed.
    NoTicks,
    /// A value cannot be encoded, or a stored value has another type.
    Value(String),
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Request(error) => error.fmt(f),
            Error::TimedOut => f.write_str("the wait has timed out; the cluster works"),
            Error::Lost => f.write_str(
                "the lock or the job was lost, because the node was marked down or stopped, or the \
                 cluster has not confirmed it in time",
            ),
            Error::Limit(reason) | Error::Value(reason) => f.write_str(reason),
            Error::NoTicks => f.write_str(
                "expiry and leases need the cluster time, which has not started; add \
                 \"tick_ms\": 100 to the configs of all voters, or try again after the first tick",
            ),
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
