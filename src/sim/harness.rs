//! Runs a cluster in one thread and in virtual time. The time jumps from one event to the next.
//!
//! ```text
//!   events, by time ───────► Environment::handle ────┐
//!          ▲                                         ├──► node ──► check_state
//!          │  deadlines ───► Environment::run_step ──┘      │
//!          └───────── schedule ◄───── network ◄─────────────┘
//! ```
//!
//! The [`Harness`] owns the clock, the events, the nodes, and the data of the checks. An
//! [`Environment`] defines what a node is, and executes the output of its steps:
//!
//! | environment | node | used by |
//! |---|---|---|
//! | `tests::protocol::world` | `Cluster`; messages are not encoded | tests of the protocol |
//! | `sim::engine_cluster` | `Engine` in memory | tests of the engine, fuzzer, WAN benchmark |
//! | `sim::world` | `Engine` with storage, clock and apply thread | simulator |

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::{Deref, DerefMut};

use crate::cluster::Cluster;
use crate::sim::checker::{ClusterHistory, DiskImage, PropertyResult};
use crate::types::ids::{BootId, NodeId};
use crate::types::rng::Seed;
use crate::types::testing::seed_from;

use super::rng::SimRng;

/// Durations in microseconds.
pub(crate) const MILLISECOND: u64 = 1_000;
pub(crate) const SECOND: u64 = 1_000_000;

/// Everything that surrounds the nodes of a [`Harness`], such as the network and the clients.
pub(crate) trait Environment: Sized {
    type Node;
    type Event;
    /// Ends a run. `Infallible` if violations cause a panic.
    type Error;

    /// Returns the `Cluster` of a node, or `None` if the node is not running.
    fn cluster(node: &Self::Node) -> Option<&Cluster>;

    /// Returns the virtual time of the next step of a node, or `None` if the node is not running.
    fn next_step_at(node: &Self::Node, now: u64) -> Option<u64>;

    /// Executes the step of a node that is due.
    fn run_step(cluster: &mut Harness<Self>, node: usize) -> Result<(), Self::Error>;

    /// Processes an event that is due.
    fn handle(cluster: &mut Harness<Self>, event: Self::Event) -> Result<(), Self::Error>;
}

/// A cluster in virtual time. It dereferences to its environment.
pub(crate) struct Harness<E: Environment> {
    /// Virtual time in microseconds.
    pub(crate) now: u64,
    pub(crate) nodes: Vec<E::Node>,
    /// The scheduled events by time, and then in the order in which they were scheduled.
    pub(crate) events: BTreeMap<(u64, u64), E::Event>,
    last_event: u64,
    /// Expected content of each disk. Lost disks are kept, because the checks still refer to them.
    pub(crate) disk_images: BTreeMap<NodeId, DiskImage>,
    pub(crate) history: ClusterHistory,
    pub(crate) rng: SimRng,
    pub(crate) env: E,
}

impl<E: Environment> Harness<E> {
    /// Creates a cluster without nodes.
    pub(crate) fn with_environment(env: E, rng: SimRng, now: u64) -> Harness<E> {
        let (nodes, events, disk_images) = Default::default();
        let history = ClusterHistory::for_long_runs();
        Harness { now, nodes, events, last_event: 0, disk_images, history, rng, env }
    }

    /// Creates an empty log, and returns its node id.
    pub(crate) fn new_log(&mut self) -> NodeId {
        let node_id = NodeId(self.rng.nonzero());
        self.disk_images.insert(node_id, DiskImage::default());
        node_id
    }

    /// Returns the random numbers for the start of a node.
    pub(crate) fn new_boot(&mut self) -> (BootId, Seed) {
        (BootId(self.rng.nonzero()), seed_from(self.rng.number()))
    }

    pub(crate) fn schedule(&mut self, at: u64, event: E::Event) {
        self.last_event += 1;
        self.events.insert((at, self.last_event), event);
    }

    /// Returns the running leaders with their indexes.
    pub(crate) fn running_leaders(&self) -> impl Iterator<Item = (usize, &Cluster)> {
        let nodes = self.nodes.iter().map(E::cluster).enumerate();
        nodes.filter_map(|(node, cluster)| Some((node, cluster.filter(|it| it.raft().leads())?)))
    }

    /// Returns the running leader with the highest term.
    pub(crate) fn leader(&self) -> Option<usize> {
        self.running_leaders().max_by_key(|(_, leader)| leader.raft().term()).map(|(node, _)| node)
    }

    /// Checks the safety properties after a step of a node. If the node has no disk, its memory
    /// counts as its disk.
    pub(crate) fn check_state(&mut self, node: usize, has_disk: bool) -> PropertyResult {
        let Some(cluster) = E::cluster(&self.nodes[node]) else { return Ok(()) };
        if !has_disk {
            self.disk_images.entry(cluster.raft().me().node_id).or_default().mirror(cluster);
        }
        let others = self.nodes.iter().filter_map(E::cluster);
        self.history.check(cluster, &self.disk_images, others)
    }

    /// Returns the time of the next event or step, and the node if it is a step. At the same time,
    /// events come first, and then the nodes in their order.
    pub(crate) fn next_due(&self) -> (u64, Option<usize>) {
        let event_at = self.events.first_key_value().map_or(u64::MAX, |((at, _), _)| *at);
        let mut next = (event_at, None);
        for (index, node) in self.nodes.iter().enumerate() {
            // If something is due already, the other deadlines do not matter.
            if next.0 > self.now
                && let Some(at) = E::next_step_at(node, self.now).filter(|at| *at < next.0)
            {
                next = (at, Some(index));
            }
        }
        (next.0.max(self.now), next.1)
    }

    /// Processes the next event or step. If it is after `end`, only advances the time to `end` and
    /// returns false.
    fn run_next(&mut self, end: u64) -> Result<bool, E::Error> {
        let (next, stepping) = self.next_due();
        self.now = self.now.max(next.min(end));
        if next > end {
            return Ok(false);
        }
        if let Some(node) = stepping {
            E::run_step(self, node)?;
        } else if let Some((_, event)) = self.events.pop_first() {
            E::handle(self, event)?;
        }
        Ok(true)
    }

    /// Runs until the virtual time `end`.
    pub(crate) fn run_to(&mut self, end: u64) -> Result<(), E::Error> {
        self.run_until_true(end, |_| false).map(drop)
    }

    /// Runs until `condition` is true, but at most until `end`. Returns whether it became true.
    pub(crate) fn run_until_true(
        &mut self,
        end: u64,
        condition: impl Fn(&Self) -> bool,
    ) -> Result<bool, E::Error> {
        while !condition(self) {
            if !self.run_next(end)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

impl<E: Environment<Error = Infallible>> Harness<E> {
    /// Processes the next event or step. Returns false if there is none until `end`.
    pub(crate) fn advance(&mut self, end: u64) -> bool {
        self.run_next(end) == Ok(true)
    }

    #[cfg(test)]
    pub(crate) fn run_for(&mut self, micros: u64) {
        let Ok(()) = self.run_to(self.now + micros);
    }
}

impl<E: Environment> Deref for Harness<E> {
    type Target = E;

    fn deref(&self) -> &E {
        &self.env
    }
}

impl<E: Environment> DerefMut for Harness<E> {
    fn deref_mut(&mut self) -> &mut E {
        &mut self.env
    }
}
