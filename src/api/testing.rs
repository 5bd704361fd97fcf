//! Functions that only tests and fuzzers use.

#[cfg(test)]
use std::sync::Arc;

use serde_json::{Map, Value};

#[cfg(test)]
use crate::types::encoding::output::Output;

use super::config::Config;
#[cfg(test)]
use super::{
    reply::RawReply,
    status::{Role, Status, StatusDetails},
};

/// Compares replies as clients see them, so `Output::Text` can equal `Output::Json`.
#[cfg(test)]
impl PartialEq for RawReply {
    fn eq(&self, other: &RawReply) -> bool {
        let is_error = |reply: &RawReply| matches!(reply.output, Some(Output::Error(_)));
        is_error(self) == is_error(other) && self.clone().decode() == other.clone().decode()
    }
}

impl Config {
    /// Returns the keys from which the settings were created.
    pub(crate) fn keys(&self) -> &Map<String, Value> {
        &self.inner.keys
    }
}

#[cfg(test)]
impl Status {
    /// Returns the status of a node that waits for other nodes before it bootstraps.
    pub(crate) fn uninitialized(node: &str, waiting_for: &[&str]) -> Status {
        Status {
            node: node.into(),
            role: Role::Uninitialized,
            node_id: 1,
            waiting_for: waiting_for.iter().map(|name| name.to_string()).collect(),
            details: StatusDetails { recorder: Some(Arc::default()), ..StatusDetails::default() },
            ..Status::empty()
        }
    }
}
