//! The configurations in the log.

use std::collections::VecDeque;

use crate::types::conf_state::ConfState;
use crate::types::ids::Index;
use crate::types::membership::Membership;
use crate::types::snapshot::Snapshot;

use super::log::Log;

/// The configurations in the log. The latest one is in force (Raft §6).
#[derive(Clone, Debug, Default)]
#[cfg_attr(test, derive(Hash))]
pub struct ConfHistory {
    history: VecDeque<(Index, ConfState)>,
}

impl ConfHistory {
    /// Returns the configuration in the snapshot, and all later ones in the log.
    pub fn of(snapshot: Option<&Snapshot>, log: &Log) -> ConfHistory {
        let mut configurations = ConfHistory::default();
        let mut covered = Index(0);
        if let Some(snapshot) = snapshot {
            configurations.push(snapshot.members_index, snapshot.conf_state());
            covered = snapshot.id.index;
        }
        for (index, entry) in log.internal_entries(covered, log.last_index()) {
            if let Some(conf) = entry.conf_state() {
                configurations.push(index, conf);
            }
        }
        configurations
    }

    /// Returns the configuration that is in force at `index`, and the index of its entry.
    pub fn at(&self, index: Index) -> Option<&(Index, ConfState)> {
        self.history.iter().rev().find(|(since, _)| *since <= index)
    }

    /// Returns the configuration before the latest one, unless a snapshot covers the latest one.
    pub fn before_current(&self) -> Option<&ConfState> {
        self.history.iter().rev().nth(1).map(|(_, conf)| conf)
    }

    /// Returns the latest configuration. It is in force as soon as it is in the log, committed or
    /// not.
    pub fn current(&self) -> Option<&ConfState> {
        self.history.back().map(|(_, conf)| conf)
    }

    /// Returns the index of the oldest configuration that is still needed.
    pub fn first_index(&self) -> Index {
        self.history.front().map_or(Index(0), |(index, _)| *index)
    }

    /// Returns the index of the latest configuration.
    pub fn current_index(&self) -> Index {
        self.history.back().map_or(Index(0), |(index, _)| *index)
    }

    /// Adds a configuration that was appended to the log.
    pub fn push(&mut self, index: Index, conf: ConfState) {
        assert!(
            index > self.current_index(),
            "a configuration at {index} after one at {}",
            self.current_index()
        );
        self.history.push_back((index, conf));
    }

    /// Removes the configurations from `from` on, after a truncation. Returns whether there were
    /// any.
    pub fn truncate_from(&mut self, from: Index) -> bool {
        let before = self.history.len();
        self.history.retain(|(index, _)| *index < from);
        self.history.len() != before
    }

    /// Removes the configurations that were no longer in force at `index`, where a snapshot ends.
    pub fn covered(&mut self, index: Index) {
        while self.history.get(1).is_some_and(|(since, _)| *since <= index) {
            self.history.pop_front();
        }
    }
}

/// Returns the content of the configuration at `index`, which the `ConfHistory` must list.
pub fn members_at<'a>(
    snapshot: Option<&'a Snapshot>,
    log: &'a Log,
    index: Index,
) -> &'a Membership {
    match snapshot {
        Some(snapshot) if snapshot.members_index == index => &snapshot.members,
        _ => {
            let members = log.entry(index).and_then(|entry| entry.payload.as_internal()?.members());
            members.expect("the log contains each configuration")
        }
    }
}
