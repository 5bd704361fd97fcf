//! Versions, which differ between the nodes during a rolling upgrade.
//!
//! | version | defines | agreed by |
//! |---|---|---|
//! | protocol version | the messages, except for `Hello` | each pair of nodes |
//! | feature level | the formats of log entries and snapshots | the cluster |
//! | program version | the commands that the state machines understand | the cluster |
//!
//! Each `Hello` contains the versions that its sender supports. The format of `Hello` never
//! changes, so any two nodes can find out whether they have a protocol version in common.
//!
//! The membership in the log contains the feature level and the program version of the cluster. The
//! leader raises them when all members have supported a higher one for some seconds, and have then
//! taken part in a comparison of their states. It raises the feature level at most to
//! `max_feature_level` in its config. They never decrease, so a node that does not support them cannot
//! take part any more. Members that have not joined yet count only while they run.
//!
//! A node reads the data of all feature levels, but writes only those from `MIN_FEATURE_LEVEL` on. It
//! ignores a peer that lacks this level. So a leader can raise a lower level at once. Until then,
//! commands and comparisons wait.

use std::fmt;

/// The newest protocol version of this build.
pub const PROTOCOL_VERSION: u8 = 9;
/// The oldest version that a peer may have. A node also uses it if it does not know the receiver's
/// versions.
pub const OLDEST_PROTOCOL_VERSION: u8 = 9;
/// The highest feature level of this build. Level 2 adds the operations 5 to 10 (`operation`), version
/// 8 of the replicated state (`rsm::snapshot`), states in MessagePack (`encoding::state`) and
/// the tags of members (`liveness`). Level 3 adds format 2 of the shared structures (`shared`), the
/// validation of commands (`api::replicated`), another digest of states (`encoding::state`), the
/// table of remote clients in version 9 of the replicated state (`rsm::clients`), and the entry that
/// marks a restore (`storage::detach`). Level 4 adds format 3 of the shared structures, the
/// fingerprints of commands in version 10 of the replicated state (`types::fingerprint`), the refusal
/// of unknown fields (`encoding::fields`), the time of creation in memberships, and routine
/// comparisons. Level 5 adds a digest that skips empty fields (`encoding::shape`), the flag of an exact
/// digest (`rsm::comparison`), and the operations 11 and 12. Level 6 adds a digest that ignores the order of
/// lists, and the repair of states (`comparison_step`).
pub const FEATURE_LEVEL: u32 = 6;
/// The feature level from which nodes compare and repair their states in the way of this build.
pub const REPAIR_LEVEL: u32 = 6;
/// The lowest feature level that this build writes, and that each peer must support.
pub const MIN_FEATURE_LEVEL: u32 = 5;

/// Returns whether this build can decode the parts of a frame with this protocol version.
pub fn is_supported(protocol_version: u8) -> bool {
    (OLDEST_PROTOCOL_VERSION..=PROTOCOL_VERSION).contains(&protocol_version)
}

/// Returns whether nodes compare and repair their states at this feature level.
pub fn has_repairs(level: u32) -> bool {
    level >= REPAIR_LEVEL
}

/// Returns whether this build no longer writes the formats of this feature level.
pub fn is_outdated_level(level: u64) -> bool {
    level < MIN_FEATURE_LEVEL.into()
}

/// The versions from `oldest` to `newest`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct VersionRange {
    pub oldest: u32,
    pub newest: u32,
}

impl VersionRange {
    /// Returns whether the two ranges have a version in common.
    pub fn overlaps(self, other: VersionRange) -> bool {
        self.oldest <= other.newest && other.oldest <= self.newest
    }
}

