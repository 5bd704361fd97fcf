//! A step of a node. Executes the output of the engine like the event loop of a real node, and
//! checks all properties.

use crate::cluster::diagnostics::trace::TraceEvent;
use crate::cluster::wire::codec::decode_message;
use crate::cluster::wire::message::Envelope;
use crate::engine::{EngineOutput, read_chunk};
use crate::sim::checker::{check_engine_bounds, ensure};
use crate::sim::scenario::Load;
use crate::threads::program_log::Fields;
use crate::transport::crypto::DatagramSealer;
use crate::transport::datagram_batch::DatagramBatch;
use crate::transport::frame;
use crate::transport::testing::{datagrams, whole_message};

use super::super::conditions;
use super::super::node::DIVERGED_NODES_REFUSE;
use super::super::scenario::site_of;
use super::{NodeWork, SimWorld, StepResult, WorldEvent};

/// Maximum time until the step after one that has held commands, in microseconds.
const HOLD_US: u64 = 1_000;

impl SimWorld {
    /// Executes a step of a node, including all its effects.
    pub(super) fn run_step(&mut self, node_index: usize) -> StepResult {
        self.steps += 1;
        self.stepping_node = Some(node_index);
        let now = self.now;
        let mut output = std::mem::take(&mut self.output);
        let holds = self.scenario.holds_commands() && self.rng.permille(300);
        let Some(running) = self.nodes[node_index].running.as_mut() else { return Ok(()) };
        running.engine.hold_commands(holds);
        let had_diverged = running.has_diverged();
        let time = running.process_inputs(now);
        running.engine.flush(&mut output, time);
        let must_refuse = had_diverged && running.has_diverged();
        let reply = output.results.iter().find(|(_, result)| must_refuse && result.is_ok());
        let refusal_result =
            ensure(&DIVERGED_NODES_REFUSE, reply.is_none(), || format!("{reply:?}"));
        self.verify(Some(node_index), refusal_result)?;
        let overload_us = match self.nodes[node_index].max_overload_us {
            0 => 0,
            max_us => self.rng.between(0, max_us),
        };
        let pause_us = self.rng.micros(self.faults.max_pause) + overload_us;
        let Some(running) = self.nodes[node_index].running.as_mut() else { return Ok(()) };
        running.schedule_step(now, pause_us);
        if holds {
            running.next_step_at =
                running.next_step_at.min(running.paused_until.max(now + HOLD_US));
        }
        #[cfg(test)]
        self.inject_bugs(node_index, &mut output);
        self.check(node_index)?;
        let result = self.execute_output(node_index, &mut output);
        self.output = output;
        result?;
        if let Some(running) = self.running(node_index) {
            let result = conditions::check_pending(running, self.clients.conditions(node_index));
            self.verify(Some(node_index), result)?;
        }
        if self.running(node_index).is_some_and(|running| running.engine.may_stop(time)) {
            return self.stop(node_index);
        }
        if self.cluster(node_index).is_some_and(|cluster| cluster.obsolete_log().is_some()) {
            return self.replace_log(node_index);
        }
        self.restore_old_disk(node_index);
        self.stop_if_failed(node_index)
    }

    pub(super) fn check(&mut self, node_index: usize) -> StepResult {
        let raft_result = self.check_state(node_index, self.scenario.disks);
        let Some(running) = &self.nodes[node_index].running else { return Ok(()) };
        let bounds_result = check_engine_bounds(&running.engine);
        let contact_result = running.check_contact(self.now);
        let sleep_result = running.check_sleep();
        let comparison_result = running.check_comparison(matches!(self.scenario.load, Load::Cells));
        self.verify(Some(node_index), raft_result)?;
        self.verify(Some(node_index), bounds_result)?;
        self.verify(Some(node_index), contact_result)?;
        self.verify(Some(node_index), sleep_result)?;
        if self.nodes.iter().all(|node| !node.flaws.lock().was_damaged) {
            self.verify(Some(node_index), running.check_no_refusal())?;
            if self.nodes.iter().all(|node| !node.flaws.lock().may_cause_repairs()) {
                self.verify(Some(node_index), comparison_result)?;
            }
        }
        let versions_result = self.check_versions(node_index);
        self.verify(Some(node_index), versions_result)?;
        if let Some(apply_history) = &self.apply_history {
            let mut apply_history = apply_history.lock();
            apply_history.committed(self.history.committed_entries(), self.scenario.session_span);
            let result = apply_history.take_result();
            drop(apply_history);
            self.verify(Some(node_index), result)?;
        }
        Ok(())
    }

