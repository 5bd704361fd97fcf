//! A member in a process of its own. It answers each line of its input with one number.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use kontiki::shared::{Shared, SharedClient};
use kontiki::{BoxError, Config, RaftNode};
use rustix::time::{ClockId, clock_gettime};

/// Number of pending writes.
pub const WINDOW: usize = 64;

static LOSSES: AtomicU32 = AtomicU32::new(0);

pub fn run(config: &str, name: &str) -> Result<(), BoxError> {
    let node = RaftNode::new(Config::load(config)?.state_machine(|_| Shared::default()), name)?;
    node.start()?;
    let shared = SharedClient::new(&node);
    let (mut guard, mut watchers) = (None, Vec::new());
    for line in io::stdin().lines() {
        let line = line?;
        let (request, number) = line.split_once(' ').ok_or("expected a request and a number")?;
        let mut answer = 0.0;
        match request {
            "settle" => shared.lock("free").acquire().wait()?.release().wait()?,
            "writes" => answer = count_writes(&shared, Duration::from_secs_f64(number.parse()?))?,
            // The number 0 means without the lock delay.
            "acquire" => {
                let client = if number == "0" { &shared.without_lock_delay() } else { &shared };
                guard = Some(client.lock("held").acquire().wait()?);
            }
            "release" => guard.take().ok_or("the lock is not held")?.release().wait()?,
            // Keeps a lock of its own from now on.
            "keep" => {
                let lock = shared.lock(name);
                thread::spawn(move || {
                    loop {
                        if lock.acquire().wait().is_ok_and(|guard| guard.lost().wait().is_ok()) {
                            LOSSES.fetch_add(1, Ordering::Relaxed);
                        }
                    }
                });
            }
            "losses" => answer = LOSSES.swap(0, Ordering::Relaxed).into(),
            "token" => answer = node.check_committed_entry().fencing_token.unwrap_or(0) as f64,
            "drop" => crate::load::dropped_guards(&shared, number.parse()?)?,
            "cpu" => {
                let time = clock_gettime(ClockId::ProcessCPUTime);
                answer = time.tv_sec as f64 + time.tv_nsec as f64 / 1e9;
            }
            // Ends the earlier watchers, and starts this number of new ones.
            "watch" => {
                let map = shared.map::<u64>("map");
                for (key, watcher) in watchers.drain(..).enumerate() {
                    map.put(&format!("idle{key}"), &0).wait()?;
                    thread::JoinHandle::join(watcher).expect("no panic");
                }
                let version = map.put("start", &0).wait()?;
                watchers.extend((0..number.parse::<usize>()?).map(|key| {
                    let change = map.key_changes_since(&format!("idle{key}"), version);
                    thread::spawn(move || {
                        assert_eq!(change.wait().map(|it| it.changed.len()), Ok(1))
                    })
                }));
            }
            _ => return Err(format!("unknown request {request:?}").into()),
        }
        println!("{answer}");
    }
    Ok(())
}

/// Writes 1,000 keys in turn for this time. Returns the number of writes.
fn count_writes(shared: &SharedClient, time: Duration) -> Result<f64, BoxError> {
    let (map, start) = (shared.map::<u64>("map"), Instant::now());
    let (mut pending, mut count) = (VecDeque::new(), 0);
    while start.elapsed() < time {
        pending.push_back(map.put(&format!("key{}", count % 1_000), &count));
        count += 1;
        if pending.len() == WINDOW {
            pending.pop_front().expect("a pending write").wait()?;
        }
    }
    pending.into_iter().try_for_each(|write| write.wait().map(drop))?;
    Ok(count as f64)
}
