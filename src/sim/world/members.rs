//! Membership changes in a simulated cluster: requests to add and remove nodes and to transfer the
//! leadership, rules for which nodes can lose their logs, and the state that the cluster must reach
//! at the end.

use std::collections::BTreeSet;

use crate::api::request::Request;
use crate::api::status::Role;
use crate::cluster::Cluster;
use crate::sim::checker::DiskImage;
use crate::types::ids::{Index, NodeId, Term};
use crate::types::internal_entry::InternalEntry;
use crate::types::log_entry::{LogEntry, Payload};
use crate::types::membership::{Member, MemberRole, Membership};

use super::SimWorld;

/// Returns every membership that can take effect: the committed one, later ones in any log, and
/// those that result when a promoting learner in one of them becomes a voter. The cluster must be
/// able to continue with each of them.
fn possible_memberships(world: &SimWorld) -> Vec<Membership> {
    let mut memberships = logged_memberships(world);
    for members in memberships.clone() {
        let joining = members.members.iter().filter(|m| m.role == MemberRole::PromotingLearner);
        let as_voter = |member: &Member| Member { role: MemberRole::Voter, ..member.clone() };
        memberships.extend(joining.filter_map(|member| members.with(as_voter(member))));
    }
    memberships
}

/// Returns the committed membership and all later ones in any log.
fn logged_memberships(world: &SimWorld) -> Vec<Membership> {
    let end = Index(world.history.committed_entries().len() as u64);
    let mut memberships: Vec<Membership> =
        committed_membership(world).cloned().into_iter().collect();
    for node in &world.nodes {
        let image = &world.disk_images[&node.node_id];
        let payloads = image.entries.iter().map(|entry| &entry.payload);
        let indexes = (image.base.0.0 + 1..).map(Index);
        let uncommitted = indexes.zip(payloads).filter(|(index, _)| *index > end);
        memberships.extend(uncommitted.filter_map(|(_, payload)| membership_in(payload)).cloned());
        if let Some(running) = &node.running {
            let log = running.engine.cluster().raft().log().recent_from(end.next());
            memberships.extend(log.filter_map(|(_, entry)| membership_in(&entry.payload)).cloned());
        }
    }
    memberships
}

/// Returns the number of voters that cannot vote with this membership: those whose log is lost, and
/// those that have no node id yet because they were not reachable when the cluster was
/// bootstrapped. `lost_logs` contains the node ids of the lost logs.
fn count_lost_voters(members: &Membership, lost_logs: &BTreeSet<NodeId>) -> usize {
    let is_lost = |member: &&Member| member.node_id.is_none_or(|id| lost_logs.contains(&id));
    members.voters().filter(is_lost).count()
}

/// Returns the node ids whose logs are lost, or whose nodes stay down. A disk that was restored
/// from an old copy counts as lost until its log has caught up or has been replaced.
fn unusable_logs(world: &SimWorld) -> BTreeSet<NodeId> {
    let restored = world.restored_disks.iter();
    let behind = restored.filter(|(id, last)| world.disk_images[id].last_index() < **last);
    let down = world.down.iter().map(|node_index| world.nodes[*node_index].node_id);
    behind.map(|(id, _)| *id).chain(down).chain(world.lost_logs.iter().copied()).collect()
}

/// Returns whether a membership is committed, and every possible one has a majority without these
/// node ids.
fn has_majority_without(world: &SimWorld, node_ids: &BTreeSet<NodeId>) -> bool {
    let has_majority =
        |members: &Membership| 2 * count_lost_voters(members, node_ids) < members.voters().count();
    committed_membership(world).is_some() && possible_memberships(world).iter().all(has_majority)
}

/// Returns whether the cluster can continue without the lost logs and the nodes that stay down.
pub(in crate::sim) fn has_majority(world: &SimWorld) -> bool {
    has_majority_without(world, &unusable_logs(world))
}

/// Returns whether the cluster can also continue without this node.
pub(in crate::sim) fn can_stay_down(world: &SimWorld, node_index: usize) -> bool {
    let mut node_ids = unusable_logs(world);
    node_ids.insert(world.nodes[node_index].node_id);
    has_majority_without(world, &node_ids) && !blocks_a_worker(world, node_index)
}

/// Returns whether a membership lists this node at an address that another node, a worker, has now.
/// The worker is refused until this node has returned at its new address.
fn blocks_a_worker(world: &SimWorld, node_index: usize) -> bool {
    let name = &world.nodes[node_index].name;
    let memberships = logged_memberships(world);
    world.scenario.workers().filter(|worker| *worker != node_index).any(|worker| {
        let address = world.peer_config(worker, world.sites[worker]).address;
        memberships.iter().filter_map(|it| it.named(name)).any(|it| it.address == address)
    })
}