    /// Executes the output of the engine in the same order as a real node: sends the datagrams,
    /// starts the writes, the snapshot work and the job of the state machine, and answers requests.
    /// If the node crashes in this step, it does so after a random number of datagrams and writes.
    fn execute_output(&mut self, node_index: usize, output: &mut EngineOutput<u64>) -> StepResult {
        self.trace_engine_events(node_index, output);
        let crashes = self.running(node_index).is_some_and(|running| running.crashes_next);
        let sent = output.datagrams.iter().map(DatagramBatch::len).sum::<usize>();
        let outputs = sent + output.writes.len();
        let completed =
            if crashes { self.rng.between(0, outputs as u64) as usize } else { outputs };
        for (address, bytes) in datagrams(&output.datagrams).take(completed) {
            self.check_datagram(node_index, bytes)?;
            let site = site_of(address);
            let Some(to) = self.node_at(site) else { continue };
            let (now, link) = (self.now, (node_index * 16 + to) as u64);
            self.trace.mark([now, 5, link, crc32fast::hash(bytes).into()]);
            self.reject((node_index, to), address, bytes);
            for arrival in self.env.network.send(now, (node_index, to), bytes, &self.env.faults) {
                let event = WorldEvent::DatagramArrived {
                    from: node_index,
                    to: site,
                    bytes: arrival.bytes,
                };
                self.schedule(arrival.at, event);
            }
        }
        output.lookups.drain(..).for_each(|name| self.start_lookup(node_index, &name));
        let writes = completed.saturating_sub(sent);
        for record in output.writes.drain(..).take(writes) {
            let due = self.now + self.rng.micros(self.faults.max_write);
            let Some(running) = &mut self.nodes[node_index].running else { break };
            // Writes are completed in order, and not while the disk is blocked.
            let last = running.pending_writes.back().map_or(0, |(due, _)| *due);
            let due = due.max(last).max(running.disk_blocked_until);
            #[cfg(test)]
            if matches!(self.env.bug, Some(crate::sim::testing::SimBug::WritesTooEarly)) {
                running.enqueue(super::NodeEvent::Written(record.number), self.now);
            }
            running.pending_writes.push_back((due, record));
            self.schedule_work(due, node_index, NodeWork::Writes);
        }
        if let Some(from) = output.read.take()
            && let Some(running) = &mut self.nodes[node_index].running
        {
            running.pending_read = Some(from);
            let due = self.now + self.rng.micros(self.faults.max_write);
            self.schedule_work(due, node_index, NodeWork::Read);
        }
        self.handle_snapshots(node_index, output)?;
        // If the disk has failed in the meantime, the node has already stopped and must not crash
        // as well.
        if crashes && self.running(node_index).is_some() {
            *output = EngineOutput::default();
            self.crash(node_index);
            return Ok(());
        }
        if let Some(running) = &mut self.nodes[node_index].running {
            running.engine.recycle(&mut output.datagrams);
            let job = output.job.take();
            if let (Some(apply_thread), Some(job)) = (running.apply_thread.as_mut(), job) {
                apply_thread.job = Some((job, self.now));
                let due = self.now + self.rng.micros(self.faults.max_apply);
                self.schedule_work(due, node_index, NodeWork::Job);
            }
        } else {
            // The disk failed while the log was being trimmed. The node sends nothing more and
            // applies nothing.
            output.datagrams.clear();
            output.job = None;
        }
        for (ticket, answer) in output.results.drain(..) {
            self.on_answer(node_index, ticket, answer)?;
        }
        Ok(())
    }

