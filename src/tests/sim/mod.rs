//! Tests of the simulator. They run many seeds, also with low limits and unusual configs, run the
//! same seed twice, inject a bug for each property, verify that rare faults take effect, start a
//! new cluster from the exported state of a member, maintain a healthy cluster, and pass invalid
//! settings. `fuzz` runs the fuzz drivers, and `linearizability` tests the checker of histories.

mod cases;
mod differences;
mod effects;
mod export;
mod fuzz;
mod limits;
mod linearizability;
mod maintenance;
mod nemesis;
mod reports;
mod seeds;
mod settings;
mod upgrade_table;