impl fmt::Display for VersionRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.oldest == self.newest {
            true => write!(f, "{}", self.newest),
            false => write!(f, "{} to {}", self.oldest, self.newest),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SupportedVersions {
    pub protocol: VersionRange,
    pub features: VersionRange,
    /// The program version from the config, or 0.
    pub program: u32,
}

impl Default for SupportedVersions {
    /// Returns the versions of this build.
    fn default() -> SupportedVersions {
        let (oldest, newest) = (OLDEST_PROTOCOL_VERSION.into(), PROTOCOL_VERSION.into());
        SupportedVersions {
            protocol: VersionRange { oldest, newest },
            // A node that replays an old log must not stop at its first memberships.
            features: VersionRange { oldest: 1, newest: FEATURE_LEVEL },
            program: 0,
        }
    }
}

impl SupportedVersions {
    /// Returns the protocol version for messages to a node with these versions, if they are known.
    pub fn protocol_with(self, other: Option<SupportedVersions>) -> u8 {
        let common = other.map_or(0, |other| other.protocol.newest.min(self.protocol.newest));
        common.clamp(OLDEST_PROTOCOL_VERSION.into(), PROTOCOL_VERSION.into()) as u8
    }

    /// Returns whether a node with these versions lacks the formats that this build writes.
    pub fn is_outdated(self) -> bool {
        self.highest().is_outdated()
    }

    /// Returns the highest versions that a cluster with this node can use.
    pub fn highest(self) -> ClusterVersions {
        ClusterVersions { features: self.features.newest, program: self.program }
    }

    /// Returns whether a node with these versions can be a member of the cluster.
    pub fn support(&self, cluster: ClusterVersions) -> bool {
        (self.features.oldest..=self.features.newest).contains(&cluster.features)
            && self.program >= cluster.program
    }
}

/// The versions that all members of a cluster support.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ClusterVersions {
    pub features: u32,
    pub program: u32,
}

impl Default for ClusterVersions {
    /// Returns the lowest versions of a new cluster.
    fn default() -> ClusterVersions {
        ClusterVersions { features: MIN_FEATURE_LEVEL, program: 0 }
    }
}

impl ClusterVersions {
    /// The needs of a command that each cluster can apply.
    pub const NONE: ClusterVersions = ClusterVersions { features: 0, program: 0 };

    /// Returns whether a cluster with these versions can apply a command with these needs.
    #[inline]
    pub fn allow(self, needed: ClusterVersions) -> bool {
        needed.features <= self.features && needed.program <= self.program
    }

    /// Returns why a cluster with these versions refuses a command, if it does.
    pub fn refusal(self, needed: ClusterVersions) -> Option<String> {
        if needed.features > self.features {
            return Some(format!(
                "the command needs feature level {}, but the cluster has level {}; upgrade all \
                 members, and remove the key max_feature_level",
                needed.features, self.features
            ));
        }
        (needed.program > self.program).then(|| {
            format!(
                "the command needs program version {}, but the cluster has agreed on {}; set this \
                 program_version on all members, and wait until it has risen",
                needed.program, self.program
            )
        })
    }

    /// Returns whether the feature level must rise before this build can propose commands.
    pub fn is_outdated(self) -> bool {
        self.features < MIN_FEATURE_LEVEL
    }

    /// Returns the lower feature level and the lower program version of the two.
    pub fn common(self, other: ClusterVersions) -> ClusterVersions {
        ClusterVersions {
            features: self.features.min(other.features),
            program: self.program.min(other.program),
        }
    }

    /// Returns the versions after the next change, if all members support at least `lowest`. The
    /// feature level rises by at most one, because only neighbouring levels are tested together.
    pub fn raised(self, lowest: ClusterVersions) -> ClusterVersions {
        ClusterVersions {
            features: lowest.features.clamp(self.features, self.features.saturating_add(1)),
            program: lowest.program.max(self.program),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_never_decrease() {
        let versions = |features, program| ClusterVersions { features, program };
        assert_eq!(versions(3, 5).raised(versions(2, 4)), versions(3, 5));
        let raised = versions(3, 5).raised(versions(9, 9));
        assert_eq!(raised, versions(4, 9), "one feature level at a time");
    }

    #[test]
    fn a_node_supports_a_range_of_feature_levels() {
        let features = VersionRange { oldest: 2, newest: 3 };
        let node = SupportedVersions { features, program: 7, ..SupportedVersions::default() };
        let supports = |features, program| node.support(ClusterVersions { features, program });
        assert!(supports(2, 7) && supports(3, 0));
        assert!(!supports(1, 0) && !supports(4, 0) && !supports(2, 8));
    }
}
