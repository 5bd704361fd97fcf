//! A live view of a Raft cluster: run `cargo run --example dashboard` and open the printed address.
//!
//! This program runs five nodes and shows them on a web page: role, term, vote and election timer
//! of each node, the datagrams between them, the logs, and the latest events. The page can stop
//! nodes, cut links, send requests and drop datagrams. With `--slow 20`, everything is 20 times
//! slower, so that it can be followed.
//!
//! With `--attach cluster.json`, it runs no nodes, and shows that running cluster read-only.
//!
//! The nodes are not simulated. They run in separate threads and communicate over UDP. The page
//! shows what they report (`Event`s, `check_committed_entry`, `on_commit`) and the datagrams that
//! pass through `Network`.
//!
//! ```text
//!   RaftNode ◄──datagrams──► Network (cuts links, drops and delays datagrams)
//!      │                        │ datagrams
//!      └──events, entries──► PageState ──stream of JSON──► page.html
//!   Cluster ◄────commands──── Server ◄────POST──────────────┘
//! ```

mod cluster;
mod kind;
mod network;
mod page_state;
mod server;

use std::error::Error;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use crate::cluster::{Cluster, Pace};
use crate::page_state::PageState;
use crate::server::Source;

const USAGE: &str = "Usage: dashboard [--slow N | --attach CONFIG] [--port PORT]

  --attach CONFIG   shows the running cluster with this config file, read-only
  --slow N          slows everything down by this factor, from 1 to 40 (default: 1)
  --port PORT       port of the web page at 127.0.0.1 (default: 8017, 0 selects a free port)";

/// Interval between two updates of the page.
const UPDATE_INTERVAL: Duration = Duration::from_millis(40);

fn main() -> ExitCode {
    env_logger::init(); // RUST_LOG=info logs the same events
    let (slow, port, attach) = match arguments() {
        Ok(Some(arguments)) => arguments,
        Ok(None) => {
            println!("{USAGE}");
            return ExitCode::SUCCESS;
        }
        Err(error) => {
            eprintln!("dashboard: {error}\n\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    match run(Pace { slow }, port, attach) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("dashboard: {error:#}");
            ExitCode::from(2)
        }
    }
}

/// Returns the slowdown, the port of the page and the config to attach to, or `None` for `--help`.
fn arguments() -> Result<Option<(u32, u16, Option<PathBuf>)>, lexopt::Error> {
    use lexopt::prelude::*;
    let mut parser = lexopt::Parser::from_env();
    let (mut slow, mut port, mut attach) = (1, 8017, None);
    while let Some(argument) = parser.next()? {
        match argument {
            Short('h') | Long("help") => return Ok(None),
            Long("slow") => slow = parser.value()?.parse()?,
            Long("attach") => attach = Some(parser.value()?.into()),
            Long("port") => port = parser.value()?.parse()?,
            other => return Err(other.unexpected()),
        }
    }
    if !(1..=40).contains(&slow) {
        return Err(format!("--slow must be a number from 1 to 40, not {slow}").into());
    }
    Ok(Some((slow, port, attach)))
}

fn run(pace: Pace, port: u16, attach: Option<PathBuf>) -> Result<(), Box<dyn Error>> {
    let listener = server::bind(port)?;
    if let Some(config) = attach {
        let source = Source::Attached(kontiki::Remote::connect(config)?);
        println!("open http://{}", listener.local_addr()?);
        server::serve(listener, source);
        loop {
            thread::park();
        }
    }
    let (cluster, updates) = Cluster::start(pace)?;
    let cluster = Arc::new(cluster);
    let page_state = Arc::new(PageState::new(pace, cluster.names()));
    println!("open http://{}", listener.local_addr()?);
    server::serve(listener, Source::Own(Arc::clone(&cluster), Arc::clone(&page_state)));
    loop {
        thread::sleep(UPDATE_INTERVAL);
        page_state.update(&cluster, &updates);
    }
}
