//! The commands, snapshots and directories of the shared structures keep their meaning.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs};

use data_encoding::HEXLOWER;
use kontiki::shared::{Shared, SharedClient};
use kontiki::{
    Codec, Config, Entry, Event, Liveness, RaftNode, Remote, Replicated, StateMachine, export,
};
use serde_json::{Value, json};

use crate::common::stored_files::create_files;
use crate::common::temp_dir::TempDir;
use crate::common::{TIMEOUT, until};
use crate::released_data::describe;
use crate::shared::Sum;

const YEAR: Duration = Duration::from_secs(365 * 86_400);

/// Answers a query of format 2, which a script contains. Nodes only read format 3.
fn ask(state: &Shared, old_query: &Value) -> Value {
    let kind = old_query["kontiki.shared"][1].as_str().unwrap();
    let mut fields = old_query["kontiki.shared"][2].clone();
    if kind == "changes" {
        fields["pinned_at"] = json!(0);
    }
    let mut answer = state.on_query(&json!({ "kontiki.shared": [3, { kind: fields }] })).unwrap();
    if kind == "list" {
        for structure in answer[0]["structures"].as_array_mut().unwrap() {
            structure.as_object_mut().unwrap().remove("bytes");
        }
    }
    answer
}

/// Applies the lines of a script. Returns the state, and the script with the actual results.
fn replay(script: &str) -> (Shared, String) {
    let (mut state, mut results) = (Shared::default(), String::new());
    for line in script.lines() {
        let input = line.split(" => ").next().unwrap();
        results += input;
        let millis = |text: &str| Duration::from_millis(text.parse().unwrap());
        match input.split_once(' ') {
            Some(("tick", time)) => Replicated::on_tick(&mut state, millis(time), 1),
            Some(("restore", time)) => Replicated::on_cluster_restore(&mut state, millis(time)),
            Some(("down", member)) => {
                Replicated::on_liveness_change(&mut state, member, Liveness::new(false, 1));
            }
            Some(("ask", query)) => {
                let mut answer = ask(&state, &query.parse().unwrap());
                answer.sort_all_objects();
                results += &format!(" => {answer}");
            }
            _ => {
                let command = <Shared as Replicated>::Command::decode(input.as_bytes()).unwrap();
                let reply = Replicated::apply(&mut state, command, &Entry::new(1, 1, &()).unwrap());
                let mut reply: Value =
                    serde_json::from_slice(&reply.unwrap().encode().unwrap()).unwrap();
                reply.sort_all_objects();
                results += &format!(" => {reply}");
            }
        }
        results.push('\n');
    }
    (state, results)
}

/// The files in `tests/shared/format_1` never change.
#[test]
fn the_commands_and_snapshots_of_version_1_keep_their_meaning() {
    let snapshot = include_str!("../shared/format_1/snapshot.json");
    let script = include_str!("../shared/format_1/commands.txt");
    let (state, results) = replay(script);
    assert_eq!(results, script);
    assert_eq!(String::from_utf8(state.snapshot().unwrap()).unwrap(), snapshot);

    let length = (snapshot.len() as u64).to_le_bytes();
    let combined =
        [b"\xc1\xc1kontiki.combined.1", &length[..], snapshot.as_bytes(), b"42"].concat();
    let mut state = Shared::with(Sum(0));
    state.restore(&combined).unwrap();
    assert_eq!((state.snapshot().unwrap(), state.query(&Value::Null)), (combined, json!(42)));
    let named = br#"{"kontiki.shared":[1,"add",{"counter":"c","amount":1}]}"#;
    assert!(<Shared as Replicated>::Command::decode(named).is_err(), "an old node would stop");
    let newer = Shared::default().restore(snapshot.replacen("[1,", "[4,", 1).as_bytes());
    assert!(newer.unwrap_err().to_string().contains("not version 4"));
}

#[test]
fn a_query_of_an_old_client_names_the_remedy() {
    let query = json!({ "kontiki.shared": [1, "get", ["map", "key"]] });
    let error = Shared::default().on_query(&query).unwrap_err().to_string();
    assert!(error.contains("not version 1; use the same release"), "{error}");
}

fn sample(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released/0.1.1").join(name)
}

/// Returns a sample. With `UPDATE_GOLDENFILES`, a missing one is created first.
fn read_sample(name: &str, create: impl FnOnce() -> String) -> String {
    if env::var_os("UPDATE_GOLDENFILES").is_some() && !sample(name).exists() {
        fs::write(sample(name), create()).unwrap();
    }
    fs::read_to_string(sample(name)).expect("a sample; set UPDATE_GOLDENFILES=1")
}

#[test]
fn the_commands_and_snapshots_of_version_2_keep_their_meaning() {
    let script = fs::read_to_string(sample("shared_commands.txt")).unwrap();
    let (state, results) = replay(&script);
    if env::var_os("UPDATE_GOLDENFILES").is_some() && !script.contains(" => ") {
        fs::write(sample("shared_commands.txt"), &results).unwrap();
    }
    results.lines().zip(script.lines()).for_each(|(actual, line)| assert_eq!(actual, line));
    let save = |state: &Shared| String::from_utf8(state.snapshot().unwrap()).unwrap();
    let (snapshot, mut restored) =
        (read_sample("shared_snapshot.json", || save(&state)), Shared::default());
    restored.restore(snapshot.as_bytes()).unwrap();
    assert_eq!([save(&state), save(&restored)], [snapshot.clone(), snapshot]);
}

