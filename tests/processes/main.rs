//! Clusters of processes that are killed, suspended and restarted. Most nodes run the example
//! `node`. Other tests are here because they need a process of their own.
#![cfg(target_os = "linux")]

#[path = "../common/mod.rs"]
mod common;

mod crash_loops;
mod disks;
mod failed_calls;
mod floods;
mod forks;
mod large_cluster;
mod large_state;
mod many_clients;
mod membership_processes;
mod memory;
mod multi_process;
#[cfg(feature = "shared")]
mod remote_scripts;
mod rolling_upgrade;
#[cfg(feature = "shared")]
mod rolling_upgrade_clients;
mod sigkill;
mod slow_calls;
mod small_loopback;
mod syncs;
mod system_calls;
mod threads;
