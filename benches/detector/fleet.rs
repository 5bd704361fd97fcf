//! Measures how a cluster behaves while many workers join at once, and while they return.

use std::error::Error;
use std::fs;
use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use kontiki::{Config, Event, RaftNode};
use serde_json::{Map, json};

use crate::cluster::TIMEOUT;

const VOTERS: usize = 5;

/// Prints one row for each phase: all workers but one start, the last one starts, and all return.
pub fn table(workers: usize) -> Result<(), Box<dyn Error>> {
    let addresses = free_addresses(VOTERS + workers)?;
    let voters = (0..VOTERS).map(|it| (format!("voter{it}"), json!(addresses[it].to_string())));
    let file = json!({"nodes": Map::from_iter(voters), "data_dir": false, "accept_joins": true});
    let observer = Config::try_from(file.clone())?;
    let (events, shared) = (observer.events(), Config::try_from(file)?);
    let mut nodes = Vec::new();
    for (position, address) in addresses.into_iter().enumerate() {
        let name = format!("{}{position}", if position < VOTERS { "voter" } else { "worker" });
        let config = match position {
            0 => observer.clone(),
            1..VOTERS => shared.clone(),
            _ => shared.clone().join_as(&name, address)?.tags(&name, [("http", &name)])?,
        };
        nodes.push(RaftNode::new(config, &name)?);
    }
    start(&nodes[..VOTERS], 0)?;
    println!("five voters, {workers} workers on one machine");
    println!("{:<16}{:>22}{:>16}{:>11}", "", "all nodes agree, ms", "false verdicts", "elections");
    let last = nodes.len() - 1;
    let phase = |title: &str, nodes: &[RaftNode], first: usize| -> Result<(), Box<dyn Error>> {
        std::thread::sleep(Duration::from_secs(2));
        events.try_iter().for_each(drop);
        let term = nodes[0].check_committed_entry().term;
        let time = start(nodes, first)?;
        std::thread::sleep(Duration::from_secs(2));
        let verdicts =
            events.try_iter().filter(|it| matches!(it, Event::MemberDown { .. })).count();
        let elections = nodes[0].check_committed_entry().term - term;
        println!("{title:<16}{:>22}{verdicts:>16}{elections:>11}", time.as_millis());
        Ok(())
    };
    phase("many start", &nodes[..last], VOTERS)?;
    phase("one starts", &nodes, last)?;
    nodes[VOTERS..].iter().for_each(|node| node.stop());
    phase("all return", &nodes, VOTERS)?;
    let leader = nodes[0].check_committed_entry().leader.ok_or("there is no leader")?;
    let before = cpu_time_of(&leader)?;
    std::thread::sleep(Duration::from_secs(5));
    let percent = (cpu_time_of(&leader)? - before).as_secs_f64() / 5.0 * 100.0;
    println!(
        "idle leader: {percent:.1} % of a core, {:.3} % per worker\n",
        percent / workers as f64
    );
    Ok(())
}

fn free_addresses(count: usize) -> std::io::Result<Vec<SocketAddr>> {
    let held: Result<Vec<_>, _> = (0..count).map(|_| UdpSocket::bind("127.0.0.1:0")).collect();
    held?.iter().map(UdpSocket::local_addr).collect()
}

/// Starts the nodes from `first` on. Returns the time until each node has seen all as up, and the
/// workers with their tags.
fn start(nodes: &[RaftNode], first: usize) -> Result<Duration, Box<dyn Error>> {
    let since = Instant::now();
    nodes[first..].iter().try_for_each(|node| node.start().map(drop))?;
    let sees_all = |node: &RaftNode| {
        let members = node.check_committed_entry().members;
        members.iter().filter(|member| member.is_up()).count() == nodes.len()
            && members.iter().filter(|it| !it.tags.is_empty()).count() == nodes.len() - VOTERS
    };
    for node in nodes {
        while !sees_all(node) {
            if since.elapsed() > TIMEOUT {
                return Err("timed out waiting for all members to be up".into());
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }
    Ok(since.elapsed())
}

/// Returns the CPU time of the threads of a node, whose names contain its name.
fn cpu_time_of(node: &str) -> Result<Duration, Box<dyn Error>> {
    let mut nanos = 0;
    for task in fs::read_dir("/proc/self/task")? {
        let task = task?.path();
        if fs::read_to_string(task.join("comm"))?.contains(node) {
            let times = fs::read_to_string(task.join("schedstat"))?;
            nanos += times.split(' ').next().unwrap_or("").parse::<u64>()?;
        }
    }
    Ok(Duration::from_nanos(nanos))
}
