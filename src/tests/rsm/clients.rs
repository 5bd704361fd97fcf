//! From feature level 3 on, the commands of remote clients have their own table.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::snapshot::{snapshot, with_hash_machine};
use super::*;
use crate::tests::size::by_size;
use crate::types::command_number::CommandNumber;
use crate::types::operation::Position;

/// A command of a remote client, or of a user. All its copies are equal.
#[derive(Clone, Debug)]
struct Sent {
    id: String,
    since: Index,
}

/// A replicated state with one session, which forwards all commands.
struct Node {
    rsm: ReplicatedState,
    seq: u64,
}

impl Node {
    fn new(limits: &ReplyLimits, level: u32) -> Node {
        let mut rsm = with_hash_machine(instance(1), limits);
        rsm.set_feature_level(level);
        step(&mut rsm, 1, &open(1));
        Node { rsm, seq: 0 }
    }

    /// Returns a command that is sent now. Without a floor, its id has the shape of 86f6c7bd.
    fn generate(&self, client: u64, seq: u64, floor: Option<u64>) -> Sent {
        let distance = floor.map_or(String::new(), |floor| format!("-{:x}", seq - floor));
        self.with_id(&format!("~{client:016x}-{seq:x}{distance}"))
    }

    fn with_id(&self, id: &str) -> Sent {
        Sent { id: id.to_string(), since: self.rsm.applied() }
    }

    /// Commits a copy of the command. Returns the index in its reply, if it gets one.
    fn commit(&mut self, sent: &Sent) -> Option<u64> {
        self.seq += 1;
        let (buf, seq) = (CommandBuf::with_id(&sent.id, b"3"), self.seq);
        let position = Position { step: 0, since: sent.since };
        let bytes = operation::encode_command(buf, Index(1), seq, seq, position);
        let mut outcomes = Vec::new();
        self.rsm.apply(self.rsm.applied().next(), Term(1), &bytes, &mut outcomes);
        match outcomes.pop() {
            Some(SessionOutcome::Replied { reply, .. }) => Some(reply.index),
            Some(SessionOutcome::Refused { is_late: true, .. }) => None,
            Some(other) => panic!("{other:?}"),
            None => {
                assert_eq!(
                    self.rsm.summary().session_floor,
                    Some((Index(1), seq + 1)),
                    "the command has ended"
                );
                None
            }
        }
    }

    /// Commits a command that must be applied, and returns it.
    fn apply(&mut self, client: u64, seq: u64, floor: Option<u64>) -> Sent {
        let sent = self.generate(client, seq, floor);
        assert_eq!(self.commit(&sent), Some(self.rsm.applied().0), "{sent:?}");
        sent
    }

    /// Returns the index in the reply to a copy of each command. `lookup` must return the same.
    fn repeat<const N: usize>(&mut self, commands: &[Sent; N]) -> [Option<u64>; N] {
        commands.each_ref().map(|sent| {
            let found = self.rsm.lookup(&sent.id).ok().map(|reply| reply.index);
            assert_eq!(self.commit(sent), found, "{sent:?}");
            found
        })
    }
}

#[test]
fn a_copy_gets_the_first_reply_unless_it_is_below_the_floor() {
    let mut node = Node::new(&ReplyLimits::default(), 3);
    let overtaken = node.generate(1, 5, Some(1));
    let sent = [(1, 1), (4, 1), (6, 4)].map(|(seq, floor)| node.apply(1, seq, Some(floor)));
    assert_eq!(node.repeat(&sent), [None, Some(3), Some(4)]);
    assert_eq!(node.repeat(&[overtaken]), [None]);
    assert_eq!(node.rsm.lookup(&sent[1].id).expect("a reply").decode().value, json!("xxx"));
    assert_eq!(node.rsm.remembered_ids(), 0);
}

#[test]
fn the_oldest_replies_are_dropped_at_both_limits() {
    let limits =
        ReplyLimits { max_replies_per_client: 2, max_client_replies: 4, ..Default::default() };
    let mut node = Node::new(&limits, 3);
    let first = [1, 2, 3].map(|seq| node.apply(1, seq, None));
    assert_eq!(node.repeat(&first), [None, Some(3), Some(4)]);
    let others = [(2, 1), (3, 1), (2, 2)].map(|(client, seq)| node.apply(client, seq, None));
    assert_eq!(node.repeat(&first), [None; 3]);
    assert_eq!(node.repeat(&others), [None, Some(9), Some(10)]);
}

