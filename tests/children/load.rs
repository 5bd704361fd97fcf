//! A constant load whose cost is measured.

use std::collections::VecDeque;

use kontiki::{Pending, Request};

use crate::common::{Cluster, ClusterBuilder, wait_reply};

/// Number of outstanding requests, and size of a value in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    pub outstanding: usize,
    pub size: usize,
}

impl Load {
    /// Number of commits per measurement.
    pub fn commits(self) -> u64 {
        if self.outstanding < 64 { 3_000 } else { 400_000 * 64 / self.size as u64 }
    }
}

/// Commits this number of values through the leader, with a constant number of outstanding
/// requests.
pub fn commit(cluster: &Cluster, load: Load, commits: u64) {
    let leader = cluster.node(cluster.wait_leader());
    // The values are bytes, because without optimization, encoding JSON would take longer than
    // everything else. A typed state machine decodes them as a number.
    let value = format!("1{}", " ".repeat(load.size - 1)).into_bytes();
    let mut open: VecDeque<Pending> = VecDeque::with_capacity(load.outstanding);
    let mut sent = 0;
    while sent < commits || !open.is_empty() {
        while sent < commits && open.len() < load.outstanding {
            open.push_back(leader.client_request(Request::bytes(&value)).expect("accepted"));
            sent += 1;
        }
        if let Some(mut first) = open.pop_front() {
            wait_reply("a value", &mut first).expect("committed");
        }
        while let Some(next) = open.front_mut()
            && next.try_reply().expect("committed").is_some()
        {
            open.pop_front();
        }
    }
}

/// Starts three nodes, and commits the values of one measurement.
pub fn run(load: Load) {
    commit(&ClusterBuilder::voters(3).start(), load, load.commits());
}
