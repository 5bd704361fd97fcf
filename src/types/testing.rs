//! Functions that only tests, fuzzers and the simulator use.

#[cfg(any(test, fuzzing))]
use bytes::Bytes;

use super::rng::{Rng, Seed};
#[cfg(any(test, fuzzing))]
use super::{
    encoding::command_buf::CommandBuf,
    ids::Index,
    membership::address::NodeAddress,
    operation::{Operation, Position, encode_command, open, renew, session_and_seq},
};
#[cfg(test)]
use super::{
    encoding::entry::put_entry,
    encoding::snapshot::{SnapshotDraft, SnapshotEncoder, state},
    ids::Term,
    liveness::LivenessTable,
    log_entry::LogEntry,
    membership::Membership,
    snapshot::Snapshot,
};

/// Returns the maximum length of the encoded entry in bytes. It can be shorter if the term is
/// omitted.
#[cfg(test)]
pub fn entry_len(entry: &LogEntry) -> usize {
    let mut out = Vec::new();
    put_entry(entry, Term(!entry.term.0), &mut out);
    out.len()
}

/// Creates a snapshot in memory. `state` is the replicated state after the given entry, without a
/// state machine.
#[cfg(test)]
pub fn make(
    at: (Index, Term),
    (members_index, members): (Index, &Membership),
    liveness: &LivenessTable,
    state: &[u8],
) -> Snapshot {
    let mut draft = SnapshotDraft::new(at, (members_index, members.clone()), liveness.clone());
    draft.set_state(vec![state.to_vec().into()]);
    let written = draft.write_to(Vec::new()).and_then(SnapshotEncoder::finish);
    written.expect("writing to memory does not fail")
}

/// Returns the replicated state of a snapshot in memory, without a state machine.
#[cfg(test)]
pub fn state_bytes(snapshot: &Snapshot) -> Bytes {
    state(snapshot).expect("reading memory does not fail").0
}

#[cfg(any(test, fuzzing))]
impl NodeAddress {
    pub(crate) fn set_port(&mut self, new: u16) {
        match self {
            NodeAddress::Ip(address) => address.set_port(new),
            NodeAddress::Host(_, port) => *port = new,
        }
    }
}

/// Encodes a command as in a log of feature level 1, where it has no position.
#[cfg(any(test, fuzzing))]
pub(crate) fn command(
    buf: CommandBuf,
    id: Option<&str>,
    session: Index,
    seq: u64,
    floor: u64,
) -> Bytes {
    use crate::types::encoding::reader::{put_bytes, put_varint};

    let mut bytes = vec![if id.is_some() { 3 } else { 2 }];
    for number in [session.0, seq, seq - floor] {
        put_varint(&mut bytes, number);
    }
    if let Some(id) = id {
        put_bytes(id.as_bytes(), &mut bytes);
    }
    bytes.extend_from_slice(buf.value());
    bytes.into()
}

/// Panics if the bytes are a valid operation that has another encoding.
#[cfg(any(test, fuzzing))]
pub(crate) fn check_unique_encoding(bytes: &[u8]) {
    let session_and_seq = session_and_seq(bytes);
    let again = match Operation::decode(bytes) {
        None => return,
        Some(Operation::Open(instance)) => open(instance),
        Some(Operation::Renew { session, floor }) => renew(session, floor),
        Some(Operation::Command(found)) => {
            assert_eq!(session_and_seq, Some((found.session, found.seq)));
            let (buf, since) = (found.to_buf(bytes), found.since.unwrap_or_default());
            assert_eq!(found.id.map(str::as_bytes).unwrap_or_default(), &bytes[found.id_range]);
            let (session, seq, floor) = (found.session, found.seq, found.floor);
            match found.step {
                Some(step) => encode_command(buf, session, seq, floor, Position { step, since }),
                None => command(buf, found.id, session, seq, floor),
            }
        }
        Some(Operation::Comparison(step)) => step.encode(),
    };
    assert_eq!(&again[..], bytes, "an operation has two encodings");
}

/// Creates a seed for tests and simulations.
pub fn seed_from(number: u64) -> Seed {
    let mut seed = Seed::default();
    seed[..8].copy_from_slice(&number.to_le_bytes());
    seed
}

impl Rng {
    /// Returns the next number that is not 0, for fields where 0 means "none".
    pub fn next_nonzero(&mut self) -> u64 {
        loop {
            let number = self.next();
            if number != 0 {
                return number;
            }
        }
    }
}

/// Lowers the values of `Limit` on the current thread.
#[cfg(test)]
pub mod lowering {
    use std::cell::Cell;
    use std::ops::RangeInclusive;

    use crate::types::rng::Rng;

    thread_local! {
        static SEED: Cell<Option<u64>> = const { Cell::new(None) };
        static LOWERS_ALL: Cell<bool> = const { Cell::new(false) };
    }

    /// Lowers about half of all limits on this thread while `run` executes. The seed selects the
    /// limits and their values.
    pub fn with_lowered_limits<R>(seed: u64, run: impl FnOnce() -> R) -> R {
        SEED.set(Some(seed));
        let result = run();
        SEED.set(None);
        result
    }

    /// Like `with_lowered_limits`, but lowers all limits.
    pub fn with_all_limits_lowered<R>(seed: u64, run: impl FnOnce() -> R) -> R {
        LOWERS_ALL.set(true);
        let result = with_lowered_limits(seed, run);
        LOWERS_ALL.set(false);
        result
    }

    /// Returns a value in `range` if the limit with these arguments is lowered. The result is the
    /// same during the whole run.
    pub(in crate::types) fn select(usual: u64, range: &RangeInclusive<u64>) -> Option<u64> {
        let (low, high) = (*range.start(), *range.end());
        let mut rng = Rng::new(Rng::new(SEED.get()?).next() ^ (usual << 32) ^ (low << 24) ^ high);
        (rng.next().is_multiple_of(2) || LOWERS_ALL.get()).then(|| rng.between(low, high))
    }
}
