//! The health of a node, for monitoring and load balancers.

use std::fmt;
use std::time::Duration;

use crate::api::status::{MemberRole, MemberStatus, Role, Status};

/// A node without contact with a majority for this long, or for four heartbeat intervals, has no
/// quorum. If its state is older, it is catching up. Elections take less time.
const MAX_AGE: Duration = Duration::from_secs(2);
const MAX_AGE_IN_HEARTBEATS: u32 = 4;
/// The log is stuck if entries have been waiting for this long, and none was committed. The state
/// machine is busy if it has returned no result for this long, and requests are waiting.
const STUCK_AFTER: Duration = Duration::from_secs(5);

/// The health of a node. See [`Status::health`] for an example.
///
/// [`is_ready`](Health::is_ready) is the answer to a readiness probe, and
/// [`is_alive`](Health::is_alive) to a liveness probe.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Health {
    /// The node has contact with a majority, and is up to date.
    Ready,
    /// The program has not started the node, or has stopped it.
    Stopped,
    /// The node waits for other nodes, because the cluster was not bootstrapped yet or the node was
    /// not added yet.
    #[non_exhaustive]
    Starting {
        /// Names of the nodes that this node waits for ([`Status::waiting_for`]).
        waiting_for: Vec<String>,
        /// Whether these nodes have a cluster without this node, as after a restore. The node waits
        /// for `kontiki add` or [`Request::add_member`](crate::Request::add_member) then. If
        /// `waiting_for` is empty, it waits for [`Request::bootstrap`](crate::Request::bootstrap).
        needs_operator: bool,
    },
    /// The state of the node is more than two seconds old (or four heartbeat intervals, if that is
    /// longer), because the node does not have the whole log yet, or has not applied it. It cannot
    /// answer queries in time. After a crash, this lasts until the node has compared its state.
    #[non_exhaustive]
    CatchingUp {
        /// Number of entries that are known to be committed, but not applied yet.
        entries: u64,
    },
    /// The node has had no contact with a majority for two seconds (or four heartbeat intervals, if
    /// that is longer), or since its start. It cannot commit commands or answer linearizable queries.
    #[non_exhaustive]
    NoQuorum {
        /// Names of the members from which it has received nothing in this time.
        unreachable: Vec<String>,
    },
    /// The node has contact with a majority, but nothing was committed for five seconds although
    /// entries are waiting. The disks may be too slow or full, or long datagrams are lost. The only
    /// voter of a cluster reports this after two seconds, or after four heartbeat intervals if that
    /// is longer, once it has stepped down because of its disk.
    Stuck,
    /// Requests are waiting, but the state machine has returned no result for five seconds. The
    /// node logs a warning with the name of a slow function.
    Busy,
    /// A comparison has found that the state of the node differs, so it fetches that of another member. The
    /// node still votes, but its requests wait, and it hands over the leadership. See
    /// [`guide::state_machines`](crate::guide::state_machines#comparing-the-states).
    #[non_exhaustive]
    Repairing {
        /// Index of the log entry after which the states were compared.
        index: u64,
    },
    /// The state of the node has differed again after a repair, so `apply` is not deterministic. The node
    /// still votes, but refuses commands and queries until a comparison finds it equal. See
    /// [`guide::state_machines`](crate::guide::state_machines#comparing-the-states).
    #[non_exhaustive]
    Diverged {
        /// Index of the log entry after which the states were compared.
        index: u64,
    },
    /// The state of the node lacks commands that it could not decode, and that no node had checked.
    /// If its state is acceptable without them, set the key `accept_skipped_until`.
    #[non_exhaustive]
    SkippedCommands {
        /// The number of the last skipped command, for the key `accept_skipped_until`.
        until: u64,
    },
    /// The state machine could not create the last snapshot, so the log grows. The node tries again
    /// after 2 s, and doubles this pause up to about four minutes.
    #[non_exhaustive]
    SnapshotFailed {
        /// The error of the state machine.
        reason: String,
    },
    /// Nodes that should belong to the cluster of this node belong to another one, and this cluster
    /// is not clearly the real one. The node refuses commands and linearizable queries. See
    /// [`guide::troubleshooting`](crate::guide::troubleshooting#two-clusters).
    ///
    /// It also refuses claims, and its locks are lost. Status, local reads, changes of the members and
    /// backups still work, so that you can repair the cluster.
    ///
    /// | observation | the node stays ready, and only logs a warning |
    /// |---|---|
    /// | A voter in its config file answers, and belongs to another cluster | if its cluster has more voters than the file names outside of it, and most voters of the file are not in other clusters. Removed members do not count |
    /// | An unknown leader with the same key `cluster` counts it among its voters | if its cluster has several voters |
    ///
    /// The node serves again five seconds after the last message of the other cluster, or after the
    /// longest election timeout if that is longer. After the start of a restored node, requests wait
    /// until the other voters of its file have answered, for at most two seconds or this timeout.
    #[non_exhaustive]
    Split {
        /// Names of the nodes of the other cluster.
        others: Vec<String>,
    },
    /// The node works, but was marked down after a failure. So it has no fencing token, and gets no lock
    /// without a lease. See [`guide::failure_detector`](crate::guide::failure_detector#when-is-a-member-marked-down).
    #[non_exhaustive]
    MarkedDown {
        /// Time for which it must answer the leader until it is up again, in milliseconds.
        wait_ms: u64,
    },
    /// The node was removed from its cluster. Add it again, or stop it. A worker joins again after a
    /// restart.
    ///
    /// If the others still list its name as a member, it has run with another directory or without one
    /// in the meantime. Start it with the newer directory, or an empty one.
    Removed,
    /// The node has failed, and does not recover on its own.
    #[non_exhaustive]
    Failed {
        /// Why the node has failed.
        reason: String,
    },
}

