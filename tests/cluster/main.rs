//! Clusters with real sockets and disks. Almost all nodes run in this process.

#[path = "../common/mod.rs"]
mod common;

mod addresses;
mod api;
mod batches;
#[cfg(feature = "shared")]
mod claims;
mod comparisons;
mod config;
mod crashes;
mod defaults;
mod detector;
mod directories;
mod durable;
mod empty_directories;
mod export;
mod faults;
mod feature_levels;
mod hostile;
mod inline_apply;
#[cfg(feature = "shared")]
mod large_reads;
#[cfg(feature = "shared")]
mod locks;
#[cfg(feature = "shared")]
mod machine_kinds;
mod members_under_load;
mod membership;
mod memory_loss;
mod monitoring;
#[cfg(feature = "shared")]
mod new_clusters;
mod outages;
mod persistent_machines;
mod priorities;
mod released_data;
#[cfg(feature = "shared")]
mod released_states;
#[cfg(feature = "shared")]
mod released_structures;
mod remote;
mod remote_identity;
mod remote_lifetime;
#[cfg(feature = "shared")]
mod remote_paths;
mod remote_room;
#[cfg(feature = "shared")]
mod repairs;
mod requests;
mod restores;
mod sealed;
#[cfg(feature = "shared")]
mod shards;
#[cfg(feature = "shared")]
mod shared;
mod slow_machines;
mod slow_shutdown;
mod snapshots;
mod splits;
mod state_and_log;
mod state_fields;
mod state_machine;
mod state_repairs;
#[cfg(all(feature = "shared", target_os = "linux"))]
mod stored_log;
mod structures;
mod ticks;
mod transfers;
mod typed;
mod typed_checks;
#[cfg(feature = "shared")]
mod unwaited;
mod upgrades;
#[cfg(feature = "shared")]
mod values;
mod workers;
