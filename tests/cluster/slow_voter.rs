//! A voter whose link is much slower than the writes.

use std::time::Instant;

use crate::common::{ClusterBuilder, ask, ms};
use kontiki::Request;
use serde_json::{Value, json};

const SLOW_BYTES_PER_SECOND: f64 = 300_000.0;
/// The slow link saves its unused capacity up to this number of bytes.
const BURST_BYTES: f64 = 200_000.0;

/// The missing entries have 24 MB, so the slow link would need 80 seconds for them.
#[test]
fn slow_voter_replaces_a_failed_one_without_receiving_the_whole_log() {
    let mut cluster = ClusterBuilder::voters(3).durable().tally().relay(7).start();
    cluster.commit_everywhere(0, json!("before"));
    let leader = cluster.wait_leader();
    let (slow, fast) = ((leader + 1) % 3, (leader + 2) % 3);
    let (mut allowed, mut last) = (BURST_BYTES, Instant::now());
    cluster.relay().filter(move |(_, to), datagram| {
        let elapsed = std::mem::replace(&mut last, Instant::now()).elapsed();
        allowed = BURST_BYTES.min(allowed + elapsed.as_secs_f64() * SLOW_BYTES_PER_SECOND);
        let cost = if to == slow { datagram.len() as f64 } else { 0.0 };
        let fits = cost <= allowed;
        allowed -= if fits { cost } else { 0.0 };
        fits
    });
    let padding = "x".repeat(20_000);
    cluster.commit_all(leader, 16, (0..1_200).map(|n| json!({"n": n, "padding": padding})));
    let lag = cluster.status_of(leader).members[slow].lag_entries;
    assert!(lag > Some(600), "the slow voter lacks only {lag:?} entries");
    cluster.drop_node(fast);
    let since = Instant::now();
    let index = ask(cluster.node(leader), Request::from(json!("after")).within(ms(35_000))).index;
    println!("commits paused for {:?}", since.elapsed());

    // Both nodes restore the state from their disks.
    cluster.relay().heal();
    cluster.crash(&[leader, slow]);
    for node in [leader, slow] {
        cluster.restart(node);
    }
    cluster.wait_entry([leader, slow], index);
    for node in [leader, slow] {
        let summary = ask(cluster.node(node), Request::query(&Value::Null)).value;
        assert_eq!(summary, json!({"values": 1_202, "twice": [], "entries": 1_202}));
    }
}
