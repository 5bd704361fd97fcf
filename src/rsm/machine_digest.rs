//! The digest of a state machine, for the comparison of the states.

use std::hash::Hasher;
use std::{fmt, io};

use twox_hash::XxHash64;

use crate::api::state_machine::StateView;

/// A digest, or the means to compute it while further entries are applied.
pub(crate) enum MachineDigest {
    Ready(u64),
    OfView(StateView),
}

impl MachineDigest {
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