impl Status {
    /// Returns whether this node has all duties of a voter again after a restart: it votes, is
    /// connected to a majority, and has heard from all voters that are up. When you restart nodes one
    /// after the other, wait for this before you stop the next one. A
    /// [failed snapshot](Health::SnapshotFailed) does not count, because the upgrade may be its remedy.
    /// A learner only has to be up to date.
    ///
    /// The node may still be [marked down](Health::MarkedDown). If your program assigns work to the members
    /// that are up, also wait for [`MemberStatus::is_up`].
    pub fn has_rejoined(&self) -> bool {
        let mut expected = self.members.iter().filter(|member| member.is_voter() && member.is_up());
        let is_learner = |member: &MemberStatus| {
            member.node_id == Some(self.node_id) && member.role == MemberRole::Learner
        };
        matches!(
            self.health(),
            Health::Ready | Health::SnapshotFailed { .. } | Health::MarkedDown { .. }
        ) && (self.is_voter() && expected.all(|member| member.heard_ago.is_some())
            || self.members.iter().any(is_learner))
    }

    /// Returns whether the node can do its work, and otherwise why not.
    ///
    /// ```
    /// use kontiki::{Config, Health, RaftNode};
    ///
    /// let node = RaftNode::new(Config::local(["node0"])?, "node0")?;
    /// assert_eq!(node.check_committed_entry().health(), Health::Stopped);
    /// node.start()?;
    /// node.client_request("a value")?.wait()?;
    /// let health = node.check_committed_entry().health();
    /// assert!(health.is_ready() && health.is_alive(), "{health}");
    /// # Ok::<(), kontiki::BoxError>(())
    /// ```
    pub fn health(&self) -> Health {
        Health::of(self)
    }

    /// Returns how many of the voters that are up may still fail without stopping the cluster. 0 if
    /// this node has no contact with a majority, if the cluster is split, or if nothing is committed.
    /// `None` if this node does not run, has been removed, or does not know the members.
    ///
    /// Each node sees only some of the problems, so use the lowest value of all nodes. A voter counts
    /// itself only while it is [ready](Health::is_ready), and the others only if it has received
    /// something from them since its start. A voter whose disk is full counts until entries are
    /// waiting for this disk. Its [`Event::Shortage`] reports the problem earlier.
    ///
    /// [`Event::Shortage`]: crate::Event::Shortage
    pub fn failure_tolerance(&self) -> Option<usize> {
        let health = self.health();
        let voters = self.members.iter().filter(|member| member.is_voter());
        let majority = voters.clone().count() / 2 + 1;
        let is_usable = |voter: &&MemberStatus| match voter.node_id == Some(self.node_id) {
            true => health.is_ready(),
            // Learners do not contact all voters.
            false => voter.heard_ago.is_some() || !self.is_voter(),
        };
        let usable = voters.filter(|voter| voter.is_up()).filter(is_usable).count();
        let tolerance = match health {
            Health::Failed { .. } | Health::Stopped | Health::Removed => return None,
            Health::NoQuorum { .. } | Health::Stuck | Health::Split { .. } => 0,
            _ => usable.saturating_sub(majority),
        };
        (!self.members.is_empty()).then_some(tolerance)
    }
}

impl Health {
    /// Returns whether the node can process requests.
    pub fn is_ready(&self) -> bool {
        *self == Health::Ready
    }

