//! Tests of the protocol. The safety properties of Raft (Raft Figure 3) are checked over all nodes
//! and their whole history after every step.
//!
//! `world` runs several nodes with a `network` and disks in the virtual time of `sim::harness`.
//! `plan` contains their settings, `requests` their clients, and `state_machine` creates their
//! snapshots. The checks are in `sim::checker`. `script` runs the scenarios in `tests/scripts`, and
//! `explore` visits the reachable states of small clusters. The other files test single rules. The
//! simulator (`sim`) injects random faults.

mod backlog;
mod bootstrap;
mod challenges;
mod changes;
mod closed_ports;
mod dead_voters;
mod debug_output;
mod detector;
mod disks;
mod disputes;
mod election;
mod forged_members;
mod high_latency;
mod host_names;
mod liveness;
mod lost_entries;
mod lying_peers;
mod machine_index;
mod machine_stall;
mod machines;
mod membership;
mod memory;
mod network;
mod new_members;
mod outdated_members;
pub mod plan;
mod planned_stops;
mod proposals;
mod reads;
mod removal;
mod repeated_changes;
mod replication;
mod requests;
mod resign;
mod returning_members;
mod script;
mod snapshots;
mod splits;
mod state_machine;
mod suspended_detection;
mod suspicions;
mod versions;
mod warnings;
mod world;