#[test]
fn a_forgotten_client_can_continue_but_its_copies_are_not_applied() {
    let mut node = Node::new(&ReplyLimits { max_clients: 3, ..Default::default() }, 3);
    let commands = [(1, 1), (2, 1), (3, 1), (1, 2), (4, 1)];
    let sent = commands.map(|(client, seq)| node.apply(client, seq, None));
    assert_eq!(node.repeat(&sent), [Some(2), None, None, Some(5), Some(6)]);
    node.apply(2, 2, None);
    assert_eq!(node.repeat(&sent), [Some(2), None, None, Some(5), Some(6)]);
}

#[test]
fn the_replies_of_a_client_do_not_displace_the_value_of_an_id() {
    let limits = ReplyLimits { max_kept_bytes: 10 * VALUE_COST_BYTES, ..Default::default() };
    let mut node = Node::new(&limits, 3);
    node.commit(&node.with_id("order-17"));
    (1..10).for_each(|seq| drop(node.apply(1, seq, Some(seq))));
    assert_eq!(node.rsm.lookup("order-17").expect("a reply").decode().value, json!("xxx"));
}

/// The first command has waited at an earlier node of the client, and adds the client to the table.
#[test]
fn a_command_of_level_2_is_not_applied_again_at_level_3() {
    let mut node = Node::new(&ReplyLimits { max_ids: 4, ..Default::default() }, 2);
    let delayed = node.generate(1, 1, None);
    let sent = [node.apply(1, 2, None)];
    node.rsm.set_feature_level(3);
    assert_eq!(node.repeat(&sent), [Some(2)]);
    assert_eq!(node.commit(&delayed), Some(4));
    assert_eq!(node.repeat(&sent), [Some(2)]);
    for id in 0..10 {
        node.commit(&node.with_id(&id.to_string()));
    }
    assert_eq!(node.repeat(&sent), [None]);
}

#[derive(Clone, Debug)]
enum Action {
    /// A client sends its next command. A delayed one reaches the log only through `Copy`.
    Send {
        client: u64,
        gap: u64,
        pending: u64,
        is_delayed: bool,
    },
    /// A copy of one of the last commands reaches the log.
    Copy(usize),
    UserId,
    RaiseLevel,
    /// The second node is replaced by one that restores a snapshot.
    Restore,
}

fn action() -> impl Strategy<Value = Action> {
    let send = (0..5u64, 1..3u64, 0..5u64, prop::bool::weighted(0.25));
    prop_oneof![
        10 => send.prop_map(|(client, gap, pending, is_delayed)| {
            Action::Send { client, gap, pending, is_delayed }
        }),
        10 => prop_oneof![0..4usize, 0..40usize].prop_map(Action::Copy),
        2 => Just(Action::UserId),
        2 => Just(Action::RaiseLevel),
        1 => Just(Action::Restore),
    ]
}

fn tiny_limits() -> impl Strategy<Value = ReplyLimits> {
    (1..12usize, 1..6usize, 1..5usize, 1..9usize, 0..400usize).prop_map(
        |(max_ids, max_clients, max_replies_per_client, max_client_replies, max_kept_bytes)| {
            ReplyLimits {
                max_ids,
                max_clients,
                max_replies_per_client,
                max_client_replies,
                max_kept_bytes,
                ..ReplyLimits::default()
            }
        },
    )
}

/// A remote client writes a call of the shared structures in the format of the current level.
#[test]
fn the_copies_of_a_generated_id_may_differ() {
    let mut node = Node::new(&ReplyLimits::default(), 4);
    let Sent { id, .. } = node.generate(7, 1, Some(1));
    step(&mut node.rsm, 1, &with_id(1, 1, &id, 1));
    let outcomes = step(&mut node.rsm, 1, &with_id(1, 2, &id, 2));
    assert!(matches!(outcomes[..], [SessionOutcome::Replied { .. }]), "{outcomes:?}");
}

