//! The clients in Rust. `run.py` describes the calls, and starts this program.
//!
//! `calls CONFIG ETCD VALKEY [NODE]` runs the node as a member, or else a remote client. It answers each
//! line of JSON on standard input, a `Load`, with the calls per second.

mod ours;
mod peers;

use std::sync::Arc;
use std::time::Instant;
use std::{env, io};

use futures_util::future::try_join_all;
use kontiki::BoxError;
use serde::Deserialize;
use serde_json::Value;

type Outcome<T = ()> = Result<T, BoxError>;

#[derive(Deserialize)]
struct Load {
    call: String,
    is_peer: bool,
    /// The map, the queue or the prefix.
    name: String,
    value: Value,
    /// The number of keys, watchers or shards.
    count: usize,
    clients: usize,
    seconds: f64,
    /// The highest number of calls of each client.
    limit: usize,
}

/// One of the clients of a load. `key` is different for each client.
trait Client: Send + 'static {
    fn call(&mut self, load: &Load, key: &str) -> impl Future<Output = Outcome> + Send;
}

fn check(is_right: bool) -> Outcome {
    if is_right { Ok(()) } else { Err("a call has returned a wrong result".into()) }
}

async fn measure(load: Load, clients: Vec<impl Client>) -> Outcome<f64> {
    let (load, start) = (Arc::new(load), Instant::now());
    let tasks = clients.into_iter().enumerate().map(|(index, mut client)| {
        let load = Arc::clone(&load);
        tokio::spawn(async move {
            let (mut calls, key) = (0, format!("{:04}", index % load.count));
            while calls < load.limit && start.elapsed().as_secs_f64() < load.seconds {
                client.call(&load, &key).await?;
                calls += 1;
            }
            Ok((calls, client))
        })
    });
    let results = try_join_all(tasks).await?.into_iter().collect::<Outcome<Vec<_>>>()?;
    Ok(results.iter().map(|(calls, _)| calls).sum::<usize>() as f64 / start.elapsed().as_secs_f64())
}

fn main() -> Outcome {
    let [_, config, etcd, valkey, node @ ..] = &Vec::from_iter(env::args())[..] else {
        return Err("start this program with run.py".into());
    };
    let runtime = tokio::runtime::Runtime::new()?;
    let ours = ours::Kontiki::connect(config, node.first())?;
    for line in io::stdin().lines() {
        let load: Load = serde_json::from_str(&line?)?;
        let rate = runtime.block_on(async {
            match load.is_peer {
                true => {
                    let clients = peers::Peer::connect(etcd, valkey, &load).await?;
                    measure(load, clients).await
                }
                false => {
                    let clients = vec![ours.clone(); load.clients];
                    measure(load, clients).await
                }
            }
        });
        println!("{}", rate?);
    }
    Ok(())
}
