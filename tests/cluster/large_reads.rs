//! Reads of a map that need several pages, while another client changes it.

use std::collections::{BTreeSet, VecDeque};

use kontiki::Remote;
use kontiki::shared::{Error, SharedClient};
use serde_json::json;

use crate::common::proxy::{Path, Proxy};
use crate::common::{ms, until_some, while_repeating};
use crate::shared::{builder, member, remote};

const KEYS: usize = 40;

/// Returns a value of 100 kB that starts with the number of its round.
fn value(round: usize) -> (usize, String) {
    (round, "x".repeat(100_000))
}

#[test]
#[ignore = "host test: load"]
fn a_read_ends_with_one_version_although_a_writer_is_faster() {
    let cluster = builder(1, json!({})).relay(1).start();
    let (writer, proxy) = (member(&cluster, 0), Proxy::new(&cluster.addresses));
    let map = writer.map("map");
    let (mut writes, mut count) = (VecDeque::new(), 0);
    let mut write = || {
        writes.push_back(map.put(&(count % KEYS).to_string(), &value(count / KEYS)));
        count += 1;
        if writes.len() > 4 {
            writes.pop_front().unwrap().wait().unwrap();
        }
    };
    (0..2 * KEYS).for_each(|_| write());
    // The writer changes more than a page during each round trip.
    proxy.set_paths(Path::with_delay(ms(150)), Path::default());
    let far = SharedClient::remote(&Remote::connect(proxy.config(&cluster)).unwrap());
    while_repeating(write, || {
        for shared in [member(&cluster, 0), far.within(crate::common::TIMEOUT)] {
            let mut version = 0;
            for _ in ["all keys", "the changes"] {
                let changes = shared.map::<(usize, String)>("map").changes_since(version);
                let changes = changes.wait().unwrap();
                // The writer goes through the keys in order, so one state has no gaps.
                let position =
                    |(key, round): (&String, usize)| round * KEYS + key.parse::<usize>().unwrap();
                let positions = changes.changed.iter().map(|(key, it)| position((key, it.value.0)));
                let positions = BTreeSet::from_iter(positions);
                assert_eq!(
                    positions.last().unwrap() - positions.first().unwrap() + 1,
                    positions.len()
                );
                assert!(version > 0 || positions.len() == KEYS);
                version = changes.version;
            }
        }
    });
}

#[test]
fn a_read_in_pages_ends_at_its_timeout() {
    let cluster = builder(1, json!({})).start();
    let map = member(&cluster, 0).map("map");
    (0..KEYS).for_each(|key| _ = map.put(&key.to_string(), &value(0)).wait().unwrap());
    for shared in [member(&cluster, 0), remote(&cluster)] {
        let map = shared.within(ms(0)).map::<(usize, String)>("map");
        // On a busy machine, the first page can miss its own timeout.
        let read = until_some("the first page", || {
            Some(map.changes_since(0).wait()).filter(|it| !it.as_ref().is_err_and(Error::is_outage))
        });
        assert_eq!(read.map(|it| it.changed.len()), Err(Error::TimedOut));
    }
}
