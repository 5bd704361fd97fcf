//! Measures other Raft libraries in the same way as Kontiki. The measuring code and the output
//! format are shared with Kontiki's own benchmark.
//!
//! ```text
//! peers --peer NAME --test load|threads|failover|idle|mem [--secs S] [--k K,K] [--size N,N]
//!       [--nodes N] [--entries N]
//! ```
//!
//! `peers hosts NAME PREFIX` is used by the benchmark `network`. Each node then communicates from a
//! network namespace of its own. `peers hosts openraft/production PREFIX DIR` runs a key-value
//! store with its files in `DIR`, for `--production`.
//!
//! | name | library | between the nodes |
//! |---|---|---|
//! | `openraft/memory` | openraft | function calls |
//! | `openraft/tcp` | openraft | TCP on loopback |
//!
//! All nodes run in this process, and logs and state are in
//! memory. A request is answered when a majority has it and the leader has applied it. Each library
//! is configured as in its own documentation and benchmarks. The details are described in the
//! modules.

mod cluster;
#[path = "../../network/key_value.rs"]
mod key_value;
#[allow(dead_code, unused_imports)] // used by the benchmarks of Kontiki
#[path = "../../speed/measure/mod.rs"]
mod measure;
mod openraft;
mod tests;
mod wait;

use std::path::Path;
use std::process::ExitCode;

use measure::{Options, hosts};

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("peers: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> cluster::Outcome<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if let [command, name, prefix, rest @ ..] = &args[..]
        && command == "hosts"
    {
        hosts::use_namespaces(prefix);
        return match (name.as_str(), rest) {
            ("openraft/tcp", []) => tests::serve::<openraft::Nodes<openraft::Tcp>>(None),
            ("openraft/production", [folder]) => {
                tests::serve::<openraft::Nodes<openraft::Tcp>>(Some(Path::new(folder)))
            }
            _ => Err("expected openraft/tcp, or openraft/production with a folder".into()),
        };
    }
    let options =
        Options::parse(lexopt::Parser::from_env())?.ok_or("--test and --peer are required")?;
    if options.durable.is_some() || options.sealed {
        return Err("--durable and --sealed are only for kontiki".into());
    }
    if options.nodes == 0 {
        return Err("--nodes must be at least 1".into());
    }
    match options.peer.as_deref() {
        Some("openraft/memory") => tests::run::<openraft::Nodes<openraft::Memory>>(&options),
        Some("openraft/tcp") => tests::run::<openraft::Nodes<openraft::Tcp>>(&options),
        _ => Err("--peer must be openraft/memory or openraft/tcp".into()),
    }
}
