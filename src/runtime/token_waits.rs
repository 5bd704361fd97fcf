//! The requests that wait until this node is up, is down, or ends.

use serde_json::json;

use crate::api::error::{NODE_WAS_REMOVED, RequestError};
use crate::api::reply::{RawReply, RequestResult};
use crate::api::request::NodeCondition;
use crate::api::status::Role;
use crate::client::queue::Responder;
use crate::engine::EngineStatus;
use crate::types::encoding::output::Output;
use crate::types::ids::Time;

/// A fencing token, and the time from which the cluster may have marked the node down.
pub(super) type Token = Option<(u64, Time)>;
type Results = Vec<(Responder, RequestResult)>;

#[derive(Default)]
pub(super) struct TokenWaits(Vec<(Responder, NodeCondition, Time)>);

impl TokenWaits {
    pub(super) fn add(&mut self, responder: Responder, condition: NodeCondition, ends_at: Time) {
        self.0.push((responder, condition, ends_at));
    }

    /// Returns when a wait ends without another input.
    pub(super) fn deadline(&self, token: Token) -> Time {
        let end = |(_, condition, ends_at): &(_, _, Time)| match (condition, token) {
            (NodeCondition::Down(_), Some((_, expires_at))) => expires_at.min(*ends_at),
            _ => *ends_at,
        };
        self.0.iter().map(end).min().unwrap_or(Time(u64::MAX))
    }

    /// Ends the waits that have a result.
    pub(super) fn answer(
        &mut self,
        node: EngineStatus<'_>,
        token: Token,
        results: &mut Results,
        now: Time,
    ) {
        let token = token.filter(|(_, expires_at)| now < *expires_at).map(|(token, _)| token);
        for (responder, condition, ends_at) in std::mem::take(&mut self.0) {
            let is_met = match condition {
                NodeCondition::Up => token.is_some(),
                NodeCondition::Down(former) => token != Some(former),
                NodeCondition::End | NodeCondition::CommandsEnded => false,
            };
            let result = if is_met {
                let value = Some(Output::Json(json!(token)));
                Ok(RawReply::new(node.commit_index().0, node.term().0, value))
            } else if node.role() == Role::Removed {
                Err(RequestError::Refused { reason: NODE_WAS_REMOVED.to_string() })
            } else if now >= ends_at || responder.is_abandoned() {
                Err(RequestError::Unavailable {
                    reason: format!("timed out: no end of {condition}"),
                })
            } else {
                self.add(responder, condition, ends_at);
                continue;
            };
            results.push((responder, result));
        }
    }

    pub(super) fn end_all(&mut self, error: &RequestError, results: &mut Results) {
        results.extend(self.0.drain(..).map(|(responder, ..)| (responder, Err(error.clone()))));
    }
}
