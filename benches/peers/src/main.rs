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
//! `peers shared` needs the feature `shared`. It compares the maps and locks of Kontiki with hiqlite
//! and etcd, and is described in `shared/mod.rs`. The rest of this comment does not apply to it.
//!
//! | name | library | between the nodes |
//! |---|---|---|
//! | `openraft/memory` | openraft | function calls |
//! | `openraft/tcp` | openraft | TCP on loopback |
//! | `raft-rs/channels` | raft, of TiKV | channels between threads |
//! | `raft-rs/udp` | raft, of TiKV | UDP on loopback |
//! | `etcd` | server processes with logs on disk (`--durable DIR`) | HTTP on loopback |
//!
//! Except with `etcd`, all nodes of these systems run in this process, and logs and state are in
//! memory. A request is answered when a majority has it and the leader has applied it. Each library
//! is configured as in its own documentation and benchmarks. The details are described in the
//! modules.

mod cluster;
#[cfg_attr(not(feature = "shared"), allow(dead_code))] // reads and locks are only for `shared`
mod etcd;
#[path = "../../network/key_value.rs"]
mod key_value;
#[allow(dead_code, unused_imports)] // used by the benchmarks of Kontiki
#[path = "../../speed/measure/mod.rs"]
mod measure;
mod openraft;
mod raft_rs;
#[cfg(feature = "shared")]
mod shared;
#[path = "../../speed/temp_dir.rs"]
mod temp_dir;
mod tests;

use std::path::Path;
use std::process::ExitCode;

use measure::{Options, Test, hosts};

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
            ("raft-rs/udp", []) => tests::serve::<raft_rs::Nodes<raft_rs::Udp>>(None),
            _ => {
                Err("expected openraft/tcp, raft-rs/udp, or openraft/production with a folder"
                    .into())
            }
        };
    }
    #[cfg(feature = "shared")]
    if args.first().is_some_and(|command| command == "shared") {
        return shared::run(lexopt::Parser::from_args(&args[1..]));
    }
    let options =
        Options::parse(lexopt::Parser::from_env())?.ok_or("--test and --peer are required")?;
    let is_etcd = options.peer.as_deref() == Some("etcd");
    if options.durable.is_some() != is_etcd || options.sealed {
        return Err(
            "--durable is required with etcd, and only supported there. --sealed is only for \
                    kontiki"
                .into(),
        );
    }
    if options.nodes == 0 {
        return Err("--nodes must be at least 1".into());
    }
    match options.peer.as_deref() {
        Some("openraft/memory") => tests::run::<openraft::Nodes<openraft::Memory>>(&options),
        Some("openraft/tcp") => tests::run::<openraft::Nodes<openraft::Tcp>>(&options),
        Some("raft-rs/channels") => tests::run::<raft_rs::Nodes<raft_rs::Channels>>(&options),
        Some("raft-rs/udp") => tests::run::<raft_rs::Nodes<raft_rs::Udp>>(&options),
        Some("etcd") if matches!(options.test, Test::Idle | Test::Mem) => {
            Err("the tests idle and mem do not support other processes".into())
        }
        Some("etcd") => tests::run::<etcd::Servers>(&options),
        _ => Err("--peer must be openraft/memory, openraft/tcp, raft-rs/channels, raft-rs/udp or \
                  etcd"
            .into()),
    }
}
