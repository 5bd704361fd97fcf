//! The abilities that a cluster lacks during an upgrade.

use kontiki::Remote;

/// Returns whether all nodes can report the time that a key has left.
pub fn reports_times(remote: &Remote) -> bool {
    remote.feature_level() >= 4
}
