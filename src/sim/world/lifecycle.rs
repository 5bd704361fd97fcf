//! Starts, stops and crashes the simulated nodes.

use std::sync::Arc;

use crate::api::error::RequestError;
use crate::api::state_machine::StateMachine;
use crate::cluster::BacklogLimit;
use crate::cluster::ClusterConfig;
use crate::engine::{Applier, Engine, EngineConfig, EngineOutput, PendingSnapshot, Persistence};
use crate::raft::{PersistedState, RaftConfig};
use crate::rsm::{ReplicatedState, initial_digest};
use crate::types::ids::NodeInstance;
use crate::types::snapshot::Snapshot;

use super::super::apply_checker::{MachineErrors, RecordingStateMachine};
use super::super::clock::Clock;
use super::super::disk::SimDisk;
use super::super::node::{RunningNode, SimApplyThread};
use super::super::report::Violation;
use super::super::scenario::{Load, SimMachineFactory};
use super::{SimWorld, StepResult, members, versions};

impl SimWorld {
    /// Starts a node with the state on its disk or in its memory. Returns false if it cannot start.
    pub(crate) fn start(&mut self, node_index: usize) -> Result<bool, Box<Violation>> {
        assert!(
            self.nodes[node_index].running.is_none(),
            "{} is running",
            self.nodes[node_index].name
        );
        self.stepping_node = Some(node_index);
        let (boot_id, seed) = self.new_boot();
        let Some(saved) = self.recover(node_index)? else { return Ok(false) };
        let config_has_spares = self.newest_config_has_spares || members::has_grown(self);
        let node = &mut self.nodes[node_index];
        node.config_has_spares = config_has_spares;
        node.starts += 1;
        self.env.versions.started[node_index] = self.env.versions.installed[node_index];
        if !node.keeps_config {
            node.config_sites.clone_from(&self.env.sites);
        }
        let node_id = node.node_id;
        let last = saved.log.last_index();
        let instance = NodeInstance { node_id, boot_id };
        let clock = Clock::starting(self.now, node.clock_rate);
        let errors = MachineErrors::default();
        let machine = self
            .make
            .as_ref()
            .map(|make| self.recording_state_machine(node_index, make, errors.clone()));
        let limits = self.scenario.reply_limits();
        let name = &self.nodes[node_index].name;
        // The snapshots of the caller's state machine may differ between equal states.
        let is_compared = last.0 == 0 && matches!(self.scenario.load, Load::Cells);
        let initial_state = machine.as_deref().filter(|_| is_compared).and_then(initial_digest);
        let mut rsm =
            ReplicatedState::new(name, instance, machine, Vec::new()).with_limits(&limits);
        match self.disks[&node_id].is_foreign_state(&saved, rsm.machine.contains()) {
            Ok(true) => rsm.machine.mark_foreign(),
            Ok(false) => {}
            Err(error) => {
                self.trace_node(node_index, || format!("cannot start: {error}"));
                self.disk(node_index).stop();
                return Ok(false);
            }
        }
        let (applier, apply_thread) = match self.make.is_some() {
            true => (Applier::elsewhere(&rsm), Some(SimApplyThread { rsm, job: None, errors })),
            false => (Applier::here(rsm), None),
        };
        let mut config = self.engine_config(node_index);
        config.cluster.initial_state = initial_state;
        #[cfg(test)]
        let config = (self.env.adjust_config)(config, self.scenario.seed, boot_id.0);
        let now = clock.shows(self.now);
        let mut engine = Engine::new(config, saved, boot_id, seed, applier, now);
        let interrupted_snapshot = self.disks[&node_id].incoming();
        if let Some((id, stored)) = interrupted_snapshot {
            engine.resume_snapshot(id, stored);
        }
        engine.set_trace_level(self.trace.level());
        self.nodes[node_index].running =
            Some(RunningNode::new(engine, apply_thread, clock, interrupted_snapshot, self.now));
        self.env.trace.mark([self.now, 1, node_index as u64, last.0]);
        self.trace_node(node_index, || format!("started; last_index={last}"));
        Ok(true)
    }

    /// Starts all nodes.
    pub(crate) fn start_all(&mut self) -> StepResult {
        (0..self.nodes.len()).try_for_each(|node_index| self.start(node_index).map(|_| ()))
    }

