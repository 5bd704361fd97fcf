//! Compares a remote client with a client on the leader: `cargo bench --bench remote`.
//!
//! Three nodes with a secret and without a state machine run in this process, with their logs in
//! memory. The clients take turns, and the table contains the medians of their commits per second. It
//! also shows how long a new client needs for all statuses while the leader is fully used.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use kontiki::{BoxError, Config, Endpoint, RaftNode, Remote, Request};
use serde_json::json;

const ROUNDS: usize = 7;
const ROUND: Duration = Duration::from_millis(400);
const VALUE: [u8; 64] = [b'x'; 64];

/// Keeps this number of commands pending for one round. Returns the commits per second.
fn rate(
    client: &impl Endpoint,
    pending: usize,
    mut command: impl FnMut() -> Request,
) -> Result<f64, BoxError> {
    let (start, mut replies, mut count) = (Instant::now(), VecDeque::new(), 0);
    loop {
        if start.elapsed() < ROUND {
            for _ in replies.len()..pending {
                replies.push_back(client.send(command())?);
            }
        }
        let Some(reply) = replies.pop_front() else { break };
        reply.wait()?;
        count += 1;
    }
    Ok(f64::from(count) / start.elapsed().as_secs_f64())
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn main() -> Result<(), BoxError> {
    let names = ["a", "b", "c"];
    let config = Config::local(names)?.with(json!({"secret": "0123456789abcdef".repeat(4)}))?;
    let nodes = names.iter().map(|name| RaftNode::new(&config, name));
    let nodes = nodes.collect::<Result<Vec<_>, _>>()?;
    nodes.iter().try_for_each(RaftNode::start)?;
    let (leader, remote) = (&nodes[0], Remote::connect(&config)?);
    remote.client_request("first")?.wait()?;
    remote.client_request(Request::transfer_leadership(names[0]))?.wait()?;

    let plain = || Request::bytes(VALUE);
    let mut ids = 0u64..;
    let mut with_id = || plain().id(format!("client-0123456789-{:x?}", ids.next()));
    println!("pending     remote/s   of the leader's client   of that client with ids");
    for pending in [1, 64, 1_024] {
        let mut rounds = Vec::new();
        for _ in 0..ROUNDS {
            let local = [rate(leader, pending, plain)?, rate(leader, pending, &mut with_id)?];
            rounds.push((rate(&remote, pending, plain)?, local));
        }
        let per_second = median(rounds.iter().map(|(remote, _)| *remote));
        let [plain, ids] = [0, 1].map(|at| median(rounds.iter().map(|(it, local)| it / local[at])));
        println!("{pending:7} {per_second:12.0} {plain:24.2} {ids:25.2}");
    }

    let is_over = AtomicBool::new(false);
    let status_ms = thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::SeqCst) {
                rate(leader, 1_024, plain).expect("commits");
            }
        });
        let measure = |_| {
            let start = Instant::now();
            Remote::connect(&config)?.statuses().into_values().try_for_each(|it| it.map(drop))?;
            Ok(1e3 * start.elapsed().as_secs_f64())
        };
        let times: Result<Vec<f64>, BoxError> = (0..101).map(measure).collect();
        is_over.store(true, Ordering::SeqCst);
        times
    })?;
    let longest = status_ms.iter().copied().fold(0.0, f64::max);
    println!(
        "all statuses under load: {:.0} ms, at most {longest:.0} ms",
        median(status_ms.into_iter())
    );
    Ok(())
}
