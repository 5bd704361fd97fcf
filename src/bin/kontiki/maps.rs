//! Reads, writes and watches the maps of `kontiki::shared`.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, IsTerminal};
use std::thread;
use std::time::Duration;

use clap::Args;
use kontiki::RequestError;
use kontiki::shared::{Changes, Error, Map, Operation, SharedClient, StructureKind, Versioned};
use serde_json::json;
use serde_json::value::RawValue;

use crate::input::confirm;
use crate::json_text::{compact, one_line};
use crate::output::{self, Failure, Outcome, print};
use crate::requests::CliClient;
use crate::structures::{check_state_machine, open};

/// Pause of `watch` after a request has failed.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Number of keys for which `get` asks at once whether they are held.
const CHECK_WINDOW: usize = 256;
/// Maximum number of these checks for a key that is written all the time.
const MAX_CHECKS: usize = 4;

pub const GET_HELP: &str = "\
A key that expires has the field ttl, with the seconds that it has left. A held key has the field
\"held\":true, so import does not store it. A key that is removed during the call may be left out.";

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

#[derive(Args)]
pub struct Delete {
    map: String,
    #[arg(required_unless_present = "prefix")]
    key: Option<String>,
    /// Remove all keys that start with this text in one command, and print their number
    #[arg(long, conflicts_with = "key", allow_hyphen_values = true)]
    prefix: Option<String>,
    /// Exit with 4 unless the key has this version
    #[arg(long, value_name = "VERSION", conflicts_with = "prefix")]
    if_version: Option<u64>,
    /// Do not ask, even if the prefix is empty
    #[arg(short, long)]
    yes: bool,
}

