//! Events that must occur in some state. Otherwise, the model does not test what it should. Each
//! run lists the events that it expects.

use std::sync::Arc;

use super::model::{ClusterModel, ModelState};
use super::network::Packet;
use super::node::{ModelNode, log_number};
use crate::cluster::wire::message::Message;
use crate::raft::message::RaftMessage;
use crate::raft::role_state::RoleState;
use crate::types::ids::{ClusterId, Index, NodeId};
use crate::types::membership::MemberRole;
use crate::types::role::Role;

/// Flag for [`ClusterModel::saw`]: entries were removed from a log. States do not show this.
pub const SAW_TRUNCATION: u32 = 1;

pub const ELECTED: &str = "a leader is elected";
pub const TWO_LEADERS: &str = "there are two leaders, in different terms";
pub const COMMITTED: &str = "a client's entry is committed";
pub const TRUNCATED: &str = "a conflicting suffix is truncated";
pub const CRASHED: &str = "a node restarts";
pub const SURVIVED: &str = "committed entries survive the crash of their leader";
pub const REFUSED: &str = "a candidate is refused";
pub const INSTALLED: &str = "a snapshot replaces a log";
pub const BOOTSTRAPPED: &str = "all nodes belong to one cluster";
pub const BOOTSTRAPPED_AGAIN: &str = "a node that lost its log takes part in a bootstrap";
pub const TWO_RECORDS: &str = "nodes belong to two clusters";
pub const LEFT_CLUSTER: &str = "a node leaves a cluster that never has a leader";
pub const VERIFIED_ENDED_INSTANCE: &str = "the verified instance of a node has ended";
pub const ADMITTED: &str = "a node that lost its log is admitted";
pub const VOTES_AGAIN: &str = "a node that lost its log votes again";
pub const LEADS_AGAIN: &str = "a node that lost its log is the leader";
pub const LEARNER_LEADS: &str = "a learner is the leader";
pub const SURVIVES: &str =
    "a leader with the vote of a node that lost its log has the entries committed before";
pub const NEEDED: &str = "a promotion is committed with the vote that it grants";

type Condition = fn(&ClusterModel, &ModelState) -> bool;

fn replacements(state: &ModelState) -> impl Iterator<Item = NodeId> {
    state.history.replacements.iter().map(|replacement| replacement.node_id)
}

/// Returns whether a node has committed a configuration that contains this instance with this role.
fn is_named(state: &ModelState, node_id: NodeId, role: MemberRole) -> bool {
    state.nodes.iter().any(|node| {
        let agreed = node.protocol.memberships().at(node.protocol.raft().commit_index());
        let member = agreed.and_then(|(_, members)| members.member(node_id));
        member.is_some_and(|member| member.role == role)
    })
}

/// Returns the leaders that were elected with the vote of a node that had lost its log.
fn elected_by_replacements(state: &ModelState) -> impl Iterator<Item = &Arc<ModelNode>> {
    state.leaders().filter(|node| {
        let me = node.me().node_id;
        let mut votes = state.history.votes.iter();
        replacements(state).any(|node_id| votes.any(|vote| *vote == (node_id, node.facts.term, me)))
    })
}

pub const SOMETIMES: [(&str, Condition); 19] = [
    (ELECTED, |_, state| state.leaders().next().is_some()),
    (TWO_LEADERS, |_, state| state.leaders().count() == 2),
    (COMMITTED, |_, state| {
        state.used.entries > 0 && state.nodes.iter().any(|node| node.has_committed_proposal())
    }),
    (TRUNCATED, |cluster, _| cluster.saw(SAW_TRUNCATION)),
    (CRASHED, |_, state| state.used.crashes > 0),
    (SURVIVED, |_, state| {
        let committed = state.history.committed.first().and_then(|(_, entries)| entries.last());
        let Some((_, term)) = committed else { return false };
        let led = state.history.leaders.iter().find(|led| led.term == *term);
        let crashed = led.is_some_and(|led| state.nodes.iter().all(|node| node.me() != led.leader));
        crashed && state.leaders().any(|node| node.facts.term > *term)
    }),
    (REFUSED, |_, state| {
        let candidate = |node: &Arc<ModelNode>| node.protocol.raft().role() == Role::Candidate;
        let refusal = |packet: &&Packet| match &packet.envelope.message {
            Message::Raft(RaftMessage::RequestVoteReply(m)) => !m.granted,
            _ => false,
        };
        state.nodes.iter().any(candidate) && state.network.iter().any(refusal)
    }),
    (INSTALLED, |_, state| {
        let have = state
            .nodes
            .iter()
            .filter(|node| node.protocol.raft().snapshots().latest().is_some())
            .count();
        have > usize::from(state.used.compactions)
    }),
    (BOOTSTRAPPED, |_, state| {
        let cluster = state.nodes[0].facts.cluster;
        let belongs =
            |node: &Arc<ModelNode>| node.facts.cluster == cluster && !node.facts.log.is_empty();
        cluster != ClusterId(0) && state.nodes.iter().all(belongs)
    }),
    (BOOTSTRAPPED_AGAIN, |_, state| {
        let record = |node: &Arc<ModelNode>| {
            node.protocol.memberships().at(Index(1)).map(|(at, it)| (at, it.clone()))
        };
        let mut records = state.nodes.iter().filter_map(record);
        records.any(|(_, record)| replacements(state).any(|node_id| record.is_member(node_id)))
    }),
    (TWO_RECORDS, |_, state| {
        let mut clusters: Vec<_> = state.nodes.iter().map(|node| node.facts.cluster).collect();
        clusters.retain(|cluster| *cluster != ClusterId(0));
        clusters.sort_unstable();
        clusters.dedup();
        clusters.len() > 1
    }),
    (LEFT_CLUSTER, |_, state| !state.history.abandoned.is_empty()),
    (VERIFIED_ENDED_INSTANCE, |_, state| {
        let boot_ids = || state.nodes.iter().map(|node| node.boot_id());
        let has_ended = |(known, running): (&u64, u64)| *known > 0 && *known < running;
        state.nodes.iter().any(|node| node.facts.verified.iter().zip(boot_ids()).any(has_ended))
    }),
    (ADMITTED, |_, state| {
        replacements(state).any(|node_id| is_named(state, node_id, MemberRole::PromotingLearner))
    }),
    (VOTES_AGAIN, |_, state| elected_by_replacements(state).next().is_some()),
    (LEADS_AGAIN, |_, state| state.leaders().any(|node| log_number(node.me().node_id) > 1)),
    (LEARNER_LEADS, |_, state| state.leaders().any(|node| !node.protocol.raft().is_voter())),
    (SURVIVES, |_, state| {
        let committed = state.history.replacements.iter().any(|replacement| replacement.committed);
        committed && elected_by_replacements(state).any(|node| node.has_client_entry(u64::MAX))
    }),
    (NEEDED, |_, state| {
        state.leaders().any(|node| {
            let Some((index, members)) =
                node.protocol.memberships().at(node.protocol.raft().commit_index())
            else {
                return false;
            };
            let RoleState::Leader(leader) = &node.protocol.raft().role else { return false };
            let mut known = leader.progress().iter();
            replacements(state).any(|node_id| members.is_voter(node_id))
                && members.voters().count() == 3
                && known.all(|(node_id, known)| {
                    replacements(state).any(|replacement| replacement == *node_id)
                        || known.match_index() < index
                })
        })
    }),
];
