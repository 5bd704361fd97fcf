//! The errors of nodes and configs (`Error`) and of requests (`RequestError`). There is one variant
//! for each way in which a caller can react.

use std::convert::Infallible;
use std::{fmt, io};

/// Any error, for example the result of a state machine. Strings and all `std::error::Error` types
/// convert into it with `?` or `.into()`. See [`StateMachine`](crate::StateMachine) for an example.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// An error of a config or a node.
///
/// After an error, nothing has been changed, and nothing is left running.
/// [`guide::troubleshooting`](crate::guide::troubleshooting) describes the errors whose message lacks a remedy.
///
/// ```
/// use kontiki::{Config, Error};
/// use serde_json::json;
///
/// let config = json!({"nodes": {"a": {"ip": "127.0.0.1", "port": 70_000}}});
/// match Config::try_from(config) {
///     Err(Error::Config { key, problem, remedy, .. }) => {
///         assert_eq!(key, "nodes.a.port");
///         println!("{problem}; {remedy}");
///     }
///     other => panic!("{other:?}"),
/// }
/// ```
///
/// `{error}` does not repeat the [`source`](std::error::Error::source), as error reporters expect.
/// `{error:#}` and `{error:?}` contain it, so the complete text is shown if `main` returns the
/// error or `unwrap` panics.
///
/// New variants and fields may be added, so a `match` needs a `_` arm, and a pattern needs `..`.
/// The texts of the errors may change.
#[non_exhaustive]
pub enum Error {
    /// The config is invalid.
    #[non_exhaustive]
    Config {
        /// Path of the key in the config, such as `nodes.node1.port`. For errors that concern the
        /// whole file, the path of the file.
        key: String,
        /// The problem, including the current value.
        problem: String,
        /// How to correct it.
        remedy: String,
    },
    /// The operating system returned an error.
    #[non_exhaustive]
    Io {
        /// The operation with its path or address, such as `read the file "cluster.json"`.
        doing: String,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The files of the node are damaged, or the node cannot use them, for example because they
    /// belong to another node. They were not modified.
    #[non_exhaustive]
    Storage {
        /// Path of the file or directory.
        file: String,
        /// Position in the file, in bytes.
        offset: u64,
        /// The problem at this position.
        problem: String,
        /// How to solve it.
        remedy: String,
    },
    /// The state machine cannot be created or restored.
    #[non_exhaustive]
    Machine {
        /// The error of the state machine.
        source: BoxError,
    },
    /// The node has failed and stopped. Possible reasons are a disk error, a bug in the library or
    /// the state machine, or a violation of the safety properties. Unless the reason is such a
    /// violation, all acknowledged data is still safe.
    ///
    /// Call [`start`](crate::RaftNode::start) to try again.
    /// This does not help if a leader contradicted an entry that this node had committed. The node
    /// then needs an empty log.
    ///
    /// Also returned if `start` is called in a callback of a node, or in a process that was forked.
    #[non_exhaustive]
    Failed {
        /// Why the node has failed.
        reason: String,
    },
}

impl Error {
    /// Creates an error for an invalid config.
    pub(crate) fn config(
        key: impl Into<String>,
        problem: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Error {
        Error::Config { key: key.into(), problem: problem.into(), remedy: remedy.into() }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Config { key, problem, remedy } => write!(f, "{key}: {problem}; {remedy}"),
            Error::Io { doing, .. } => write!(f, "cannot {doing}"),
            Error::Storage { file, offset: 0, problem, remedy } => {
                write!(f, "{file}: {problem}; {remedy}")
            }
            Error::Storage { file, offset, problem, remedy } => {
                write!(f, "{file}, at byte {offset}: {problem}; {remedy}")
            }
            Error::Machine { .. } => f.write_str("the state machine cannot be created or restored"),
            Error::Failed { reason } => write!(f, "the node has failed: {reason}"),
        }?;
        match std::error::Error::source(self) {
            Some(source) if f.alternate() => write!(f, ": {source:#}"),
            _ => Ok(()),
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Error::Io { source, .. } => Some(source),
            Error::Machine { source } => Some(source.as_ref()),
            Error::Config { .. } | Error::Storage { .. } | Error::Failed { .. } => None,
        }
    }
}

/// Writes the readable text with its source.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:#}")
    }
}

/// Allows a `Config` or a `&Config`, whose conversion cannot fail, in place of a path.
impl From<Infallible> for Error {
    fn from(never: Infallible) -> Error {
        match never {}
    }
}

