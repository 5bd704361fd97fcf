//! Verifies other nodes with `Hello` messages, and checks the sender of each other message. The
//! introduction of `peers` has the rules.

use ::core::net::SocketAddr;

use crate::cluster::context::{Context, Memberships};
use crate::cluster::diagnostics::failure::InputError;
use crate::cluster::diagnostics::trace::{TraceEvent, TraceLevel};
use crate::cluster::wire::message::{Envelope, Hello, Message};
use crate::raft::StepError;
use crate::raft::message::RaftMessage;
use crate::types::ids::{ClusterId, NodeInstance, Time};
use crate::types::membership::address::NodeAddress;
use crate::types::membership::versions::MIN_FEATURE_LEVEL;
use crate::types::membership::{DEFAULT_PRIORITY, Member};

use super::former_members::{is_superseded, notify_of_removal, removal_index, removed_notice};
use super::hints::{
    may_block_election, members_index_for, newest_members_index, send_log_summary,
    send_membership_hint,
};
use super::settings::Settings;
use super::{ChallengePolicy, HelloOutcome, Peer};

/// The term in a message may be at most this much higher than that of this node. The limit is more
/// than the number of elections in 20 years. Without it, a single forged message could use up all
/// terms.
const MAX_TERM_GAP: u64 = 1 << 32;
/// With a longer host name, a `Hello` might not fit into the shortest datagram.
const MAX_ANNOUNCED_HOST_BYTES: usize = 128;
/// The remedy if the versions of two nodes are too far apart for a rolling upgrade.
const UPGRADE_ALL: &str = "stop all nodes, and start them with the same version of Kontiki";

/// The sender of a message, according to the peer table.
#[derive(Clone, Copy, Debug)]
pub struct Sender {
    /// The position of the peer whose verified instance has the sender's node id.
    position: Option<usize>,
    /// The address of the sender. `None` unless the sender is verified, belongs to this node's
    /// cluster, and has addressed this node instance. Fragments are stored only if there is an
    /// address. An uninitialized node sends the cluster id 0, and accepts any cluster id.
    pub address: Option<SocketAddr>,
}

/// Receives `Hello` messages, and warns once of each peer that does not fit this node.
#[derive(Clone, Debug, Default)]
pub struct Handshake {
    /// Peers whose settings are incompatible.
    different_settings: Vec<String>,
    /// Peers that can never communicate with this node.
    incompatible: Vec<String>,
}

impl Handshake {
    /// Checks a `Hello`, and verifies its sender if it answers a challenge.
    pub fn on_hello(
        &mut self,
        cx: &mut Context,
        cluster: ClusterId,
        from: NodeInstance,
        to: NodeInstance,
        hello: &Hello,
        now: Time,
    ) -> Result<HelloOutcome, InputError> {
        if to != NodeInstance::ANYONE && to != cx.raft.me() {
            return Err(InputError::WrongInstance);
        }
        if from.node_id.0 == 0 || from.boot_id.0 == 0 || hello.is_uninitialized != (cluster.0 == 0)
        {
            return Err(StepError::Malformed.into());
        }
        if let Err(error) = self.check_compatibility(cx, hello) {
            // The `Hello` with the challenge tells the sender why it is ignored.
            cx.peers.challenge_incompatible(&hello.name, now);
            return Err(error);
        }
        // A node id has only one name. Otherwise it could get two votes. A node that is to be added
        // is verified nevertheless, so that the request is refused with this reason.
        let has_other_name = cx.known_name(from.node_id).is_some_and(|name| name != hello.name);
        if has_other_name
            && !cx.peers.by_name(&hello.name).is_some_and(|peer| peer.listing.pending_join)
        {
            return Err(InputError::UnknownSender);
        }
        if cx.peers.by_name(&hello.name).is_none() {
            ask_about_unknown_node(cx, now);
        }
        let is_foreign = cx.is_foreign(cluster);
        let was_foreign =
            cx.peers.by_node_id(from.node_id).is_some_and(|peer| peer.profile.is_foreign);
        let is_superseded = is_superseded(cx, hello, from.node_id);
        let outcome = cx
            .peers
            .on_hello(hello, cluster, from, is_foreign, is_superseded, now)
            .ok_or(InputError::UnknownSender)?;
        match outcome {
            HelloOutcome::Verified { peer, is_new, has_moved } => {
                if is_new || has_moved {
                    cx.update_links();
                }
                if is_foreign && (is_new || !was_foreign) {
                    let event = TraceEvent::Foreign { peer: hello.name.clone(), cluster };
                    cx.trace(TraceLevel::Changes, || event);
                }
                if is_new {
                    on_new_instance(cx, peer, from, hello);
                    self.incompatible.retain(|name| *name != hello.name);
                }
                self.report_different_settings(cx, peer, &hello.settings);
            }
            HelloOutcome::Known(_) => {
                if let Some(leader) = cx.raft.leader_state_mut() {
                    leader.contact_soon(from.node_id, now);
                }
            }
            HelloOutcome::Claims(_) | HelloOutcome::Superseded(_) => {}
        }
        Ok(outcome)
    }