    fn recording_state_machine(
        &self,
        node_index: usize,
        make: &SimMachineFactory,
        errors: MachineErrors,
    ) -> Box<dyn StateMachine> {
        let node = self.nodes[node_index].name.clone();
        let apply_history = self.apply_history.clone().unwrap_or_default();
        let storage = Arc::clone(&self.nodes[node_index].machine_storage);
        let stores_index = self.scenario.persistent_machines;
        let storage = (stores_index || self.scenario.has_external_states()).then_some(storage);
        let machine = make(&node);
        let recording = RecordingStateMachine {
            machine,
            apply_history,
            node,
            last: 0,
            has_initial_data: self.scenario.has_initial_data(node_index),
            has_digest: self.scenario.has_exact_digests(),
            flaws: Arc::clone(&self.nodes[node_index].flaws),
            storage,
            stores_index,
            errors,
        };
        Box::new(recording.open())
    }

    fn engine_config(&self, node_index: usize) -> EngineConfig {
        // When a cluster has grown, each node receives the new config file at its next start.
        let node = &self.nodes[node_index];
        let others = self.scenario.peers_in_config(node_index, node.config_has_spares);
        let others = others.filter(|_| node.only_peer.is_none()).chain(node.only_peer);
        let others =
            others.map(|other| self.peer_config(other, node.config_sites[other])).collect();
        let own = self.peer_config(node_index, self.sites[node_index]);
        let mut defaults = EngineConfig::in_memory(own, others);
        defaults.cluster.versions.program = self.versions.started[node_index];
        let max_feature_level = self.scenario.first_level_limit().filter(|_| node.starts == 1);
        let unapplied = BacklogLimit {
            // At the end of the run, every node receives a request at the same time. All of them
            // must be answered quickly.
            entries: self.scenario.unapplied.entries.max(self.scenario.size() as u64),
            ..self.scenario.unapplied
        };
        let has_workers = self.scenario.workers > 0;
        let tag = has_workers.then(|| ("start".to_string(), node.starts.to_string()));
        EngineConfig {
            cluster: ClusterConfig {
                bootstrap_by_majority: members::can_bootstrap_by_majority(self, node_index),
                unapplied,
                has_machine: self.make.is_some(),
                sees_closed_ports: self.closed_port_permille != (0, 0),
                unix_start_us: Some(1_800_000_000_000_000),
                max_feature_level,
                priority: node.priority,
                tags: tag.into_iter().collect(),
                is_worker: self.scenario.workers().contains(&node_index),
                answers_strangers: has_workers || self.scenario.sealed || self.scenario.loopback,
                accepts_joins: has_workers,
                remove_after_us: self.scenario.remove_after_us(),
                raft: RaftConfig {
                    tail_entries: self.scenario.snapshot_every / 2,
                    snapshot_bytes_per_second: self.scenario.snapshot_bytes_per_second,
                    ..defaults.cluster.raft
                },
                ..defaults.cluster
            },
            request_timeout_us: self.scenario.request_timeout_us,
            snapshot_every: self.scenario.snapshot_every,
            snapshot_pause_us: self.scenario.snapshot_pause_us,
            tick_us: self.scenario.tick_us,
            comparison_delay_us: Some(self.scenario.comparison_delay_us()),
            snapshot_part_bytes: 1_000,
            log_memory_bytes: self.scenario.log_memory_bytes(),
            has_long_log: self.scenario.free_disk_bytes().is_some(),
            persistence: if self.scenario.disks { Persistence::Disk } else { Persistence::Memory },
            secrets: self.scenario.secrets(self.nodes[node_index].starts),
            ..defaults
        }
    }

    /// Stops a node in the same way as `RaftNode::stop`. A leader first transfers its leadership,
    /// and stops in a later step.
    pub(crate) fn resign(&mut self, node_index: usize) -> StepResult {
        let now = self.now;
        let Some(running) = &mut self.nodes[node_index].running else { return Ok(()) };
        if !running.engine.resign(running.clock.shows(now)) {
            return self.stop(node_index);
        }
        // A real node sends the resulting messages in the same step.
        running.next_step_at = running.paused_until.max(now + 1);
        self.trace_node(node_index, || "transfers its leadership before it stops".to_string());
        Ok(())
    }

    /// Stops a node cleanly, without a leadership transfer. The node keeps its state.
    pub(crate) fn stop(&mut self, node_index: usize) -> StepResult {
        self.stop_with(node_index, &RequestError::Stopped)
    }

    /// Like `stop`, but answers the pending requests with `reason`.
    fn stop_with(&mut self, node_index: usize, reason: &RequestError) -> StepResult {
        let Some(mut running) = self.nodes[node_index].running.take() else { return Ok(()) };
        self.env.trace.mark([self.now, 2, node_index as u64, 0]);
        self.trace_node(node_index, || "stopped".to_string());
        let is_clean = *reason == RequestError::Stopped && running.engine.failure().is_none();
        let snapshot =
            is_clean.then(|| self.write_last_snapshot(node_index, &mut running)).flatten();
        if self.scenario.disks && snapshot.is_some() {
            running.pending_snapshot.clone_from(&snapshot);
        }
        self.finish_writes(node_index, &running);
        let saved = self.stop_engine(node_index, running, reason)?;
        if !self.scenario.disks {
            let snapshot = snapshot.or(saved.snapshot);
            self.nodes[node_index].memory = Some(PersistedState { snapshot, ..saved });
        }
        Ok(())
    }

