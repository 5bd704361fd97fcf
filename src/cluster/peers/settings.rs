//! Settings that must be compatible between nodes.
//!
//! Each `Hello` contains the settings of its sender. The recipient warns only about differences
//! that cause problems:
//!
//! - The shortest election timeout of each node must be at least twice the heartbeat interval of
//!   every other node. Otherwise a follower may start elections although the leader is alive.
//! - Before the bootstrap, `bootstrap` must have the same value on all nodes. Otherwise a node with
//!   `"majority"` may wait for one with `"all"`, which waits for all voters.
//!
//! The failure timeout need not match: a leader uses only its own one, with its own heartbeat
//! interval.

/// The settings of one node. The settings of a peer are not validated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Settings {
    /// The interval between heartbeats in microseconds.
    pub heartbeat_us: u64,
    /// The shortest and the longest election timeout, in microseconds.
    pub election_timeout_us: (u64, u64),
    /// Whether a majority of the voters may bootstrap the cluster.
    pub bootstrap_by_majority: bool,
    /// Whether no cluster may be bootstrapped with this node as a voter.
    pub forbids_bootstrap: bool,
    /// Whether a bootstrap with this node as a voter needs a request.
    pub awaits_request: bool,
    /// Whether this node has a request for the bootstrap that has not timed out.
    pub has_request: bool,
    /// Whether the node keeps its log in memory. False if its release does not state this.
    pub is_volatile: bool,
    /// Whether the node has a state machine. `None` if its release does not state this.
    pub has_machine: Option<bool>,
    /// The digest of its initial state. `None` if the node has a log, or does not state this.
    pub initial_state: Option<u64>,
}

impl Settings {
    /// Describes the incompatible settings. `own` and `other_name` are the names of the two nodes.
    /// `uninitialized` is true if both are uninitialized.
    pub fn conflicts(
        &self,
        own: &str,
        other: &Settings,
        other_name: &str,
        uninitialized: bool,
    ) -> Vec<String> {
        let (this, that) = ((own, self), (other_name, other));
        let mut conflicts = Vec::new();
        for ((leader, leads), (follower, follows)) in [(this, that), (that, this)] {
            let (shortest, longest) = follows.election_timeout_us;
            if shortest < leads.heartbeat_us.saturating_mul(2) {
                conflicts.push(format!(
                    "heartbeat_ms is {} at {leader}, and election_timeout_ms is [{}, {}] at \
                     {follower}, but its minimum must be at least two heartbeat intervals",
                    leads.heartbeat_us / 1000,
                    shortest / 1000,
                    longest / 1000
                ));
            }
        }
        let may_bootstrap = uninitialized && !self.forbids_bootstrap && !other.forbids_bootstrap;
        if may_bootstrap && self.bootstrap_by_majority != other.bootstrap_by_majority {
            let value = |settings: &Settings| match settings.bootstrap_by_majority {
                true => "majority",
                false => "all",
            };
            conflicts.push(format!(
                "bootstrap is {:?} at {own} and {:?} at {other_name}",
                value(self),
                value(other)
            ));
        }
        conflicts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(heartbeat_ms: u64, election_ms: (u64, u64), by_majority: bool) -> Settings {
        Settings {
            heartbeat_us: heartbeat_ms * 1000,
            election_timeout_us: (election_ms.0 * 1000, election_ms.1 * 1000),
            bootstrap_by_majority: by_majority,
            ..Settings::default()
        }
    }

    #[test]
    fn heartbeats_must_fit_into_the_election_timeout_of_each_node() {
        let default = settings(30, (150, 300), false);
        let slow = settings(200, (1000, 2000), false);
        let slower_but_fits = settings(75, (400, 800), false);
        let expected = "heartbeat_ms is 200 at b, and election_timeout_ms is [150, 300] at a, but \
                        its minimum must be at least two heartbeat intervals";
        assert_eq!(default.conflicts("a", &slow, "b", false), [expected]);
        assert_eq!(slow.conflicts("b", &default, "a", false), [expected], "both nodes warn");
        assert!(default.conflicts("a", &slower_but_fits, "b", false).is_empty());
        assert!(slower_but_fits.conflicts("b", &default, "a", false).is_empty());
    }

    #[test]
    fn bootstrap_setting_is_compared_only_before_the_bootstrap() {
        let (all, majority) = (settings(30, (150, 300), false), settings(30, (150, 300), true));
        let expected = "bootstrap is \"all\" at a and \"majority\" at b";
        assert_eq!(all.conflicts("a", &majority, "b", true), [expected]);
        assert!(all.conflicts("a", &majority, "b", false).is_empty());
    }

    #[test]
    fn extreme_values_of_a_peer_do_not_overflow() {
        let most = Settings {
            heartbeat_us: u64::MAX,
            election_timeout_us: (u64::MAX, 0),
            bootstrap_by_majority: true,
            ..Settings::default()
        };
        assert_eq!(Settings::default().conflicts("a", &most, "b", false).len(), 1);
        assert!(most.conflicts("a", &most, "b", true).is_empty());
    }
}
