//! The inputs of the decisions: the settings of a call, and the facts of the moment.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::shared::format::Text;

use super::timer::Limits;

/// The settings of a call.
#[derive(Clone)]
pub struct Terms {
    /// `None` if the claim lasts as long as the session of the member.
    pub lease: Option<Duration>,
    pub member_limits: Limits,
    pub has_lock_delay: bool,
    pub label: Text,
    pub watchdog: Option<Arc<Watchdog>>,
    /// The limit of the wait.
    pub timeout: Option<Duration>,
    /// The limit of each request, unless it is `request_timeout_ms`.
    pub request_timeout: Option<Duration>,
}

/// The clocks, and the state of the node or the remote client.
#[derive(Clone, Copy, Debug)]
pub struct Facts {
    pub now: Duration,
    /// The wall clock in microseconds since 1970. No deadline depends on it.
    pub unix_us: u64,
    /// `None` unless this is a member that is up.
    pub standing: Option<Standing>,
    /// It changes when a remote client follows a restore. A restored cluster can have an earlier state
    /// of a claim, such as a wait or another job.
    pub cluster_changes: u64,
}

#[derive(Clone, Copy, Debug)]
pub struct Standing {
    pub fencing_token: u64,
    /// A time at which the member was still up with this token, according to the leader.
    pub confirmed_at: Option<Duration>,
}

/// The last sign of life of the program.
#[derive(Debug)]
pub struct Watchdog {
    pub timeout: Duration,
    fed_at_us: AtomicU64,
}

impl Watchdog {
    pub fn new(timeout: Duration) -> Watchdog {
        Watchdog { timeout, fed_at_us: AtomicU64::new(0) }
    }

    pub fn feed(&self, now: Duration) {
        self.fed_at_us.fetch_max(now.as_micros() as u64, Ordering::Relaxed);
    }

    /// Returns the end of a claim. Its start counts as a sign of life, because the program cannot give
    /// one while it waits. If the claim has its own signs, those of the client do not count.
    pub(super) fn deadline(&self, started_at: Duration, own: Option<Duration>) -> Duration {
        let fed_at = Duration::from_micros(self.fed_at_us.load(Ordering::Relaxed));
        own.unwrap_or(fed_at).max(started_at).saturating_add(self.timeout)
    }
}
