//! The word counter of the tutorial as a service, with a logger, probes and a clean stop.
//! `docs/production.md` deploys it. To start one of three nodes on this host:
//! `KONTIKI_CONFIG=cluster.json cargo run --example words -- node0 127.0.0.1:8018`.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{env, thread};

use kontiki::{BoxError, Config, Entry, Fatal, Health, RaftNode, Replicated};
use serde::{Deserialize, Serialize};
use signal_hook::consts::{SIGINT, SIGTERM};

mod probes;

/// Counts how often each word was committed.
#[derive(Default, Serialize, Deserialize)]
struct Words(BTreeMap<String, u64>);

impl Replicated for Words {
    type Command = String;
    type Reply = u64;
    fn apply(&mut self, word: String, _: &Entry) -> Result<u64, Fatal> {
        let count = self.0.entry(word).or_default();
        *count += 1;
        Ok(*count)
    }
}

fn main() -> Result<(), BoxError> {
    env_logger::init_from_env(env_logger::Env::default().default_filter_or("info"));
    let has_signal = Arc::new(AtomicBool::new(false));
    for signal in [SIGTERM, SIGINT] {
        signal_hook::flag::register(signal, Arc::clone(&has_signal))?;
    }
    let usage = "usage: KONTIKI_CONFIG=FILE words NAME PROBE_ADDRESS";
    let config = Config::load(env::var("KONTIKI_CONFIG").or(Err(usage))?)?;
    let name = env::args().nth(1).ok_or(usage)?;
    let listener = TcpListener::bind(env::args().nth(2).ok_or(usage)?)?;

    let config = config.state_machine(|_| Words::default()).program_version(1);
    let node = RaftNode::new(config, &name)?;
    let nodes = [node.clone()];
    thread::spawn(move || probes::serve(&listener, &nodes));
    node.start()?;
    while !has_signal.load(Ordering::Relaxed) {
        if let Health::Failed { reason, .. } = node.check_committed_entry().health() {
            return Err(reason.into()); // the service manager restarts the program
        }
        thread::sleep(Duration::from_millis(100));
    }
    node.stop();
    Ok(())
}