    /// Returns an error if the sender can never communicate with this node.
    fn check_compatibility(&mut self, cx: &mut Context, hello: &Hello) -> Result<(), InputError> {
        let (own, other) = (cx.config.versions.protocol, hello.versions.protocol);
        if !own.overlaps(other) {
            self.report_incompatible(cx, &hello.name, || {
                format!(
                    "supports the protocol versions {other}, and this node {own}: {UPGRADE_ALL}"
                )
            });
            return Err(InputError::OtherVersion);
        }
        if hello.versions.is_outdated() {
            self.report_incompatible(cx, &hello.name, || {
                format!("lacks feature level {MIN_FEATURE_LEVEL}: {UPGRADE_ALL}")
            });
            return Err(InputError::OtherVersion);
        }
        let names = cx.config.cluster_name.clone().zip(hello.cluster_name.as_ref());
        if let Some((own, other)) = names.filter(|(own, other)| own != *other) {
            self.report_incompatible(cx, &hello.name, || {
                format!("belongs to the cluster {other:?}, and this node to {own:?}")
            });
            return Err(InputError::ForeignCluster);
        }
        Ok(())
    }

    /// Warns once about a peer that cannot communicate with this node. It warns again if the peer
    /// has been verified in the meantime.
    fn report_incompatible(
        &mut self,
        cx: &mut Context,
        name: &str,
        reason: impl FnOnce() -> String,
    ) {
        let reported = &mut self.incompatible;
        if cx.peers.by_name(name).is_some() && !reported.iter().any(|known| known == name) {
            reported.retain(|name| cx.peers.by_name(name).is_some());
            reported.push(name.to_string());
            cx.warn(format!("ignores {name}, because it {}", reason()));
        }
    }

    /// Warns once about a peer whose settings cannot work together with those of this node. It
    /// warns again if they have been correct in the meantime.
    fn report_different_settings(
        &mut self,
        cx: &mut Context,
        peer_index: usize,
        theirs: &Settings,
    ) {
        let peer = &cx.peers.peers()[peer_index];
        let name = &peer.node.name;
        let uninitialized = peer.profile.is_uninitialized && cx.raft.hard_state().cluster.is_none();
        if cx.is_foreign(peer.profile.cluster) {
            return;
        }
        let conflicts = cx.settings().conflicts(&cx.config.own.name, theirs, name, uninitialized);
        if conflicts.is_empty() {
            self.different_settings.retain(|other| other != name);
        } else if !self.different_settings.contains(name) {
            let name = name.clone();
            cx.warn(format!(
                "settings of this node and {name} cannot work together: {}. Give all nodes the \
                 same settings",
                conflicts.join("; ")
            ));
            self.different_settings.retain(|name| cx.peers.by_name(name).is_some());
            self.different_settings.push(name);
        }
    }
}

/// Handles the first verification of a node instance.
fn on_new_instance(cx: &mut Context, position: usize, instance: NodeInstance, hello: &Hello) {
    let peer = &cx.peers.peers()[position];
    if !peer.profile.is_foreign {
        let is_unfit = peer.listing.becomes_voter && cx.lacks_disk(instance.node_id);
        let no_disk = is_unfit.then(|| {
            format!(
                "{} keeps its log in memory, so a leader with its log on disk does not make it a \
                 voter. Give it a data_dir",
                peer.node.name
            )
        });
        let warning = cx.machines().warning(peer, hello.machine_kind.as_deref()).or(no_disk);
        let (peer, uninitialized) = (peer.node.name.clone(), peer.profile.is_uninitialized);
        cx.trace(TraceLevel::Changes, || TraceEvent::Verified { peer, uninitialized });
        if let Some(text) = warning {
            cx.warn(text);
        }
    }
    let (base_index, last_index) = (cx.raft.log().base_index(), cx.raft.log().last_index());
    if let Some(leader) = cx.raft.leader_state_mut() {
        leader.on_restart(instance.node_id, base_index, last_index);
    }
}

