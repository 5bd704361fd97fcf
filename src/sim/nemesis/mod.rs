//! Injects faults into a simulated cluster, then ends them and checks that the cluster recovers.

mod fleet;
pub(crate) mod link_faults;
pub(crate) mod minority_down;
mod node_faults;
pub(crate) mod remote_clients;
mod upgrades;

use std::ops::Range;
use std::sync::Arc;

use crate::api::request::Request;
use crate::sim::checker::{Property, PropertyViolation};

use super::clock::TRUE_RATE;
use super::detector_checks;
use super::disk::SimDisk;
use super::faults::{Fault, Faults};
use super::harness::{MILLISECOND as MS, SECOND};
use super::rng::micros;
use super::world::members::{self, ClusterState, cluster_state};
use super::world::{SimWorld, StepResult};

/// After all faults have ended, the cluster serves requests again within a limited time.
pub(crate) const HEALS: Property = Property {
    name: "Everything Heals",
    source: "Raft §5.6: a leader is elected and serves as long as a majority can communicate",
};

/// Maximum time until all nodes agree, in addition to the maximum delay of a datagram and the
/// request timeout. It covers the timeouts of the bootstrap, several elections and the longest
/// retry interval.
pub(crate) const MAX_RECOVERY_US: u64 = 10_000_000;
/// Maximum time in which every node of a healthy cluster answers a command and a query.
const MAX_ANSWER_US: u64 = 2_000_000;

/// Injects the faults and restarts the stopped nodes.
pub(crate) struct Nemesis {
    /// Number of voters beyond a minority that can still lose their memory.
    extra_losses: usize,
    /// When to start each stopped node, in virtual time.
    start_at: Vec<u64>,
}

impl Nemesis {
    pub(crate) fn new(world: &SimWorld) -> Nemesis {
        Nemesis {
            extra_losses: usize::from(world.scenario.allows_majority_memory_loss),
            start_at: vec![0; world.nodes.len()],
        }
    }

    /// Runs the fault phase.
    pub(crate) fn inject_faults(&mut self, world: &mut SimWorld) -> StepResult {
        upgrades::install_first_versions(world);
        let faults = world.faults.clone();
        if faults.priorities > 0 {
            (0..world.nodes.len()).for_each(|node| fleet::choose_priority(world, node));
        }
        if world.scenario.bootstrap_by_majority {
            self.start_without_some_links(world)?;
        } else if world.scenario.starts_without_faults {
            world.faults =
                Faults { max_write: faults.max_write, max_apply: faults.max_apply, ..Faults::NONE };
            world.start_all()?;
            world.run_to(SECOND)?;
            world.faults = faults.clone();
        } else {
            for at in &mut self.start_at {
                *at = world.rng.between(0, 500 * MS);
            }
        }
        let mut end = world.now + world.scenario.fault_phase_us;
        let interval_us = micros(faults.interval).max(MS);
        let mut next_fault = world.now + world.rng.between(0, 2 * interval_us);
        while world.now < end {
            let start = self.next_start(world);
            world.run_to(end.min(next_fault).min(start))?;
            self.start_due(world)?;
            if world.now >= next_fault {
                let injected_at = world.now;
                self.inject_fault(world)?;
                end += world.now - injected_at; // a rolling upgrade takes time
                next_fault = world.now + world.rng.between(0, 2 * interval_us);
            }
        }
        Ok(())
    }

    /// Starts the nodes while some links are missing. Even then, the nodes must not bootstrap two
    /// clusters.
    fn start_without_some_links(&mut self, world: &mut SimWorld) -> StepResult {
        let faults = world.faults.clone();
        let Faults { delay, max_write, max_apply, .. } = faults;
        world.faults = Faults { delay, max_write, max_apply, ..Faults::NONE };
        for one in 0..world.scenario.voters {
            for other in 0..one {
                if world.rng.permille(300) {
                    world.network.disconnect(one, other);
                    world.trace_node(one, || format!("is not connected to node{other} yet"));
                }
            }
        }
        for at in &mut self.start_at {
            *at = world.rng.between(0, 1_000 * MS);
        }
        let end = world.now + world.rng.between(2 * SECOND, 6 * SECOND);
        while world.now < end {
            let start = self.next_start(world);
            world.run_to(end.min(start))?;
            self.start_due(world)?;
        }
        world.network.restore_all_links();
        world.faults = faults;
        Ok(())
    }