fn item_line(
    key: &str,
    item: &Versioned<Box<RawValue>>,
    ttl: Option<&Duration>,
    is_held: bool,
) -> String {
    let (key, value) = (json!(key), one_line(&item.value));
    let ttl = ttl.map_or(String::new(), |ttl| format!(r#","ttl":{}"#, ttl.as_secs_f64()));
    let held = if is_held { r#","held":true"# } else { "" };
    format!(r#"{{"key":{key},"value":{value},"version":{}{ttl}{held}}}"#, item.version)
}

fn missing(key: &str) -> Failure {
    Failure::ProblemFound(format!("the key {key:?} does not exist"))
}

/// Returns a version below which no key of the map is held, now or later.
fn first_held_version(shared: &SharedClient, name: &str) -> Result<u64, Error> {
    // A key that is held only after the list has a greater version than this read.
    let now = shared.map::<Box<RawValue>>(name).key_changes_since("", 0).wait()?.version;
    let list = shared.list().wait()?;
    let map = list.iter().filter(|it| it.kind == StructureKind::Map && it.name == name);
    Ok(map.flat_map(|it| &it.owners).map(|owner| owner.token).fold(now + 1, u64::min))
}

/// Returns for each key whether it is held, given the version that was read. A removed key is left out,
/// because it may have been held until then.
fn find_held<'a>(
    map: &Map<Box<RawValue>>,
    keys: &[(&'a String, u64)],
) -> Result<BTreeMap<&'a String, bool>, Error> {
    let mut found = BTreeMap::new();
    for mut unsure in keys.chunks(CHECK_WINDOW).map(Vec::from) {
        for _ in 0..MAX_CHECKS {
            // A key that is not held may have been released, so a read follows each check at once. The
            // same version proves that it was not. After a pause, the next owner could hold the key.
            let send =
                |(key, version): (&'a String, u64)| (key, version, map.is_held(key), map.get(key));
            for (key, version, check, read) in Vec::from_iter(unsure.drain(..).map(send)) {
                let (is_held, item) = (check.wait()?, read.wait()?);
                found.insert(key, is_held);
                match item {
                    _ if is_held => {}
                    None => _ = found.remove(key),
                    Some(item) if item.version != version => unsure.push((key, item.version)),
                    Some(_) => {}
                }
            }
        }
    }
    Ok(found)
}

pub fn get(session: &CliClient, keys: &Keys, is_raw: bool) -> Outcome {
    let shared = open(session)?;
    let map = shared.map::<Box<RawValue>>(&keys.map);
    let Some(key) = &keys.key else {
        // In the other order, a key that expires in between would seem to have no end.
        let times = map.prefix(keys.prefix.as_deref().unwrap_or("")).times_left().wait()?;
        let first_held = first_held_version(&shared, &keys.map)?;
        let items = keys.changes_since(&shared, 0).wait()?.changed;
        let versions = items.iter().map(|(key, item)| (key, item.version));
        let held = find_held(&map, &Vec::from_iter(versions.filter(|it| it.1 >= first_held)))?;
        let lines = items.iter().filter_map(|(key, item)| {
            let is_held = item.version >= first_held && *held.get(key)?;
            Some(output::clean(item_line(key, item, times.get(key), is_held)) + "\n")
        });
        return output::write(String::from_iter(lines).as_bytes());
    };
    let (ttl, item) = ((!is_raw).then(|| map.time_left(key)), map.get(key));
    let item = item.wait()?.ok_or_else(|| missing(key))?;
    if let Some(ttl) = ttl {
        let held = find_held(&map, &[(key, item.version)])?;
        let is_held = *held.get(key).ok_or_else(|| missing(key))?;
        return print(item_line(key, &item, ttl.wait()?.as_ref(), is_held));
    }
    let text = serde_json::from_str(item.value.get()).unwrap_or_else(|_| compact(&item.value));
    match io::stdout().is_terminal() {
        true => text.lines().try_for_each(print),
        false => output::write(text.as_bytes()),
    }
}

pub fn renew(
    session: &CliClient,
    map: &str,
    key: &str,
    ttl: Duration,
    if_version: Option<u64>,
) -> Outcome {
    let map = open(session)?.map::<()>(map);
    let Some(version) = if_version else {
        return map.renew(key, ttl).wait()?.then_some(()).ok_or_else(|| missing(key));
    };
    let renewal = map.compare_and_renew(key, version, ttl);
    renewal.wait()?.then_some(()).ok_or_else(|| other_version(key, version))
}

pub fn put(
    session: &CliClient,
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
        None if expected > 0 => Err(other_version(key, expected)),
        None => Err(Failure::ProblemFound(format!(
            "the key {key:?} already exists; nothing has changed"
        ))),
    }
}

pub fn delete(session: &CliClient, options: &Delete) -> Outcome {
    let Delete { map: name, key, prefix, if_version, yes } = options;
    // A variable that is not set gives an empty prefix.
    if prefix.as_deref() == Some("") && !yes {
        confirm(&format!("this removes all keys of the map {name:?}"))?;
    }
    let map = open(session)?.map::<()>(name);
    match (key, if_version) {
        (None, _) => print(map.prefix(prefix.as_deref().unwrap_or("")).remove_all().wait()?),
        (Some(key), None) => map.remove(key).wait()?.then_some(()).ok_or_else(|| missing(key)),
        (Some(key), Some(version)) if map.compare_and_remove(key, *version).wait()? => Ok(()),
        (Some(key), Some(version)) => Err(other_version(key, *version)),
    }
}

fn other_version(key: &str, version: u64) -> Failure {
    Failure::ProblemFound(format!(
        "the key {key:?} does not have version {version}; nothing has changed"
    ))
}

/// Prints changes until standard output is closed. It continues after an outage.
pub fn watch(session: &CliClient, keys: &Keys, mut version: u64, marks_ends: bool) -> Outcome {
    let shared = SharedClient::remote(&session.remote);
    check_state_machine(&shared)?;
    #[cfg(unix)]
    thread::spawn(exit_when_output_is_closed);
    let mut is_in_outage = false;
    loop {
        match keys.changes_since(&shared, version).wait() {
            Ok(changes) => {
                (version, is_in_outage) = (changes.version, false);
                match output::try_write(change_lines(&changes, marks_ends).as_bytes()) {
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
fn change_lines(changes: &Changes<Box<RawValue>>, marks_ends: bool) -> String {
    let reset = changes.is_complete.then(|| json!({"reset": true}).to_string());
    let removed =
        changes.removed.iter().map(|key| json!({"key": key, "removed": true}).to_string());
    let mut changed = Vec::from_iter(&changes.changed);
    changed.sort_by_key(|(_, item)| item.version);
    let changed = changed.into_iter().map(|(key, item)| item_line(key, item, None, false));
    let end = marks_ends.then(|| json!({"end": true, "version": changes.version}).to_string());
    reset
        .into_iter()
        .chain(removed)
        .chain(changed)
        .chain(end)
        .map(|line| output::clean(line) + "\n")
        .collect()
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