/// Answers a `Hello` that `Handshake::on_hello` has accepted. Returns an error if a newer instance
/// has replaced the sender.
pub fn answer_hello(
    cx: &mut Context,
    from: NodeInstance,
    hello: &Hello,
    outcome: HelloOutcome,
    confirms_lost_log: bool,
    resumed_at: Time,
    now: Time,
) -> Result<(), InputError> {
    let (position, is_verified_now) = match outcome {
        HelloOutcome::Verified { peer, .. } => (peer, true),
        HelloOutcome::Known(peer) | HelloOutcome::Claims(peer) => (peer, false),
        HelloOutcome::Superseded(peer) => {
            answer_superseded(cx, peer, from, hello, confirms_lost_log);
            return Err(InputError::UnknownSender);
        }
    };
    // The sender may have another address now. A removed node gets no entries that show this.
    if cx.raft.is_removed()
        && cx.peers.peers()[position].is_claimed()
        && hello.members > members_index_for(cx, from.node_id)
    {
        cx.peers.inquire_of_all(now);
    }
    if hello.challenge != 0 {
        let challenges_sender = match outcome {
            HelloOutcome::Claims(_) => true,
            // An answer gets no challenge. Otherwise, two applicants would keep each duplicate of a
            // `Hello` in circulation.
            HelloOutcome::Known(_) => {
                hello.wants_join && hello.answer == 0 || hello.members < newest_members_index(cx)
            }
            HelloOutcome::Verified { .. } | HelloOutcome::Superseded(_) => false,
        };
        for address in cx.peers.addresses(position, now) {
            let challenge = match challenges_sender {
                true => cx.peers.challenge(position, address, &mut cx.raft.random().secure),
                false => 0,
            };
            send_hello(cx, address, from, challenge, hello.challenge, confirms_lost_log);
        }
    }
    // The membership may be much longer than a `Hello`. So it is sent only to a peer that has
    // just been verified. Otherwise anyone could have it sent to a forged address.
    if let Some(index) = removal_index(cx, from.node_id).filter(|_| !hello.wants_join) {
        notify_of_removal(cx, from, index);
    } else if is_verified_now && !cx.is_foreign(cx.peers.peers()[position].profile.cluster) {
        send_membership_hint(cx, from.node_id, hello.members);
        if may_block_election(cx, from.node_id, resumed_at, now) {
            send_log_summary(cx, from.node_id);
        }
    }
    Ok(())
}

/// Answers a node instance that a newer one has replaced. Both may run, for example if somebody
/// has restored an old data directory, or if a removed member did not hear of its removal. The
/// old instance gets an answer, but is not verified.
fn answer_superseded(
    cx: &mut Context,
    position: usize,
    from: NodeInstance,
    hello: &Hello,
    confirms_lost_log: bool,
) {
    let mut addresses = cx.peers.peers()[position].all_addresses().to_vec();
    // The new member may have another address.
    let former = cx.members().and_then(|members| members.former(from.node_id));
    let old_address = former.and_then(|former| former.address.socket_addr());
    addresses.extend(old_address.filter(|address| !addresses.contains(address)));
    for address in addresses {
        if hello.challenge != 0 {
            send_hello(cx, address, from, 0, hello.challenge, confirms_lost_log);
        }
        if (hello.challenge != 0 || hello.answer != 0)
            && let Some(index) = removal_index(cx, from.node_id)
        {
            cx.send_to_address(address, from, removed_notice(cx, index));
        }
    }
}

fn send_hello(
    cx: &mut Context,
    address: SocketAddr,
    to: NodeInstance,
    challenge: u64,
    answer: u64,
    confirms_lost_log: bool,
) {
    let hello = Hello { confirms_lost_log, ..new_hello(cx, to, challenge, answer) };
    cx.send_to_address(address, to, Message::Hello(hello));
}

