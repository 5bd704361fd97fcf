//! The digest of a state machine, for the comparison of the states.

use std::hash::Hasher;
use std::{fmt, io};

use twox_hash::XxHash64;

use crate::api::state_machine::{StateMachine, StateView};

/// A digest, or the means to compute it while further entries are applied.
pub(crate) enum MachineDigest {
    /// A hash of the values. Equal states have equal ones.
    Ready(u64),
    /// The bytes of a snapshot. They can differ between equal states.
    OfView(StateView),
}

impl MachineDigest {
    pub(crate) fn is_exact(&self) -> bool {
        matches!(self, MachineDigest::Ready(_))
    }

    /// Returns the digest. Fails if the view fails, or if `should_stop` returns `true` before a
    /// write.
    pub(crate) fn finish(self, should_stop: impl Fn() -> bool) -> Result<u64, String> {
        let view = match self {
            MachineDigest::Ready(digest) => return Ok(digest),
            MachineDigest::OfView(view) => view,
        };
        let mut writer = HashWriter { hasher: XxHash64::with_seed(0), should_stop };
        view(&mut writer).map_err(|error| error.to_string())?;
        Ok(writer.hasher.finish())
    }
}

/// Returns the digest that the voters compare before the bootstrap, or `None` if it fails.
pub(crate) fn initial_digest(machine: &dyn StateMachine) -> Option<u64> {
    let of_view = || MachineDigest::OfView(machine.state_view().ok()?).finish(|| false).ok();
    // No cluster can start with entries of another log, so it is not worth hashing such a state.
    Some(machine.applied()).filter(|it| *it > 0).or_else(|| machine.digest()).or_else(of_view)
}

impl fmt::Debug for MachineDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a digest")
    }
}

struct HashWriter<F> {
    hasher: XxHash64,
    should_stop: F,
}

impl<F: Fn() -> bool> io::Write for HashWriter<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.flush()?;
        self.hasher.write(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if (self.should_stop)() { Err(io::Error::other("the node is stopping")) } else { Ok(()) }
    }
}
