//! The disk events of the simulated cluster: completed writes, saved snapshots, failures and
//! recovery.

use crate::api::error::RequestError;
use crate::raft::{PersistedState, WriteBatch};
use crate::sim::checker::DiskImage;
use crate::storage::StorageError;
use crate::types::ids::Index;

use super::super::disk::SimDisk;
use super::super::node::{NodeEvent, RunningNode};
use super::members;
use super::{NodeWork, SimWorld, StepResult, Violation};

/// Time after which a node repeats a write that failed because of a shortage, such as a full disk.
const RETRY_INTERVAL_US: u64 = 250_000;

impl SimWorld {
    pub(in crate::sim) fn disk(&mut self, node_index: usize) -> &mut SimDisk {
        self.disk_and_image(node_index).0
    }

    /// Returns the disk of a node and its expected content.
    fn disk_and_image(&mut self, node_index: usize) -> (&mut SimDisk, &mut DiskImage) {
        let node_id = &self.nodes[node_index].node_id;
        let disk = self.env.disks.get_mut(node_id).expect("each log has a disk");
        (disk, self.disk_images.get_mut(node_id).expect("each log has a disk"))
    }

    /// Returns the state that a node recovers when it starts, or `None` if it cannot start because
    /// its disk is full.
    pub(super) fn recover(
        &mut self,
        node_index: usize,
    ) -> Result<Option<PersistedState>, Box<Violation>> {
        let node = &mut self.nodes[node_index];
        let node_id = node.node_id;
        if !self.env.scenario.disks {
            let remembered = node.memory.take();
            return Ok(Some(remembered.unwrap_or_else(|| PersistedState::empty(node_id))));
        }
        let name = node.name.clone();
        if self.disk(node_index).is_full() && self.rng.permille(500) {
            self.disk(node_index).set_full(false);
        }
        let memory_bytes = self.scenario.log_memory_bytes();
        let (disk, image) = self.disk_and_image(node_index);
        let started = disk.start(&name, node_id, memory_bytes, image);
        match started.map_err(|broken| self.violation(Some(node_index), broken))? {
            Ok(saved) => Ok(Some(saved)),
            Err(error) => {
                self.trace_node(node_index, || format!("cannot start: {error}"));
                Ok(None)
            }
        }
    }

    pub(super) fn on_writes_done(&mut self, node_index: usize) -> StepResult {
        let (now, node_id) = (self.now, self.nodes[node_index].node_id);
        let Some(running) = &mut self.nodes[node_index].running else { return Ok(()) };
        let due = running.pending_writes.iter().take_while(|(due, _)| *due <= now).count();
        let records: Vec<WriteBatch> =
            running.pending_writes.iter().take(due).map(|(_, record)| record.clone()).collect();
        let disk = self.env.disks.get_mut(&node_id).expect("each log has a disk");
        #[cfg(test)]
        {
            disk.skips_syncs =
                matches!(self.env.bug, Some(crate::sim::testing::SimBug::SkipsSyncs));
        }
        if let Err(error) = disk.write(&records) {
            return self.on_disk_error(node_index, &error, NodeWork::Writes);
        }
        let image = self.disk_images.get_mut(&node_id).expect("each log has a disk");
        for record in records {
            running.pending_writes.pop_front();
            image.write(&record);
            running.enqueue(NodeEvent::Written(record.number), now);
        }
        self.copy_disk(node_index);
        Ok(())
    }

    /// Reads the log. Truncations and trims may have changed it since the request.
    pub(super) fn on_read_due(&mut self, node_index: usize) -> StepResult {
        let (now, node_id) = (self.now, self.nodes[node_index].node_id);
        let Some(running) = &mut self.nodes[node_index].running else { return Ok(()) };
        let Some(from) = running.pending_read.take() else { return Ok(()) };
        match self.env.disks.get_mut(&node_id).expect("each log has a disk").read(from) {
            Ok(entries) => _ = running.enqueue(NodeEvent::EntriesRead(entries), now),
            Err(error) => return self.on_disk_failure(node_index, &error),
        }
        Ok(())
    }

    pub(super) fn on_snapshot_saved(&mut self, node_index: usize) -> StepResult {
        let (now, node_id) = (self.now, self.nodes[node_index].node_id);
        let Some(running) = &mut self.nodes[node_index].running else { return Ok(()) };
        let Some(snapshot) = &running.pending_snapshot else { return Ok(()) };
        let disk = self.env.disks.get_mut(&node_id).expect("each log has a disk");
        if let Err(error) = disk.save(snapshot) {
            return self.on_disk_error(node_index, &error, NodeWork::Snapshot);
        }
        let image = self.disk_images.get_mut(&node_id).expect("each log has a disk");
        image.compacted(snapshot, Index(0));
        running.pending_snapshot = None;
        // A real node has one thread for all this work, so it reports earlier parts first.
        running.report_parts(now);
        running.enqueue(NodeEvent::Saved, now);
        if let Some(bytes) = self.env.scenario.free_disk_bytes() {
            running.enqueue(NodeEvent::FreeDisk(if disk.is_full() { 0 } else { bytes }), now);
        }
        Ok(())
    }