    /// Returns `false` if the node has failed, and `true` in all other cases. A failed node continues
    /// after [`RaftNode::start`](crate::RaftNode::start), or after a restart of the program.
    pub fn is_alive(&self) -> bool {
        !matches!(self, Health::Failed { .. })
    }

    pub(crate) fn of(status: &Status) -> Health {
        if let Some(reason) = &status.details.failure {
            return Health::Failed { reason: reason.clone() };
        }
        match status.role {
            Role::Stopped => return Health::Stopped,
            Role::Removed => return Health::Removed,
            Role::Uninitialized => {
                let waiting_for = status.waiting_for.clone();
                return Health::Starting {
                    waiting_for,
                    needs_operator: status.details.needs_operator,
                };
            }
            _ => {}
        }
        if !status.details.split_from.is_empty() {
            return Health::Split { others: status.details.split_from.clone() };
        }
        let max_age = MAX_AGE.max(status.details.heartbeat * MAX_AGE_IN_HEARTBEATS);
        let is_recent = |age: Option<Duration>| age.is_some_and(|age| age < max_age);
        let is_stalled_for = |limit| status.commit_stalled_for.is_some_and(|time| time >= limit);
        // The only voter needs no other node for a majority. It steps down if its disk is stalled.
        let voters = status.members.iter().filter(|member| member.is_voter());
        let is_only_voter = status.is_voter() && voters.count() == 1;
        if is_only_voter && status.role != Role::Leader && is_stalled_for(max_age) {
            return Health::Stuck;
        }
        if !is_recent(status.quorum_ago) {
            // After the loss of its log, the members can contain an earlier instance of the node.
            let others = status.members.iter().filter(|member| member.name != status.node);
            let silent = others.filter(|member| !is_recent(member.heard_ago));
            return Health::NoQuorum {
                unreachable: silent.map(|member| member.name.clone()).collect(),
            };
        }
        if is_stalled_for(STUCK_AFTER) {
            return Health::Stuck;
        }
        if let Some(index) = status.details.diverged_at {
            return Health::Diverged { index };
        }
        if let Some(index) = status.details.differs_at {
            return Health::Repairing { index };
        }
        if let Some(until) = status.details.skipped_until {
            return Health::SkippedCommands { until };
        }
        let is_joining = status.members.iter().any(|member| {
            member.node_id == Some(status.node_id) && member.role == MemberRole::PromotingLearner
        });
        // No entry follows the first one until the initial state is saved.
        let is_unsaved = status.applied_index <= 1 && status.details.snapshot_failure.is_some();
        let is_behind = is_joining || status.details.is_unconfirmed || !is_recent(status.state_age);
        if !is_unsaved && is_behind {
            return Health::CatchingUp { entries: status.details.unapplied_commits };
        }
        let is_busy = status.details.machine_busy_for.is_some_and(|time| time >= STUCK_AFTER);
        if is_busy && status.pending_requests > 0 {
            return Health::Busy;
        }
        match (&status.details.snapshot_failure, status.details.probation_ms) {
            (Some(reason), _) => Health::SnapshotFailed { reason: reason.clone() },
            (None, Some(wait_ms)) => Health::MarkedDown { wait_ms },
            (None, None) => Health::Ready,
        }
    }
}