    fn next_start(&self, world: &SimWorld) -> u64 {
        let stopped =
            (0..world.nodes.len()).filter(|node_index| world.running(*node_index).is_none());
        stopped.map(|node_index| self.start_at[node_index]).min().unwrap_or(u64::MAX)
    }

    /// Starts the nodes that are due. If a node cannot start, schedules another attempt.
    fn start_due(&mut self, world: &mut SimWorld) -> StepResult {
        for (node_index, at) in self.start_at.iter_mut().enumerate() {
            if *at <= world.now
                && world.running(node_index).is_none()
                && !world.start(node_index)?
            {
                *at = world.now + world.rng.between(100 * MS, SECOND);
            }
        }
        Ok(())
    }

    /// Injects one fault, unless the selected node is stopped.
    fn inject_fault(&mut self, world: &mut SimWorld) -> StepResult {
        if world.remotes.is_empty() {
            world.faults.remote_client_faults = 0;
        }
        let Some(fault) = world.rng.pick_weighted(&world.faults.weights()) else { return Ok(()) };
        // Faults of the leader have the greatest effect, and faults of a stopped node have none.
        // Transfers of snapshots are short, and would rarely be interrupted otherwise.
        let leader = world.leader().filter(|_| world.rng.permille(400));
        let node_index = leader.or_else(|| world.receiver_of_snapshot());
        let node_index = node_index.unwrap_or_else(|| world.random_node());
        if world.running(node_index).is_none() {
            return Ok(());
        }
        let needs_disk = matches!(
            fault,
            Fault::DiskHang
                | Fault::DiskFailure
                | Fault::DiskFull
                | Fault::DiskRollback
                | Fault::UnreadableSnapshots
        );
        world.injected_faults += u64::from(world.scenario.disks || !needs_disk);
        world.env.trace.mark([world.now, 6, fault as u64, node_index as u64]);
        match fault {
            Fault::Partition => link_faults::partition_network(world),
            Fault::Isolation => {
                link_faults::disconnect(world, |node| node == node_index);
                world.trace_node(node_index, || "is disconnected from all other nodes".to_string());
            }
            Fault::OneWay => link_faults::cut_one_direction(world, node_index),
            Fault::Flap => link_faults::make_link_unstable(world, node_index),
            Fault::RestoreLinks => {
                world.network.restore_all_links();
                world.trace_world(|| "all links were restored".to_string());
            }
            Fault::Stop => {
                world.resign(node_index)?;
                self.start_at[node_index] = world.now + world.rng.between(0, 1_500 * MS);
            }
            Fault::Crash => self.crash(world, node_index),
            Fault::MemoryLoss => self.lose_log(world, node_index),
            Fault::Pause => node_faults::pause_node(world, node_index),
            Fault::ClockJump => node_faults::jump_clock(world, node_index),
            Fault::ClockRate => node_faults::change_clock_rate(world, node_index),
            Fault::DiskHang => node_faults::block_disk(world, node_index),
            Fault::DiskFailure => node_faults::fail_disk(world, node_index),
            Fault::DiskFull => node_faults::fill_disk(world, node_index),
            Fault::AddMember => members::request_addition(world),
            Fault::RemoveMember => members::request_with_member(world, Request::remove_member),
            Fault::TransferLeadership => {
                members::request_with_member(world, Request::transfer_leadership)
            }
            Fault::DiskRollback => world.nodes[node_index].restores_old_disk = world.scenario.disks,
            Fault::MtuChange => link_faults::limit_datagrams(world, node_index),
            Fault::SlowMachine => node_faults::block_state_machine(world, node_index),
            Fault::AddressChange => self.change_addresses(world, node_index)?,
            Fault::SlowLink => link_faults::slow_down_links(world, node_index),
            Fault::UnreadableSnapshots => node_faults::make_snapshots_unreadable(world, node_index),
            Fault::SnapshotErrors => node_faults::fail_snapshots(world, node_index),
            Fault::Upgrade => self.change_version(world, node_index)?,
            Fault::NameService => world.disturb_name_service(node_index),
            Fault::Join => self.replace_worker(world),
            Fault::Priority => self.change_priority(world, node_index)?,
            Fault::RemoteClient => remote_clients::inject_fault(world, node_index)?,
        }
        Ok(())
    }