    /// Removes the log up to `base`.
    pub(super) fn trim_disk(&mut self, node_index: usize, base: Index) -> StepResult {
        let (disk, image) = self.disk_and_image(node_index);
        if let Err(error) = disk.trim(base) {
            // After a shortage, the next call also removes what this one could not remove.
            return if error.is_shortage() {
                Ok(())
            } else {
                self.on_disk_failure(node_index, &error)
            };
        }
        if let Some(snapshot) = image.snapshot.clone() {
            image.compacted(&snapshot, base);
        }
        Ok(())
    }

    /// Completes all pending writes of a node that stops cleanly.
    pub(super) fn finish_writes(&mut self, node_index: usize, running: &RunningNode) {
        let (disk, image) = self.disk_and_image(node_index);
        let records = running.pending_records();
        let saving = running.pending_snapshot.as_ref();
        let written = disk.write(&records);
        let result = written.and_then(|()| saving.map_or(Ok(()), |snapshot| disk.save(snapshot)));
        if result.is_err() {
            disk.on_failure(image, &records, saving);
            return;
        }
        disk.stop();
        records.iter().for_each(|record| image.write(record));
        if let Some(snapshot) = saving {
            image.compacted(snapshot, Index(0));
        }
    }

    /// Completes only a part of the pending writes of a node that crashes.
    pub(super) fn crash_disk(&mut self, node_index: usize, running: &RunningNode) {
        let node_id = self.nodes[node_index].node_id;
        let image = self.disk_images.get_mut(&node_id).expect("each log has a disk");
        let disk = self.env.disks.get_mut(&node_id).expect("each log has a disk");
        let records = running.pending_records();
        let saving = running.pending_snapshot.as_ref();
        self.env.torn_snapshots += disk.crash(image, &records, saving, &mut self.rng);
    }

    /// Handles an error of the disk. After a shortage, the node repeats this work later. Any other
    /// error stops it.
    fn on_disk_error(
        &mut self,
        node_index: usize,
        error: &StorageError,
        work: NodeWork,
    ) -> StepResult {
        if !error.is_shortage() {
            return self.on_disk_failure(node_index, error);
        }
        self.trace_node(node_index, || format!("will try again: {error}"));
        if self.rng.permille(200) {
            self.disk(node_index).set_full(false);
        }
        self.schedule_work(self.now + RETRY_INTERVAL_US, node_index, work);
        Ok(())
    }

    /// Stops a node after the first disk error that is not a shortage.
    fn on_disk_failure(&mut self, node_index: usize, error: &StorageError) -> StepResult {
        let Some(running) = self.nodes[node_index].running.take() else { return Ok(()) };
        self.env.trace.mark([self.now, 7, node_index as u64, 0]);
        self.trace_node(node_index, || format!("failed: {error}"));
        let (disk, image) = self.disk_and_image(node_index);
        disk.on_failure(image, &running.pending_records(), running.pending_snapshot.as_ref());
        let reason = RequestError::Failed { reason: error.to_string() };
        self.stop_engine(node_index, running, &reason).map(|_| ())
    }

    /// Copies the disk of a node occasionally, if faults can restore older disks.
    pub(super) fn copy_disk(&mut self, node_index: usize) {
        let node = &self.nodes[node_index];
        let disk = &self.disks[&node.node_id];
        if self.faults.disk_rollbacks > 0 && !node.restores_old_disk && disk.needs_copy() {
            let copy = (disk.copy(), self.disk_images[&node.node_id].clone());
            self.env.disk_copies.insert(node.node_id, copy);
        }
    }

    /// Crashes a node and restores an older copy of its disk. Does nothing unless this was
    /// requested and the other nodes have all entries that would be lost.
    pub(super) fn restore_old_disk(&mut self, node_index: usize) {
        let node_id = self.nodes[node_index].node_id;
        let Some((_, copy)) = self.disk_copies.get(&node_id) else { return };
        if !self.nodes[node_index].restores_old_disk
            || !members::can_restore_old_disk(self, node_index, copy)
        {
            return;
        }
        self.nodes[node_index].restores_old_disk = false;
        let last = self.disk_images[&node_id].last_index();
        self.crash(node_index);
        let Some((disk, image)) = self.disk_copies.remove(&node_id) else { return };
        let restored_last = image.last_index();
        self.restored_disks.insert(node_id, last);
        self.disks.insert(node_id, disk);
        self.disk_images.insert(node_id, image);
        self.trace_node(node_index, || {
            format!("lost the newest part of its log; last_index={restored_last} (was {last})")
        });
    }
}
