//! Parts of a client for unit tests.

use std::sync::Weak;

use crate::threads::callback_guard::Process;

use super::slot::{SlotReceiver, SlotSender, single_channel};

/// Returns both sides of a slot that belongs to no node.
pub(crate) fn new_slot() -> (SlotSender, SlotReceiver) {
    single_channel(Process::current(), Weak::new())
}