/// An error of a request.
///
/// Except for [`Unknown`](RequestError::Unknown), [`NoReply`](RequestError::NoReply),
/// [`InCallback`](RequestError::InCallback) and [`Forked`](RequestError::Forked), all errors
/// guarantee that this request has not changed the state of the cluster and never will.
///
/// ```
/// use kontiki::{Config, RaftNode, RequestError};
/// use serde_json::json;
///
/// let node = RaftNode::new(Config::local(["a"])?, "a")?;
/// match node.client_request(json!(1)) {
///     Err(RequestError::NotStarted) => {} // nothing was sent anywhere
///     Err(RequestError::Busy { limit, .. }) => panic!("more than {limit} requests are pending"),
///     other => panic!("{other:?}"),
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// [`is_retryable`](RequestError::is_retryable) separates temporary problems from errors that
/// would only occur again.
///
/// New variants and fields may be added, and the texts may change, as with [`Error`].
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum RequestError {
    /// The node was not started. The request was not sent.
    NotStarted,
    /// The node was stopped, or the remote client was closed. The request was not committed.
    Stopped,
    /// The node has failed, and was not restarted yet. The request was not committed.
    #[non_exhaustive]
    Failed {
        /// Why the node has failed.
        reason: String,
    },
    /// This process was forked from the process in which the node runs, and only that process
    /// receives answers. A request that was sent after the fork is not sent to the cluster. A
    /// request that was sent before the fork continues, and the other process receives its answer.
    Forked,
    /// A callback of a node, such as `apply` or `on_commit`, has waited for an answer. The answer
    /// could not arrive before the callback returns. The request continues, and may be committed.
    /// Wait for it in another thread, or use [`Pending::try_reply`](crate::Pending::try_reply).
    InCallback,
    /// Too many requests are pending at this node. The request was not sent. Try again when some of
    /// them are complete.
    #[non_exhaustive]
    Busy {
        /// The limit that was reached: the number of pending requests, or their total size in
        /// bytes.
        limit: usize,
    },
    /// The request is larger than the config allows. It was not sent.
    #[non_exhaustive]
    TooLarge {
        /// Size of the encoded request, in bytes.
        bytes: usize,
        /// The maximum (`max_value_bytes`), in bytes.
        limit: usize,
    },
    /// The request is invalid, or does not match the state machine. Sending it again returns the
    /// same error.
    #[non_exhaustive]
    Invalid {
        /// Why the request is invalid.
        reason: String,
    },
    /// The cluster cannot process the request at the moment. It was not committed. The same request
    /// can succeed later, for example when there is a leader again.
    #[non_exhaustive]
    Unavailable {
        /// Why the cluster cannot process the request.
        reason: String,
    },
    /// The cluster refused the request. It was not committed. The same request is refused again,
    /// unless the reason is removed. For example, another command has its
    /// [request id](crate::Request::id).
    #[non_exhaustive]
    Refused {
        /// Why the request was refused.
        reason: String,
    },
    /// The lookup found no committed entry with this id. The cluster remembers a limited number of
    /// ids. A command with this id may still be pending and be committed later.
    #[non_exhaustive]
    NotFound {
        /// The id.
        id: String,
    },
    /// The command was committed, but a typed [`Client`](crate::Client) cannot return the reply.
    /// The reply is no longer stored, has another type or could not be encoded, or the nodes have
    /// skipped the command because they could not decode it.
    #[non_exhaustive]
    NoReply {
        /// Index of the command in the log.
        index: u64,
        /// Why the reply is not available.
        reason: String,
    },
    /// There is no answer. The request may have been committed, or may still be committed later.
    /// The node does not send it again. This can happen before the timeout, for example at a node
    /// that has missed about a million commands of other nodes.
    ///
    /// If the request has an [`id`](crate::Request::id), look it up, or send it again with the same
    /// id. It is then committed only once. Without an id, sending it again can commit it twice.
    /// Only do this if the command can safely be applied twice, even with other commands in
    /// between, or if it contains a condition (`set x to 3 if it is still 2`). Reading the state
    /// first is not sufficient, because the first request can be committed after the read.
    Unknown,
}

impl RequestError {
    /// Returns whether the request was not committed and can succeed if you send it again to the
    /// same node, after a short pause. This is the case for [`Busy`](RequestError::Busy) and
    /// [`Unavailable`](RequestError::Unavailable).
    ///
    /// After [`Unknown`](RequestError::Unknown), only send a request again if it has an
    /// [`id`](crate::Request::id).
    ///
    /// ```
    /// use kontiki::{RaftNode, Reply, Request, RequestError};
    /// use std::{thread, time::Duration};
    ///
    /// fn commit(node: &RaftNode, command: &Request) -> Result<Reply, RequestError> {
    ///     loop {
    ///         match node.client_request(command.clone()).and_then(|pending| pending.wait()) {
    ///             Err(error) if error.is_retryable() => thread::sleep(Duration::from_millis(50)),
    ///             result => return result,
    ///         }
    ///     }
    /// }
    /// ```
    pub fn is_retryable(&self) -> bool {
        matches!(self, RequestError::Busy { .. } | RequestError::Unavailable { .. })
    }
}