pub fn new_hello(cx: &Context, to: NodeInstance, challenge: u64, answer: u64) -> Hello {
    let is_uninitialized = cx.raft.hard_state().cluster.is_none();
    let may_be_unknown =
        is_uninitialized || is_applying(cx) || lacks_leader(cx) && !cx.raft.may_campaign();
    let own = &cx.config.own.address;
    let fits = !matches!(own, NodeAddress::Host(host, _) if host.len() > MAX_ANNOUNCED_HOST_BYTES);
    Hello {
        name: cx.config.own.name.clone(),
        challenge,
        answer,
        is_uninitialized,
        members: members_index_for(cx, to.node_id),
        voters: cx.voters_in_file,
        led: cx.raft.elected_in(),
        confirms_lost_log: false,
        versions: cx.config.versions,
        settings: cx.settings(),
        cluster_name: cx.config.cluster_name.clone(),
        priority: Some(cx.config.priority).filter(|priority| *priority != DEFAULT_PRIORITY),
        has_tags: !cx.config.tags.is_empty(),
        address: (may_be_unknown && fits).then(|| own.clone()),
        wants_join: cx.application.is_some(),
        wants_return: cx.config.is_worker && cx.application.is_none() && may_be_unknown,
        refusal: None,
        machine_kind: cx.machines().kind().map(str::to_string),
        led_voter: None,
    }
}

/// Lets a leader find the verified nodes that its membership lacks, so that it challenges them.
pub fn update_unlisted(cx: &mut Context) {
    cx.peers.update_unlisted(Memberships::of(&cx.raft).current().filter(|_| cx.raft.leads()));
}

/// Sends the challenges that are due, and requests the lookups of host names. This node was started
/// or continued after a suspension at `resumed_at`.
pub fn challenge_peers(cx: &mut Context, resumed_at: Time, now: Time) {
    let policy = challenge_policy(cx, resumed_at);
    let is_removed = cx.raft.is_removed() && cx.application.is_none();
    for (position, address) in cx.peers.peers_to_challenge(policy, now) {
        // A removed node challenges only peers that may know that it was added again.
        if is_removed && !cx.peers.peers()[position].may_know_of_return() {
            continue;
        }
        let challenge = cx.peers.challenge(position, address, &mut cx.raft.random().secure);
        let name = &cx.peers.peers()[position].node.name;
        let member = cx.members().and_then(|members| members.named(name));
        let is_led = cx.raft.leads() && member.is_some_and(Member::is_voter);
        let led_voter = is_led.then(|| name.clone());
        let hello = Hello { led_voter, ..new_hello(cx, NodeInstance::ANYONE, challenge, 0) };
        cx.send_to_address(address, NodeInstance::ANYONE, Message::Hello(hello));
    }
    cx.outbox.ready.lookups.extend(cx.peers.lookups_due(policy, now));
}

/// Returns the properties of this node that determine which peers it challenges.
pub fn challenge_policy(cx: &Context, resumed_at: Time) -> ChallengePolicy {
    let me = cx.raft.me().node_id;
    let quorum_at = cx.raft.timers().last_quorum_at;
    let timed_out_at = quorum_at.map(|at| at.plus(cx.config.raft.election_timeout_us.1));
    ChallengePolicy {
        uninitialized: cx.raft.hard_state().cluster.is_none(),
        lacks_leader: lacks_leader(cx),
        outside: is_outside(cx),
        votes: cx.members().map_or(cx.config.own.voter, |members| members.is_voter(me)),
        leads: cx.raft.leads(),
        has_host_name: cx.config.own.address.socket_addr().is_none(),
        voters_in_file: cx.voters_in_file,
        leaderless_since: resumed_at.max(timed_out_at.unwrap_or_default()),
    }
}

/// Returns whether this node is uninitialized, or has no leader and cannot be elected: it may
/// not start elections, or has lost several. It then sends `Hello` messages to all peers, to be
/// added to the cluster or to be notified of its removal. Returns false after this notice.
fn is_outside(cx: &Context) -> bool {
    cx.raft.hard_state().cluster.is_none()
        || is_applying(cx)
        || lacks_leader(cx) && (!cx.raft.may_campaign() || cx.are_elections_failing())
}

