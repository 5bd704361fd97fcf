//! Creates the state machines of the nodes.

use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::api::error::BoxError;
use crate::api::state_machine::StateMachine;
use crate::api::state_machine::sealed::{Internal, IntoStateMachine};

type CreateStateMachine = dyn Fn(&str) -> Result<Box<dyn StateMachine>, BoxError> + Send + Sync;

/// The types of a state machine and of its parts, and the name of its type.
type MachineType = (Vec<TypeId>, &'static str);

/// The function that creates state machines.
#[derive(Clone)]
pub(super) struct StateMachineFactory {
    create: Arc<CreateStateMachine>,
    /// The type of the last state machine of each node.
    machine_types: Arc<Mutex<BTreeMap<String, MachineType>>>,
    /// The initial state of each node, by name: a snapshot of the first state machine that was
    /// created for the node. `None` if this snapshot has failed.
    initial_states: Arc<Mutex<BTreeMap<String, Option<Vec<u8>>>>>,
}

impl StateMachineFactory {
    pub(super) fn new<M: IntoStateMachine>(
        factory: impl Fn(&str) -> M + Send + Sync + 'static,
    ) -> StateMachineFactory {
        StateMachineFactory {
            create: Arc::new(move |name| factory(name).into_machine()),
            machine_types: Arc::default(),
            initial_states: Arc::default(),
        }
    }

    /// Returns the name of the type of this node's state machine if it is not `M`.
    pub(super) fn other_type<M: StateMachine>(&self, node: &str) -> Option<&'static str> {
        let types = self.machine_types.lock();
        types.get(node).filter(|(ids, _)| !ids.contains(&TypeId::of::<M>())).map(|(_, name)| *name)
    }

    /// Creates the state machine of a node.
    ///
    /// The program may store the state outside of the state machine, for example in an `Arc`. This
    /// state can outlive a log in memory, together with its snapshots. For such a log, this function
    /// therefore restores the initial state, unless the state machine reports which entries it
    /// contains (`applied`).
    pub(super) fn create(
        &self,
        name: &str,
        has_disk: bool,
    ) -> Result<Box<dyn StateMachine>, BoxError> {
        let mut state_machine = (self.create)(name)?;
        let (id, type_name) = state_machine.machine_type(Internal(()));
        let parts = state_machine.parts(Internal(())).into_iter().map(Any::type_id);
        self.machine_types
            .lock()
            .insert(name.to_string(), (parts.chain([id]).collect(), type_name));
        if has_disk || state_machine.applied() > 0 {
            return Ok(state_machine);
        }
        // The first snapshot of the node reports an error.
        let state = state_machine.snapshot().ok();
        let mut initial_states = self.initial_states.lock();
        let initial_state = initial_states.entry(name.to_string()).or_insert_with(|| state.clone());
        if let Some(initial_state) = initial_state.as_ref().filter(|it| Some(*it) != state.as_ref())
        {
            state_machine.restore(initial_state)?;
        }
        Ok(state_machine)
    }
}
