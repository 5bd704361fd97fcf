//! Reports that the state of this node, or of another one, is not what the log prescribes.

use log::Level;

use crate::api::config::Config;
use crate::api::event::Event;
use crate::engine::{ComparisonResult, StateFaults};
use crate::threads::program_log::{self, Fields};
use crate::types::ids::Index;

const RESET: &str = "restart this node with an empty directory";
const CAUSES: &str = "Either `apply` is not deterministic, or equal states have different \
     snapshots: they may list a hash table, or come from different programs with the same \
     `program_version`. Visit a hash table or a set only in sorted order, in commands and in \
     snapshots, or implement `digest`";

/// Logs each fault once.
pub(super) struct StateWarnings<'a> {
    node: &'a str,
    config: &'a Config,
    /// Skipped commands up to this number are accepted or were reported.
    skipped_until: u64,
    has_diverged: bool,
    /// The members that have differed in the last comparison.
    different: Vec<String>,
}

impl<'a> StateWarnings<'a> {
    pub(super) fn new(node: &'a str, config: &'a Config) -> StateWarnings<'a> {
        let skipped_until = config.settings().accept_skipped_until;
        StateWarnings { node, config, skipped_until, has_diverged: false, different: Vec::new() }
    }

    pub(super) fn report(&mut self, faults: StateFaults, comparison: Option<&ComparisonResult>) {
        let StateFaults { skipped_until, diverged_at } = faults;
        if skipped_until > self.skipped_until {
            self.skipped_until = skipped_until;
            let text = format!(
                "not ready, because its state lacks commands that the program could not decode. If \
                 another node has applied them, {RESET}, and with a program that decodes them. If they are invalid, set \"accept_skipped_until\": \
                 {skipped_until} in the config"
            );
            self.log(Level::Warn, &text, None);
        }
        let had_diverged = std::mem::replace(&mut self.has_diverged, diverged_at.is_some());
        if let Some(index) = diverged_at.filter(|_| !had_diverged) {
            let text = format!(
                "refuses commands and queries, because its state differs from that of other \
                 voters. If a majority of the voters is ready, {RESET}. Otherwise choose the state \
                 to keep, and restore the cluster from that node. {CAUSES}"
            );
            self.log(Level::Error, &text, Some(index));
            self.config.emit(&Event::Diverged { node: self.node.to_string(), index: index.0 });
        }
        if let Some(result) = comparison.filter(|result| result.different != self.different) {
            self.different.clone_from(&result.different);
            let names = result.different.join(", ");
            let text = match (&result.different[..], &result.equal[..]) {
                ([], _) => return,
                (_, []) => format!(
                    "the states of {names} differ, and no state has a majority of the voters"
                ),
                _ => format!("the state of {names} differs from that of the majority"),
            };
            self.log(Level::Error, &format!("{text}. {CAUSES}"), Some(result.index));
        }
    }

    fn log(&self, level: Level, text: &str, index: Option<Index>) {
        let fields = Fields { index: index.map(|index| index.0), ..Fields::default() };
        program_log::write(level, self.node, format_args!("{text}"), fields);
    }
}
