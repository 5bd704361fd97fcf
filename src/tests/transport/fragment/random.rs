//! Random fragments and acknowledgements, compared with a reference model and with the limits.

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

/// Reference model of `FragmentReceiver`: stores all fragments, and returns a message when its last
/// fragment arrives.
#[derive(Default)]
struct ReceiverModel {
    fragments: BTreeMap<u64, BTreeMap<u64, Vec<u8>>>,
}

impl ReceiverModel {
    fn on_fragment(&mut self, fragment: &Fragment<'_>) -> Option<Vec<u8>> {
        let message = self.fragments.entry(fragment.id).or_default();
        let is_new = message.insert(fragment.index, fragment.bytes.to_vec()).is_none();
        let is_whole =
            message.len() as u64 == fragment.total_bytes.div_ceil(fragment.fragment_bytes);
        (is_new && is_whole).then(|| message.values().flatten().copied().collect())
    }
}

const CASES: u32 = if cfg!(debug_assertions) { 64 } else { 256 };

proptest! {
    #![proptest_config(ProptestConfig::with_cases(CASES))]

    /// Pitfall wrong-reassembly: the fragments of several messages are mixed, repeated and
    /// reordered.
    #[test]
    fn messages_are_reassembled_as_in_the_model(
        lengths in vec(1..20_000usize, 1..MAX_MESSAGES),
        picks in vec((any::<prop::sample::Index>(), any::<prop::sample::Index>()), 0..300),
    ) {
        let mut outgoing = FragmentSender::new(400, MIB, TIMEOUT_US);
        let messages: Vec<Vec<Vec<u8>>> = lengths
            .iter()
            .enumerate()
            .map(|(number, length)| parts_of(&mut outgoing, message(number as u8, *length)))
            .collect();
        let mut incoming = FragmentReceiver::new(MIB, TIMEOUT_US);
        let mut model = ReceiverModel::default();
        let picked = picks.iter().map(|(message, part)| part.get(message.get(&messages).as_slice()));
        let mut out = 0;
        for part in picked.chain(messages.iter().flatten()) {
            let fragment = decode_fragment(part).unwrap();
            let taken = incoming.on_fragment(Time(1), &fragment).unwrap();
            out += usize::from(taken.is_some());
            prop_assert_eq!(taken.map(|bytes| bytes.to_vec()), model.on_fragment(&fragment));
        }
        prop_assert_eq!(out, messages.len());
        prop_assert_eq!(incoming.stored_bytes(), 0);
    }

    #[test]
    fn fragments_and_acknowledgements_survive_a_round_trip(
        numbers in any::<[u64; 4]>(),
        bitmap in vec(any::<u8>(), 0..=MAX_BITMAP_BYTES),
        index in 0..1_000u64,
        bytes in vec(any::<u8>(), 256..1_000),
    ) {
        let zeros = bitmap.iter().rev().take_while(|byte| **byte == 0).count();
        let following = &bitmap[..bitmap.len() - zeros];
        let [id, number, newest_order, prefix] = numbers;
        let ack = FragmentAck { id, number, newest_order, prefix, following };
        let mut part = Vec::new();
        put_ack(&ack, &mut part);
        prop_assert_eq!(decode_ack(&part), Ok(ack));

        let fragment_bytes = bytes.len() as u64;
        let total_bytes = fragment_bytes * (index + 1) + number % 5_000;
        let fragment =
            Fragment { id, order: newest_order, total_bytes, fragment_bytes, index, bytes: &bytes };
        part.clear();
        put_fragment(&fragment, &mut part);
        prop_assert_eq!(decode_fragment(&part), Ok(fragment));
        for length in 0..part.len() {
            prop_assert!(decode_fragment(&part[..length]).is_err());
        }
    }

    /// Pitfall invalid-datagram: all limits hold for any input from a peer.
    #[test]
    fn arbitrary_fragments_and_acknowledgements_respect_all_limits(
        steps in vec((0..6u64, 0..4u64, 0..200u64, vec(any::<u8>(), 0..20), any::<bool>()), 0..200),
    ) {
        let limit = 20_000;
        let mut incoming = FragmentReceiver::new(limit, 1_000);
        let mut outgoing = FragmentSender::new(400, limit, 1_000);
        let bytes = [0; 2_000];
        for (at, (id, shape, position, bitmap, is_old)) in steps.into_iter().enumerate() {
            let now = Time(at as u64 * 50);
            let fragment_bytes = 256 + shape * 400;
            let total_bytes = position * 100 + 1;
            let mut part = vec![KIND_FRAGMENT];
            for number in [id, shape, total_bytes, fragment_bytes, position % 7] {
                put_varint(&mut part, number);
            }
            let length = fragment_bytes.min(total_bytes.saturating_sub(position % 7 * fragment_bytes));
            part.extend_from_slice(&bytes[..length as usize]);
            if let Ok(fragment) = decode_fragment(&part) {
                let _ = incoming.on_fragment(now, &fragment);
            }
            prop_assert!(incoming.stored_bytes() <= limit);
            incoming.check_bounds();
            prop_assert!(incoming.messages() <= MAX_MESSAGES);
            incoming.expire(now);
            incoming.poll_acks(&mut |_| ());

            outgoing.push(id, Bytes::from_static(&[0; 5_000]));
            let number = if is_old { 1 } else { at as u64 };
            let (id, newest_order, prefix) = (id + 1, position % 7, position % 20);
            let following = bitmap.as_slice();
            outgoing.on_ack(now, &FragmentAck { id, number, newest_order, prefix, following });
            outgoing.poll(now, &mut |part| assert!(part.len() <= 400));
            prop_assert!(outgoing.deadline().is_none_or(|deadline| deadline > now));
        }
    }
}
