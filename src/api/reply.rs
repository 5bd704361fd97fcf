//! The answer to a successful request.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, de};
use serde_json::Value;

use crate::api::error::RequestError;
use crate::types::encoding::json::parse_value;
use crate::types::encoding::output::Output;

/// The answer to a successful request. See [`Pending`](crate::Pending) for an example.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Reply {
    /// For a command, the index of its log entry. For a query, the index of the last entry that its
    /// result reflects. For a lookup, the index of the command. For a membership change, the index
    /// of the entry with the new membership.
    pub index: u64,
    /// The term of the entry at `index`. For a membership change or a leadership transfer, the
    /// current term of the leader.
    pub term: u64,
    /// The result of the state machine. For a lookup, this is the result of the original command.
    /// For a membership change, it is the new membership. Without a state machine, it is `Null` for
    /// a command, and the newest committed value for a query (`Null` if there is none).
    pub value: Value,
    /// Whether `value` is available. If it is `false`, the command is committed, but this node does
    /// not have its result, and `value` is `Null`. This is possible only if the command was applied
    /// earlier: the result may no longer be stored, or a state machine with its own storage applied
    /// the command before the node was restarted
    /// ([`StateMachine::applied`](crate::StateMachine::applied)). A stored result is also not
    /// available if its arrays and objects are nested more than 127 levels deep.
    pub value_kept: bool,
    /// For a [local query](crate::Request::local), how old the state may be: it contains
    /// everything that was committed this long ago. `None` if this is unknown, for example because
    /// the node has had no contact with a majority since its start. Also `None` for all other
    /// requests.
    ///
    /// On a follower, the age does not include the time that the leader's last heartbeat spent in
    /// the network. The state can be older by this time.
    pub age: Option<Duration>,
    /// Boxed, because few replies have bytes, and a reply is moved several times. Empty bytes are
    /// `None`, so that they need no allocation and equal replies compare as equal.
    pub(super) bytes: Option<Box<Bytes>>,
}

impl Reply {
    /// Returns the result if it consists of bytes. Otherwise, the result is in `value`, and this
    /// function returns an empty slice. The following results consist of bytes:
    ///
    /// - Replies with their own [`Codec`](crate::Codec).
    /// - Replies and answers that contain an integer of more than 64 bits. The bytes are JSON text.
    /// - The result of a query without a state machine, if the newest command was created with
    ///   [`Request::bytes`](crate::Request::bytes).
    pub fn bytes(&self) -> &[u8] {
        self.bytes.as_deref().map_or(&[], |bytes| bytes)
    }

    /// Parses the value as `T`, which can borrow from the reply. If the result consists of
    /// [`bytes`](Reply::bytes), parses them as JSON.
    ///
    /// # Errors
    ///
    /// Returns an error if the value is not a valid `T`, or is [not available](Reply::value_kept).
    ///
    /// ```
    /// # use kontiki::{Config, RaftNode, Request};
    /// # let node = RaftNode::new(Config::local(["node0"])?, "node0")?;
    /// # node.start()?;
    /// node.client_request(("ann", 10))?.wait()?;
    /// let newest = node.client_request(Request::query(&()))?.wait()?;
    /// let (name, amount): (&str, u32) = newest.parse()?;
    /// assert_eq!((name, amount), ("ann", 10));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn parse<'a, T: Deserialize<'a>>(&'a self) -> Result<T, serde_json::Error> {
        match self.bytes() {
            _ if !self.value_kept => Err(de::Error::custom("the result is not available")),
            [] => parse_value(&self.value),
            json => serde_json::from_slice(json),
        }
    }
}

/// A reply whose result is not decoded yet. The thread of the client converts it to a `Reply`, or
/// to the reply type of its state machine. See `Reply` for the fields.
#[derive(Clone, Debug)]
pub(crate) struct RawReply {
    pub(crate) index: u64,
    pub(crate) term: u64,
    /// `None` if the node does not have the result.
    pub(crate) output: Option<Output>,
    pub(crate) age: Option<Duration>,
}

impl RawReply {
    #[inline(always)] // builds the reply in its final place instead of copying it
    pub(crate) fn new(index: u64, term: u64, output: Option<Output>) -> RawReply {
        RawReply { index, term, output, age: None }
    }

    /// Sets the age of the state that has answered a local query, in microseconds.
    pub(crate) fn set_age_us(&mut self, age_us: u64) {
        self.age = Some(Duration::from_micros(age_us));
    }

    /// Returns the encoded reply to a command.
    pub(crate) fn into_output(self) -> Result<Output, RequestError> {
        let reason = match self.output {
            None => "this node no longer stores it".to_string(),
            Some(Output::Error(reason)) => reason,
            Some(output) => return Ok(output),
        };
        Err(RequestError::NoReply { index: self.index, reason })
    }

    /// Returns the reply for an untyped client.
    #[inline(always)] // for the same reason as `new`
    pub(crate) fn decode(self) -> Reply {
        let RawReply { index, term, output, age } = self;
        let value_kept = output.is_some();
        let (value, bytes) = match output {
            Some(Output::Json(value)) => (value, None),
            Some(Output::Bytes(bytes)) => {
                (Value::Null, (!bytes.is_empty()).then(|| Box::new(bytes)))
            }
            Some(output) => (output.into_value(), None),
            None => (Value::Null, None),
        };
        Reply { index, term, value, value_kept, age, bytes }
    }
}

/// The result of a request inside of the node.
pub(crate) type RequestResult = Result<RawReply, RequestError>;

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn raw_reply(index: u64) -> RawReply {
        RawReply::new(index, 1, Some(Output::Json(json!({"ok": index}))))
    }

    fn reply(index: u64) -> Reply {
        raw_reply(index).decode()
    }

    #[test]
    fn an_empty_tuple_variant_can_be_parsed() {
        #[derive(Debug, PartialEq, serde::Deserialize)]
        enum Answer {
            Done(),
        }
        let reply = RawReply::new(1, 1, Some(Output::Json(json!({"Done": []})))).decode();
        assert_eq!(reply.parse::<Answer>().unwrap(), Answer::Done());
    }

    #[test]
    fn replies_are_parsed_like_entries() {
        let reply = Reply { value: json!([7, "a"]), ..reply(1) };
        assert_eq!(reply.parse::<(u64, &str)>().unwrap(), (7, "a"));
        assert!(reply.parse::<String>().is_err());
    }

    /// `value` is `Null` in both cases, which must not be taken for `None`.
    #[test]
    fn a_reply_without_a_json_value_is_not_parsed_as_null() {
        let text = Output::Bytes(u128::MAX.to_string().into());
        assert_eq!(
            RawReply::new(1, 1, Some(text)).decode().parse::<Option<u128>>().unwrap(),
            Some(u128::MAX)
        );
        assert!(RawReply::new(1, 1, None).decode().parse::<Option<u8>>().is_err());
    }
}
