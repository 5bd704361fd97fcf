//! The messages between nodes (`message`, `state_message`), their encoding (`codec`), and the output of a node
//! (`outbox`).

pub mod codec;
pub mod encoder;
pub mod message;
pub mod outbox;
pub mod state_message;
