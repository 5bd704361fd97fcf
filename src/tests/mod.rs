//! Tests that need several files or the inside of the crate, by topic.
//!
//! May use: all folders.

mod engine;
mod explore;
mod protocol;
mod remote;
mod rsm;
mod runtime;
mod sim;
pub(crate) mod size;
mod storage;
mod transport;
