//! Opens the typed states and the shared structures that the releases from 86f6c7bd on have stored.
//! `tests/released/0.3.0/write_data.rs` describes the data.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use kontiki::shared::{Error, JobState, Shared, SharedClient, Versioned};
use kontiki::{Client, Config, Entry, Event, Fatal, RaftNode, Replicated, RequestError, export};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::common::release::{HIGHEST_LEVEL, RELEASE_LEVEL};
use crate::common::stored_files::create_files;
use crate::common::temp_dir::TempDir;
use crate::common::{TIMEOUT, until, until_some};

/// The prefixes of the names in the snapshot, and in the entries after it.
const PARTS: [&str; 2] = ["snapshot", "log"];
/// Less than the rest of each period of a day in the data.
const HOUR: Duration = Duration::from_secs(3_600);

#[derive(Default, Serialize, Deserialize)]
struct Grid {
    cells: BTreeMap<(String, u8), u64>,
    tags: BTreeMap<String, String>,
}

impl Replicated for Grid {
    type Command = (String, u8);
    type Reply = u64;

    fn apply(&mut self, cell: (String, u8), _: &Entry) -> Result<u64, Fatal> {
        let count = self.cells.entry(cell).or_default();
        *count += 1;
        Ok(*count)
    }

    fn on_member_tags(&mut self, _: &str, tags: &BTreeMap<String, String>) {
        self.tags.extend(tags.clone());
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Words(BTreeMap<String, u64>);

impl Replicated for Words {
    type Command = String;
    type Reply = u64;

    fn apply(&mut self, word: String, _: &Entry) -> Result<u64, Fatal> {
        let count = self.0.entry(word).or_default();
        *count += 1;
        Ok(*count)
    }
}

#[derive(Clone, Copy)]
enum Machine {
    Words,
    Grid,
    Shared,
    SharedWithWords,
    SharedWithGrid,
}

/// A stored directory, export or backup.
struct Sample {
    /// The path in `tests/released`, without the extension.
    path: &'static str,
    machine: Machine,
}

impl Sample {
    /// Returns whether it must be restored before a node can start with it.
    fn is_copy(&self) -> bool {
        self.path.ends_with("/backup") || self.path.ends_with("/export")
    }

    /// Returns whether its node starts after a restore, which ends all claims.
    fn is_restored(&self) -> bool {
        self.is_copy() || self.path.ends_with("/restored")
    }

    /// Returns the parts that contain the calls of feature level 3.
    fn parts_of_level_3(&self) -> &[&str] {
        match self.path.split('/').nth(1) {
            Some("level_3" | "level_4" | "level_5") => &PARTS,
            Some("level_2_to_3") => &PARTS[1..],
            _ => &[],
        }
    }

    fn has_level_4(&self) -> bool {
        self.path.contains("/level_4/") || self.has_level_5()
    }

    fn has_level_5(&self) -> bool {
        self.path.contains("/level_5/")
    }

    fn has_shared(&self) -> bool {
        !matches!(self.machine, Machine::Words | Machine::Grid)
    }

    fn configure(&self, config: Config) -> Config {
        match self.machine {
            Machine::Words => config.state_machine(|_| Words::default()),
            Machine::Grid => config.state_machine(|_| Grid::default()),
            Machine::Shared => config.state_machine(|_| Shared::default()),
            Machine::SharedWithWords => config.state_machine(|_| Shared::with(Words::default())),
            Machine::SharedWithGrid => config.state_machine(|_| Shared::with(Grid::default())),
        }
    }

    /// Checks everything that lasts, and changes nothing.
    fn check(&self, node: &RaftNode) {
        match self.machine {
            Machine::Words | Machine::SharedWithWords => check_words(node, self.has_level_4()),
            Machine::Grid | Machine::SharedWithGrid => check_grid(node, self.has_level_4()),
            Machine::Shared => {}
        }
        if self.has_shared() {
            let shared = SharedClient::new(node).within(TIMEOUT);
            for part in PARTS {
                check_data(&shared, part, self.is_restored());
                check_claims(&shared, part, self.is_restored());
                if self.has_level_4() {
                    check_level_4(&shared, part, self.is_restored());
                }
                if self.has_level_5() {
                    check_level_5(&shared, part);
                }
            }
            for part in self.parts_of_level_3() {
                check_level_3(&shared, part, self.is_restored());
            }
        }
        if self.has_level_5() {
            check_fencing_token(node, self.is_restored());
        }
    }
}

fn check_words(node: &RaftNode, has_fingerprints: bool) {
    let words = Client::<Words>::new(node);
    for part in PARTS {
        assert_eq!(words.command_once(part, part.into()).wait(), Ok(2), "the id is remembered");
        let other = words.command_once(part, "other".into()).wait();
        let is_refused = matches!(other, Err(RequestError::Refused { .. }));
        assert_eq!(is_refused, has_fingerprints, "{other:?}");
        assert_eq!(words.query(move |words| words.0[part]).wait(), Ok(2));
    }
    if has_fingerprints {
        // The empty word has filled the log up to the snapshot.
        let count = words.query(|words| words.0.keys().filter(|it| !it.is_empty()).count());
        assert_eq!(count.wait(), Ok(PARTS.len()));
    }
}

fn check_grid(node: &RaftNode, has_fingerprints: bool) {
    let grid = Client::<Grid>::new(node);
    for part in PARTS {
        let cell = (part.to_string(), 1);
        assert_eq!(grid.command_once(part, cell.clone()).wait(), Ok(2), "the id is remembered");
        if has_fingerprints {
            let other = grid.command_once(part, (part.to_string(), 2)).wait();
            assert!(matches!(other, Err(RequestError::Refused { .. })), "{other:?}");
        }
        assert_eq!(grid.query(move |grid| grid.cells[&cell]).wait(), Ok(2));
    }
    if has_fingerprints {
        let count = grid.query(|grid| grid.cells.keys().filter(|it| !it.0.is_empty()).count());
        assert_eq!(count.wait(), Ok(PARTS.len()));
    }
    assert_eq!(grid.query(|grid| grid.tags["zone"].clone()).wait().as_deref(), Ok("old"));
}

/// Returns a version or a token that a client of the release has received.
fn recorded(shared: &SharedClient, part: &str, key: &str) -> u64 {
    let number = shared.map(format!("{part} numbers")).get(key).wait();
    number.expect("an answer").expect("a recorded number").value
}

fn check_data(shared: &SharedClient, part: &str, is_restored: bool) {
    let map = shared.map::<Value>(format!("{part} map"));
    let value = json!({"text": "é\"", "list": [1.5, u64::MAX]});
    let version = recorded(shared, part, "kept");
    assert_eq!(map.get("kept").wait(), Ok(Some(Versioned { value, version })));
    until("the expiry of a key", || map.get("short").wait() == Ok(None));
    let changes = map.changes_since(recorded(shared, part, "removed")).wait().expect("the changes");
    assert_eq!(changes.is_complete, is_restored);
    if is_restored {
        assert!(changes.changed.keys().eq(["day", "kept"]), "{changes:?}");
    } else {
        assert!(changes.changed.keys().eq(["day"]), "{changes:?}");
        assert!(changes.removed.iter().eq(["removed", "short"]), "{changes:?}");
    }
    assert_eq!(shared.counter(format!("{part} counter")).get().wait(), Ok(-7));
}

fn check_claims(shared: &SharedClient, part: &str, is_restored: bool) {
    let lock = |name: &str| shared.lock(format!("{part} {name}"));
    let token = |name: &str| lock(name).owner().wait().expect("an answer").map(|it| it.token);
    assert_eq!(token("released"), None);
    until("the end of a lease", || token("short").is_none());
    until("the end of the lock of a restarted member", || token("member").is_none());
    if is_restored {
        assert_eq!([token("day"), token("handed")], [None; 2]);
    } else {
        assert_eq!(token("day"), Some(recorded(shared, part, "day")));
        assert!(lock("day").try_acquire().wait().expect("an answer").is_none());
        let former = recorded(shared, part, "handed");
        until("the turn of a waiter", || token("handed") > Some(former));
    }
    let waiting = shared.queue::<String>(format!("{part} queue")).waiting().wait();
    assert_eq!(waiting, Ok(waiting_jobs(is_restored).len()));
}

fn waiting_jobs(is_restored: bool) -> &'static [&'static str] {
    if is_restored { &["leased", "member", "waiting"] } else { &["member", "waiting"] }
}

fn check_level_3(shared: &SharedClient, part: &str, is_restored: bool) {
    let name = |name: &str| format!("{part} {name}");
    let listed = |wanted: &str| {
        let structures = shared.list().wait().expect("a list");
        structures.into_iter().find(|it| it.name == name(wanted)).expect(wanted)
    };
    let held = |key| shared.map::<String>(name("held")).get(key).wait().expect("an answer");
    until("the end of the key of a restarted member", || held("member").is_none());
    assert_eq!(held("day").map(|it| it.value), (!is_restored).then(|| "day".into()));

    until("the end of a delay", || listed("delayed").delayed == 1);
    assert_eq!(listed("delayed").size, 2);
    let set_aside = shared.queue::<String>(name("set aside")).set_aside().wait().expect("jobs");
    assert!(set_aside.iter().map(|it| (it.attempts, it.value())).eq([(1, Ok("bad".to_string()))]));
    assert!(listed("broken").lock_delay.is_some_and(|it| it.length_ms >= 86_400_000));

    assert_eq!(shared.counter(name("set")).get().wait(), Ok(42));
    assert_eq!(shared.queue::<u8>(name("together")).waiting().wait(), Ok(1));
    let token = shared.map::<u64>(name("together")).get("key").wait().expect("an answer");
    let published = (token.expect("a key").value, Some("remote".to_string()), Ok(Some([7])));
    let owner = shared.lock(name("published")).owner().wait().expect("an answer");
    let owner = owner.map(|it| (it.token, it.label.clone(), it.value::<[u8; 1]>()));
    assert_eq!(owner, (!is_restored).then_some(published));
}

fn check_level_4(shared: &SharedClient, part: &str, is_restored: bool) {
    let name = |name: &str| format!("{part} {name}");
    let map = shared.map::<u8>(name("prefixes"));
    assert!(map.changes_since(0).wait().expect("the keys").changed.keys().eq(["renewed"]));
    assert!(map.time_left("renewed").wait().expect("an answer") > Some(HOUR));
    assert_eq!(shared.map::<u8>(name("tried")).len().wait(), Ok(usize::from(!is_restored)));

    let queue = shared.queue::<String>(name("jobs"));
    let jobs = |state| {
        let jobs = queue.jobs(state, 0).wait().expect("the jobs").into_iter().map(|job| {
            let value: String = job.value().expect("a text");
            assert_eq!(job.id, recorded(shared, part, &value));
            assert_eq!(job.due_in() > Some(HOUR), state == JobState::Delayed);
            format!("{value}: {} {:?} {:?}", job.attempts, job.error, job.worker)
        });
        Vec::from_iter(jobs)
    };
    let delayed = [r#"failed: 1 Some("first") None"#, r#"retried: 1 Some("second") None"#];
    let all = [JobState::Delayed, JobState::Running, JobState::Waiting].map(jobs).concat();
    let running = match is_restored {
        true => "running: 0 None None",
        false => r#"running: 0 None Some("remote")"#,
    };
    assert_eq!(all, [delayed, [running, "put back: 0 None None"]].concat());
    let set_aside = queue.set_aside().wait().expect("the jobs");
    let expected = (recorded(shared, part, "set aside"), Some("third"));
    assert!(set_aside.iter().map(|it| (it.id, it.error.as_deref())).eq([expected]));

    let owner = |lock: String| shared.lock(lock).owner().wait().expect("an answer");
    let shard = owner(format!("shards:{part} shards/0"));
    assert_eq!(shard.is_none(), is_restored);
    if let Some(shard) = shard {
        assert_eq!(shard.token, recorded(shared, part, "shard"));
        assert!(shard.held_for().is_some());
        let other_count = shared.shards(name("shards"), 2).acquire().wait();
        assert!(matches!(other_count, Err(Error::Value(_))), "the participant is remembered");
        assert!(shared.lock(name("at least")).try_acquire().wait().expect("an answer").is_none());
    }
}

fn check_level_5(shared: &SharedClient, part: &str) {
    let map = shared.map::<u8>(format!("{part} conditions"));
    let items = map.changes_since(0).wait().expect("the keys").changed;
    let values = Vec::from_iter(items.iter().map(|(key, item)| (key.as_str(), item.value)));
    assert_eq!(values, [("modified", 3), ("permanent", 2), ("renewed", 1)]);
    assert!(map.time_left("renewed").wait().expect("an answer") > Some(HOUR));
    assert_eq!(map.time_left("permanent").wait(), Ok(None));
    assert_eq!(shared.map::<String>("padding").len().wait(), Ok(0));
}

/// After a restore, the tokens of members start at its time in microseconds.
fn check_fencing_token(node: &RaftNode, is_restored: bool) {
    const YEAR_2020_US: u64 = 1_577_836_800_000_000;
    let token = until_some("a fencing token", || node.check_committed_entry().fencing_token);
    assert_eq!(token > YEAR_2020_US, is_restored, "{token}");
}

/// Takes the jobs and a lock, and writes a key.
fn use_shared(node: &RaftNode, sample: &Sample) {
    let shared = SharedClient::new(node).within(TIMEOUT);
    // After a restore, all locks wait for the longest lease, which can be a day.
    let shared = if sample.is_restored() { shared.without_lock_delay() } else { shared };
    let finish = |queue: String, expected: &str| {
        let job = shared.queue::<String>(queue).take().wait().expect("a job");
        assert_eq!(*job, expected);
        let attempt = job.attempt();
        job.done().wait().expect("done");
        attempt
    };
    for part in PARTS {
        for expected in waiting_jobs(sample.is_restored()) {
            finish(format!("{part} queue"), expected);
        }
        let guard = shared.lock(format!("{part} member")).acquire().wait().expect("a free lock");
        assert!(guard.token() > recorded(&shared, "log", "handed"));
        let version = recorded(&shared, part, "kept");
        let written = shared.map(format!("{part} map")).compare_and_set("kept", Some(version), &1);
        assert!(written.wait().expect("an answer") > Some(version));
    }
    for part in sample.parts_of_level_3() {
        assert_eq!(finish(format!("{part} delayed"), "short"), 1);
        assert_eq!(finish(format!("{part} failed once"), "bad"), 2);
        let queue = shared.queue::<String>(format!("{part} set aside"));
        assert_eq!(queue.retry(queue.set_aside().wait().expect("jobs")[0].id).wait(), Ok(true));
        finish(format!("{part} set aside"), "bad");
    }
}

fn read_sample(path: &str) -> String {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/released/{path}.txt"));
    fs::read_to_string(file).expect("a sample")
}

/// Starts a node with the stored files, and checks it at the level of the latest release, at the
/// highest level, and after a restart with a new snapshot.
fn open(sample: &Sample) {
    let folder = TempDir::new();
    let text = read_sample(sample.path);
    let directory = folder.path().join("node0");
    if sample.is_copy() {
        create_files(&folder.path().join("copy"), &text);
        export(folder.path().join("copy"), &directory).expect("a restored directory");
    } else {
        create_files(&directory, &text);
    }
    // The short election timeout lets the level rise within a second.
    let keys = json!({
        "heartbeat_ms": 5, "election_timeout_ms": [20, 30], "tick_ms": 20,
        "request_timeout_ms": 40_000, "failure_timeout_ms": 30_000,
    });
    let config = Config::local(["node0"]).and_then(|config| config.data_dir(folder.path()));
    let config = sample.configure(config.and_then(|it| it.with(keys)).expect("a valid config"));
    let start = |keys: Value, level: u32| {
        let node = RaftNode::new(config.clone().with(keys).expect("valid keys"), "node0");
        let node = node.expect("the files open");
        node.start().expect("the node starts");
        until("the feature level", || node.check_committed_entry().feature_level == level);
        sample.check(&node);
        node
    };
    drop(start(json!({"max_feature_level": RELEASE_LEVEL}), RELEASE_LEVEL));
    drop(start(json!({}), *HIGHEST_LEVEL));
    let events = config.events();
    let node = start(json!({"snapshot_every": 5}), *HIGHEST_LEVEL);
    until("a snapshot", || events.try_iter().any(|event| matches!(event, Event::Snapshot { .. })));
    drop(node);
    let node = start(json!({}), *HIGHEST_LEVEL);
    if sample.has_shared() {
        use_shared(&node, sample);
    }
}

/// Defines a test that opens each sample.
macro_rules! samples {
    ($($test:ident: $path:literal, $machine:ident;)+) => {
        $(#[test] fn $test() { open(&Sample { path: $path, machine: Machine::$machine }) })+
    };
}

samples! {
    a_state_of_86f6c7bd_in_message_pack_opens: "0.1.0/data_86f6c7bd/grid", Grid;
    the_structures_of_86f6c7bd_open: "0.1.0/data_86f6c7bd/shared", Shared;
    a_combined_state_of_86f6c7bd_opens: "0.1.0/data_86f6c7bd/combined", SharedWithGrid;
    an_export_of_86f6c7bd_can_be_restored: "0.1.0/data_86f6c7bd/export", SharedWithGrid;
    a_backup_of_86f6c7bd_can_be_restored: "0.1.0/data_86f6c7bd/backup", SharedWithGrid;

    a_state_of_level_1_in_json_opens: "0.1.1/level_1/words", Words;
    the_structures_of_level_1_open: "0.1.1/level_1/shared", Shared;
    a_combined_state_of_level_1_opens: "0.1.1/level_1/combined", SharedWithWords;
    a_backup_of_level_1_can_be_restored: "0.1.1/level_1/backup", SharedWithWords;

    a_state_of_level_2_in_json_opens: "0.1.1/level_2/words", Words;
    a_state_of_level_2_in_message_pack_opens: "0.1.1/level_2/grid", Grid;
    the_structures_of_level_2_open: "0.1.1/level_2/shared", Shared;
    a_combined_state_of_level_2_opens: "0.1.1/level_2/combined", SharedWithWords;
    a_backup_of_level_2_can_be_restored: "0.1.1/level_2/backup", SharedWithWords;

    a_state_of_level_3_in_json_opens: "0.1.1/level_3/words", Words;
    a_state_of_level_3_in_message_pack_opens: "0.1.1/level_3/grid", Grid;
    the_structures_of_level_3_open: "0.1.1/level_3/shared", Shared;
    a_combined_state_of_level_3_opens: "0.1.1/level_3/combined", SharedWithWords;
    a_backup_of_level_3_can_be_restored: "0.1.1/level_3/backup", SharedWithWords;

    a_state_whose_level_has_risen_opens: "0.1.1/level_2_to_3/combined", SharedWithWords;
    a_backup_whose_level_has_risen_can_be_restored: "0.1.1/level_2_to_3/backup", SharedWithWords;

    a_state_of_level_4_in_json_opens: "0.2.0/level_4/words", Words;
    a_state_of_level_4_in_message_pack_opens: "0.2.0/level_4/grid", Grid;
    the_structures_of_level_4_open: "0.2.0/level_4/shared", Shared;
    a_combined_state_of_level_4_opens: "0.2.0/level_4/combined", SharedWithWords;
    a_backup_of_level_4_can_be_restored: "0.2.0/level_4/backup", SharedWithWords;

    a_state_of_level_5_in_json_opens: "0.3.0/level_5/words", Words;
    a_state_of_level_5_in_message_pack_opens: "0.3.0/level_5/grid", Grid;
    the_structures_of_level_5_open: "0.3.0/level_5/shared", Shared;
    a_combined_state_of_level_5_in_a_reused_segment_opens: "0.3.0/level_5/combined", SharedWithWords;
    a_backup_of_level_5_can_be_restored: "0.3.0/level_5/backup", SharedWithWords;
    a_restored_cluster_of_level_5_opens: "0.3.0/level_5/restored", SharedWithWords;
}

/// Verifies the sample itself. `src/storage/format.rs` has the positions.
#[test]
fn the_stored_log_of_level_5_ends_in_a_reused_segment_before_stale_frames() {
    let folder = TempDir::new();
    create_files(folder.path(), &read_sample("0.3.0/level_5/combined"));
    let read = |name: &str| fs::read(folder.path().join(name)).expect("a file");
    let number_at =
        |bytes: &[u8], at: usize| u64::from_le_bytes(*bytes[at..].first_chunk().expect("8 bytes"));
    let segment = read(&format!("log-{}", number_at(&read("node"), 32)));
    let nonce = &segment[92..96];
    assert_ne!(nonce, [0; 4]);

    let is_frame = |at: usize| segment[at..].starts_with(b"KREC");
    let has_nonce = |at: usize| segment[at + 24..].starts_with(nonce);
    let mut end = 8192;
    while is_frame(end) && has_nonce(end) {
        end += 32 + (number_at(&segment, end + 8) as usize).next_multiple_of(8);
    }
    let name = b"log conditions";
    assert!(segment[..end].windows(name.len()).any(|it| it == name), "the last part is here");
    let next_frame = (end..segment.len()).step_by(8).find(|at| is_frame(*at));
    assert!(!has_nonce(next_frame.expect("a stale frame")));
}
