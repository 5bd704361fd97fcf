//! Changes of the membership.

pub mod autopilot;
pub mod conf_change;
pub mod permits;
