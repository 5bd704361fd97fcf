//! The way from a call of the program to the thread of a node or a remote client, and back.
//!
//! May use: `types`, `threads`, `api`.
//!
//! ```text
//!   call ─► `Handle` ─► `Backend` ─► `InputQueue` ─► thread ─► `Responder` ─► `Pending`
//! ```
//!
//! | module | topic |
//! |---|---|
//! | `handle` | sends the requests of a client, orders its reads, and ends it |
//! | `queue` | the limits, and the inputs of the thread |
//! | `doorbell` | wakes the thread, and holds the commands of a burst |
//! | `slot` | the memory for an answer |
//! | `future` | the answer to a request, and the blocking wait |
//! | `barrier` | the request that waits for the earlier commands |
//! | `ledger` | the pending commands, and the failures that nobody has read |
//! | `process` | all handles of this process, and its exit |
//! | `extension` | what an `Extension` needs to encode values and to log |
//!
//! `RaftNode`, `Remote` and `Client` are forms of a `Handle`. An extension and the Python package use only
//! this module and the public API. It can change in any release.

pub(crate) mod barrier;
pub(crate) mod doorbell;
pub(crate) mod extension;
mod future;
mod handle;
pub(crate) mod ledger;
pub(crate) mod process;
pub(crate) mod queue;
pub(crate) mod slot;
#[cfg(test)]
pub(crate) mod testing;

pub use self::future::{Pending, PendingReply, block_on};
pub use self::handle::{END_LIMIT, Handle};
pub use self::ledger::{Tracking, WriteKind};
pub use crate::types::encoding::output::Output;

pub use self::handle::wrap_waits_for_room;
pub(crate) use self::handle::{Backend, Releasable, deadline_after};
