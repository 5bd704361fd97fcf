//! Runs a reusable state machine next to that of the program.
//!
//! ```text
//!   snapshot   MARK | 8 length of the extension's state | its state | the program's state
//! ```

use std::any::{Any, TypeId, type_name};
use std::collections::BTreeMap;
use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use twox_hash::XxHash64;

use crate::api::entry::Entry;
use crate::api::error::BoxError;
use crate::api::replicated::{Replicated, Restorable};
use crate::api::state_machine::sealed::Internal;
use crate::api::state_machine::{CommandCheck, ReadResult, StateMachine, StateView};
use crate::api::status::Liveness;
use crate::api::watch::{Topic, Watch};
use crate::types::encoding::output::Output;
use crate::types::time_limit::TimeLimit;

/// The start of a snapshot that contains an extension. Neither JSON nor MessagePack starts like this.
const MARK: &[u8] = b"\xc1\xc1kontiki.combined.1";

/// A state machine that can share a cluster with another one. See [`Combined`].
pub trait Extension: Replicated + Default {
    /// The name of the extension. Each of its commands and queries must be a JSON object with only
    /// this key. An encoded command starts with `{"NAME":`, without spaces.
    const NAME: &'static str;
}

/// The state machine `M` of a program together with an extension `E`, such as
/// [`Shared`](crate::shared::Shared).
///
/// The extension receives the commands and queries with its name, and `M` all
/// others. A [`Client`](crate::Client) of either type works with the node.
///
/// Until its first command, the extension receives no ticks or liveness changes, and snapshots
/// contain only `M`. So a rolling upgrade can add it to a cluster, if the first command comes after
/// all nodes have it. The [restore of a cluster](StateMachine::on_cluster_restore) counts as a first
/// command.
///
/// `M` must not store its state itself. If its [`applied`](Replicated::applied) is not 0, the node
/// fails.
pub struct Combined<M, E> {
    main: M,
    /// `None` before its first command, or the restore of the cluster.
    extension: Option<E>,
    /// Answers the queries of the extension until then.
    initial: E,
}

impl<M: Replicated, E: Extension> Combined<M, E> {
    /// Adds the extension in its default state.
    pub fn new(main: M) -> Combined<M, E> {
        Combined { main, extension: None, initial: E::default() }
    }

    fn extension(&self) -> &E {
        self.extension.as_ref().unwrap_or(&self.initial)
    }

    fn active_parts(&mut self) -> impl Iterator<Item = &mut dyn StateMachine> {
        let extension = self.extension.as_mut().map(|it| it as &mut dyn StateMachine);
        [&mut self.main as &mut dyn StateMachine].into_iter().chain(extension)
    }

    fn is_for_extension(command: &[u8]) -> bool {
        let rest = command.strip_prefix(b"{\"").and_then(|it| it.strip_prefix(E::NAME.as_bytes()));
        rest.is_some_and(|rest| rest.starts_with(b"\":"))
    }

    fn receiver_of_command(&mut self, entry: &Entry) -> &mut dyn StateMachine {
        match Self::is_for_extension(entry.bytes()) {
            true => self.extension.get_or_insert_default(),
            false => &mut self.main,
        }
    }

    fn receiver_of_query(&self, query: &Value) -> &dyn StateMachine {
        let is_named =
            query.as_object().is_some_and(|it| it.len() == 1 && it.contains_key(E::NAME));
        if is_named { self.extension() } else { &self.main }
    }

    /// A restart would apply entries twice to a state that has stored them.
    fn check_storage(&self) -> Result<(), BoxError> {
        match Replicated::applied(&self.main) {
            0 => Ok(()),
            _ => Err(format!(
                "{} stores its state itself, so it cannot be combined with {}",
                type_name::<M>(),
                E::NAME
            )
            .into()),
        }
    }
}

#[deny(clippy::missing_trait_methods)]
impl<M: Replicated, E: Extension> StateMachine for Combined<M, E> {
    fn apply(&mut self, entry: &Entry) -> Value {
        self.receiver_of_command(entry).apply(entry)
    }

    fn apply_entry(&mut self, entry: &Entry, token: Internal) -> Result<Output, BoxError> {
        self.check_storage()?;
        self.receiver_of_command(entry).apply_entry(entry, token)
    }

    fn command_check(&self, token: Internal) -> Option<CommandCheck> {
        let (main, extension) =
            (self.main.command_check(token)?, self.initial.command_check(token)?);
        Some(Arc::new(move |bytes, is_exact| match Self::is_for_extension(bytes) {
            true => extension(bytes, is_exact),
            false => main(bytes, is_exact),
        }))
    }

    fn machine_type(&self, _: Internal) -> (TypeId, &'static str) {
        (TypeId::of::<Self>(), type_name::<Self>())
    }