    /// Executes the disk work for snapshots: trims the log, reads and stores parts of snapshots,
    /// and starts to save a snapshot. The entries that the new snapshot covers are trimmed later,
    /// after the snapshot has been saved.
    fn handle_snapshots(
        &mut self,
        node_index: usize,
        output: &mut EngineOutput<u64>,
    ) -> StepResult {
        let now = self.now;
        let node_id = self.nodes[node_index].node_id;
        if let Some(base) = output.trim.take() {
            self.trim_disk(node_index, base)?;
        }
        // The disk reads and stores parts at once. Only its reports can be late.
        let has_parts = !output.unread_chunks.is_empty() || output.part.is_some();
        let mut has_failed_read = false;
        for message in output.unread_chunks.drain(..) {
            let Some(running) = &mut self.nodes[node_index].running else { break };
            let result = Box::new(read_chunk(message));
            has_failed_read |= result.is_err();
            running.pending_parts.push(super::NodeEvent::ChunkRead(result));
        }
        if let Some(running) = &mut self.nodes[node_index].running {
            running.snapshot_errors += u32::from(has_failed_read);
        }
        if let Some(id) = output.discard.take() {
            self.disk(node_index).discard(id);
        }
        if let Some(part) = output.part.take()
            && let Some(running) = &mut self.nodes[node_index].running
        {
            let disk = self.env.disks.get_mut(&node_id).expect("each log has a disk");
            let stored = disk.store(&part);
            let continues = running.interrupted_snapshot.take() == Some((part.id, part.offset));
            self.env.resumed_snapshots += u64::from(continues && stored.is_ok());
            running.pending_parts.push(super::NodeEvent::PartStored(part.id, stored));
        }
        if !self.scenario.delays_snapshot_parts {
            self.nodes[node_index].running.iter_mut().for_each(|node| node.report_parts(now));
        } else if has_parts {
            let due = now + self.rng.micros(self.faults.max_write) / 4;
            self.schedule_work(due, node_index, NodeWork::SnapshotParts);
        }
        if let Some(snapshot) = output.save.take()
            && let Some(running) = &mut self.nodes[node_index].running
        {
            running.pending_snapshot = Some(snapshot);
            let due = now + self.rng.micros(self.faults.max_write) * 2;
            self.schedule_work(due, node_index, NodeWork::Snapshot);
        }
        Ok(())
    }

    fn trace_engine_events(&mut self, node_index: usize, output: &mut EngineOutput<u64>) {
        let node = &self.nodes[node_index];
        if let Some(running) = node.running.as_ref().filter(|_| self.trace.is_enabled()) {
            let me = Some(running.engine.cluster().raft().me().node_id);
            for record in &output.trace {
                // The leader has already traced its own election.
                if matches!(&record.event, TraceEvent::Leader(leader) if *leader == me) {
                    continue;
                }
                let text = running.engine.in_words(&record.event);
                let (index, term) = (record.event.index().map(|index| index.0), record.term.0);
                let fields = Fields { index, term: Some(term), role: Some(&record.role) };
                self.env.trace.write_line(self.now, &node.name, || format!("{text}{fields}"));
            }
        }
        output.trace.clear();
    }

    /// Checks that a datagram depends only on durable state.
    fn check_datagram(&mut self, node_index: usize, bytes: &[u8]) -> StepResult {
        let node_id = self.nodes[node_index].node_id;
        let Some(running) = &self.nodes[node_index].running else { return Ok(()) };
        let to = DatagramSealer::receiver_of(bytes, self.scenario.sealed);
        let scenario = &self.env.scenario;
        let sealer = self.env.datagram_sealers.entry(to);
        let sealer =
            sealer.or_insert_with(|| DatagramSealer::new(scenario.secrets(0).as_ref(), to));
        let mut bytes = bytes.to_vec();
        let Ok(frame) = sealer.open(&mut bytes, []) else {
            panic!("{} sent a datagram that cannot be opened", self.nodes[node_index].name);
        };
        for part in frame.parts {
            if let Some(bytes) = whole_message(part, frame.header.version)
                && let Ok(message) = decode_message(bytes)
            {
                let frame::Header { cluster, from, to, .. } = frame.header;
                let envelope = Envelope { cluster, from, to, message };
                let image = &self.disk_images[&node_id];
                let result =
                    self.history.check_outgoing(running.engine.cluster(), image, &envelope);
                if let Err(violation) = result {
                    return Err(self.violation(Some(node_index), violation));
                }
            }
        }
        Ok(())
    }
}