fn is_applying(cx: &Context) -> bool {
    cx.application.is_some() && cx.raft.leader().is_none()
}

fn lacks_leader(cx: &Context) -> bool {
    cx.raft.leader().is_none() && !cx.raft.is_removed()
}

/// Finds the sender of a message in the peer table. The result is valid until the next input.
#[inline]
pub fn find_sender(
    cx: &Context,
    cluster: ClusterId,
    from: NodeInstance,
    to: NodeInstance,
) -> Sender {
    let position = cx.peers.verified_position(from.node_id);
    let is_valid = |peer: &&Peer| {
        let is_own_cluster = match cluster.0 {
            0 => peer.profile.is_uninitialized,
            _ => cx.raft.hard_state().cluster.is_none_or(|own| own == cluster),
        };
        to == cx.raft.me() && is_own_cluster && peer.verified == Some(from)
    };
    let peer = position.map(|position| &cx.peers.peers()[position]).filter(is_valid);
    Sender { position, address: peer.and_then(|peer| peer.address) }
}

/// Checks that a verified instance of another node has sent the message to this instance.
pub fn verify_sender(
    cx: &mut Context,
    sender: Sender,
    envelope: &Envelope,
    now: Time,
) -> Result<(), InputError> {
    let (me, from, to) = (cx.raft.me(), envelope.from, envelope.to);
    if to != me {
        // The sender does not know yet that this node has restarted.
        if to.node_id == me.node_id {
            cx.peers.on_stale_boot_id(from, now);
            challenge_sender(cx, from, now);
        }
        return Err(InputError::WrongInstance);
    }
    if !sender.position.is_some_and(|position| cx.peers.heard(position, from, now)) {
        challenge_sender(cx, from, now);
        return Err(InputError::NotVerified);
    }
    // A node that is to be added can be verified with a copy of this node's log.
    if from.node_id == me.node_id {
        return Err(InputError::UnknownSender);
    }
    Ok(())
}

/// Checks that a message between members has a plausible term, and belongs to the cluster of this
/// node. An uninitialized node accepts any cluster.
pub fn check_envelope(cx: &Context, envelope: &Envelope) -> Result<(), InputError> {
    let Envelope { cluster, message, .. } = envelope;
    // A pre-vote must not change any state, so it does not make an uninitialized node join the
    // cluster. The sender has sent the bootstrap record before it. A former member that had not
    // joined the cluster before its removal must not join it either.
    if cx.raft.hard_state().cluster.is_none()
        && matches!(message, Message::Raft(RaftMessage::PreVote(_)) | Message::Removed(_))
    {
        return Err(InputError::ForeignCluster);
    }
    let term = message.term();
    if term.is_some_and(|term| term.0.saturating_sub(cx.raft.term().0) > MAX_TERM_GAP) {
        return Err(StepError::Malformed.into());
    }
    match cx.raft.hard_state().cluster {
        _ if cluster.0 == 0 => Err(StepError::Malformed.into()),
        Some(own) if own != *cluster => Err(InputError::ForeignCluster),
        _ => Ok(()),
    }
}

/// Challenges a node instance that is not verified. A member can then take part again, and a
/// former member is notified of its removal. If another member has its name now, the former
/// member is only notified when it sends a `Hello`. If the own log does not contain the node id,
/// asks other nodes about it.
fn challenge_sender(cx: &mut Context, from: NodeInstance, now: Time) {
    if cx.peers.by_node_id(from.node_id).is_some() {
        return;
    }
    let Some(members) = Memberships::of(&cx.raft).current() else { return };
    if let Some(member) = members.member(from.node_id) {
        cx.peers.record_claim(&member.name, from, false, now);
    } else if let Some(former) = members.former(from.node_id) {
        if members.named(&former.name).is_none() {
            cx.peers.record_claim(&former.name, from, true, now);
        }
    } else {
        ask_about_unknown_node(cx, now);
    }
}

/// Asks the peers about a sender that this node does not know. A removed node also asks those
/// that it has not verified, because it does not challenge them otherwise.
fn ask_about_unknown_node(cx: &mut Context, now: Time) {
    if cx.raft.is_removed() {
        cx.peers.inquire_of_all(now);
    } else {
        cx.peers.inquire(now);
    }
}
