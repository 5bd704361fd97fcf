//! Creates the state machines of the nodes.

use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use log::Level;
use parking_lot::Mutex;

use crate::api::error::BoxError;
use crate::api::state_machine::StateMachine;
use crate::api::state_machine::sealed::{Internal, IntoStateMachine};
use crate::threads::program_log::{self, Fields};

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

    /// Creates the state machine of a node, which applies the log from the beginning.
    ///
    /// The program may store the state outside of the state machine, for example in an `Arc`. After
    /// a restart, this state still contains the entries of the previous run, and they would be
    /// applied twice. This function therefore restores the initial state, unless the state machine
    /// reports which entries it contains (`applied`).
    pub(super) fn create(&self, name: &str) -> Result<Box<dyn StateMachine>, BoxError> {
        let mut state_machine = (self.create)(name)?;
        let (id, type_name) = state_machine.machine_type(Internal(()));
        let parts = state_machine.parts(Internal(())).into_iter().map(Any::type_id);
        self.machine_types
            .lock()
            .insert(name.to_string(), (parts.chain([id]).collect(), type_name));
        if state_machine.applied() > 0 {
            return Ok(state_machine);
        }
        // A state machine without snapshots can panic here.
        let snapshot = catch_unwind(AssertUnwindSafe(|| state_machine.snapshot()));
        let snapshot = snapshot.unwrap_or_else(|_| Err("StateMachine::snapshot panicked".into()));
        let warn = |text: &str| {
            program_log::write(Level::Warn, name, format_args!("{text}"), Fields::default());
        };
        // Otherwise this would show only at the first regular snapshot, after thousands of entries.
        if let Err(error) = &snapshot {
            warn(&format!(
                "the initial state cannot be saved, so snapshots may fail, too: {error}"
            ));
        }
        let state = snapshot.ok();
        let mut initial_states = self.initial_states.lock();
        match initial_states.get(name) {
            None => drop(initial_states.insert(name.to_string(), state)),
            Some(None) => warn(
                "the initial state cannot be restored, because its snapshot has failed. If the \
                 function of Config::state_machine returns the state of the previous run, all \
                 entries are applied to it a second time",
            ),
            Some(Some(initial_state)) if state.as_ref() != Some(initial_state) => {
                state_machine.restore(initial_state)?;
            }
            Some(Some(_)) => {}
        }
        Ok(state_machine)
    }
}
