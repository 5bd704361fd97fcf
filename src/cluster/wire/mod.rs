//! The messages between nodes, and their encoding.

pub mod codec;
pub mod membership;
pub mod message;
pub mod outbox;
