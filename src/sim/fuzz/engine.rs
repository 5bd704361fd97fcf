//! Fuzzes whole nodes with corrupted, repeated and forged datagrams.

use std::sync::OnceLock;

use crate::api::status::Role;
use crate::cluster::Failure;
use crate::cluster::wire::codec::decode_message;
use crate::cluster::wire::message::Message;
use crate::raft::HardState;
use crate::sim::checker::check_engine_bounds;
use crate::sim::harness::{MILLISECOND, SECOND};
use crate::transport::channel::{Fragment, put_fragment};
use crate::transport::frame::{
    DatagramFrame, FrameWriter, HEADER_BYTES, Header, LOOPBACK_DATAGRAM,
};
use crate::transport::testing::write_checksum;
use crate::transport::{DatagramPart, decode_part};
use crate::types::encoding::DecodeError;
use crate::types::ids::{BootId, ClusterId, Index, NodeId, NodeInstance};
use crate::types::membership::Membership;
use crate::types::membership::versions::PROTOCOL_VERSION;

use super::Feed;
use super::cluster::{FuzzCluster, NODES};
use super::message_gen::{self, Known};

/// Maximum number of steps per input. More steps would only make the test slower.
const MAX_STEPS: usize = 200;
/// Maximum number of repetitions of one datagram in a row.
const MAX_REPETITIONS: usize = 32;
/// Upper bound for the length of a datagram without its parts, in bytes.
const MAX_OVERHEAD_BYTES: usize = 80;
/// First counter of the encrypted datagrams that the test injects. The nodes never reach this
/// number.
const FIRST_FORGED_COUNTER: u64 = 1 << 31;
/// Maximum growth of the debug output of a node's peers after a datagram from a stranger, in bytes.
/// The output can contain the claimed identity and the time of the last contact.
const MAX_PEERS_GROWTH: usize = 500;

/// Runs three nodes in virtual time, and injects datagrams between their own ones.
///
/// The first byte determines whether the cluster has been bootstrapped, and whether it uses
/// encryption. The other bytes choose the injected datagrams:
///
/// - random bytes
/// - datagrams of the nodes that are corrupted, modified, delayed or repeated
/// - datagrams of an earlier cluster or an earlier node instance
/// - messages and fragments from strangers
/// - messages that are forged in the name of a member
///
/// The input also triggers requests and restarts. The test asserts the following:
///
/// - No node panics, runs in a busy loop, or exceeds its limits. Nodes only send to the addresses
///   in the config file, or to a new node that a member has named.
/// - A datagram that cannot be opened changes nothing and is not answered.
/// - A datagram for another node instance, from another cluster, or from a sender that is not
///   verified changes no term, vote, log, role, leader or membership. It is only answered if it
///   contains a `Hello`, and the answer is hardly longer than the datagram.
/// - No node fails, every request is answered, all nodes commit the same entries, and new requests
///   are committed within seconds. This does not hold after a message was forged in the name of a
///   member, which a checksum cannot prevent.
///
/// If the cluster uses encryption, the strangers and forgers know the key. Without the key, no
/// datagram can be opened.
pub fn engine(input: &[u8]) {
    let mut feed = Feed::new(input);
    let mut attack = Attack::new(feed.byte());
    for _ in 0..MAX_STEPS {
        if feed.is_empty() {
            break;
        }
        attack.step(&mut feed);
    }
    attack.finish();
}

struct Attack {
    cluster: FuzzCluster,
    sealed: bool,
    /// Number of datagrams that the test has created.
    created: u64,
    /// Whether a node has lost its log. No second node may lose its log, because two nodes are a
    /// majority.
    lost_log: bool,
    /// The last injected datagram and its receiver.
    last: (usize, Vec<u8>),
}

/// How a node must treat a datagram.
#[derive(Clone, Copy, Debug, PartialEq)]
enum DatagramClass {
    /// The datagram cannot be opened.
    Unreadable,
    /// The datagram is for another node instance, from another cluster, or from a sender that is
    /// not verified.
    Foreign,
    /// A node sent exactly this datagram before.
    Replayed,
    /// The datagram contains something new in the name of a member.
    Forged,
}

