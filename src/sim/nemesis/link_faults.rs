//! Injects the faults of the network.

use super::super::bottleneck::Bottleneck;
use super::super::harness::{MILLISECOND as MS, SECOND};
use super::super::network::Traffic;
use super::super::world::SimWorld;

/// Returns the names of the selected nodes.
pub(super) fn names(world: &SimWorld, is_selected: impl Fn(usize) -> bool) -> String {
    let selected =
        world.nodes.iter().enumerate().filter(|(node_index, _)| is_selected(*node_index));
    selected.map(|(_, node)| node.name.as_str()).collect::<Vec<_>>().join(", ")
}

/// Cuts all links between the selected nodes and the others, and restores all other links.
pub(crate) fn disconnect(world: &mut SimWorld, is_selected: impl Fn(usize) -> bool) {
    world.network.restore_all_links();
    world.env.network.cut_where(world.nodes.len(), |from, to| is_selected(from) != is_selected(to));
}

/// Divides the selected nodes into two random sides, and returns one of them as a bit set. Returns
/// 0 if no division was found, for example because there is only one node.
fn random_side(world: &mut SimWorld, is_selected: impl Fn(usize) -> bool) -> u64 {
    let selected = (0..world.nodes.len()).filter(|node_index| is_selected(*node_index));
    let selected_bits = selected.fold(0, |bits, node_index| bits | 1 << node_index);
    for _ in 0..10 {
        let side = world.rng.number() & selected_bits;
        if side != 0 && side != selected_bits {
            return side;
        }
    }
    0
}

pub(super) fn partition_network(world: &mut SimWorld) {
    let size = world.nodes.len();
    match world.rng.between(0, 3) {
        // A chain, in which each node reaches only its neighbors.
        0 => {
            world.network.restore_all_links();
            world.network.cut_where(size, |from, to| to.abs_diff(from) > 1);
            world.trace_world(|| "each node can only reach its neighbors".to_string());
        }
        // Two sides that are connected by only one node.
        1 => {
            let bridge = world.random_node();
            let side = random_side(world, |node_index| node_index != bridge);
            let is_left = |node_index: usize| side >> node_index & 1 == 0;
            world.network.restore_all_links();
            world.network.cut_where(size, |from, to| {
                from != bridge && to != bridge && is_left(from) != is_left(to)
            });
            let left_names = names(world, |node_index| node_index != bridge && is_left(node_index));
            world.trace_node(bridge, || {
                format!("is the only connection of these nodes to the others: {left_names}")
            });
        }
        _ => {
            let side = random_side(world, |_| true);
            let is_left = |node_index: usize| side >> node_index & 1 == 0;
            let left_names = names(world, is_left);
            disconnect(world, is_left);
            world.trace_world(|| {
                format!("these nodes are disconnected from the others: {left_names}")
            });
        }
    }
}

/// Breaks most links of a node in one direction.
pub(super) fn cut_one_direction(world: &mut SimWorld, node_index: usize) {
    let is_incoming = world.rng.permille(500);
    for other in (0..world.nodes.len()).filter(|other| *other != node_index) {
        let (from, to) = if is_incoming { (other, node_index) } else { (node_index, other) };
        if world.rng.permille(800) {
            world.network.cut(from, to);
        }
    }
    let effect = if is_incoming {
        "receives datagrams from almost no node"
    } else {
        "can send datagrams to almost no node"
    };
    world.trace_node(node_index, || effect.to_string());
}

pub(super) fn make_link_unstable(world: &mut SimWorld, node_index: usize) {
    let other = world.random_node();
    let times = world.rng.between(4, 40);
    world.trace_node(node_index, || format!("its link to node{other} is unstable"));
    world.flap_link(node_index, other, false, times);
}

/// Changes the maximum datagram length of a link, in one or both directions.
pub(super) fn limit_datagrams(world: &mut SimWorld, node_index: usize) {
    let other = world.random_node();
    let bytes = *world.rng.pick(&[600, 1_252, 1_472, 8_972, 65_507]);
    world.network.limit_datagrams(node_index, other, bytes);
    if world.rng.permille(500) {
        world.network.limit_datagrams(other, node_index, bytes);
    }
    world.trace_node(node_index, || {
        format!("its link to node{other} drops datagrams above {bytes} bytes")
    });
}

/// Limits the rate at which a node sends or receives.
pub(super) fn slow_down_links(world: &mut SimWorld, node_index: usize) {
    let choices = [(Traffic::From(node_index), "sends"), (Traffic::To(node_index), "receives")];
    let (traffic, verb) = *world.rng.pick(&choices);
    let bytes_per_second = *world.rng.pick(&[30_000, 100_000, 1_000_000]);
    let max_wait_us = *world.rng.pick(&[10 * MS, 100 * MS, SECOND]);
    let duration_us = world.rng.between(500 * MS, 8 * SECOND);
    let ends_at = world.now + duration_us;
    world.network.slow_down(traffic, Bottleneck::new(bytes_per_second, max_wait_us), ends_at);
    world.trace_node(node_index, || {
        format!("{verb} at most {bytes_per_second} bytes per second for {} ms", duration_us / MS)
    });
}