/// Remembers all applied commands, without limits.
#[derive(Default)]
struct Model {
    /// The entry that has applied each id.
    applied: BTreeMap<String, u64>,
    /// The last sequence number of each client that was applied at level 3.
    last_seqs: BTreeMap<u64, u64>,
}

impl Model {
    /// Checks the reply to the entry that `node` has just applied.
    fn check(&mut self, node: &Node, level: u32, sent: &Sent, reply: Option<u64>) {
        let index = node.rsm.applied().0;
        let is_applied = newest(&node.rsm) == Some(index);
        if is_applied {
            assert_eq!(self.applied.insert(sent.id.clone(), index), None, "twice: {sent:?}");
        }
        if let Some(number) = CommandNumber::parse(&sent.id).filter(|_| is_applied && level == 3) {
            let last = self.last_seqs.insert(number.client, number.seq);
            assert!(last < Some(number.seq), "{sent:?} after {last:?}");
        }
        assert!(reply.is_none() || reply == self.applied.get(&sent.id).copied(), "{sent:?}");
        let is_recent = sent.since.0 + 1 == index;
        assert!(is_applied || !is_recent, "{sent:?} was refused");
    }
}

/// Runs the actions on two nodes, and returns the first one.
fn run(limits: &ReplyLimits, actions: &[Action]) -> Node {
    let (mut node, mut restored) = (Node::new(limits, 2), Node::new(limits, 2));
    let (mut model, mut history, mut seqs, mut level) = (Model::default(), Vec::new(), [0; 5], 2);
    for action in actions {
        let sent = match *action {
            Action::Send { client, gap, pending, is_delayed } => {
                let seq = &mut seqs[client as usize];
                *seq += gap;
                let floor = (client % 2 == 0).then(|| seq.saturating_sub(pending));
                history.push(node.generate(client, *seq, floor));
                history.last().filter(|_| !is_delayed)
            }
            Action::Copy(age) => history.iter().nth_back(age),
            Action::UserId => {
                history.push(node.with_id(&history.len().to_string()));
                history.last()
            }
            Action::RaiseLevel => {
                level = 3;
                None
            }
            Action::Restore => {
                restored.rsm = with_hash_machine(instance(1), limits);
                restored.rsm.restore_bytes(&snapshot(&node.rsm), &mut Vec::new()).expect("valid");
                None
            }
        };
        [&mut node, &mut restored].into_iter().for_each(|it| it.rsm.set_feature_level(level));
        if let Some(sent) = sent {
            let reply = node.commit(sent);
            assert_eq!(restored.commit(sent), reply);
            model.check(&node, level, sent, reply);
        }
        assert_eq!(restored.rsm.digest(), node.rsm.digest());
        assert_eq!(snapshot(&restored.rsm), snapshot(&node.rsm));
    }
    node
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(by_size(300, 3_000)))]

    #[test]
    fn commands_are_applied_once_and_in_order(
        limits in tiny_limits(), actions in prop::collection::vec(action(), 0..100),
    ) {
        run(&limits, &actions);
    }

    /// An accepted snapshot has only one encoding, and later commands cause no panic.
    #[test]
    fn a_damaged_table_is_refused_or_valid(
        limits in tiny_limits(), actions in prop::collection::vec(action(), 20..40),
        changes in prop::collection::vec((any::<prop::sample::Index>(), 0..12u8), 30),
    ) {
        let bytes = snapshot(&run(&limits, &actions).rsm);
        for (position, byte) in changes {
            let (mut damaged, mut rsm) = (bytes.clone(), with_hash_machine(instance(1), &limits));
            damaged[1 + position.index(bytes.len() - 1)] = byte;
            if rsm.restore_bytes(&damaged, &mut Vec::new()).is_err() {
                continue;
            }
            prop_assert_eq!(snapshot(&rsm), damaged);
            rsm.set_feature_level(3);
            for seq in 100..114 {
                let (id, term) = (format!("~{:016x}-{seq:x}", seq % 7), rsm.applied_entry().1.0);
                step(&mut rsm, term, &with_id(1, seq, &id, 3));
            }
        }
    }
}
