//! The conditions for which simulated clients wait (`Client::wait_until`).

use std::any::Any;

use crate::api::request::StateReader;
use crate::api::state_machine::StateMachine;
use crate::sim::checker::{Property, PropertyResult, ensure};

use super::apply_checker::RecordingStateMachine;
use super::node::RunningNode;

/// A condition is answered if it is met, and only then.
pub(crate) const CONDITIONS_ARE_ANSWERED: Property = Property {
    name: "Conditions Are Answered",
    source: "design goal: `Client::wait_until` checks its condition after each change of the state",
};

/// The condition that the state machine has received the entry with this index, or a later one.
pub(crate) struct HasApplied(pub(crate) u64);

impl StateReader for HasApplied {
    fn read(&self, state_machine: &dyn StateMachine) -> bool {
        let state_machine: &dyn Any = state_machine;
        state_machine.downcast_ref::<RecordingStateMachine>().is_some_and(|it| it.last >= self.0)
    }

    fn is_abandoned(&self) -> bool {
        false
    }
}

/// Checks after a step that an idle state machine meets none of the pending conditions.
pub(super) fn check_pending(
    node: &RunningNode,
    mut pending: impl Iterator<Item = HasApplied>,
) -> PropertyResult {
    let Some(thread) = node.apply_thread.as_ref().filter(|it| it.job.is_none()) else {
        return Ok(());
    };
    // A node answers nothing while it waits for its first entry, for a snapshot, or for the entries
    // that its state machine had applied before the start. Nor does it if its state may be wrong.
    let applied = node.engine.applied();
    if applied.0 == 0
        || node.engine.holds_requests()
        || applied < node.engine.cluster().raft().log().base_index()
        || applied < thread.rsm.machine.contains()
    {
        return Ok(());
    }
    let at = thread.rsm.applied_entry();
    let met = pending.find(|condition| thread.rsm.machine.read(condition, at).is_some());
    ensure(&CONDITIONS_ARE_ANSWERED, met.is_none(), || {
        let index = met.map_or(0, |condition| condition.0);
        format!("has applied entry {applied}, but a client still waits for entry {index}")
    })
}
