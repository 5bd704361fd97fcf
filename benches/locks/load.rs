//! The loads under which the members must keep their locks.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{hint, thread};

use futures_util::future::try_join_all;
use kontiki::BoxError;
use kontiki::shared::SharedClient;

/// Runs a function beside ten busy threads for each core.
pub fn beside_busy_threads<T>(function: impl FnOnce() -> T) -> T {
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        for _ in 0..10 * thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    hint::spin_loop();
                }
            });
        }
        let result = function();
        is_done.store(true, Ordering::Relaxed);
        result
    })
}

/// Keeps 1,000 puts of 200 kB pending. Many of them fail, because the cluster is overloaded.
pub fn large_puts(shared: &SharedClient, time: Duration) {
    let (map, value, start) = (shared.map("large"), "x".repeat(200_000), Instant::now());
    let mut pending = VecDeque::new();
    while start.elapsed() < time {
        pending.push_back(map.put("key", &value));
        if pending.len() == 1_000 {
            let _ = pending.pop_front().map(|put| put.wait());
        }
    }
    pending.into_iter().for_each(|put| _ = put.wait());
}

/// Lets 200,000 keys expire at the end of half this time, and waits until they are gone.
pub fn expiring_keys(shared: &SharedClient, time: Duration) -> Result<(), BoxError> {
    let (map, start) = (shared.map::<u8>("expiring"), Instant::now());
    for batch in 0..2_000 {
        let map = map.expiring((time / 2).saturating_sub(start.elapsed()));
        let put =
            |all: kontiki::shared::Transaction, key| all.put(&map, &format!("{batch}/{key}"), &1);
        (0..100).fold(shared.transaction(), put).commit().wait()?;
    }
    while map.len().wait()? > 0 || start.elapsed() < time {
        thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

/// Holds this number of keys, and drops all guards at once.
pub fn dropped_guards(shared: &SharedClient, count: usize) -> Result<(), BoxError> {
    let (map, mut guards) = (shared.map::<u8>("held"), Vec::new());
    // Further threads would be a further load.
    for first in (0..count).step_by(100) {
        let holds = (first..count.min(first + 100)).map(|key| map.hold(&key.to_string(), &1));
        guards.extend(kontiki::block_on(try_join_all(holds))??);
    }
    drop(guards);
    while map.len().wait()? > 0 {
        thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}