/// Writes the health in a few words, for example `no quorum: no contact with node1`.
impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Health::Ready => f.write_str("ready"),
            Health::Stopped => f.write_str("stopped"),
            Health::Starting { waiting_for, needs_operator: true } if waiting_for.is_empty() => f
                .write_str(
                    "starting: no voter has a log. Check their volumes, or create a new cluster \
                     with `kontiki bootstrap`",
                ),
            Health::Starting { waiting_for, .. } if waiting_for.is_empty() => {
                f.write_str("starting")
            }
            Health::Starting { waiting_for, needs_operator: true } => write!(
                f,
                "starting: waiting for `kontiki add`, because it is no member of the cluster of {}",
                waiting_for.join(", ")
            ),
            Health::Starting { waiting_for, .. } => {
                write!(f, "starting: waiting for {}", waiting_for.join(", "))
            }
            Health::CatchingUp { entries } => write!(f, "catching up: {entries} entries to apply"),
            Health::NoQuorum { unreachable } if unreachable.is_empty() => f.write_str("no quorum"),
            Health::NoQuorum { unreachable } => {
                write!(f, "no quorum: no contact with {}", unreachable.join(", "))
            }
            Health::Stuck => {
                f.write_str("stuck: nothing is committed although entries are waiting")
            }
            Health::Busy => f.write_str("busy: the state machine does not answer"),
            Health::Repairing { index } => {
                write!(f, "repairing: the comparison at entry {index} has chosen another state")
            }
            Health::Diverged { index } => write!(
                f,
                "diverged: `apply` or `digest` is not deterministic, because the state differed \
                 again after a repair, at entry {index}"
            ),
            Health::SkippedCommands { until } => {
                write!(f, "skipped commands that it cannot decode, up to number {until}")
            }
            Health::SnapshotFailed { reason } => write!(f, "snapshot failed: {reason}"),
            Health::Split { others } => {
                write!(f, "split: another cluster contains {}", others.join(", "))
            }
            Health::MarkedDown { wait_ms } => {
                write!(f, "marked down after a failure, until it has answered for {wait_ms} ms")
            }
            Health::Removed => f.write_str("removed from the cluster"),
            Health::Failed { reason } => write!(f, "failed: {reason}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::status::Liveness;

    #[test]
    fn health_reports_the_most_important_problem() {
        let mut status = Status::uninitialized("node1", &[]);
        assert_eq!(status.health().to_string(), "starting");
        status.role = Role::Follower;
        assert_eq!(status.health(), Health::NoQuorum { unreachable: Vec::new() });
        status.members = vec![MemberStatus { heard_ago: None, ..voter(1) }];
        assert_eq!(status.health(), Health::NoQuorum { unreachable: Vec::new() });
        status.members.clear();
        status.quorum_ago = Some(Duration::from_millis(300));
        status.details.unapplied_commits = 30;
        assert_eq!(status.health(), Health::CatchingUp { entries: 30 });
        status.state_age = status.quorum_ago;
        assert!(status.health().is_ready());
        status.details.machine_busy_for = Some(Duration::from_secs(6));
        assert!(status.health().is_ready(), "no request is waiting");
        status.pending_requests = 1;
        assert_eq!(status.health(), Health::Busy);
        status.commit_stalled_for = Some(Duration::from_secs(6));
        assert_eq!(status.health(), Health::Stuck);
        status.role = Role::Removed;
        assert!(!status.health().is_ready() && status.health().is_alive());
        status.details.failure = Some("the disk failed".to_string());
        assert_eq!(status.health().to_string(), "failed: the disk failed");
        assert!(!status.health().is_alive());
    }

    fn voter(node_id: u64) -> MemberStatus {
        MemberStatus {
            tags: Default::default(),
            name: format!("node{node_id}"),
            address: ([127, 0, 0, 1], 1).into(),
            role: MemberRole::Voter,
            node_id: Some(node_id),
            liveness: Some(Liveness::new(true, 1)),
            heard_ago: Some(Duration::ZERO),
            suspected: false,
            lag_entries: None,
            round_trip: None,
        }
    }

    /// The only voter has stepped down because its disk is full. `state_age` reaches the limit a
    /// few milliseconds before `quorum_ago`.
    #[test]
    fn the_only_voter_is_stuck_if_it_cannot_write_its_log() {
        let ms = |millis| Some(Duration::from_millis(millis));
        let mut status = Status::uninitialized("node1", &[]);
        (status.role, status.node_id, status.members) = (Role::Follower, 1, vec![voter(1)]);
        (status.state_age, status.commit_stalled_for) = (ms(2_000), ms(3_500));
        for quorum_ago in [ms(1_990), ms(2_000)] {
            status.quorum_ago = quorum_ago;
            assert_eq!(status.health(), Health::Stuck);
        }
        status.members.push(MemberStatus { heard_ago: None, ..voter(2) });
        assert_eq!(status.health().to_string(), "no quorum: no contact with node2");
        status.members[1].role = MemberRole::Learner;
        assert_eq!(status.health(), Health::Stuck);
        (status.role, status.quorum_ago, status.state_age) = (Role::Leader, ms(0), ms(0));
        assert_eq!(status.health(), Health::Ready, "a slow disk has five seconds");
    }

    /// An operator restarts nodes if the cluster can lose another voter.
    #[test]
    fn failure_tolerance_excludes_voters_that_cannot_replace_another_one() {
        let mut status = Status::uninitialized("node1", &[]);
        status.role = Role::Follower;
        status.members = (1..=3).map(voter).collect();
        (status.quorum_ago, status.state_age) = (Some(Duration::ZERO), Some(Duration::ZERO));
        assert_eq!(status.failure_tolerance(), Some(1));
        let catching_up = Status { state_age: None, ..status.clone() };
        assert_eq!(catching_up.failure_tolerance(), Some(0));
        status.members[2].heard_ago = None;
        assert_eq!(status.failure_tolerance(), Some(0), "node1 and node3 cannot elect a leader");
        status.members[0].role = MemberRole::Learner;
        status.members.push(voter(4));
        assert_eq!(status.failure_tolerance(), Some(1), "learners do not contact all voters");
    }
}
