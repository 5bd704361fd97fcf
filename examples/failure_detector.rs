//! Divides work among the processes that are up: `cargo run --example failure_detector` (on Unix).
//!
//! This program runs three voters, and starts three worker processes with random names. They join the
//! cluster by themselves, each with its process id as a tag. They divide twelve partitions of a stream
//! with `Shards`, and add up their records. `consume` is all that a service needs for this.
//!
//! The program suspends one worker until it is marked down, and resumes it. Then it kills another one.
//! Each record is still counted once.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::process::{self, Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, io, thread};

use kontiki::shared::{Error, Shard, Shared, SharedClient};
use kontiki::{BoxError, Config, Event, RaftNode};
use serde_json::{Value, json};

const VOTERS: [&str; 3] = ["node0", "node1", "node2"];
const WORKERS: usize = 3;
const PARTITIONS: u32 = 12;
/// The number of records in each partition.
pub(crate) const RECORDS: u32 = 60;
pub(crate) const TOTAL: i64 = (PARTITIONS * RECORDS) as i64;
const TIME_PER_RECORD: Duration = Duration::from_millis(50);

/// Works on the share of this process, with one thread for each partition.
pub(crate) fn consume(shared: &SharedClient) -> Result<(), Error> {
    let shards = shared.shards("orders", PARTITIONS);
    loop {
        let (shard, shared) = (shards.acquire().wait()?, shared.clone());
        // The drop of the shard hands it on. After an error, it pauses, and the offset is read again.
        thread::spawn(move || {
            if let Err(error) = consume_partition(&shared, &shard) {
                println!("process {} stops partition {}: {error}", process::id(), shard.number());
                shard.fail(error);
            }
        });
    }
}

fn consume_partition(shared: &SharedClient, shard: &Shard) -> Result<(), Error> {
    let (offsets, total) = (shared.map::<u32>("offsets"), shared.counter("total"));
    let key = shard.number().to_string();
    let first = offsets.get(&key).wait()?.map_or(0, |offset| offset.value);
    for record in (first..RECORDS).take_while(|_| !shard.is_wanted_back()) {
        thread::sleep(TIME_PER_RECORD);
        // If this process was suspended and has lost the shard, the cluster refuses its result.
        let result = shared.transaction().if_held(shard).add(&total, 1);
        result.put(&offsets, &key, &(record + 1)).commit().wait()?;
    }
    shard.wanted_back().wait()
}

fn main() -> Result<(), BoxError> {
    env_logger::init(); // RUST_LOG=info shows elections and liveness changes
    let arguments: Vec<String> = env::args().skip(1).collect();
    match &arguments[..] {
        [] => coordinate(),
        [name, port, cluster] => work(name, port, cluster),
        _ => Err("this program takes no arguments".into()),
    }
}

pub(crate) fn random_name() -> String {
    format!("worker-{:08x}", getrandom::u32().expect("the system has random numbers"))
}

/// Starts the node of a worker. The config names only the voters.
pub(crate) fn join(config: Config, name: &str, port: u16) -> Result<RaftNode, BoxError> {
    let config = config
        .join_as(name, (Ipv4Addr::LOCALHOST, port))?
        .tags(name, [("pid", process::id().to_string())])?
        .state_machine(|_| Shared::default());
    let node = RaftNode::new(config, name)?;
    node.start()?;
    Ok(node)
}

fn work(name: &str, port: &str, cluster: &str) -> Result<(), BoxError> {
    // Exit together with the coordinator, even if it is killed.
    thread::spawn(|| {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        process::exit(0);
    });
    let config = Config::try_from(serde_json::from_str::<Value>(cluster)?)?;
    let node = join(config, name, port.parse()?)?;
    Ok(consume(&SharedClient::new(&node))?)
}

/// The worker processes, which are killed on drop.
struct Workers(Vec<Child>);

impl Drop for Workers {
    fn drop(&mut self) {
        for worker in &mut self.0 {
            let _ = worker.kill();
            let _ = worker.wait();
        }
    }
}

fn coordinate() -> Result<(), BoxError> {
    // Use ports that are free now.
    let sockets = [(); VOTERS.len() + WORKERS].map(|()| UdpSocket::bind("127.0.0.1:0"));
    let addresses = sockets.into_iter().map(|socket| socket?.local_addr());
    let addresses = addresses.collect::<io::Result<Vec<SocketAddr>>>()?;
    let (for_voters, for_workers) = addresses.split_at(VOTERS.len());
    let mut nodes = json!({});
    for (name, at) in VOTERS.iter().zip(for_voters) {
        nodes[name] = json!({"ip": "127.0.0.1", "port": at.port()});
    }
    // With other addresses than loopback, `accept_joins` needs a secret.
    let cluster =
        json!({"nodes": nodes, "data_dir": false, "accept_joins": true, "remove_after_ms": "1m"});
    let config = Config::try_from(&cluster)?.state_machine(|_| Shared::default());
    let mut events = config.events().into_iter().filter(|event| event.node() == VOTERS[0]);
    let voters = VOTERS.map(|name| RaftNode::new(&config, name).expect("a new node"));
    voters.iter().try_for_each(RaftNode::start)?;
    let mut workers = Workers(Vec::new());
    let names = [(); WORKERS].map(|()| random_name());
    for (name, at) in names.iter().zip(for_workers) {
        let mut worker = Command::new(env::current_exe()?);
        worker.args([name, &*at.port().to_string(), &cluster.to_string()]);
        workers.0.push(worker.stdin(Stdio::piped()).spawn()?);
    }

    let joined = events.by_ref().filter_map(|event| match event {
        Event::MemberUp { member, tags, .. } => Some((member, tags.get("pid")?.clone())),
        _ => None,
    });
    for (worker, pid) in joined.take(WORKERS) {
        println!("{worker} has joined with the tag pid={pid}");
    }
    let total = SharedClient::new(&voters[0]).counter("total");
    let wait_for_total = |least| -> Result<i64, Error> {
        while total.get().wait()? < least {
            thread::sleep(TIME_PER_RECORD);
        }
        total.get().wait()
    };
    let mut wait_until_down = |worker: &str| {
        let start = Instant::now();
        events.find(|it| matches!(it, Event::MemberDown { member, .. } if member == worker));
        println!("{worker} is down after {} ms", start.elapsed().as_millis());
    };
    let [_, slow, dead] = &names;

    wait_for_total(TOTAL / 6)?;
    let id = workers.0[1].id().to_string();
    Command::new("kill").args(["-STOP", &id]).status()?;
    println!("{slow} is suspended (kill -STOP)");
    wait_until_down(slow);
    Command::new("kill").args(["-CONT", &id]).status()?;
    println!("{slow} is resumed (kill -CONT)");

    wait_for_total(TOTAL / 2)?;
    workers.0[2].kill()?;
    println!("{dead} is killed (kill -KILL)");
    wait_until_down(dead);
    println!("the workers have counted {} of {TOTAL} records", wait_for_total(TOTAL)?);
    Ok(())
}
