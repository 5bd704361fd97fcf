//! Writes the directories in `cluster_12069e1` with the first build of 0.1.0 (commit 12069e1). To
//! run it, use this file as the program of a package that depends on that build, with its file
//! `tests/common/machine.rs` as the module `machine`. The argument is an empty data directory.
//!
//! | node | log |
//! |---|---|
//! | `node0` | the leader, with the commands 0 to 69 and the uncommitted command 70 |
//! | `node1` | the commands 0 to 69 |
//! | `node2` | replaces a lost log; has a snapshot of the leader, and the commands up to 49 |

mod machine;

use std::net::SocketAddr;
use std::time::Duration;
use std::{env, fs, thread};

use kontiki::{BoxError, Config, RaftNode, Request, Role};
use serde_json::json;

/// The reply is 1 for the commands 0 to 9, 2 for the commands 10 to 19, and so on.
fn command(number: u64) -> Request {
    Request::command(&json!({ "n": number % 10, "number": number })).id(format!("id {number}"))
}

fn until(condition: impl Fn() -> bool) {
    while !condition() {
        thread::sleep(Duration::from_millis(1));
    }
}

fn main() -> Result<(), BoxError> {
    let dir = env::args().nth(1).ok_or("missing directory")?;
    let address = |number: u16| SocketAddr::from(([127, 0, 0, 1], 9761 + number));
    let config = Config::new((0..3).map(|number| (format!("node{number}"), address(number))))?
        .with(json!({ "data_dir": dir, "snapshot_every": 20 }))?
        .state_machine(|_| machine::Tally::default());
    let start = |name: &str| -> Result<RaftNode, BoxError> {
        let node = RaftNode::new(&config, name)?;
        node.start()?;
        Ok(node)
    };
    let status = RaftNode::check_committed_entry;
    let (node0, node1, node2) = (start("node0")?, start("node1")?, start("node2")?);
    let commit = |numbers: std::ops::Range<u64>| -> Result<(), BoxError> {
        for number in numbers {
            node0.client_request(command(number))?.wait()?;
        }
        Ok(())
    };
    let catch_up =
        |node: &RaftNode| until(|| status(node).commit_index == status(&node0).last_index);
    commit(0..5)?;
    if status(&node0).role != Role::Leader {
        node0.client_request(Request::transfer_leadership("node0"))?.wait()?;
    }
    drop(node2);
    fs::remove_dir_all(format!("{dir}/node2"))?;
    commit(5..45)?;
    let node2 = start("node2")?;
    until(|| status(&node2).is_voter());
    commit(45..50)?;
    catch_up(&node2);
    drop(node2);
    commit(50..70)?;
    catch_up(&node1);
    drop(node1);
    let mut pending = node0.client_request(command(70))?;
    assert!(pending.wait_timeout(Duration::from_millis(100))?.is_none());
    assert!(status(&node0).commit_index < status(&node0).last_index);
    Ok(())
}
