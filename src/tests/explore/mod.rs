//! Model checking: explores all reachable states of a small cluster with stateright. The model
//! contains the real `Cluster`, which is cloned from state to state.
//!
//! ```text
//!   Action ──► Cluster of one node ──► flush ──► messages ──► network
//!                         │                └────► writes ────► pending writes ──► disk
//!                         └── update the history, check the properties
//! ```
//!
//! The model does not use `sim::harness`, which executes one order of events in virtual time. Here,
//! time does not pass, and each possible next event leads to a copy of the state. The model shares
//! the disk (`DiskImage`) and the initial logs (`plan`) with the other tests of the protocol.
//!
//! There are two kinds of runs:
//!
//! - Three voters of a cluster hold elections, replicate entries, crash and take snapshots
//!   (`runs`). Their verification is not explored.
//! - Voters without logs verify each other and form a cluster, or a voter that loses its log is
//!   replaced, while messages to and from its earlier instance are still in transit
//!   (`bootstrap_runs`).
//!
//! # State
//!
//! A state contains the nodes, the network, the history that the properties need, and the used
//! part of each limit. Each node has a `Cluster`, a disk (the data that is left after a crash) and
//! pending writes. The network is the set of all messages that were sent and may still have an
//! effect.
//!
//! - *Loss, duplication and reordering* need no actions. Delivered messages stay in the network, so
//!   each message can arrive at any time, any number of times, or never.
//! - *Time* does not pass. Its effects are actions that are possible at any moment: an election
//!   timer expires, heartbeats are due, a leader gives up pending appends, or a leader finds that
//!   it has no contact with a majority. A follower's recent contact with its leader can expire when
//!   a vote request arrives, because it matters only then.
//! - *A crash and the restart* are one action, because a node that is down looks like a node that
//!   has restarted but has not sent anything. Any number of the pending writes may be on the disk.
//!   If the next write contains neither term nor vote, its first entries may be there as well. Each
//!   other node verifies the new instance later, or never. Until then, it accepts messages of the
//!   previous instance.
//! - *A lost log* is an action that is possible at any moment, for a node in any state. The next
//!   instance has a new node id. In the output, a' is the second log of a.
//! - *Verification* is one action for two nodes, or it is explored: a node challenges a peer, even
//!   if the protocol would have no reason to. Each instance without a log starts by challenging the
//!   other nodes within the limits of the run, like the first tick of a node.
//! - *Writes* complete by an action of their own in runs with slow disks. In the other runs, they
//!   are complete at the end of each step.
//! - *Snapshots* can be taken at any moment. They cover all entries that may be applied, and the
//!   log is compacted immediately. The state in a snapshot is the list of the entries that it
//!   covers (`Stamp`), so whole logs can still be compared. A snapshot is sent as a single chunk.
//!   The tests of `snapshots` use several chunks.
//! - *Pre-votes* are explored in separate runs. In the other runs, a candidate receives the
//!   pre-votes of a majority at once. So the model contains all possible elections, and some that
//!   are impossible. This hides no errors.
//!
//! The model does not contain configuration changes that clients request, reads, the failure
//! detector, several inputs in one step, or clusters of more than three nodes.
//!
//! # Why states can be merged
//!
//! States with the same fingerprint are treated as equal. The fingerprint has 64 bits. With ten
//! million states, two different states have the same fingerprint in fewer than one of 100,000
//! runs.
//!
//! The fingerprint contains the whole state of a node (`ModelNode::digest`) except for:
//!
//! - Election timeouts and their random numbers, because they expire by an action. The random
//!   numbers of challenges and of pre-vote rounds are derived from the instance and from the number
//!   of earlier ones, which are part of the fingerprint. All other times are equal, because time
//!   does not pass.
//! - Values that are only reported: trace events, the number of failed elections, and the time of
//!   the last contact with a majority.
//! - Parts that the runs do not use: reads, repeated operations, the failure detector, and the
//!   limit for entries that are not applied yet.
//! - Reported safety violations, because the states after a violation are not explored.
//!
//! After each step, `ModelNode::normalize` normalizes some parts of the state:
//!
//! - If no write is pending, write numbers start at 0 again. They are only compared with each
//!   other.
//! - Messages that wait for the same write are sorted, and duplicates are removed. These messages
//!   are sent together, to a network that duplicates and reorders them anyway.
//! - In runs without `leader_stickiness`, nodes forget when they last heard from a leader.
//! - The reasons for a challenge are removed, because a challenge is always possible within the
//!   limits of the run.
//! - Each node numbers the events of its peer table (`cluster::peers::testing`), but it
//!   compares the numbers in only two cases. The bootstrap node checks whether it created the
//!   challenge of each peer after it had first verified the other peers. An initialized node checks
//!   whether it created the challenge of a peer after the last change of the peer's node id in the
//!   configuration. So the state contains only which event came first.
//! - In runs with verification, the sequence numbers of appends are counted for each receiver,
//!   starting at 1. A leader only compares the numbers of a single member, and those of heartbeat
//!   rounds, which do not occur there.
//!
//! `ClusterModel::remove_useless_packets` removes messages from the network that have no effect any
//! more:
//!
//! - Messages to an ended instance are removed, because all later instances reject them.
//! - Messages from an instance are removed when the receiver has verified a later one. A property
//!   checks that this order is never reversed. They are also removed if the instance has ended, the
//!   receiver has never verified it, and none of its replies is in transit.
//! - A `Hello` is split into its challenge and its reply. A challenge does not change the receiver,
//!   which is asserted, and a reply that is never delivered does no harm. So every node replies to
//!   a challenge immediately, and again after it has joined a cluster and in each new instance. A
//!   challenge in the opposite direction is an action of its own.
//! - A challenge is removed when its sender has ended or has received the reply, and so is each
//!   reply to it. No random number is used twice. The `Hello` of an ended instance can only cause a
//!   challenge, which is possible at any time anyway.
//! - In runs with verification, other messages that can never have an effect again are removed,
//!   too, for example replies in an older term (`network::is_outdated`).
//!
//! Runs with `removes_late_replies` also remove late messages after a trial delivery without effect
//! (`ClusterModel::has_no_effect`). Similar runs keep such messages.
//!
//! Nodes with the same fingerprint behave the same, so the results of steps are cached. A run with
//! a million states executes only about ten thousand steps of the protocol.
//!
//! # Modules
//!
//! `bounds` defines the initial state and the limits of a run. `node` and `step` model one node,
//! `network` the messages, and `model` the cluster. `history` checks the properties, and
//! `sometimes` contains the events that must occur. `search` calls the model checker. `replay`
//! compares the results with `ClusterHistory`, which the other tests use. `bugs` contains bugs to
//! plant, and `bug_tests` verifies that they are found.

mod bootstrap_runs;
mod bounds;
mod bug_tests;
mod bugs;
mod history;
mod model;
mod network;
mod node;
mod replay;
mod runs;
mod search;
mod sometimes;
mod step;

/// Maximum number of nodes.
const NODES: usize = 3;