/// Returns whether a node can lose its log now.
///
/// In every possible membership, the lost voters must remain a minority. A voter counts as lost
/// until the committed membership contains its new node id as a voter. `extra` is the number of
/// voters that can be lost in addition.
///
/// If the cluster was bootstrapped, another voter in the first config file must have the cluster id
/// on its disk. Otherwise, the nodes would correctly bootstrap a new cluster, but the simulation
/// expects the old one to continue. If a majority can bootstrap the cluster, all voters must have
/// joined it.
pub(in crate::sim) fn can_lose_log(world: &SimWorld, node_index: usize, extra: usize) -> bool {
    let mut lost_logs = unusable_logs(world);
    lost_logs.insert(world.nodes[node_index].node_id);
    let survives = |members: &Membership| {
        let minority = members.voters().count().saturating_sub(1) / 2;
        count_lost_voters(members, &lost_logs) <= minority + extra
    };
    let has_cluster = |other: usize| {
        other != node_index && world.disk_images[&world.nodes[other].node_id].hard.cluster.is_some()
    };
    let is_bootstrapped = world.disk_images.values().any(|image| image.hard.cluster.is_some());
    let is_remembered = (0..world.scenario.voters).any(has_cluster);
    possible_memberships(world).iter().all(survives)
        && (is_remembered || !is_bootstrapped)
        && (!world.scenario.bootstrap_by_majority || all_have_joined(world))
}

/// Returns whether the disk of a node can be replaced by the older state `copy`. The term and vote
/// must be equal. The lost entries must be committed, contain no membership, and be durable on a
/// majority without this node. The node must also be allowed to lose its log.
pub(in crate::sim) fn can_restore_old_disk(
    world: &SimWorld,
    node_index: usize,
    copy: &DiskImage,
) -> bool {
    let node_id = world.nodes[node_index].node_id;
    let image = &world.disk_images[&node_id];
    let (copy_last, last) = (copy.last_index(), image.last_index());
    let Some(term) = image.term_at(last) else { return false };
    let committed = world.history.committed_entries();
    let lost = committed.get(copy_last.0 as usize..last.0 as usize);
    let is_prefix =
        copy_last < last && image.has(copy_last, copy.term_at(copy_last).unwrap_or_default());
    let is_on_other_majority = |members: &Membership| {
        let has_entries = |id: &NodeId| {
            *id != node_id && !world.lost_logs.contains(id) && world.disk_images[id].has(last, term)
        };
        let voters = members.voters().filter_map(|voter| voter.node_id);
        voters.filter(has_entries).count() >= members.majority()
    };
    let has_no_membership = |(entry, _): &(LogEntry, Term)| membership_in(&entry.payload).is_none();
    image.hard == copy.hard
        && is_prefix
        && lost.is_some_and(|lost| lost.iter().all(has_no_membership))
        && logged_memberships(world).iter().all(is_on_other_majority)
        && can_lose_log(world, node_index, 0)
}

pub(super) fn membership_in(payload: &Payload) -> Option<&Membership> {
    match payload {
        Payload::Internal(InternalEntry::Members(members)) => Some(members),
        _ => None,
    }
}

/// Returns the last committed membership.
fn committed_membership(world: &SimWorld) -> Option<&Membership> {
    let entries = world.history.committed_entries();
    entries.iter().rev().find_map(|(entry, _)| membership_in(&entry.payload))
}

/// Returns whether the config file of this node allows a majority to bootstrap the cluster. If the
/// scenario enables this, it applies until a cluster exists, but never to nodes that are added
/// later.
pub(in crate::sim) fn can_bootstrap_by_majority(world: &SimWorld, node_index: usize) -> bool {
    world.scenario.bootstrap_by_majority
        && node_index < world.scenario.first_spare()
        && committed_membership(world).is_none()
}

/// Returns whether all voters in the first config file belong to the cluster that has committed a
/// membership.
///
/// If a majority can bootstrap the cluster, no node can lose its log before that. A voter that has
/// lost its log looks like one that has never been started. Together with voters that have not
/// joined yet, it could bootstrap a second cluster.
fn all_have_joined(world: &SimWorld) -> bool {
    let Some(members) = committed_membership(world) else { return false };
    let has_joined = |node_index: usize| {
        let image = &world.disk_images[&world.nodes[node_index].node_id];
        image.hard.cluster == Some(members.cluster)
    };
    (0..world.scenario.voters).all(has_joined)
}

/// Returns whether a node that is not in the first config file has ever been a member.
pub(in crate::sim) fn has_grown(world: &SimWorld) -> bool {
    first_entry_with_spare(world).is_some()
}

