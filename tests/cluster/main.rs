//! Clusters with real sockets and disks. Almost all nodes run in this process.

#[path = "../common/mod.rs"]
mod common;

mod addresses;
mod api;
mod claims;
mod comparisons;
mod config;
mod defaults;
mod detector;
mod durable;
mod export;
mod faults;
mod feature_levels;
mod hostile;
mod inline_apply;
mod large_reads;
mod locks;
mod machine_kinds;
mod members_under_load;
mod membership;
mod memory_loss;
mod monitoring;
mod new_clusters;
mod outages;
mod persistent_machines;
mod priorities;
mod released_data;
mod released_states;
mod released_structures;
mod remote;
mod remote_identity;
mod remote_lifetime;
mod remote_paths;
mod remote_room;
mod requests;
mod restores;
mod sealed;
mod shared;
mod slow_machines;
mod slow_shutdown;
mod snapshots;
mod splits;
mod state_machine;
#[cfg(target_os = "linux")]
mod structures;
mod syncs;
mod ticks;
mod transfers;
mod typed;
mod typed_checks;
mod unwaited;
mod upgrades;
mod values;
mod workers;