    /// Writes the snapshot of a node that stops, if it needs one and there is no error.
    fn write_last_snapshot(
        &mut self,
        node_index: usize,
        running: &mut RunningNode,
    ) -> Option<Snapshot> {
        let rsm = &mut running.apply_thread.as_mut()?.rsm;
        let pending = PendingSnapshot::new(rsm, running.engine.last_snapshot(rsm)?).ok()?;
        match self.scenario.disks {
            true => self.disk(node_index).write_snapshot(pending).ok(),
            false => pending.write(|_| Ok(Vec::new()), || false).ok(),
        }
    }

    /// Stops a node that has failed because of an injected fault, as a real node does. After any
    /// other failure, the node stays as it is, so that the run ends with a violation.
    pub(super) fn stop_if_failed(&mut self, node_index: usize) -> StepResult {
        let Some(running) = self.running(node_index) else { return Ok(()) };
        let is_too_old = versions::is_too_old(running.engine.cluster());
        let Some(reason) = running.engine.failure() else { return Ok(()) };
        // A state machine can report an error of the disk in its own words.
        let has_failed_reads = self.disks[&self.nodes[node_index].node_id].has_failed_reads();
        let cannot_restore = reason.contains(MachineErrors::TEXT)
            || has_failed_reads && running.engine.fatal_error().is_some();
        if !is_too_old && !cannot_restore {
            return Ok(());
        }
        self.trace_node(node_index, || format!("failed: {reason}"));
        self.stop_with(node_index, &RequestError::Failed { reason })?;
        if !is_too_old {
            // This can happen after the faults have ended, when the nemesis starts no more nodes.
            self.start(node_index)?;
        } else if self.rng.permille(500) {
            // The operator does not always install the newest version before the next start.
            self.versions.installed[node_index] = self.versions.newest;
        }
        Ok(())
    }

    /// Stops the engine of a node, which answers all pending requests with `reason`. Returns the
    /// state of the node.
    pub(super) fn stop_engine(
        &mut self,
        node_index: usize,
        mut running: RunningNode,
        reason: &RequestError,
    ) -> Result<PersistedState, Box<Violation>> {
        for ticket in running.queued_requests() {
            self.on_answer(node_index, ticket, Err(reason.clone()))?;
        }
        let mut output = EngineOutput::default();
        running.engine.stop(reason, &mut output);
        for (ticket, answer) in output.results {
            self.on_answer(node_index, ticket, answer)?;
        }
        self.stop_server(node_index)?;
        Ok(running.engine.into_saved())
    }

    /// Crashes a node. Its pending writes are completed only up to a random point.
    pub(crate) fn crash(&mut self, node_index: usize) {
        let Some(running) = self.nodes[node_index].running.take() else { return };
        let pending_writes = running.pending_writes.len();
        self.crash_disk(node_index, &running);
        self.servers.remove(&node_index);
        self.env.trace.mark([self.now, 3, node_index as u64, pending_writes as u64]);
        let unanswered = self.clients.on_crash(node_index);
        let requests = unanswered.len();
        self.trace_node(node_index, || {
            format!("crashed; pending writes: {pending_writes}, unanswered requests: {requests}")
        });
        for request in unanswered {
            request.client.into_iter().for_each(|client| self.schedule_client(client));
        }
    }

    /// Deletes the disk or memory of a stopped node.
    pub(crate) fn lose_log(&mut self, node_index: usize) {
        assert!(
            self.nodes[node_index].running.is_none(),
            "{} is running",
            self.nodes[node_index].name
        );
        let node_id = self.new_log();
        self.env.lost_logs.insert(self.nodes[node_index].node_id);
        self.nodes[node_index].node_id = node_id;
        self.nodes[node_index].memory = None;
        self.disks.insert(node_id, SimDisk::new());
        self.trace_node(node_index, || "lost its log".to_string());
    }

    /// Restarts a node with an empty log, because its log is obsolete. A real node does the same.
    pub(in crate::sim) fn replace_log(&mut self, node_index: usize) -> StepResult {
        self.stop(node_index)?;
        self.lose_log(node_index);
        // `start` returns false only if the disk is full, but the new disk is empty.
        self.start(node_index).map(|_| ())
    }
}
