//! Hashes the bytes of a state without storing them.

use std::hash::Hasher;
use std::io;

use twox_hash::XxHash64;

use crate::api::error::BoxError;
use crate::api::state_machine::StateView;

/// Hashes the bytes of a view. Fails if the view fails, or if `should_stop` returns `true` before a write.
pub(crate) fn hash_view(view: StateView, should_stop: impl Fn() -> bool) -> Result<u64, BoxError> {
    let mut writer = HashWriter::new(should_stop);
    view(&mut writer)?;
    Ok(writer.hash())
}

pub(crate) struct HashWriter<F> {
    hasher: XxHash64,
    should_stop: F,
}

impl<F> HashWriter<F> {
    pub(crate) fn new(should_stop: F) -> HashWriter<F> {
        HashWriter { hasher: XxHash64::with_seed(0), should_stop }
    }

    pub(crate) fn hash(&self) -> u64 {
        self.hasher.finish()
    }

    /// Returns the number of bytes that were written.
    pub(crate) fn length(&self) -> u64 {
        self.hasher.total_len()
    }
}

impl<F: Fn() -> bool> io::Write for HashWriter<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.flush()?;
        self.hasher.write(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if (self.should_stop)() { Err(io::Error::other("the hash was cancelled")) } else { Ok(()) }
    }
}