/// The state that only members can change.
#[derive(Debug, PartialEq)]
struct ProtectedState {
    hard: HardState,
    last_index: Index,
    commit_index: Index,
    role: Role,
    leader: Option<NodeId>,
    members: Option<Membership>,
    failure: Option<Failure>,
}

/// Returns the datagrams of an earlier cluster with the same addresses.
fn earlier_recording(sealed: bool) -> &'static [(usize, Vec<u8>)] {
    type Recording = Vec<(usize, Vec<u8>)>;
    static RECORDINGS: [OnceLock<Recording>; 2] = [OnceLock::new(), OnceLock::new()];
    let record = || FuzzCluster::bootstrapped(1, sealed).env.network.recording;
    RECORDINGS[usize::from(sealed)].get_or_init(record)
}

impl Attack {
    fn new(choice: u8) -> Attack {
        let sealed = choice >= 128;
        let cluster = match choice % 4 {
            0 => FuzzCluster::uninitialized(2, sealed),
            seed => FuzzCluster::bootstrapped(2 + u64::from(seed), sealed),
        };
        let last = (0, Vec::new());
        Attack { cluster, sealed, created: 0, lost_log: false, last }
    }

    fn step(&mut self, feed: &mut Feed<'_>) {
        let node = feed.below(NODES);
        match feed.below(16) {
            0 | 1 => self.cluster.run_bounded(u64::from(feed.byte()) * 100),
            2 => self.cluster.run_bounded(u64::from(feed.byte()) * 4 * MILLISECOND),
            3 => {
                let count = feed.below(128);
                self.inject(node, feed.take(count).to_vec());
            }
            4 => {
                let (to, datagram) = self.earlier_datagram(feed);
                self.inject(if feed.flag() { node } else { to }, datagram);
            }
            5 => self.inject_changed(feed, false),
            6 => self.inject_changed(feed, true),
            7 => self.inject_readdressed(feed),
            8 => {
                let message = message_gen::message(feed, &self.known(node));
                let header = self.header(feed, node);
                let datagram = self.framed(&header, &[message_gen::encoded(&message)]);
                self.inject(node, datagram);
            }
            9 => {
                let count = 1 + feed.below(64);
                let part = feed.take(count).to_vec();
                let header = self.header(feed, node);
                if !part.is_empty() {
                    let datagram = self.framed(&header, &[part]);
                    self.inject(node, datagram);
                }
            }
            10 => self.hello(feed, node),
            11 => self.fragment(feed, node),
            12 => _ = self.cluster.command(node),
            13 => self.cluster.restart(node, true),
            14 if !self.lost_log => {
                self.lost_log = true;
                self.cluster.restart(node, false);
            }
            _ => {
                let (to, datagram) = self.last.clone();
                for _ in 0..feed.below(MAX_REPETITIONS) {
                    self.inject(to, datagram.clone());
                }
            }
        }
    }

    /// Returns a recent datagram of this cluster or of an earlier one, with its receiver.
    fn earlier_datagram(&self, feed: &mut Feed<'_>) -> (usize, Vec<u8>) {
        let earlier = earlier_recording(self.sealed);
        let recording = if feed.below(4) == 0 { earlier } else { &self.cluster.network.recording };
        let recording = if recording.is_empty() { earlier } else { recording };
        let age = feed.below(recording.len().min(512));
        recording[recording.len() - 1 - age].clone()
    }

    /// Injects an earlier datagram with some changed, missing or additional bytes.
    fn inject_changed(&mut self, feed: &mut Feed<'_>, with_valid_checksum: bool) {
        let (to, mut datagram) = self.earlier_datagram(feed);
        for _ in 0..=feed.below(4) {
            let position = feed.below(datagram.len());
            datagram[position] ^= feed.byte();
        }
        match feed.below(4) {
            0 => datagram.truncate(feed.below(datagram.len())),
            1 => datagram.extend_from_slice(feed.take(8)),
            _ => {}
        }
        // The checksum can be corrected, but encryption cannot be forged without the key.
        if with_valid_checksum && !self.sealed && datagram.len() >= HEADER_BYTES {
            write_checksum(&mut datagram);
        }
        self.inject(to, datagram);
    }

