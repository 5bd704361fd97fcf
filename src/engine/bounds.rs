//! Checks that a node's memory is bounded, for simulations and tests.

use crate::sim::checker::{BOUNDED, PropertyResult, check_bounds, ensure};
use crate::transport::MAX_LONG_BYTES;

use super::Engine;

impl<T> Engine<T> {
    /// Checks the queues of the protocol, and the long messages that are being sent and received.
    pub(crate) fn check_bounds(&self) -> PropertyResult {
        check_bounds(&self.protocol)?;
        for (received, queued) in self.transport.stored_bytes() {
            ensure(&BOUNDED, received <= MAX_LONG_BYTES && queued <= MAX_LONG_BYTES, || {
                format!("{received} bytes of fragments and {queued} bytes to send are stored")
            })?;
        }
        Ok(())
    }
}
