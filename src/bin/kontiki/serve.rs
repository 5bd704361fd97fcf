//! Runs nodes whose state machine is `Shared`.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use clap::Args;
use kontiki::shared::Shared;
use kontiki::{Config, Health, NodeAddress, RaftNode};
use signal_hook::consts::{SIGINT, SIGTERM};

use crate::http;
use crate::output::{self, Failure, Outcome};

pub const HELP: &str = "\
The log goes to standard error. RUST_LOG=warn shortens it.
After SIGTERM or Ctrl-C, the node hands over the leadership, and the exit code is 0.
SIGHUP is only logged, because the config is read once.
If the node cannot start or fails, the exit code is 1.

On Linux, --http [::]:8018 listens at all addresses of IPv6 and IPv4, and 0.0.0.0:8018 only at
those of IPv4. The server answers GET and HEAD. A connection ends after two minutes without a
request. Beyond 256 connections, a new one replaces the oldest, so slow clients block no probe.
/metrics also has kontiki_queue_jobs, with the jobs of the 100 longest queues.

status and wait ready report a worker that has stopped, until it is removed.";

/// Interval at which the program checks its signals and its nodes.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Args)]
pub struct Options {
    /// The name of the node [default: all nodes of the config, if it has only one, or only loopback
    /// addresses]
    name: Option<String>,
    /// Serve /livez, /readyz, /rejoined and /metrics at this address, without authentication
    #[arg(long, value_name = "HOST:PORT", value_parser = http::parse_address)]
    http: Option<SocketAddr>,
    /// Join as a worker that the members reach at this address. They need the key accept_joins
    #[arg(long, value_name = "IP:PORT", requires = "name", value_parser = parse_worker_address)]
    join: Option<SocketAddr>,
    /// A tag that all nodes see while this one is up. These tags replace those in the config
    #[arg(long = "tag", value_name = "NAME=VALUE", value_parser = parse_tag)]
    tags: Vec<(String, String)>,
}

fn parse_worker_address(text: &str) -> Result<SocketAddr, &'static str> {
    text.parse().map_err(|_| "write an IP address of this host and a port, such as 10.0.0.17:5565")
}

fn parse_tag(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("write NAME=VALUE")?;
    Ok((name.to_string(), value.to_string()))
}

pub fn run(path: &Path, options: &Options) -> Outcome {
    // A second signal has no further effect, because `timeout` and `sudo` can deliver one twice.
    let has_signal = catch(&[SIGTERM, SIGINT])?;
    #[cfg(unix)]
    let has_hangup = catch(&[signal_hook::consts::SIGHUP])?;
    let (config, names) = configure(path, options)?;
    let nodes = names.iter().map(|name| RaftNode::new(&config, name));
    let nodes = nodes.collect::<Result<Vec<_>, _>>()?;
    if let Some(address) = options.http {
        http::spawn(address, nodes.clone())?;
        output::log(format!("serving probes and metrics at http://{address}"));
    }
    for (node, name) in nodes.iter().zip(&names) {
        node.start()?;
        let address = config.address(name).map(NodeAddress::to_string).unwrap_or_default();
        let log = config.node_dir(name).map_or("memory".into(), |it| it.display().to_string());
        output::log(format!("{name}: serving at {address}, with its log in {log}"));
    }
    while !has_signal.load(Ordering::Relaxed) && check(&nodes).is_ok() {
        thread::sleep(CHECK_INTERVAL);
        #[cfg(unix)]
        if has_hangup.swap(false, Ordering::Relaxed) {
            output::log("SIGHUP has no effect: restart the program to read its config again");
        }
    }
    let outcome = check(&nodes);
    output::log("stopping");
    nodes.iter().for_each(RaftNode::stop);
    outcome.and_then(|()| check(&nodes))
}

/// Returns a flag that these signals set.
fn catch(signals: &[i32]) -> Result<Arc<AtomicBool>, String> {
    let flag = Arc::default();
    for signal in signals {
        signal_hook::flag::register(*signal, Arc::clone(&flag))
            .map_err(|error| format!("cannot catch signals: {error}"))?;
    }
    Ok(flag)
}

/// Returns the config, and the names of the nodes that this process runs.
fn configure(path: &Path, options: &Options) -> Result<(Config, Vec<String>), Failure> {
    if !path.exists() {
        let remedy = "write one with `kontiki init`, or pass --config";
        return Err(format!("the config file {} does not exist; {remedy}", path.display()).into());
    }
    let mut config = Config::load(path)?.state_machine(|_| Shared::default());
    let all = Vec::from_iter(config.names().map(String::from));
    let names = match &options.name {
        Some(name) => vec![name.clone()],
        None if all.len() == 1 || config.is_on_one_host() => all,
        None => {
            let text = format!("pass the name of this node, which is one of {}", all.join(", "));
            return Err(Failure::InvalidArguments(text));
        }
    };
    for name in &names {
        if let Some(address) = options.join {
            config = config.join_as(name, address)?;
        }
        if !options.tags.is_empty() {
            config = config.tags(name, options.tags.clone())?;
        }
    }
    Ok((config, names))
}

/// Fails if a node has failed.
fn check(nodes: &[RaftNode]) -> Outcome {
    nodes.iter().map(RaftNode::check_committed_entry).try_for_each(|status| match status.health() {
        Health::Failed { reason, .. } => {
            Err(format!("{} has failed: {reason}", status.node).into())
        }
        _ => Ok(()),
    })
}