impl fmt::Display for RequestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotStarted => f.write_str(
                "the node was not started, and the request was not sent: call start first",
            ),
            Self::Stopped => f.write_str(
                "the node was stopped or the client was closed, and the request was not committed",
            ),
            Self::Failed { reason } => {
                write!(f, "the node has failed, and the request was not committed: {reason}")
            }
            Self::Forked => f.write_str(
                "the node runs in the process from which this one was forked, and only that \
                 process gets answers: create the node after the fork",
            ),
            Self::InCallback => f.write_str(
                "a callback of a node cannot wait for an answer, because the answer would never \
                 arrive; the request continues: wait for it in another thread, or use try_reply",
            ),
            Self::Busy { limit } => write!(
                f,
                "too many requests are pending at this node or client (limit: {limit}), and the request \
                 was not sent; try again later"
            ),
            Self::TooLarge { bytes, limit } => write!(
                f,
                "the request was not sent: it has {bytes} bytes, and the limit is {limit} \
                 (max_value_bytes)"
            ),
            Self::Invalid { reason } => write!(f, "invalid request: {reason}"),
            Self::Unavailable { reason } => {
                write!(f, "the request was not committed, and can be sent again: {reason}")
            }
            Self::Refused { reason } => {
                write!(f, "the request was refused, and it was not committed: {reason}")
            }
            Self::NotFound { id } => write!(
                f,
                "no committed entry with the id {id:?} was found; old ids are not remembered"
            ),
            Self::NoReply { index, reason } => write!(
                f,
                "the command was committed as entry {index}, but its reply is not available: \
                 {reason}"
            ),
            Self::Unknown => f.write_str(
                "the outcome is unknown: the request may or may not be committed, now or later; if \
                 it has an id, look it up or send it again with the same id; without an id, \
                 sending it again can commit it twice. Possible causes: no majority, a short \
                 request_timeout_ms, or a node to be added that does not answer",
            ),
        }
    }
}

impl std::error::Error for RequestError {}

/// Writes the readable text.
impl fmt::Debug for RequestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The reason with which a removed node refuses requests. Remote clients of all releases get this
/// text, and recognize it.
pub(crate) const NODE_WAS_REMOVED: &str = "this node was removed from its cluster";
/// The reason why a node with `Health::Diverged` refuses a request. Remote clients recognize it.
pub(crate) const STATE_HAS_DIVERGED: &str = "the state of this node differs from that of other \
     nodes; `kontiki compare` names them, and the log of the node has the remedy";

/// The writes that have failed although nobody has read their results, or that were still pending at
/// the [end of their client](crate::guide::requests#results-that-nobody-reads).
#[derive(Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CloseError {
    /// Number of commands that will never be committed, or that the state machine has refused.
    pub failed: usize,
    /// Number of commands that may have been committed, or may still be.
    pub unknown: usize,
    /// Why the last of them has failed.
    pub reason: String,
}

impl CloseError {
    /// Adds the counts of later failures, and takes their reason.
    pub(crate) fn followed_by(self, later: CloseError) -> CloseError {
        let (failed, unknown) = (self.failed + later.failed, self.unknown + later.unknown);
        CloseError { failed, unknown, reason: later.reason }
    }

    /// Adds the reason why the cluster has not answered.
    pub(crate) fn explained(self, problem: &str) -> CloseError {
        match self.reason.ends_with(problem) {
            true => self,
            false => CloseError { reason: format!("{}; {problem}", self.reason), ..self },
        }
    }
}

impl fmt::Display for CloseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let CloseError { failed, unknown, reason } = self;
        write!(
            f,
            "the client has given up commands ({failed} not committed or refused, {unknown} with an unknown outcome): {reason}"
        )
    }
}

impl std::error::Error for CloseError {}

/// Writes the readable text.
impl fmt::Debug for CloseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Repeats a system call that was interrupted by a signal. The standard library does this when it
/// opens, reads or writes a file, but not for most other calls.
pub(crate) fn retry_interrupted<T>(mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match call() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_texts_contain_the_outcome_and_the_limits() {
        let text = |error: RequestError| error.to_string();
        assert!(text(RequestError::Unknown).contains("may or may not be committed"));
        assert!(text(RequestError::Stopped).contains("was not committed"));
        assert!(text(RequestError::Busy { limit: 4096 }).contains("4096"));
        let large = text(RequestError::TooLarge { bytes: 70, limit: 64 });
        assert!(large.contains("70") && large.contains("64") && large.contains("max_value_bytes"));
        assert!(text(RequestError::NotFound { id: "a".into() }).contains("\"a\""));
    }

    #[test]
    fn only_the_complete_text_contains_the_source() {
        use std::error::Error as _;
        let error = Error::Io { doing: "bind 1.2.3.4:5".into(), source: io::Error::other("no") };
        assert_eq!(error.to_string(), "cannot bind 1.2.3.4:5");
        assert_eq!(error.source().unwrap().to_string(), "no");
        assert_eq!(format!("{error:?}"), "cannot bind 1.2.3.4:5: no");
        let error = Error::Machine { source: "locked".into() };
        assert_eq!(error.to_string(), "the state machine cannot be created or restored");
        assert_eq!(error.source().unwrap().to_string(), "locked");
        // `main` prints a `BoxError` like this.
        assert!(format!("{:?}", BoxError::from(error)).ends_with("restored: locked"));
        assert_eq!(format!("{:?}", RequestError::Stopped), RequestError::Stopped.to_string());
    }
}