    /// Crashes a node during its next step. A node without a disk also loses its memory.
    fn crash(&mut self, world: &mut SimWorld, node_index: usize) {
        if !world.scenario.disks {
            return self.lose_log(world, node_index);
        }
        self.start_at[node_index] = world.now + world.rng.between(0, 1_500 * MS);
        if let Some(running) = &mut world.nodes[node_index].running {
            running.crashes_next = true;
        }
    }

    /// Crashes a node and deletes its disk or memory, if this is allowed. Only a minority of the
    /// voters can be lost at a time. If the scenario allows it, one more voter can be lost, once.
    fn lose_log(&mut self, world: &mut SimWorld, node_index: usize) {
        if !members::can_lose_log(world, node_index, 0) {
            if self.extra_losses == 0
                || !members::can_lose_log(world, node_index, self.extra_losses)
            {
                world.injected_faults -= 1;
                return;
            }
            self.extra_losses = 0;
            world.trace_node(node_index, || {
                "will lose its log; a majority of the voters may then have lost theirs".to_string()
            });
        }
        world.crash(node_index);
        world.lose_log(node_index);
        // The storage of the state machine may survive, unless the node may have to bootstrap again.
        let may_survive = self.extra_losses == 0 && !world.history.committed_entries().is_empty();
        let storage = &mut world.nodes[node_index].machine_storage;
        match world.now % 3 {
            1 if may_survive => storage.lock().make_foreign(),
            2 if may_survive => {}
            _ => *storage = Arc::default(),
        }
        self.start_at[node_index] = world.now + world.rng.between(0, 1_500 * MS);
    }

    /// Stops this node, several nodes or all of them, and restarts them at other addresses. The
    /// addresses are new, or the nodes exchange theirs. The config files of some nodes may contain
    /// the old addresses until the next address change or the end of the fault phase.
    fn change_addresses(&mut self, world: &mut SimWorld, node_index: usize) -> StepResult {
        let count = world.nodes.len();
        let moved: Vec<usize> = match world.rng.between(0, 2) {
            0 => vec![node_index],
            1 => (0..count).filter(|node| *node == node_index || world.rng.permille(500)).collect(),
            _ => (0..count).collect(),
        };
        for &node in &moved {
            world.stop(node)?;
            self.start_at[node] = world.now + world.rng.between(0, 500 * MS);
        }
        if world.rng.permille(500) {
            let first = world.sites[moved[0]];
            for pair in moved.windows(2) {
                world.sites[pair[0]] = world.sites[pair[1]];
            }
            world.sites[moved[moved.len() - 1]] = first;
        } else {
            for &node in &moved {
                world.sites[node] = world.next_site();
            }
        }
        let some_keep_config = world.rng.permille(300);
        for node in &mut world.nodes {
            node.keeps_config = some_keep_config && world.rng.permille(300);
        }
        let names = link_faults::names(world, |node| moved.contains(&node));
        world.trace_world(|| format!("these nodes change their addresses: {names}"));
        Ok(())
    }

