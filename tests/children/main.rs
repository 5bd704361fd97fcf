//! The programs that tests start as child processes: `children --role ROLE [ARGUMENT]...`.
//! `common::child::child` builds this target, and returns the command for a role.

#[path = "../common/mod.rs"]
mod common;

#[cfg(feature = "shared")]
mod client;
mod failed_calls;
mod failures;
#[cfg(target_os = "linux")]
mod forks;
#[path = "../../benches/large_state/node.rs"]
#[allow(dead_code)] // the measurements are only for the benchmark
mod large_state;
mod load;
mod many_clients;
mod memory;
#[cfg(feature = "shared")]
mod participant;
#[cfg(feature = "shared")]
#[path = "../released/0.3.0/peer.rs"]
mod peer;
#[cfg(feature = "shared")]
mod scripts;
mod sigkill;
mod syncs;
mod system_calls;
#[cfg(target_os = "linux")]
mod threads;
#[cfg(feature = "shared")]
mod worker;

use std::env;
use std::path::Path;

use kontiki::BoxError;

use crate::load::Load;

fn main() -> Result<(), BoxError> {
    let arguments = Vec::from_iter(env::args().skip(1));
    match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        ["--role", role, ref arguments @ ..] => run(role, arguments),
        // `cargo test` also starts this target, with the arguments for the test harness.
        _ => Ok(()),
    }
}

fn run(role: &str, arguments: &[&str]) -> Result<(), BoxError> {
    match (role, arguments) {
        ("cluster", [entries]) => memory::commit(entries.parse()?),
        ("cluster_with_restarts", [restarts]) => memory::commit_with_restarts(restarts.parse()?),
        ("cluster_with_slow_machine", [entries]) => {
            memory::commit_with_slow_machine(entries.parse()?)
        }
        ("export", [data_dir]) => system_calls::export(Path::new(data_dir)),
        ("load", [outstanding, size]) => {
            load::run(Load { outstanding: outstanding.parse()?, size: size.parse()? })
        }
        ("node_for_many_clients", [address]) => many_clients::run_node(address.parse()?),
        ("node_that_fails", [filter]) => failures::run_node(filter),
        ("node_that_marks_replies", [data_dir]) => syncs::run_node(Path::new(data_dir)),
        ("node_to_kill", [file, name]) => sigkill::run_node(file, name),
        ("node_with_failing_calls", [data_dir]) => failed_calls::run_node(Path::new(data_dir)),
        ("node_with_files", [data_dir]) => system_calls::run_node(Path::new(data_dir)),
        ("node_with_large_state", [file, name]) => {
            large_state::run(Path::new(file), name, true).expect("the node runs")
        }

        #[cfg(target_os = "linux")]
        ("daemon", []) => forks::become_daemon(),
        #[cfg(target_os = "linux")]
        ("snapshot_without_threads", []) => threads::create_snapshot()?,
        #[cfg(target_os = "linux")]
        ("start_without_threads", [data_dir]) => threads::start_node(Path::new(data_dir))?,

        #[cfg(feature = "shared")]
        ("client", [name, file, data_dir]) => client::run(&participant::join(name, file, data_dir)),
        #[cfg(feature = "shared")]
        ("member_without_logger", [other]) => scripts::push_as_member(other.parse()?),
        #[cfg(feature = "shared")]
        ("peer", []) => peer::main()?,
        #[cfg(feature = "shared")]
        ("script_that_exits", [node]) => scripts::push_and_exit(node.parse()?),
        #[cfg(feature = "shared")]
        ("script_with_buffering_logger", [node]) => {
            scripts::push_and_exit_with_buffering_logger(node.parse()?)
        }
        #[cfg(feature = "shared")]
        ("script_that_locks", [node]) => scripts::lock(node.parse()?),
        #[cfg(feature = "shared")]
        ("script_that_pushes", [node]) => scripts::push(node.parse()?),
        #[cfg(feature = "shared")]
        ("worker", [name, file, data_dir]) => worker::run(&participant::join(name, file, data_dir)),

        _ => return Err(format!("no role {role} with the arguments {arguments:?}").into()),
    }
    Ok(())
}
