//! Checks that the commands of a node or a remote client are applied in the order of their calls.

use std::collections::BTreeMap;

use crate::api::entry::Entry;
use crate::sim::checker::{Property, PropertyResult, ensure};

/// While a node runs, its commands are applied in the order of their calls, or never. A query with
/// `after_commands` reflects those before it that have received a reply.
pub(crate) const CALL_ORDER: Property =
    Property { name: "Order Of Calls", source: "design goal: one node's commands stay in order" };

/// A node and the number of its start, or a remote client and the number of its process and lane.
pub(super) type NodeRun = (usize, u64);

/// A command without a request id, or a query that waits for such commands.
struct OrderedRequest {
    run: NodeRun,
    /// The text of a command, or `None` for a query.
    command: Option<String>,
    /// The index in its reply.
    index: Option<u64>,
}

/// The requests whose order is guaranteed, by ticket. Tickets increase with each call.
#[derive(Default)]
pub(super) struct CallOrder(BTreeMap<u64, OrderedRequest>);

impl CallOrder {
    pub(super) fn on_sent(&mut self, ticket: u64, run: NodeRun, command: Option<String>) {
        self.0.insert(ticket, OrderedRequest { run, command, index: None });
    }

    pub(super) fn on_reply(&mut self, ticket: u64, index: u64) {
        self.0.entry(ticket).and_modify(|request| request.index = Some(index));
    }

    /// `applied` shows the place of commands without a reply. It must contain only commands whose
    /// text was sent once.
    pub(super) fn check<'a>(&self, applied: impl Iterator<Item = &'a Entry>) -> PropertyResult {
        let applied: BTreeMap<&str, u64> = applied.map(|it| (it.json(), it.index)).collect();
        // For each run, the index and the ticket of the last command.
        let (mut last_applied, mut last_replied) = (BTreeMap::new(), BTreeMap::new());
        for (ticket, OrderedRequest { run, command, index: replied }) in &self.0 {
            let Some(index) = replied.or_else(|| applied.get(command.as_deref()?).copied()) else {
                continue;
            };
            let earlier = match command {
                Some(_) => last_applied.insert(run, (index, ticket)),
                None => last_replied.get(run).copied(),
            };
            if command.is_some() && replied.is_some() {
                last_replied.insert(run, (index, ticket));
            }
            let Some((earlier_index, earlier)) = earlier else { continue };
            ensure(&CALL_ORDER, earlier_index <= index, || {
                format!("request {ticket} has index {index}, but {earlier} has {earlier_index}")
            })?;
        }
        Ok(())
    }
}
