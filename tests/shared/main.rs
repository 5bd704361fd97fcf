//! The shared structures under faults, in the simulator and with processes that are killed and
//! suspended.

#[path = "../common/mod.rs"]
mod common;

mod checker;
mod history;
#[cfg(target_os = "linux")]
mod linearizable_processes;
mod operations;
#[cfg(target_os = "linux")]
mod owners;
#[cfg(target_os = "linux")]
mod participants;
mod simulated;
mod simulated_jobs;
mod simulator;