/// Returns the index and the term of the first committed membership that contains a spare.
fn first_entry_with_spare(world: &SimWorld) -> Option<(Index, Term)> {
    let mut entries = (1..).map(Index).zip(world.history.committed_entries());
    entries.find_map(|(index, (entry, _))| {
        contains_spare(world, membership_in(&entry.payload)?).then_some((index, entry.term))
    })
}

/// Returns whether a node that is not in the first config file has ever been a member, or can
/// become one because of an entry in a log.
pub(in crate::sim) fn will_have_grown(world: &SimWorld) -> bool {
    has_grown(world)
        || logged_memberships(world).iter().any(|members| contains_spare(world, members))
}

/// Returns whether the cluster has grown, but none of the nodes in the first config file has a
/// usable log that shows this. No peer can then tell these nodes about the new members.
pub(in crate::sim) fn is_growth_unknown(world: &SimWorld) -> bool {
    let Some((index, term)) = first_entry_with_spare(world) else { return false };
    let unusable = unusable_logs(world);
    let knows = |id: NodeId| !unusable.contains(&id) && world.disk_images[&id].has(index, term);
    !world.nodes[..world.scenario.first_spare()].iter().any(|node| knows(node.node_id))
}

fn contains_spare(world: &SimWorld, members: &Membership) -> bool {
    world.nodes[world.scenario.first_spare()..]
        .iter()
        .any(|node| members.named(&node.name).is_some())
}

/// Requests to add a node, usually one that is not a member.
pub(in crate::sim) fn request_addition(world: &mut SimWorld) {
    let Some(members) = committed_membership(world) else { return };
    let not_members: Vec<usize> = (0..world.nodes.len())
        .filter(|node_index| members.named(&world.nodes[*node_index].name).is_none())
        .collect();
    // Sometimes, choose any node, including the members.
    let node_index = match not_members.is_empty() || world.rng.permille(50) {
        true => world.rng.between(0, world.nodes.len() as u64 - 1) as usize,
        false => *world.rng.pick(&not_members),
    };
    // No config file contains a worker, so voters could not find one that has moved.
    if world.scenario.workers().contains(&node_index) && !world.scenario.promotes_workers {
        return;
    }
    let peer = world.peer_config(node_index, world.sites[node_index]);
    let request = match world.rng.permille(250) {
        true => Request::add_learner(peer.name, peer.address),
        false => Request::add_member(peer.name, peer.address),
    };
    send_conf_change(world, request);
}

/// Sends a request about a random member: to remove it, or to transfer the leadership to it.
pub(in crate::sim) fn request_with_member(world: &mut SimWorld, request: fn(String) -> Request) {
    let Some(members) = committed_membership(world) else { return };
    let names: Vec<String> = members.members.iter().map(|member| member.name.clone()).collect();
    let name = world.rng.pick(&names).clone();
    send_conf_change(world, request(name));
}

/// Sends the request to a running node, or to a remote client.
fn send_conf_change(world: &mut SimWorld, request: Request) {
    if world.sends_remote_change(&request) {
        return;
    }
    let running: Vec<usize> =
        (0..world.nodes.len()).filter(|node_index| world.running(*node_index).is_some()).collect();
    if running.is_empty() {
        return;
    }
    let node_index = *world.rng.pick(&running);
    let open_request = world.clients.conf_change(&request);
    world.send_request(node_index, request, open_request);
}

/// State of the cluster after the faults have ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ClusterState {
    /// There is one leader that all members follow, and all logs are equal. All promoting learners
    /// have become voters. Nodes that are not members are passive.
    Settled,
    /// Like `Settled`, but a node that is not a member is not passive yet. For example, a removed
    /// node starts elections after a restart, until it is notified of its removal again.
    MembersSettled,
    /// The voters have lost too many logs. There is no leader and no second cluster, no node serves
    /// requests, and the nodes report the reason.
    Stopped,
    /// The cluster is still recovering.
    Recovering,
}

pub(crate) fn cluster_state(world: &SimWorld) -> ClusterState {
    let nodes: Vec<&Cluster> =
        (0..world.nodes.len()).filter_map(|node_index| world.cluster(node_index)).collect();
    if nodes.len() + world.down.len() < world.nodes.len() {
        return ClusterState::Recovering;
    }
    let leaders: Vec<&&Cluster> =
        nodes.iter().filter(|cluster| cluster.raft().role() == Role::Leader).collect();
    match leaders[..] {
        [leader] if are_members_settled(world, leader, |_| true) => {
            match are_others_passive(world, leader) {
                true => ClusterState::Settled,
                false => ClusterState::MembersSettled,
            }
        }
        [] if world.down.is_empty() && is_stopped(world, &nodes) => ClusterState::Stopped,
        _ => ClusterState::Recovering,
    }
}

