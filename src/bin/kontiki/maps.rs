//! Reads, writes and watches the maps of `kontiki::shared`.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::thread;
use std::time::Duration;

use clap::Args;
use kontiki::RequestError;
use kontiki::shared::{Changes, Error, Operation, SharedClient, Versioned};
use serde_json::json;
use serde_json::value::RawValue;

use crate::json_text::compact;
use crate::output::{self, Failure, Outcome, print};
use crate::requests::Session;
use crate::structures::{check_state_machine, open};

/// Pause of `watch` after a request has failed.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Selects keys of a map.
#[derive(Args)]
pub struct Keys {
    map: String,
    /// [default: all keys]
    key: Option<String>,
    /// Only the keys that start with this text
    #[arg(long, conflicts_with = "key", allow_hyphen_values = true)]
    prefix: Option<String>,
    /// Has no effect: the output is always JSON
    #[arg(long)]
    json: bool,
}

impl Keys {
    fn changes_since(
        &self,
        shared: &SharedClient,
        version: u64,
    ) -> Operation<Changes<Box<RawValue>>> {
        let map = shared.map(&self.map);
        match &self.key {
            Some(key) => map.key_changes_since(key, version),
            None => map.prefix(self.prefix.as_deref().unwrap_or("")).changes_since(version),
        }
    }
}

fn item_line(key: &str, item: &Versioned<Box<RawValue>>) -> String {
    let (key, value) = (json!(key), compact(&item.value));
    format!(r#"{{"key":{key},"value":{value},"version":{}}}"#, item.version)
}

fn missing(key: &str) -> Failure {
    Failure::ProblemFound(format!("the key {key:?} does not exist"))
}

pub fn get(session: &Session, keys: &Keys) -> Outcome {
    let shared = open(session)?;
    let items = match &keys.key {
        None => keys.changes_since(&shared, 0).wait()?.changed,
        Some(key) => {
            let item = shared.map(&keys.map).get(key).wait()?.ok_or_else(|| missing(key))?;
            BTreeMap::from([(key.clone(), item)])
        }
    };
    items.iter().try_for_each(|(key, item)| print(item_line(key, item)))
}

pub fn put(
    session: &Session,
    map: &str,
    key: &str,
    value: Box<RawValue>,
    ttl: Option<Duration>,
    if_version: Option<u64>,
) -> Outcome {
    let map = open(session)?.map(map);
    let map = ttl.map_or(map.clone(), |ttl| map.expiring(ttl));
    let Some(expected) = if_version else { return print(map.put(key, &value).wait()?) };
    match map.compare_and_set(key, Some(expected).filter(|it| *it > 0), &value).wait()? {
        Some(version) => print(version),
        None => Err(Failure::ProblemFound(match expected {
            0 => format!("the key {key:?} already exists; nothing has changed"),
            _ => format!("the key {key:?} does not have version {expected}; nothing has changed"),
        })),
    }
}

pub fn delete(session: &Session, map: &str, key: &str) -> Outcome {
    let has_existed = open(session)?.map::<Box<RawValue>>(map).remove(key).wait()?;
    if has_existed { Ok(()) } else { Err(missing(key)) }
}

/// Prints changes until standard output is closed. It continues after an outage.
pub fn watch(session: &Session, keys: &Keys, mut version: u64) -> Outcome {
    let shared = SharedClient::remote(&session.remote);
    check_state_machine(&shared)?;
    #[cfg(unix)]
    thread::spawn(exit_when_output_is_closed);
    let mut is_in_outage = false;
    loop {
        match keys.changes_since(&shared, version).wait() {
            Ok(changes) => {
                (version, is_in_outage) = (changes.version, false);
                match output::try_write(change_lines(&changes).as_bytes()) {
                    Ok(()) => {}
                    Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(()),
                    Err(error) => return Err(format!("cannot print a change: {error}").into()),
                }
            }
            Err(Error::Request(error))
                if error.is_retryable() || error == RequestError::Unknown =>
            {
                if !std::mem::replace(&mut is_in_outage, true) {
                    output::warn(format!("{error}; the watch continues when the cluster answers"));
                }
                thread::sleep(RETRY_INTERVAL);
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Removals come first, and then the values in the order of their versions. So a reader that
/// continues with `--since` and the last version that it has read misses nothing.
fn change_lines(changes: &Changes<Box<RawValue>>) -> String {
    let reset = changes.is_complete.then(|| json!({"reset": true}).to_string());
    let removed =
        changes.removed.iter().map(|key| json!({"key": key, "removed": true}).to_string());
    let mut changed = Vec::from_iter(&changes.changed);
    changed.sort_by_key(|(_, item)| item.version);
    let changed = changed.into_iter().map(|(key, item)| item_line(key, item));
    reset.into_iter().chain(removed).chain(changed).map(|line| output::clean(line) + "\n").collect()
}

/// Without this, `kontiki watch MAP | head -1` would run until the next change.
#[cfg(unix)]
fn exit_when_output_is_closed() {
    use rustix::event::{PollFd, PollFlags, poll};

    let output = std::io::stdout();
    let mut polled = [PollFd::new(&output, PollFlags::empty())];
    if rustix::io::retry_on_intr(|| poll(&mut polled, None)).is_ok()
        && polled[0].revents().intersects(PollFlags::ERR | PollFlags::HUP)
    {
        std::process::exit(0);
    }
}
