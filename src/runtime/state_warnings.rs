//! Reports that the state of this node, or of another one, is not what the log prescribes.

use log::Level;

use crate::api::config::Config;
use crate::api::event::Event;
use crate::engine::{ComparisonResult, RepairStatus, StateReport};
use crate::threads::program_log::{self, Fields};
use crate::types::ids::Index;

const RESET: &str = "restart this node with an empty directory";
const CAUSES: &str = "Either `apply` is not deterministic, or a new version of the program gives an old \
     command another effect. Use no clock and no random number in `apply`, and visit a hash table or a \
     set only in sorted order. An own `digest` must cover values, and not the bytes of a file";

/// Logs each fault once.
pub(super) struct StateWarnings<'a> {
    node: &'a str,
    config: &'a Config,
    /// Skipped commands up to this number are accepted or were reported.
    skipped_until: u64,
    has_diverged: bool,
    repairs: u64,
    is_exempt: bool,
    /// The members that have differed in the last comparison.
    different: Vec<String>,
}

impl<'a> StateWarnings<'a> {
    pub(super) fn new(node: &'a str, config: &'a Config) -> StateWarnings<'a> {
        let skipped_until = config.settings().accept_skipped_until;
        StateWarnings {
            node,
            config,
            skipped_until,
            has_diverged: false,
            repairs: 0,
            is_exempt: false,
            different: Vec::new(),
        }
    }

    pub(super) fn report(
        &mut self,
        report: StateReport<'_>,
        comparison: Option<&ComparisonResult>,
    ) {
        let StateReport { skipped_until, repairs, .. } = report;
        if skipped_until > self.skipped_until {
            self.skipped_until = skipped_until;
            let text = format!(
                "not ready, because its state lacks commands that the program could not decode. If \
                 another node has applied them, {RESET}, and with a program that decodes them. If they are invalid, set \"accept_skipped_until\": \
                 {skipped_until} in the config"
            );
            self.log(Level::Warn, &text, None);
        }
        if let Some(result) = comparison.filter(|result| result.different != self.different) {
            self.different.clone_from(&result.different);
            if !result.different.is_empty() {
                let names = result.different.join(", ");
                let text = format!("the state of {names} differs from that of other members");
                self.log(Level::Warn, &text, Some(result.index));
            }
        }
        self.report_repairs(repairs);
    }

    fn report_repairs(&mut self, status: &RepairStatus) {
        let is_repaired = std::mem::replace(&mut self.repairs, status.count) != status.count;
        if let Some(last) = status.last.as_ref().filter(|_| is_repaired) {
            let old_state = match &last.kept_at {
                Some(path) => format!("The old state is a backup in {path}"),
                None => "The old state is lost, because the node has no data_dir".to_string(),
            };
            let text = format!("has replaced its state by that of {}. {old_state}", last.source);
            self.log(Level::Error, &text, Some(last.index));
        }
        let was_exempt = std::mem::replace(&mut self.is_exempt, status.exemption.is_some());
        if let Some(cause) = status.exemption.as_ref().filter(|_| !was_exempt) {
            let text = format!("keeps serving, and is unchecked until it restarts: {cause}");
            self.log(Level::Warn, &text, None);
        }
        let had_diverged = std::mem::replace(&mut self.has_diverged, status.diverged_at.is_some());
        if let Some(index) = status.diverged_at.filter(|_| !had_diverged) {
            let text = format!(
                "refuses commands and queries until a comparison finds it equal, because its state \
                 has differed again after a repair. {CAUSES}"
            );
            self.log(Level::Error, &text, Some(index));
            self.config.emit(&Event::Diverged { node: self.node.to_string(), index: index.0 });
        }
    }

    fn log(&self, level: Level, text: &str, index: Option<Index>) {
        let fields = Fields { index: index.map(|index| index.0), ..Fields::default() };
        program_log::write(level, self.node, format_args!("{text}"), fields);
    }
}
