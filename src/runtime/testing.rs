//! Helpers for the tests of the runtime.

use std::sync::Arc;
use std::time::Duration;

use mio::Poll;

use crate::api::config::Config;
use crate::raft::log::Log;
use crate::raft::{HardState, PersistedState};
use crate::runtime::mailbox::Mailbox;
use crate::types::ids::{ClusterId, Index, NodeId, Term};
use crate::types::membership::{Member, MemberRole, Membership};
use crate::types::snapshot::Snapshot;
use crate::types::testing::make;
use crate::{Entry, Fatal, Replicated};

/// Maximum time for which a test waits for another thread.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// A state machine whose only command is `null`.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct NoState;

impl Replicated for NoState {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, _: (), _: &Entry) -> Result<(), Fatal> {
        Ok(())
    }
}

/// Returns the mailbox of a node "a" that has no event loop.
pub(super) fn mailbox() -> Arc<Mailbox> {
    let poll = Poll::new().unwrap();
    let waker = mio::Waker::new(poll.registry(), crate::runtime::WAKER).unwrap();
    Arc::new(Mailbox::new("a", waker, None))
}

/// Returns the config, the poll and the mailbox of "a", the only node of a cluster.
pub(crate) fn single_node() -> (Config, Poll, Arc<Mailbox>) {
    let poll = Poll::new().unwrap();
    let waker = mio::Waker::new(poll.registry(), mio::Token(0)).unwrap();
    let config = Config::local(["a"]).unwrap();
    config.release_port("a");
    (config, poll, Arc::new(Mailbox::new("a", waker, None)))
}

/// Returns a snapshot at entry 50 of a cluster with the voters "a" and "b".
pub(crate) fn snapshot_of(state: &[u8]) -> Snapshot {
    let voter = |(name, node_id): (&str, u64)| Member {
        name: name.to_string(),
        address: ([127, 0, 0, 1], node_id as u16).into(),
        node_id: Some(NodeId(node_id)),
        role: MemberRole::Voter,
    };
    let members = Membership::new(ClusterId(9), [("a", 1), ("b", 2)].map(voter).to_vec());
    make((Index(50), Term(1)), (Index(1), &members), &Default::default(), state)
}

/// Returns the state of "a" that consists of this snapshot.
pub(crate) fn starting_with(snapshot: Snapshot) -> PersistedState {
    let hard = HardState { cluster: Some(ClusterId(9)), term: Term(1), voted_for: None };
    let log = Log::with_base(snapshot.id.index, snapshot.id.term);
    PersistedState { node_id: NodeId(1), hard, snapshot: Some(snapshot), log }
}
