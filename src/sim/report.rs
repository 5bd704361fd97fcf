//! The result of a simulation.

use std::fmt;
use std::time::Duration;

use crate::sim::checker::PropertyViolation;

/// Statistics of a run in which all properties held. See [`sim`](crate::sim) for an example.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// Seed of the run.
    pub seed: u64,
    /// Number of steps of all nodes. The state of the node was checked after each step.
    pub steps: u64,
    /// Number of faults: datagrams that were lost, duplicated, delayed or corrupted, and injected
    /// faults.
    pub faults: u64,
    /// Number of requests that clients made.
    pub requests: u64,
    /// Number of requests that were answered. This includes lookups that found nothing.
    pub answered: u64,
    /// Number of requests whose outcome is unknown, including the pending requests of crashed
    /// nodes.
    pub unknown: u64,
    /// Number of committed entries.
    pub committed: u64,
    /// Number of terms with a leader.
    pub leaders: u64,
    /// Number of membership changes. Clients requested some of them. Leaders made the others, for
    /// example to replace a node that had lost its log.
    pub changes: u64,
    /// Number of snapshot transfers that continued after the receiving node was restarted.
    pub resumed_snapshots: u64,
    /// Always 0, because a new leader sends its own snapshot.
    pub fetched_chunks: u64,
    /// Number of incomplete or torn snapshot files that nodes found when they started. They removed
    /// the file or its invalid part.
    pub torn_snapshots: u64,
    /// Whether the cluster had stopped at the end of the run. This is correct if the voters that
    /// still have their logs are not a majority.
    pub stopped: bool,
    /// Duration of the run, in virtual time.
    pub duration: Duration,
    /// Virtual time from the end of the faults until all nodes agreed and every request had ended.
    /// If some nodes stay down at first, the time starts when they return.
    pub recovery: Duration,
    /// Digest of all events. Equal runs have equal digests.
    pub digest: u64,
}

/// The error for a run in which a property did not hold. Its text contains the property, the seed
/// and the observation. See [`sim`](crate::sim) for an example.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Violation {
    /// Seed that reproduces the violation.
    pub seed: u64,
    /// Virtual time of the violation.
    pub at: Duration,
    /// Node whose step revealed the violation, if it concerns a single node.
    pub node: Option<String>,
    /// Name of the violated property.
    pub property: &'static str,
    /// Where the property is defined, or why it must hold.
    pub source: &'static str,
    /// Description of what was observed.
    pub what: String,
}

impl Violation {
    pub(super) fn new(
        seed: u64,
        now: u64,
        node: Option<String>,
        broken: &PropertyViolation,
    ) -> Violation {
        Violation {
            seed,
            at: Duration::from_micros(now),
            node,
            property: broken.property.name,
            source: broken.property.source,
            what: broken.what.clone(),
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "seed {}, at {:.6} s", self.seed, self.at.as_secs_f64())?;
        self.node.iter().try_for_each(|node| write!(f, ", {node}"))?;
        write!(f, ": {} ({}) does not hold: {}", self.property, self.source, self.what)
    }
}

impl std::error::Error for Violation {}