fn config(folder: &TempDir, keys: Value) -> Config {
    let config = Config::local(["node0"]).and_then(|config| config.data_dir(folder.path()));
    config.and_then(|config| config.with(keys)).unwrap().state_machine(|_| Shared::default())
}

fn start(config: &Config) -> RaftNode {
    let node = RaftNode::new(config.clone(), "node0").unwrap();
    node.start().unwrap();
    node
}

/// Leaves a held key, a lock, a delayed job and a job that is set aside, all with this name.
fn fill(config: &Config, name: &str) {
    let remote = Remote::connect(config).unwrap();
    let shared = SharedClient::remote(&remote).lease(YEAR).label("writer");
    let queue = shared.queue::<u8>(name).attempts(1);
    let setup = shared.transaction().set(&shared.counter(name), 7).push(&queue, &1);
    setup.push_after(&queue, YEAR, &2).commit().wait().unwrap();
    drop(queue.take().wait().unwrap());
    let key = shared.map(name).hold("key", &3).wait().unwrap();
    let guard = shared.lock(name).publishing(&4).acquire().wait().unwrap();
    // Without time for the releases, the claims stay.
    remote.close(Duration::ZERO).unwrap();
    drop((key, guard));
}

/// Returns a directory whose snapshot has the part `snapshot`. Its log has a restore, and the part
/// `log` after it.
fn write_directory() -> String {
    let (old, new) = (TempDir::new(), TempDir::new());
    let first = config(&old, json!({ "snapshot_every": 20 }));
    let (events, node) = (first.events(), start(&first));
    fill(&first, "snapshot");
    until("a snapshot", || {
        SharedClient::new(&node).counter("unchanged").add(0).wait().unwrap();
        events.try_iter().any(|event| matches!(event, Event::Snapshot { .. }))
    });
    export(old.path().join("node0"), new.path().join("node0")).unwrap();
    let second = config(&new, json!({}));
    let node = start(&second);
    fill(&second, "log");
    drop(node);
    describe(&new.path().join("node0"))
}

#[test]
fn a_directory_with_format_2_opens() {
    let folder = TempDir::new();
    create_files(
        &folder.path().join("node0"),
        &read_sample("shared_directory.txt", write_directory),
    );
    let shared = SharedClient::new(&start(&config(&folder, json!({})))).within(TIMEOUT);
    let list = shared.list().wait().unwrap().into_iter().map(|it| {
        let owners = Vec::from_iter(it.owners.into_iter().filter_map(|owner| owner.label));
        let counts = (it.size, it.delayed, it.set_aside);
        format!("{} {} {counts:?} {owners:?}", it.kind.as_str(), it.name)
    });
    // The restore has ended the claims in the snapshot, and left a lock delay.
    let expected = [
        r#"map log (1, 0, 0) ["writer"]"#,
        "counter log (7, 0, 0) []",
        "counter snapshot (7, 0, 0) []",
        "queue log (1, 1, 1) []",
        "queue snapshot (1, 1, 1) []",
        r#"lock log (0, 0, 0) ["writer"]"#,
        "lock snapshot (0, 0, 0) []",
    ];
    assert_eq!(Vec::from_iter(list), expected);
    let owner = shared.lock("log").owner().wait().unwrap().unwrap();
    assert_eq!((owner.value(), owner.token > 1 << 50), (Ok(Some(4)), true));
}

/// The client does not know the feature level before its first reply.
#[test]
fn the_first_command_of_a_remote_client_has_format_3() {
    let folder = TempDir::new();
    let config = config(&folder, json!({}));
    let _node = start(&config);
    let remote = Remote::connect(&config).unwrap();
    SharedClient::remote(&remote).counter("first").add(1).wait().unwrap();
    let files = describe(&folder.path().join("node0"));
    let has_format = |it| files.contains(&HEXLOWER.encode(format!("shared\":[{it}").as_bytes()));
    assert_eq!([1, 2, 3].map(has_format), [false, false, true]);
}

/// `kontiki serve` runs the same state machine.
#[test]
fn a_new_cluster_saves_its_first_snapshot_in_the_newest_formats() {
    let folder = TempDir::new();
    let config = config(&folder, json!({}));
    let events = config.events();
    let _node = start(&config);
    until("the first snapshot", || {
        events.try_iter().any(|event| matches!(event, Event::Snapshot { .. }))
    });
    let files = fs::read_dir(folder.path().join("node0")).unwrap().map(Result::unwrap);
    let mut snapshots = files.filter(|it| it.file_name().to_string_lossy().starts_with("snapshot"));
    let snapshot = fs::read(snapshots.next().expect("a snapshot").path()).unwrap();
    let contains = |part: &[u8]| snapshot.windows(part.len()).any(|it| it == part);
    // Version 10 of the replicated state after entry 1. The state of `Shared` follows its last byte.
    let has_state_version = contains(&[10, 1, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 1]);
    let has_shared_format = contains(b"\x01[3]");
    assert_eq!([has_state_version, has_shared_format], [true, true], "{}", snapshot.escape_ascii());
}
