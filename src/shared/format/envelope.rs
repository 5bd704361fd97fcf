//! Converts commands, queries and their results to bytes and back.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::client::Output;
use crate::client::extension::Internal;
use crate::shared::legacy::{self, OldFormat};
use crate::{BoxError, Codec, Request};

use super::{Action, Answer, NAME, Query, Refusal, VERSION};

/// The start of a command. It is JSON, so that `Combined` and every release recognize it.
const HEADER: &[u8] = br#"{"kontiki.shared":[3]}"#;

/// A command of [`Shared`](crate::shared::Shared). Only a
/// [`SharedClient`](crate::shared::SharedClient) creates it.
#[derive(Clone, Debug, PartialEq)]
pub struct Command {
    pub(in crate::shared) action: Action,
    pub(in crate::shared) old_format: Option<OldFormat>,
}

impl From<Action> for Command {
    fn from(action: Action) -> Command {
        Command { action, old_format: None }
    }
}

impl Codec for Command {
    fn encode(&self) -> Result<Vec<u8>, BoxError> {
        let mut bytes = Vec::with_capacity(128);
        bytes.extend(HEADER);
        rmp_serde::encode::write(&mut bytes, &self.action)?;
        Ok(bytes)
    }

    fn decode(bytes: &[u8]) -> Result<Command, BoxError> {
        match bytes.strip_prefix(HEADER) {
            Some(action) => Ok(rmp_serde::from_slice::<Action>(action)?.into()),
            None => legacy::read_command(bytes)
                .map(|(action, format)| Command { action, old_format: Some(format) }),
        }
    }
}

/// The JSON of a query.
#[derive(Serialize)]
pub struct QueryEnvelope<'a> {
    #[serde(rename = "kontiki.shared")]
    content: (u64, &'a Query),
}

impl Query {
    pub fn envelope(&self) -> QueryEnvelope<'_> {
        QueryEnvelope { content: (VERSION, self) }
    }

    /// Returns a watch or a linearizable query.
    pub fn request(&self, may_wait: bool) -> Request {
        if may_wait { Request::watch(&self.envelope()) } else { Request::query(&self.envelope()) }
    }

    pub fn decode(json: &Value) -> Result<Query, BoxError> {
        let content = &json[NAME];
        match content[0].as_u64() {
            Some(VERSION) => Ok(Query::deserialize(&content[1])?),
            Some(version) => Err(format!(
                "this node answers queries of {NAME} in version {VERSION}, not version {version}; use \
                 the same release of Kontiki for the client and the node"
            )
            .into()),
            None => Err(format!("expected an object with a list under the key {NAME:?}").into()),
        }
    }
}

/// The encoded result of a command of [`Shared`](crate::shared::Shared).
#[derive(Clone, Debug, PartialEq)]
pub struct EncodedReply(pub(in crate::shared) Output);

impl EncodedReply {
    pub(in crate::shared) fn new(
        result: Result<Answer, Refusal>,
        old_format: Option<OldFormat>,
    ) -> EncodedReply {
        EncodedReply(match old_format {
            Some(format) => legacy::write_reply(result, format),
            None => to_output(&result),
        })
    }
}

impl Codec for EncodedReply {
    fn encode(&self) -> Result<Vec<u8>, BoxError> {
        match &self.0 {
            Output::Bytes(bytes) => Ok(bytes.to_vec()),
            json => Ok(serde_json::to_vec(&json.clone().into_value())?),
        }
    }

    fn decode(bytes: &[u8]) -> Result<EncodedReply, BoxError> {
        let bytes_output = || Output::Bytes(bytes.to_vec().into());
        Ok(EncodedReply(Output::from_stored(bytes).unwrap_or_else(bytes_output)))
    }

    fn to_output(&self, _: Internal) -> Result<Output, BoxError> {
        Ok(self.0.clone())
    }

    fn from_output(output: &Output, _: Internal) -> Result<EncodedReply, BoxError> {
        Ok(EncodedReply(output.clone()))
    }
}

/// Encodes a reply or an answer.
pub fn to_output(value: &impl Serialize) -> Output {
    let bytes = rmp_serde::to_vec(value);
    bytes.map_or_else(|error| Output::Error(error.to_string()), |it| Output::Bytes(it.into()))
}

pub fn parse_reply<T: DeserializeOwned>(reply: &Output) -> Result<Result<T, Refusal>, BoxError> {
    if let Output::Bytes(bytes) = reply {
        return Ok(rmp_serde::from_slice(bytes)?);
    }
    // An untyped state machine that wraps `Shared` returns the bytes as numbers.
    Ok(rmp_serde::from_slice(&reply.parse::<Vec<u8>>()?)?)
}

/// Returns `None` if a watch with this query would wait.
pub fn parse_answer<T: DeserializeOwned>(answer: &Output) -> Result<Option<T>, BoxError> {
    let mut list: Vec<T> = match answer {
        Output::Bytes(bytes) => rmp_serde::from_slice(bytes)?,
        json => json.parse()?,
    };
    Ok(list.pop())
}
