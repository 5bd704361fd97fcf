//! A node that commits the numbers in its input, and prints the outcome of each one.

use std::{io, thread};

use kontiki::{Config, RaftNode, Request, RequestError};
use serde_json::json;

use crate::common::machine::Tally;
use crate::common::single::start_node;
use crate::common::until_some;

/// Number of pending requests at each node.
pub const OUTSTANDING: usize = 16;

/// Returns whether the request with this number has a request id. Only requests with an id are
/// repeated until they are acknowledged.
pub fn has_id(number: u64) -> bool {
    number.is_multiple_of(2)
}

/// Runs the node until the end of the input.
pub fn run_node(file: &str, name: &str) {
    env_logger::init();
    let config = Config::load(file).expect("valid config").state_machine(|_| Tally::default());
    let node = start_node(&config, name);
    let (sender, lines) = crossbeam_channel::unbounded::<String>();
    thread::scope(|scope| {
        for _ in 0..OUTSTANDING {
            scope.spawn(|| lines.iter().for_each(|line| serve(&node, &line)));
        }
        for line in io::stdin().lines().map_while(Result::ok) {
            sender.send(line).expect("a running thread");
        }
        drop(sender);
    });
}

fn serve(node: &RaftNode, line: &str) {
    // One write per line, so that the lines of different threads are not mixed.
    let Ok(number) = line.parse::<u64>() else {
        let counts = || node.client_request(Request::query(&"all")).ok()?.wait().ok();
        return println!("all {}", until_some("the state", counts).value);
    };
    let request = Request::from(json!(number));
    let request = if has_id(number) { request.id(format!("id-{number}")) } else { request };
    match node.client_request(request).and_then(|pending| pending.wait()) {
        // A count above 1 means that the request was applied more than once.
        Ok(reply) if reply.value == json!(1) => println!("ok {number}"),
        Err(RequestError::Unknown) => println!("unknown {number}"),
        Err(RequestError::Unavailable { .. } | RequestError::Refused { .. }) => {
            println!("refused {number}");
        }
        other => println!("wrong {number}\nthe result was {other:?}"),
    }
}
