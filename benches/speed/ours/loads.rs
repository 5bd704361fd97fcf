//! Clients that keep the cluster under load.

use std::error::Error;

use kontiki::{Pending, RaftNode, Request};
use serde_json::{Value, json};

use super::typed::TypedCommands;
use super::{Cluster, NAME, value};
use crate::measure::{self, Client, Options, Test, closed_loop, many_threads};

/// A client that sends commands to a node.
pub struct Commands<'a> {
    node: &'a RaftNode,
    value: Value,
}

impl<'a> Commands<'a> {
    pub fn new(node: &'a RaftNode, size: usize) -> Commands<'a> {
        Commands { node, value: value(size) }
    }
}

impl Client for Commands<'_> {
    type Ticket = Pending;

    fn send(&mut self) -> Pending {
        self.node.client_request(&self.value).expect("accepted")
    }

    fn wait(&mut self, ticket: Pending) {
        ticket.wait().expect("committed");
    }

    fn is_done(&mut self, ticket: &mut Pending) -> bool {
        ticket.try_reply().expect("committed").is_some()
    }
}

/// A client that sends queries.
struct Queries<'a>(&'a RaftNode);

impl Client for Queries<'_> {
    type Ticket = Pending;

    fn send(&mut self) -> Pending {
        self.0.client_request(Request::query(&0)).expect("accepted")
    }

    fn wait(&mut self, ticket: Pending) {
        ticket.wait().expect("a result");
    }

    fn is_done(&mut self, ticket: &mut Pending) -> bool {
        ticket.try_reply().expect("a result").is_some()
    }
}

pub fn measure(options: &Options) -> Result<(), Box<dyn Error>> {
    let cluster = Cluster::start(options, options.durable.as_deref(), &json!({}))?;
    let leader = &cluster.nodes[cluster.leader(None)?];
    for &size in &options.size {
        for &k in &options.k {
            let sample = match options.test {
                Test::Queries => closed_loop(&mut Queries(leader), k, options.seconds),
                Test::Threads => {
                    let clients = (0..k).map(|_| Commands::new(leader, size)).collect();
                    many_threads(clients, options.seconds)
                }
                _ if options.typed_rows.is_some() => closed_loop(
                    &mut TypedCommands::new(leader, size, options.ids),
                    k,
                    options.seconds,
                ),
                _ => closed_loop(&mut Commands::new(leader, size), k, options.seconds),
            };
            measure::load_line(NAME, options.test, k, size, &sample);
        }
    }
    Ok(())
}
