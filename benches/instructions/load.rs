//! The process whose instructions are counted.

use std::collections::VecDeque;
use std::error::Error;
use std::io;
use std::net::UdpSocket;
use std::ops::Range;
use std::path::Path;

use kontiki::{Client, Config, PendingReply, RaftNode};
use serde_json::json;

use crate::key_value::{Command, Store};

const NAMES: [&str; 3] = ["a", "b", "c"];
const PENDING: usize = 1_024;
/// Number of commands after which the nodes forget as many request ids as they add.
const FULL_IDS: u64 = 200_000;

#[derive(Clone, Copy)]
pub struct Load {
    pub size: usize,
    pub has_ids: bool,
}

impl Load {
    pub fn counted_commands(self) -> u64 {
        if self.size < 1_000 { 40_000 } else { 4_000 }
    }

    /// Before and after the counted commands, writes a line and waits for one.
    pub fn run(self, data_dir: &Path) -> Result<(), Box<dyn Error>> {
        let config = config(data_dir)?;
        let nodes = NAMES.iter().map(|name| RaftNode::new(&config, name));
        let nodes = nodes.collect::<Result<Vec<_>, _>>()?;
        nodes.iter().try_for_each(RaftNode::start)?;
        self.send(&Client::new(&nodes[0]), 0..1)?;
        let leader = nodes[0].check_committed_entry().leader.ok_or("no leader")?;
        let leader = NAMES.iter().position(|name| *name == leader).ok_or("an unknown leader")?;
        let client = Client::new(&nodes[leader]);

        let warm_up = if self.has_ids { FULL_IDS } else { 10_000 };
        Load { size: 64, ..self }.send(&client, 1..warm_up)?;
        pause()?;
        self.send(&client, warm_up..warm_up + self.counted_commands())?;
        pause()?;
        Ok(())
    }

    #[inline(never)] // its name identifies the thread of the client
    fn send(self, client: &Client<Store>, numbers: Range<u64>) -> Result<(), Box<dyn Error>> {
        let mut pending = VecDeque::<PendingReply<u64>>::new();
        for number in numbers {
            if pending.len() == PENDING {
                pending.pop_front().ok_or("no command")?.wait()?;
            }
            let command = Command::numbered(number, self.size);
            pending.push_back(match self.has_ids {
                true => {
                    client.command_once(format!("67e55044-10b1-426f-9240-{number:012x}"), command)
                }
                false => client.command(command),
            });
        }
        Ok(pending.into_iter().try_for_each(|reply| reply.wait().map(drop))?)
    }
}

fn config(data_dir: &Path) -> Result<Config, Box<dyn Error>> {
    // Callgrind makes the nodes about 50 times slower.
    let mut file = json!({
        "data_dir": data_dir,
        "secret": "5f10c3a94e77b2d806f1aa3c9be4d265708192a3b4c5d6e7f8091a2b3c4d5e6f",
        "datagram_bytes": 1_472,
        "heartbeat_ms": 300,
        "election_timeout_ms": [3_000, 4_000],
        "failure_timeout_ms": 20_000,
        "request_timeout_ms": 120_000,
        "compare_every_ms": 3_600_000,
        "snapshot_every": 1_000_000_000,
        "snapshot_every_bytes": 1_000_000_000,
    });
    let sockets = NAMES.map(|_| UdpSocket::bind("127.0.0.1:0"));
    for (name, socket) in NAMES.iter().zip(sockets) {
        file["nodes"][name] = json!({"ip": "127.0.0.1", "port": socket?.local_addr()?.port()});
    }
    Ok(Config::try_from(file)?.state_machine(|_| Store::default()))
}

fn pause() -> io::Result<()> {
    println!();
    io::stdin().read_line(&mut String::new()).map(drop)
}