    /// Ends all faults and checks that the cluster recovers: there is one leader, the logs are
    /// equal, all pending requests end, every member answers requests, and the failure detector is
    /// correct. In some runs, a majority must first recover alone (`minority_down`).
    ///
    /// If more than a minority of the voters have lost their logs, the cluster can stop instead.
    /// Then no node serves requests, and the nodes report the reason.
    pub(crate) fn end_faults_and_recover(
        &mut self,
        world: &mut SimWorld,
    ) -> Result<Recovery, Box<super::Violation>> {
        let max_distance_us = world.network.positions_us.iter().max().copied().unwrap_or(0);
        let max_delay_us =
            micros(world.faults.max_extra_delay) + micros(world.faults.delay.1) + max_distance_us;
        let may_crash = world.faults.crashes > 0;
        end_faults(world);
        world.stop_clients();
        let limit_us = MAX_RECOVERY_US
            + world.scenario.request_timeout_us
            + max_snapshot_pause_us(world)
            + world.name_service.max_recovery_us();
        let quiet_at =
            world.now.max(world.network.queues_empty_at).max(world.remotes_quiet_at) + max_delay_us;
        if world.scenario.keeps_minority_down && world.injected_faults > 0 {
            minority_down::stop_minority(world, may_crash)?;
        }
        if !world.down.is_empty() {
            start_with_newest_config(world)?;
            minority_down::check_majority(world, limit_us, quiet_at)?;
            world.down.clear();
        }
        let started_at = world.now;
        start_with_newest_config(world)?;
        let end = started_at.max(quiet_at) + limit_us;
        let is_stopped = |world: &SimWorld| cluster_state(world) == ClusterState::Stopped;
        let has_recovered = world.run_until_true(end, |world| {
            world.has_no_requests() && (world.is_settled() || is_stopped(world))
        })?;
        if !has_recovered {
            let what = "nodes do not agree, or requests do not end";
            return Err(recovery_violation(world, what, end - started_at));
        }
        let recovery_us = world.now - started_at;
        let members_index = members::leader_members_index(world);
        // Delayed datagrams that arrive after the recovery can depose the leader or cause another
        // election.
        world.run_to(quiet_at)?;
        if is_stopped(world) {
            return Ok(Recovery { recovery_us, stopped: true });
        }
        // A change whose outcome was unknown can take effect after the recovery. A new member has
        // to catch up, and the limit for the recovery applies to this.
        let await_new_members = |world: &mut SimWorld, end| {
            if members::leader_members_index(world).is_some_and(|at| Some(at) != members_index) {
                world.run_until_true(end, SimWorld::is_settled)?;
            }
            StepResult::Ok(())
        };
        for attempt in 1.. {
            await_new_members(world, end)?;
            let failed = world.clients.refused + world.clients.unknown;
            for node_index in 0..world.nodes.len() {
                if !members::is_member(world, node_index) {
                    continue;
                }
                for (request, open_request) in world.clients.probes() {
                    world.send_request(node_index, request, open_request);
                }
            }
            let end = world.now + MAX_ANSWER_US;
            let has_ended = world.run_until_true(end, SimWorld::has_no_requests)?;
            if has_ended && world.clients.refused + world.clients.unknown == failed {
                break;
            }
            if attempt == 3 {
                let what = "not every node answers a command and a query";
                return Err(recovery_violation(world, what, MAX_ANSWER_US));
            }
        }
        let probed_at = world.now;
        remote_clients::check_clients(world)?;
        let end = end + (world.now - probed_at);
        await_new_members(world, end)?;
        check_final_agreement(world, started_at..end)?;
        upgrades::await_newest_version(world)?;
        fleet::check_joins(world)?;
        fleet::check_priorities(world)?;
        detector_checks::check_detectors(world)?;
        remote_clients::check_sessions_end(world)?;
        Ok(Recovery { recovery_us, stopped: false })
    }
}