    /// Injects an earlier datagram with another sender, receiver or cluster.
    fn inject_readdressed(&mut self, feed: &mut Feed<'_>) {
        let (to, mut datagram) = self.earlier_datagram(feed);
        let Ok(frame) = open_datagram(&self.cluster, to, &mut datagram) else { return };
        let mut header = frame.header;
        let change = 1 + u64::from(feed.byte());
        match feed.below(7) {
            0 => header.cluster.0 ^= change,
            1 => header.from.node_id.0 ^= change,
            2 => header.from.boot_id.0 ^= change,
            3 => header.to.node_id.0 ^= change,
            4 => header.to.boot_id.0 ^= change,
            5 => header.from = self.cluster.instance(feed.below(NODES)),
            _ => header.to = self.cluster.instance(to),
        }
        let parts: Vec<Vec<u8>> = frame.parts.map(<[u8]>::to_vec).collect();
        let datagram = self.framed(&header, &parts);
        self.inject(to, datagram);
    }

    /// Injects `Hello` messages from an unknown or an existing node instance.
    fn hello(&mut self, feed: &mut Feed<'_>, to: usize) {
        let stranger = NodeInstance {
            node_id: NodeId(1 + feed.u64() / 2),
            boot_id: BootId(1 + u64::from(feed.byte())),
        };
        let from =
            if feed.below(4) == 0 { self.cluster.instance(feed.below(NODES)) } else { stranger };
        let to_instance =
            if feed.flag() { self.cluster.instance(to) } else { NodeInstance::ANYONE };
        let cluster = self.some_cluster(feed);
        let parts: Vec<Vec<u8>> =
            (0..=feed.below(3)).map(|_| message_gen::encoded(&message_gen::hello(feed))).collect();
        let datagram = self
            .framed(&Header { version: PROTOCOL_VERSION, cluster, from, to: to_instance }, &parts);
        self.inject(to, datagram);
    }

    /// Injects the first fragment of a message. The message may consist of this fragment only.
    fn fragment(&mut self, feed: &mut Feed<'_>, to: usize) {
        let header = self.header(feed, to);
        let fragment_bytes = 256 + feed.below(1_024);
        let total_bytes = feed.number(&[fragment_bytes as u64]).max(1);
        let length = total_bytes.min(fragment_bytes as u64) as usize;
        let byte = feed.byte();
        let id = feed.number(&[1]);
        let fragment = Fragment {
            id,
            oldest: if feed.flag() { id } else { 0 },
            order: feed.number(&[1]),
            total_bytes,
            fragment_bytes: fragment_bytes as u64,
            index: 0,
            bytes: &vec![byte; length],
        };
        let mut part = Vec::new();
        put_fragment(&fragment, &mut part);
        let datagram = self.framed(&header, &[part]);
        self.inject(to, datagram);
    }

    /// Returns a header with a member as the sender. Sometimes one of its fields is wrong.
    fn header(&self, feed: &mut Feed<'_>, to: usize) -> Header {
        let mut from = self.cluster.instance((to + 1 + feed.below(2)) % NODES);
        let mut to = self.cluster.instance(to);
        let mut cluster = self.cluster.node_cluster(0).raft().hard_state().cluster;
        match feed.below(8) {
            0 => from.node_id.0 ^= 1 + u64::from(feed.byte()),
            1 => from.boot_id.0 ^= 1 + u64::from(feed.byte()),
            2 => to.boot_id.0 ^= 1 + u64::from(feed.byte()),
            3 => cluster = Some(self.some_cluster(feed)),
            _ => {}
        }
        Header { version: PROTOCOL_VERSION, cluster: cluster.unwrap_or_default(), from, to }
    }

    fn some_cluster(&self, feed: &mut Feed<'_>) -> ClusterId {
        let own = self.cluster.node_cluster(0).raft().hard_state().cluster.unwrap_or_default();
        match feed.below(4) {
            0 => ClusterId(0),
            1 => ClusterId(feed.u64()),
            _ => own,
        }
    }

