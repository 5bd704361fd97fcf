//! A node or a remote client for the test of clients in a rolling upgrade. It uses only the items
//! of commit 86f6c7bd, so that `.ci/build-release` can also build it with that release.
//!
//! `KONTIKI_CONFIG` is the config file, and `KONTIKI_PEER` is the name. A name that is not in the
//! file makes it a client. It ends with its standard input.

use std::collections::{BTreeMap, VecDeque};
use std::sync::mpsc::{self, TryRecvError};
use std::time::Duration;
use std::{env, io, thread};

use kontiki::shared::{Shared, SharedClient};
use kontiki::{BoxError, Client, Config, Entry, Fatal, RaftNode, Remote, Replicated};
use serde::{Deserialize, Serialize};

const PENDING_COMMANDS: usize = 200;
const WATCHES: usize = 20;

/// Counts the commands of each client.
#[derive(Default, Serialize, Deserialize)]
struct Counts(BTreeMap<String, u64>);

impl Replicated for Counts {
    type Command = String;
    /// The number of earlier commands of this client.
    type Reply = u64;

    fn apply(&mut self, client: String, _: &Entry) -> Result<u64, Fatal> {
        let count = self.0.entry(client).or_default();
        *count += 1;
        Ok(*count - 1)
    }
}

/// Runs until the end of the input. A client fails if one of its guarantees is violated.
pub fn main() -> Result<(), BoxError> {
    let (config, name) = (Config::load(env::var("KONTIKI_CONFIG")?)?, env::var("KONTIKI_PEER")?);
    if !config.names().any(|node| node == name) {
        return run_client(&Remote::connect(config)?, &name);
    }
    let node = RaftNode::new(config.state_machine(|_| Shared::with(Counts::default())), &name)?;
    node.start()?;
    io::stdin().lines().for_each(drop);
    Ok(())
}

/// Holds a lock and watches, and always has commands pending. After each line of input, it prints
/// `checked` when all of them have proved to work.
fn run_client(remote: &Remote, name: &str) -> Result<(), BoxError> {
    let (sender, lines) = mpsc::channel();
    thread::spawn(move || io::stdin().lines().try_for_each(|line| sender.send(line).ok()));
    let (counts, shared) = (Client::<Counts>::remote(remote), SharedClient::remote(remote));
    let (lock, map) = (shared.lease(Duration::from_secs(10)).lock(name), shared.map::<u64>(name));
    let guard = lock.acquire().wait()?;
    let watch = |version| Vec::from_iter((0..WATCHES).map(|_| map.changes_since(version)));
    let mut watches = watch(map.put("key", &0).wait()?);
    let (mut pending, mut answered, mut check_at) = (VecDeque::new(), 0, None);
    loop {
        pending.extend((pending.len()..PENDING_COMMANDS).map(|_| counts.command(name.into())));
        // A repeated, lost or overtaken command changes this number.
        assert_eq!(pending.pop_front().expect("a command").wait(), Ok(answered));
        answered += 1;
        match lines.try_recv() {
            Ok(_) => check_at = Some(answered + 2 * PENDING_COMMANDS as u64),
            Err(TryRecvError::Empty) => {}
            Err(TryRecvError::Disconnected) => break,
        }
        if check_at == Some(answered) {
            let version = map.put("key", &answered).wait()?;
            for watch in std::mem::replace(&mut watches, watch(version)) {
                assert_eq!(watch.wait()?.changed["key"].value, answered);
            }
            assert_eq!(lock.owner().wait()?.map(|owner| owner.token), Some(guard.token()));
            println!("checked after {answered} commands");
        }
    }
    for (number, reply) in (answered..).zip(pending) {
        assert_eq!(reply.wait(), Ok(number));
    }
    Ok(guard.release().wait()?)
}