    /// Neither part has its own storage (`check_storage`).
    fn applied(&self) -> u64 {
        0
    }

    fn end_batch(&mut self, index: u64) -> Result<(), BoxError> {
        self.active_parts().try_for_each(|part| part.end_batch(index))
    }

    fn persist(&mut self, _: u64) -> Result<bool, BoxError> {
        Ok(false)
    }

    fn parts(&self, _: Internal) -> Vec<&dyn Any> {
        vec![&self.main, self.extension()]
    }

    fn on_new_cluster(&mut self, token: Internal) {
        self.active_parts().for_each(|part| part.on_new_cluster(token));
    }

    fn set_program_version(&mut self, version: u32, token: Internal) {
        self.active_parts().for_each(|part| part.set_program_version(version, token));
    }

    fn may_have_storage(&self, token: Internal) -> bool {
        Restorable::may_have_storage(&self.main, token)
    }

    fn on_liveness_change(&mut self, member: &str, liveness: Liveness) {
        self.active_parts().for_each(|part| part.on_liveness_change(member, liveness));
    }

    fn on_member_tags(&mut self, member: &str, tags: &BTreeMap<String, String>) {
        self.active_parts().for_each(|part| part.on_member_tags(member, tags));
    }

    fn on_tick(&mut self, time: Duration, index: u64) {
        self.active_parts().for_each(|part| part.on_tick(time, index));
    }

    fn next_tick(&self) -> Option<Duration> {
        let extension = self.extension.as_ref().and_then(Replicated::next_tick);
        Replicated::next_tick(&self.main).into_iter().chain(extension).min()
    }

    fn on_cluster_restore(&mut self, unix_time: Duration) {
        // The extension may have been used in the lost part of the log.
        self.extension.get_or_insert_default();
        self.active_parts().for_each(|part| part.on_cluster_restore(unix_time));
    }

    fn on_program_version(&mut self, old: u32, new: u32) {
        self.active_parts().for_each(|part| part.on_program_version(old, new));
    }

    fn query(&self, query: &Value) -> Value {
        self.receiver_of_query(query).query(query)
    }

    fn read(&self, query: &Value, may_wait: bool, token: Internal) -> ReadResult {
        self.receiver_of_query(query).read(query, may_wait, token)
    }

    fn watch(&self, query: &Value) -> Result<Watch, BoxError> {
        self.receiver_of_query(query).watch(query)
    }

    fn take_changes(&mut self) -> Vec<Topic> {
        self.active_parts().flat_map(|part| part.take_changes()).collect()
    }

    fn digest(&self) -> Option<u64> {
        self.digest_within(TimeLimit::NONE).ok()?
    }

    fn digest_within(&self, limit: TimeLimit) -> Result<Option<u64>, BoxError> {
        let main = Replicated::digest_within(&self.main, limit)?;
        let Some((main, extension)) = main.zip(self.extension.as_ref()) else { return Ok(main) };
        let extension = Replicated::digest_within(extension, limit)?;
        Ok(extension.map(|digest| XxHash64::oneshot(main, &digest.to_le_bytes())))
    }

    fn take_doubt(&mut self, may_have_old_nodes: bool) -> Option<String> {
        Replicated::take_doubt(&mut self.main, may_have_old_nodes)
    }

    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        let mut snapshot = Vec::new();
        self.state_view()?(&mut snapshot)?;
        Ok(snapshot)
    }

    fn state_view(&self) -> Result<StateView, BoxError> {
        self.check_storage()?;
        let main = Restorable::state_view(&self.main)?;
        let Some(extension) = &self.extension else { return Ok(main) };
        let extension = Restorable::state_view(extension)?;
        Ok(Box::new(move |out| {
            let mut state = Vec::new();
            extension(&mut state)?;
            for part in [MARK, &(state.len() as u64).to_le_bytes(), &state] {
                out.write_all(part)?;
            }
            main(out)
        }))
    }

    fn restore(&mut self, mut snapshot: &[u8]) -> Result<(), BoxError> {
        self.restore_from(&mut snapshot)
    }

    fn restore_from(&mut self, snapshot: &mut dyn Read) -> Result<(), BoxError> {
        let mut start = Vec::new();
        snapshot.take(MARK.len() as u64).read_to_end(&mut start)?;
        self.extension = None;
        if start == MARK {
            start.clear();
            let (mut length, mut state) = ([0; 8], Vec::new());
            snapshot.read_exact(&mut length)?;
            snapshot.take(u64::from_le_bytes(length)).read_to_end(&mut state)?;
            self.extension.insert(E::default()).restore(&state)?;
        }
        self.main.restore_from(&mut start.chain(snapshot))
    }
}
