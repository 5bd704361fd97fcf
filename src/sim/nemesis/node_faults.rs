//! Injects the faults of a running node: of its process, clock, disk or state machine.

use super::super::clock::TRUE_RATE;
use super::super::harness::{MILLISECOND as MS, SECOND};
use super::super::world::SimWorld;

pub(super) fn pause_node(world: &mut SimWorld, node_index: usize) {
    let until = world.now + world.rng.between(10 * MS, SECOND);
    let now = world.now;
    world.trace_node(node_index, || format!("pauses for {} ms", (until - now) / MS));
    if let Some(running) = &mut world.nodes[node_index].running {
        running.pause(until);
    }
}

pub(super) fn jump_clock(world: &mut SimWorld, node_index: usize) {
    let max_jump_us = *world.rng.pick(&[20 * MS, 400 * MS, 3_600 * SECOND]);
    let jump_us = world.rng.between(0, max_jump_us);
    let now = world.now;
    world.trace_node(node_index, || format!("its clock jumps ahead by {} ms", jump_us / MS));
    if let Some(running) = &mut world.nodes[node_index].running {
        running.clock.jump(now, jump_us);
        running.schedule_step(now, 0);
    }
}

pub(super) fn change_clock_rate(world: &mut SimWorld, node_index: usize) {
    let rate = world.rng.between(TRUE_RATE / 2, TRUE_RATE * 2);
    let now = world.now;
    world.nodes[node_index].clock_rate = rate;
    world.lowest_clock_rate = world.lowest_clock_rate.min(rate);
    world.trace_node(node_index, || {
        format!("its clock runs at {} % of the true rate", rate / 10_000)
    });
    if let Some(running) = &mut world.nodes[node_index].running {
        running.clock.set_rate(now, rate);
        running.schedule_step(now, 0);
    }
}

pub(super) fn block_disk(world: &mut SimWorld, node_index: usize) {
    let until = world.now + world.rng.between(10 * MS, 2 * SECOND);
    let now = world.now;
    world.trace_node(node_index, || format!("its disk hangs for {} ms", (until - now) / MS));
    if let Some(running) = &mut world.nodes[node_index].running {
        running.disk_blocked_until = until;
    }
}

/// Blocks the state machine for a while.
pub(super) fn block_state_machine(world: &mut SimWorld, node_index: usize) {
    let until = world.now + world.rng.between(100 * MS, 5 * SECOND);
    let now = world.now;
    world.trace_node(node_index, || {
        format!("its state machine is busy for {} ms", (until - now) / MS)
    });
    if let Some(running) = &mut world.nodes[node_index].running {
        running.apply_blocked_until = until;
    }
}

/// Makes the next write or the next sync fail, which stops the node.
pub(super) fn fail_disk(world: &mut SimWorld, node_index: usize) {
    let node_id = world.nodes[node_index].node_id;
    world.trace_node(node_index, || "its disk is about to fail".to_string());
    if let Some(disk) = world.env.disks.get_mut(&node_id) {
        disk.fail_next(&mut world.rng);
    }
}

/// Leaves almost no space on the disk. The shortage can end when the node tries again to write or
/// to start.
pub(super) fn fill_disk(world: &mut SimWorld, node_index: usize) {
    world.trace_node(node_index, || "its disk is full".to_string());
    world.disk(node_index).set_full(true);
}

pub(super) fn make_snapshots_unreadable(world: &mut SimWorld, node_index: usize) {
    world.trace_node(node_index, || "its snapshots are unreadable".to_string());
    world.disk(node_index).make_snapshots_unreadable();
}

/// Makes the state machine fail the next few times that it saves or restores its state.
pub(super) fn fail_snapshots(world: &mut SimWorld, node_index: usize) {
    let count = world.rng.between(1, 3) as u32;
    world.trace_node(node_index, || format!("its next {count} snapshots fail"));
    if let Some(running) = &mut world.nodes[node_index].running {
        running.apply_thread.iter().for_each(|thread| thread.errors.set(count));
    }
}