    fn known(&self, node: usize) -> Known {
        let node_cluster = self.cluster.node_cluster(node);
        Known {
            numbers: vec![
                node_cluster.raft().term().0,
                node_cluster.raft().log().last_index().0,
                node_cluster.raft().commit_index().0,
            ],
            cluster: node_cluster.raft().hard_state().cluster.unwrap_or_default(),
            members: node_cluster
                .members()
                .map(|members| members.members.clone())
                .unwrap_or_default(),
        }
    }

    fn state(&self, node: usize) -> ProtectedState {
        let node_cluster = self.cluster.node_cluster(node);
        ProtectedState {
            hard: node_cluster.raft().hard_state().clone(),
            last_index: node_cluster.raft().log().last_index(),
            commit_index: node_cluster.raft().commit_index(),
            role: node_cluster.raft().role(),
            leader: node_cluster.raft().leader(),
            members: node_cluster.members().cloned(),
            failure: node_cluster.failure().cloned(),
        }
    }

    /// Returns how the node must treat a datagram. If the datagram could cause the node to trust
    /// its sender, it counts as forged.
    fn classify(&self, to: usize, datagram: &[u8]) -> DatagramClass {
        let mut copy = datagram.to_vec();
        let Ok(frame) = open_datagram(&self.cluster, to, &mut copy) else {
            return DatagramClass::Unreadable;
        };
        let is_earlier =
            || earlier_recording(self.sealed).iter().any(|(_, earlier)| earlier == datagram);
        if self.cluster.network.sent.contains(datagram) || is_earlier() {
            return DatagramClass::Replayed;
        }
        let node_cluster = self.cluster.node_cluster(to);
        let Header { version, cluster, from, to } = frame.header;
        // An encrypted datagram with a high counter makes the node reject the next datagrams of the
        // real sender as too old, whatever it contains.
        if self.sealed && (0..NODES).any(|node| self.cluster.instance(node) == frame.header.from) {
            return DatagramClass::Forged;
        }
        // A `Hello` that answers a challenge can verify its sender.
        let answers_challenge =
            |part| matches!(decode_message(part), Ok(Message::Hello(it)) if it.answer != 0);
        if frame.parts.clone().any(answers_challenge) {
            return DatagramClass::Forged;
        }
        // A part that cannot be decoded contains no message in the name of a member.
        let has_message = frame.parts.clone().any(|part| match decode_part(part, version) {
            Ok(DatagramPart::Message(bytes)) => decode_message(bytes).is_ok(),
            other => other.is_ok(),
        });
        let is_verified = node_cluster.peers().iter().any(|peer| peer.verified == Some(from));
        // A node that has not joined the cluster yet sends the cluster id 0.
        let is_same_cluster = cluster.0 == 0
            || node_cluster.raft().hard_state().cluster.is_none_or(|own| own == cluster);
        if is_verified && to == node_cluster.raft().me() && is_same_cluster && has_message {
            DatagramClass::Forged
        } else {
            DatagramClass::Foreign
        }
    }

