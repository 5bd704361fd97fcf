//! Tests of the simulator. They run many seeds, also with low limits and unusual configs, run the
//! same seed twice, inject a bug for each property, verify that rare faults take effect, start a
//! new cluster from the exported state of a member, maintain a healthy cluster, and pass invalid
//! settings.

mod bugs;
mod cases;
mod effects;
mod export;
mod limits;
mod maintenance;
mod reports;
mod seeds;
mod settings;

pub(super) use self::bugs::{SimBug, change_messages};