/// Checks that the members agree within a second, and that all other nodes become passive.
/// `recovery` is the period that the cluster has for its recovery, in virtual time.
pub(crate) fn check_final_agreement(world: &mut SimWorld, recovery: Range<u64>) -> StepResult {
    let agree_by = world.now + SECOND;
    let members_agree = |world: &SimWorld| {
        matches!(cluster_state(world), ClusterState::Settled | ClusterState::MembersSettled)
    };
    let earlier_members = world.leader().and_then(|it| world.cluster(it)?.members().cloned());
    if !world.run_until_true(agree_by, members_agree)? {
        // A member that was added in this second may need a snapshot.
        let may_wait =
            earlier_members.is_some_and(|it| members::awaits_only_new_members(world, &it));
        if !(may_wait && world.run_until_true(recovery.end.max(agree_by), members_agree)?) {
            let what = "nodes do not agree after the last request";
            return Err(recovery_violation(world, what, SECOND));
        }
    }
    // A removed node that has just restarted seems passive until its first election timeout.
    // It may then campaign, and must be notified of its removal within the recovery limit.
    let end = recovery.end.max(agree_by);
    if !world.run_until_true(end, SimWorld::is_settled)? {
        let what = "a former member is not passive";
        return Err(recovery_violation(world, what, end - recovery.start));
    }
    Ok(())
}

/// Returns the longest time that any node may wait before it repeats a failed snapshot. This is two
/// seconds after the first error, and doubles up to 256 s.
fn max_snapshot_pause_us(world: &SimWorld) -> u64 {
    let errors = world.nodes.iter().filter_map(|node| {
        // The node may not have noticed yet that its snapshot is unreadable.
        let is_unreadable = world.disks[&node.node_id].has_unreadable_files();
        Some(node.running.as_ref()?.snapshot_errors + u32::from(is_unreadable))
    });
    errors.max().filter(|errors| *errors > 0).map_or(0, |errors| SECOND << errors.min(8))
}

/// Starts all nodes that need not stay down, and restarts those with an outdated config file.
/// Without the newest file, a node may be unable to find the nodes whose addresses have changed, or
/// new members of which its peers know nothing.
fn start_with_newest_config(world: &mut SimWorld) -> StepResult {
    let has_moved = !world.name_service.is_used
        && world.sites.iter().enumerate().any(|(node_index, site)| node_index != *site as usize);
    world.newest_config_has_spares =
        has_moved && members::will_have_grown(world) || members::is_growth_unknown(world);
    for node_index in 0..world.nodes.len() {
        world.nodes[node_index].keeps_config = false;
        world.versions.installed[node_index] = world.versions.newest;
        let is_stopping =
            world.running(node_index).is_some_and(|running| running.engine.is_resigning());
        if is_stopping || world.is_outdated(node_index) {
            world.stop(node_index)?;
        }
        if world.running(node_index).is_none() && !world.down.contains(&node_index) {
            world.start(node_index)?;
        }
    }
    Ok(())
}

/// Result of the recovery.
pub(crate) struct Recovery {
    pub(super) recovery_us: u64,
    /// Whether the cluster has stopped because too many voters have lost their memory.
    pub(crate) stopped: bool,
}

fn recovery_violation(world: &SimWorld, what: &str, within_us: u64) -> Box<super::Violation> {
    let what = format!("{what} within {} ms:\n{}", within_us / MS, world.describe());
    world.violation(None, PropertyViolation { property: &HEALS, what })
}

/// Ends all faults, also those that would last a while, such as suspended nodes and blocked disks.
pub(crate) fn end_faults(world: &mut SimWorld) {
    world.faults = Faults::NONE;
    world.network.restore_all_links();
    world.network.remove_delays();
    world.stop_flapping();
    world.name_service.end_faults();
    remote_clients::end_faults(world);
    let now = world.now;
    for node in &mut world.nodes {
        node.clock_rate = TRUE_RATE;
        node.restores_old_disk = false;
        if let Some(running) = &mut node.running {
            running.clock.set_rate(now, TRUE_RATE);
            running.disk_blocked_until = now;
            running.apply_blocked_until = now;
            running.crashes_next = false;
            running.apply_thread.iter().for_each(|thread| thread.errors.set(0));
            running.paused_until = now;
            running.schedule_step(now, 0);
        }
    }
    world.disks.values_mut().for_each(SimDisk::clear_faults);
    world.complete_pending_work();
    world.trace_world(|| "all faults have ended".to_string());
}