    /// Delivers a datagram to a node and checks the effects.
    fn inject(&mut self, to: usize, datagram: Vec<u8>) {
        // After this, all output is a response to the datagram.
        self.cluster.flush(to);
        match self.classify(to, &datagram) {
            DatagramClass::Unreadable => {
                let before = (self.state(to), self.shown_peers(to));
                let answer_bytes = self.cluster.inject(to, &datagram);
                let after = (self.state(to), self.shown_peers(to));
                assert_eq!(after, before, "a datagram that cannot be opened changed the node");
                assert_eq!(answer_bytes, 0, "a datagram that cannot be opened was answered");
            }
            DatagramClass::Foreign => {
                let (before, peers_length) = (self.state(to), self.shown_peers(to).len());
                let max_answer_bytes = if self.may_be_answered(to, &datagram) {
                    datagram.len() + MAX_OVERHEAD_BYTES
                } else {
                    0
                };
                let answer_bytes = self.cluster.inject(to, &datagram);
                assert_eq!(self.state(to), before, "a stranger changed the node");
                assert!(
                    answer_bytes <= max_answer_bytes,
                    "{answer_bytes} bytes in response to {} bytes",
                    datagram.len()
                );
                assert!(
                    self.shown_peers(to).len() < peers_length + MAX_PEERS_GROWTH,
                    "the node stores too much about a stranger"
                );
            }
            DatagramClass::Replayed => _ = self.cluster.inject(to, &datagram),
            DatagramClass::Forged => {
                self.cluster.network.forged = true;
                self.cluster.inject(to, &datagram);
            }
        }
        if self.sealed {
            // With encryption, every datagram has an effect at most once, whether it was accepted
            // or rejected.
            let before = (self.state(to), self.shown_peers(to));
            let answer_bytes = self.cluster.inject(to, &datagram);
            assert_eq!(
                (self.state(to), self.shown_peers(to)),
                before,
                "a repeated datagram changed the node"
            );
            assert_eq!(answer_bytes, 0, "a repeated datagram was answered");
        }
        if let Err(violation) = check_engine_bounds(&self.cluster.nodes[to]) {
            panic!("{violation}");
        }
        self.last = (to, datagram);
    }

    /// Returns the debug output of all peers of a node.
    fn shown_peers(&self, node: usize) -> String {
        format!("{:?}", self.cluster.node_cluster(node).peers())
    }

    /// Returns whether the datagram contains a `Hello` for this node instance or for any instance.
    /// Several `Hello` messages with different names can cause several answers.
    fn may_be_answered(&self, to: usize, datagram: &[u8]) -> bool {
        let is_hello = |part| matches!(decode_message(part), Ok(Message::Hello(_)));
        let receivers = [NodeInstance::ANYONE, self.cluster.instance(to)];
        open_datagram(&self.cluster, to, &mut datagram.to_vec()).is_ok_and(|frame| {
            receivers.contains(&frame.header.to) && frame.parts.clone().any(is_hello)
        })
    }

    /// Returns a datagram with these parts and a valid checksum or encryption.
    fn framed(&mut self, header: &Header, parts: &[Vec<u8>]) -> Vec<u8> {
        let mut sealer = self.cluster.sealer(header.from);
        self.created += 1;
        sealer.set_counter(FIRST_FORGED_COUNTER + self.created);
        let mut writer = FrameWriter::new();
        writer.begin(header, LOOPBACK_DATAGRAM, sealer.integrity());
        let pushed = parts.iter().filter(|part| writer.push(part)).count();
        assert_eq!(
            pushed,
            parts.len(),
            "parts of {} bytes do not fit",
            parts.iter().map(Vec::len).sum::<usize>()
        );
        writer.complete(|buffer, start| sealer.seal(buffer, start));
        writer.replace_buffer(Vec::new())
    }

    /// Ends the attack, and checks that the cluster still works.
    fn finish(mut self) {
        let cluster = &mut self.cluster;
        if cluster.network.forged {
            // After a forgery, the nodes must only keep running, without a panic or a busy loop.
            cluster.run_bounded(SECOND);
            let mut counts = (0..NODES).map(|node| cluster.nodes[node].counts().describe());
            assert!(counts.all(|text| text.len() < 2_000));
            return;
        }
        let tickets: Vec<u64> = (0..NODES).map(|node| cluster.command(node)).collect();
        for ticket in tickets {
            let answer = cluster.answer_within(10 * SECOND, ticket);
            assert!(answer.is_ok(), "{answer:?}, although no message was forged");
        }
        if cluster.open_requests() > 0 {
            cluster.run_bounded(11 * SECOND);
        }
        assert_eq!(cluster.open_requests(), 0, "a request was not answered");
        cluster.check_replies();
        for node in 0..NODES {
            assert_eq!(cluster.nodes[node].failure(), None);
        }
    }
}

/// Opens a datagram like a node that has not received anything before.
fn open_datagram<'a>(
    cluster: &FuzzCluster,
    to: usize,
    datagram: &'a mut [u8],
) -> Result<DatagramFrame<'a>, DecodeError> {
    cluster.sealer(cluster.instance(to)).open(datagram, [])
}