/// Returns whether the `earlier` members agree with the leader, but a newer member does not.
pub(in crate::sim) fn awaits_only_new_members(world: &SimWorld, earlier: &Membership) -> bool {
    world.leader().and_then(|leader| world.cluster(leader)).is_some_and(|leader| {
        are_members_settled(world, leader, |name| earlier.named(name).is_some())
            && !are_members_settled(world, leader, |_| true)
    })
}

/// Returns whether the members with the selected names agree with this leader, except for those that
/// stay down.
fn are_members_settled(
    world: &SimWorld,
    leader: &Cluster,
    is_selected: impl Fn(&str) -> bool,
) -> bool {
    let Some(members) = leader.members() else { return false };
    let last = leader.raft().log().last_index();
    leader.raft().commit_index() == last
        && (0..world.nodes.len()).filter(|it| !world.down.contains(it)).all(|node_index| {
            let Some(running) = world.running(node_index) else { return false };
            let cluster = running.engine.cluster();
            let member = members.named(&world.nodes[node_index].name);
            let Some(member) = member.filter(|it| is_selected(&it.name)) else { return true };
            member.role != MemberRole::PromotingLearner
                && members.is_member(cluster.raft().me().node_id)
                && cluster.raft().leader() == Some(leader.raft().me().node_id)
                && cluster.raft().commit_index() == last
                && cluster.raft().log().last_index() == last
                && cluster.raft().applicable() == last
                && running.engine.applied() == last
        })
}

/// Returns whether all running nodes that are not in the membership of this leader are passive.
fn are_others_passive(world: &SimWorld, leader: &Cluster) -> bool {
    let is_member = |name| leader.members().is_some_and(|members| members.named(name).is_some());
    let others = (0..world.nodes.len()).filter(|it| !is_member(&world.nodes[*it].name));
    others.filter_map(|node_index| world.cluster(node_index)).all(is_passive)
}

/// Returns the index of the leader's latest membership, if there is a leader.
pub(in crate::sim) fn leader_members_index(world: &SimWorld) -> Option<Index> {
    Some(world.cluster(world.leader()?)?.raft().confs().current_index())
}

/// Returns whether a node can neither lead nor campaign. This is required of nodes that are not
/// members: they wait to be added, were notified of their removal, or are learners.
fn is_passive(cluster: &Cluster) -> bool {
    matches!(cluster.raft().role(), Role::Uninitialized | Role::Removed | Role::Learner)
}

/// Returns whether the cluster has stopped correctly because the voters have lost too many logs.
fn is_stopped(world: &SimWorld, nodes: &[&Cluster]) -> bool {
    let clusters: BTreeSet<_> =
        nodes.iter().filter_map(|cluster| cluster.raft().hard_state().cluster).collect();
    let mut memberships = logged_memberships(world);
    if memberships.is_empty() {
        // A node can join and vote without the bootstrap record, and the others can then lose it.
        let first_entries = world.disk_images.values().filter_map(|image| image.entries.first());
        let records = first_entries.filter_map(|entry| membership_in(&entry.payload));
        memberships.extend(records.filter(|record| clusters.contains(&record.cluster)).cloned());
    }
    let majority_is_lost = memberships.iter().any(|members| {
        count_lost_voters(members, &world.lost_logs) * 2 >= members.voters().count()
    });
    // If there are voters with a log, at least one must report that the majority is lost. Learners
    // need not report it. The report of a removed node does not count, because its membership is
    // outdated.
    let is_voter = |cluster: &&&Cluster| {
        let me = cluster.raft().me().node_id;
        cluster.raft().may_campaign() && memberships.iter().any(|members| members.is_voter(me))
    };
    let mut voters = nodes.iter().filter(is_voter).peekable();
    let is_reported =
        voters.peek().is_none() || voters.any(|cluster| cluster.majority_lost().is_some());
    // Every uninitialized node must report which nodes it waits for.
    let now =
        |node_index: usize| world.running(node_index).map(|running| running.clock.shows(world.now));
    let reports_wait = |node_index: usize| {
        nodes[node_index].raft().role() != Role::Uninitialized
            || now(node_index).is_some_and(|now| nodes[node_index].bootstrap_wait(now).is_some())
    };
    majority_is_lost && clusters.len() == 1 && is_reported && (0..nodes.len()).all(reports_wait)
}

/// Returns whether a node is a member according to the leader.
pub(crate) fn is_member(world: &SimWorld, node_index: usize) -> bool {
    let leader = world.leader().and_then(|leader| world.cluster(leader));
    let members = leader.and_then(|cluster| cluster.members());
    members.is_some_and(|members| members.named(&world.nodes[node_index].name).is_some())
}
