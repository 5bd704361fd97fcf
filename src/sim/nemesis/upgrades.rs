//! Restarts nodes with newer and older versions of the program. `world::versions` has the checks.

use crate::sim::checker::ensure;

use super::super::harness::{MILLISECOND as MS, SECOND};
use super::super::world::{SimWorld, StepResult};
use super::{HEALS, Nemesis};

/// The newest version that is ever installed. It limits the number of rolling upgrades, which take
/// long.
const MAX_VERSION: u32 = 4;
/// Maximum time in which a leader of a healthy cluster raises the version.
const MAX_RISE_US: u64 = 20 * SECOND;

/// Installs version 1 or 2 on each node before the first start, if there are upgrades.
pub(super) fn install_first_versions(world: &mut SimWorld) {
    if world.faults.upgrades > 0 {
        world.versions.newest = 2;
        for node_index in 0..world.nodes.len() {
            world.versions.installed[node_index] = world.rng.between(1, 2) as u32;
        }
    }
}

impl Nemesis {
    /// Restarts this node with the newest or an older version, or upgrades all nodes.
    pub(super) fn change_version(&mut self, world: &mut SimWorld, node_index: usize) -> StepResult {
        let newest = world.versions.newest;
        match world.rng.between(0, 2) {
            0 if newest < MAX_VERSION => self.upgrade_all(world),
            1 => self.install(world, node_index, newest),
            _ => {
                let older = newest.saturating_sub(world.rng.between(1, 2) as u32);
                self.install(world, node_index, older)
            }
        }
    }

    fn install(&mut self, world: &mut SimWorld, node_index: usize, version: u32) -> StepResult {
        world.versions.installed[node_index] = version;
        world.trace_node(node_index, || format!("will restart with program version {version}"));
        self.start_at[node_index] = world.now + world.rng.between(0, 500 * MS);
        world.resign(node_index)
    }

    /// Restarts almost all nodes with a new version, one after the other. The cluster needs about
    /// nine quiet seconds to raise its version, so the next faults follow at about that time.
    fn upgrade_all(&mut self, world: &mut SimWorld) -> StepResult {
        world.network.restore_all_links();
        world.versions.newest += 1;
        for node_index in 0..world.nodes.len() {
            if world.rng.permille(950) {
                self.install(world, node_index, world.versions.newest)?;
                self.wait(world, 300 * MS, |_| false)?;
            }
        }
        // Fewer requests make the wait cheaper.
        let pause_us = std::mem::replace(&mut world.scenario.max_client_pause_us, 500 * MS);
        let (max_wait_us, newest) =
            (world.rng.between(8 * SECOND, 13 * SECOND), world.versions.newest);
        self.wait(world, max_wait_us, |world| world.versions.appended == newest)?;
        world.scenario.max_client_pause_us = pause_us;
        // Often, a node returns to the old program while the new version is being committed.
        if world.rng.permille(500) {
            let node_index = world.random_node();
            self.install(world, node_index, newest - 1)?;
        }
        Ok(())
    }

    /// Waits without new faults, but starts the nodes that are due.
    fn wait(
        &mut self,
        world: &mut SimWorld,
        max_us: u64,
        is_done: impl Fn(&SimWorld) -> bool,
    ) -> StepResult {
        let end = world.now + max_us;
        while world.now < end && !world.run_until_true(end.min(world.now + 50 * MS), &is_done)? {
            self.start_due(world)?;
        }
        Ok(())
    }
}

/// Checks that the cluster reaches the newest version, which all nodes run after the faults.
pub(super) fn await_newest_version(world: &mut SimWorld) -> StepResult {
    let newest = world.versions.newest;
    let has_risen = |world: &SimWorld| world.versions.agreed() == newest;
    // The wait starts again if the leader hands over to a voter with a higher priority.
    let leaders = world.history.leaders();
    let has_risen = world.run_until_true(world.now + MAX_RISE_US, has_risen)?
        || world.history.leaders() > leaders
            && world.run_until_true(world.now + MAX_RISE_US, has_risen)?;
    let what = || format!("the version does not rise to {newest}:\n{}", world.describe());
    world.verify(None, ensure(&HEALS, has_risen, what))
}
