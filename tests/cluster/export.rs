//! Exports of the data of stopped and running nodes, and new clusters that continue with them.

use std::path::{Path, PathBuf};

use kontiki::{Config, Error, RaftNode, Request, export};
use serde_json::{Value, json};

use crate::common::test_size::by_size;
use crate::common::{Cluster, ClusterBuilder, address, ask, ms, state, until, while_repeating};
use crate::detector::{CallLog, all_up, wait};

/// Starts a node for the new cluster. It stores its data below `data_dir`.
fn start(cluster: &Cluster, node_index: usize, data_dir: &Path) -> RaftNode {
    let config = cluster.configs[node_index].clone().data_dir(data_dir).expect("a valid path");
    let node = RaftNode::new(config, &cluster.names[node_index]).expect("a valid directory");
    node.start().expect("the node starts");
    node
}

/// Two of three nodes are lost. The third one continues with all data in a new cluster. It ignores
/// an old member that returns with its log, and a node without a log can join.
#[test]
fn a_cluster_can_continue_after_the_loss_of_a_majority() {
    let mut cluster =
        ClusterBuilder::voters(3).durable().keys(json!({ "snapshot_every": 50 })).tally().start();
    let order = || Request::from(json!({"n": "order"})).id("order-17");
    let first = ask(cluster.node(0), order());
    for n in 0..120 {
        ask(cluster.node(n % 3), json!({ "n": n }));
    }
    cluster.commit_everywhere(0, json!({"n": "last"}));
    let before = state(cluster.node(0));
    (0..3).for_each(|node_index| cluster.drop_node(node_index));

    let folder = cluster.folder(0);
    let new_data = folder.with_file_name("rescued");
    let exported = export(&folder, new_data.join(&cluster.names[0])).expect("exported");
    assert!(exported.last_index > 120, "{exported}");
    let survivor = start(&cluster, 0, &new_data);
    assert_eq!(state(&survivor), before);
    assert_eq!(ask(&survivor, order()).index, first.index, "the command was committed again");

    // One of the lost nodes returns with its old log, and the other one as a new node.
    cluster.restart(1);
    let joining = start(&cluster, 2, &new_data);
    let address = cluster.address_of(2);
    ask(&survivor, Request::add_member(&cluster.names[2], address));
    until("the new member", || joining.check_committed_entry().is_voter());
    for n in 0..20 {
        ask([&survivor, &joining][n % 2], json!({"n": format!("new {n}")}));
    }
    std::thread::sleep(ms(500));
    assert_eq!(cluster.status_of(1).leader, None, "the old member has found a leader");
    assert!(cluster.status_of(1).entry.is_some_and(|entry| entry.index <= exported.last_index));
    let after = state(&survivor);
    assert_eq!(after["values"], json!(before["values"].as_u64().expect("a count") + 20));
    assert_eq!(after, state(&joining));
    let members = survivor.check_committed_entry().members;
    assert_eq!(members.len(), 2, "{members:?}");
}

/// The copy calls the state machine for the same liveness changes as the old cluster. Then the old
/// members go down, because they do not belong to the new cluster.
#[test]
fn a_copy_reports_the_liveness_of_the_old_cluster() {
    let builder = ClusterBuilder::voters(3).durable();
    let mut cluster =
        builder.configure(|config| config.state_machine(|_| CallLog::default())).start();
    all_up(&cluster);
    ask(cluster.node(0), json!("before"));
    cluster.drop_node(2);
    wait(&cluster, 0..2, 2, false);
    cluster.commit_everywhere(0, json!("after"));
    let calls = |node: &RaftNode| match ask(node, Request::query(&())).value {
        Value::Array(calls) => calls,
        other => panic!("{other}"),
    };
    let before = calls(cluster.node(0));
    let folder = cluster.folder(0);
    (0..2).for_each(|node_index| cluster.drop_node(node_index));

    let new_data = folder.with_file_name("copy");
    export(&folder, new_data.join(&cluster.names[0])).expect("exported");
    let copy = start(&cluster, 0, &new_data);
    until("node0 to be up", || {
        copy.check_committed_entry().members.first().is_some_and(|node0| node0.is_up())
    });
    let after = calls(&copy);
    assert_eq!(after[..before.len()], before);
    let names_down = |calls: &[Value]| -> Vec<String> {
        let down = calls.iter().filter(|call| call[2] == json!(false));
        down.map(|call| call[1].as_str().expect("a name").to_string()).collect()
    };
    assert_eq!(names_down(&after[before.len()..]), ["node0", "node1"]);
}

/// The files change while they are read: the node appends entries, and deletes old segments and
/// snapshots.
#[test]
fn a_running_node_can_be_exported() {
    let cluster =
        ClusterBuilder::voters(3).durable().keys(json!({ "snapshot_every": 20 })).tally().start();
    let folder = cluster.folder(1);
    let backups = folder.with_file_name("backups");
    let mut committed = cluster.commit_everywhere(0, json!({"n": "first"}));
    let rounds = by_size(4, 10);
    for round in 0..rounds {
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                (0..100).for_each(|n| drop(ask(cluster.node(1), json!({"n": [round, n]}))));
            });
            let data_dir = backups.join(round.to_string());
            let exported = export(&folder, data_dir.join(&cluster.names[1])).expect("exported");
            assert!(exported.last_index >= committed, "{exported}, but {committed} was committed");
            writer.join().expect("no panic");
        });
        committed = cluster.status_of(1).commit_index;
    }
    for round in [0, rounds - 1] {
        let config = Config::local(["node1"]).expect("a free port");
        let config = config.data_dir(backups.join(round.to_string())).expect("a valid path");
        let config = config.state_machine(|_| crate::common::machine::Tally::default());
        let node = RaftNode::new(config, "node1").expect("a valid directory");
        node.start().expect("the node starts");
        let state = state(&node);
        assert!(state["values"].as_u64() >= Some(100 * round), "{state}");
        assert_eq!(state["twice"], json!([]));
    }
}

/// The node replaces its snapshots faster than the log can be read.
#[test]
fn a_busy_node_can_be_exported() {
    let keys = json!({ "snapshot_every": 20 });
    let cluster = ClusterBuilder::voters(1).durable().keys(keys).start();
    let node = cluster.node(0);
    let folder = cluster.folder(0);
    let commit_many = || {
        let pending: Vec<_> =
            (0..200).map(|n| node.client_request(n).expect("the node runs")).collect();
        pending.into_iter().for_each(|pending| drop(pending.wait().expect("a reply")));
    };
    commit_many();
    while_repeating(commit_many, || {
        for round in 0..10 {
            let to = folder.with_file_name("backups").join(round.to_string()).join("node0");
            export(&folder, to).unwrap_or_else(|error| panic!("export {round}: {error}"));
        }
    });
}

#[test]
fn invalid_exports_are_refused() {
    let cluster = ClusterBuilder::voters(1).durable().start();
    ask(cluster.node(0), 1);
    let folder = cluster.folder(0);
    let sibling = |name: &str| folder.with_file_name(name);
    let error = |from: &Path, to: &Path| export(from, to).expect_err("an invalid export");
    assert!(matches!(error(&folder, &folder), Error::Config { .. }));
    assert!(error(&folder, &folder).to_string().contains("already exists"));
    let text = error(&sibling("nothing"), &sibling("new")).to_string();
    assert!(text.contains("nothing"), "{text}");
    std::fs::create_dir(sibling("empty")).expect("a new directory");
    let text = error(&sibling("empty"), &sibling("new")).to_string();
    assert!(text.contains("contains no log"), "{text}");
    assert!(!sibling("new").exists());
}

/// Two exports to the same directory at the same time would mix their files.
#[test]
fn an_export_does_not_touch_the_files_of_another_one() {
    let cluster = ClusterBuilder::voters(1).durable().start();
    ask(cluster.node(0), 1);
    let folder = cluster.folder(0);
    let incomplete = folder.with_file_name(".new.incomplete");
    std::fs::create_dir(&incomplete).expect("a new directory");
    std::fs::write(incomplete.join("node"), "of the other export").expect("a new file");
    let lock = std::fs::File::create(incomplete.join("lock")).expect("a new file");
    lock.lock().expect("nobody else uses it");
    let new = folder.with_file_name("new");
    let error = export(&folder, &new).expect_err("the other export is running");
    assert!(format!("{error:#}").contains("used by another process"), "{error:#}");
    assert!(incomplete.join("node").exists());
    drop(lock);
    export(&folder, &new).expect("the other export was interrupted");
    assert!(!incomplete.exists());
}

/// Found by a review: both clusters had the same id. A member of the first one became a voter of
/// the second one, and kept its different entries.
#[test]
fn each_copy_of_a_backup_creates_another_cluster() {
    let mut cluster = ClusterBuilder::voters(2).durable().tally().start();
    cluster.commit_everywhere(0, json!("in the backup"));
    let folder = cluster.folder(0);
    let [backup, first, second] = ["backup", "first", "second"].map(|it| folder.with_file_name(it));
    export(&folder, backup.join("node0")).expect("exported");
    (0..2).for_each(|node_index| cluster.drop_node(node_index));
    for copy in [first.join("node0"), second.join("node0")] {
        std::fs::create_dir_all(&copy).expect("a new directory");
        for file in std::fs::read_dir(backup.join("node0")).expect("a directory").flatten() {
            std::fs::copy(file.path(), copy.join(file.file_name())).expect("a new file");
        }
    }
    let nodes = [0, 1].map(|node_index| start(&cluster, node_index, &first));
    ask(&nodes[0], cluster.add_request(1));
    ask(&nodes[1], json!("a mistake"));
    drop(nodes);

    let (node0, _old_member) = (start(&cluster, 0, &second), start(&cluster, 1, &first));
    // The node refuses queries, because it sees the other cluster.
    until("the state of the backup", || ask(&node0, Request::local(&())).value["values"] == 1);
    let added = node0.client_request(cluster.add_request(1)).expect("the node runs").wait();
    let error = added.expect_err("node1 has the log of the first cluster");
    assert!(error.to_string().contains("another cluster"), "{error}");
}

/// The second stage is visible only after a crash.
#[test]
fn inspect_describes_the_stages_of_an_export() {
    let (_cluster, backup) = single_node_backup();
    let interrupted = interrupt_restore(&backup).1;
    for (dir, stage) in [(backup, "this is an export"), (interrupted, "would complete the repl")] {
        let (can_start, text) = inspected(&dir);
        assert!(can_start && text.contains(stage), "{text}");
    }
}

/// The directory of a stopped node is replaced by a backup.
#[test]
fn the_status_after_a_restore_in_place_belongs_to_the_new_cluster() {
    let cluster = ClusterBuilder::voters(1).durable().tally().start();
    let (node, folder) = (cluster.node(0), cluster.folder(0));
    ask(node, json!("in the backup"));
    let backup = folder.with_file_name("backup").join("node0");
    export(&folder, &backup).expect("exported");
    (0..100).for_each(|n| drop(ask(node, json!(format!("lost {n}")))));
    node.stop();
    std::fs::remove_dir_all(&folder).unwrap();
    std::fs::rename(&backup, &folder).unwrap();
    node.start().expect("the node starts");
    let reply = ask(node, json!("new"));
    let status = node.check_committed_entry();
    assert!(
        status.commit_index <= status.last_index
            && status.entry.as_ref().map(|entry| entry.index) == Some(reply.index),
        "{status}; commit_index {}, last_index {}, reply at {}",
        status.commit_index,
        status.last_index,
        reply.index
    );
}

/// Found by a review: the node refused its directory, because its part of the log named only
/// members of the old cluster.
#[test]
fn a_new_member_can_restart_while_it_receives_the_log() {
    let mut cluster = ClusterBuilder::voters(2).durable().tally().start();
    let pad = "x".repeat(100_000);
    cluster.commit_all(0, 4, (0..200).map(|n| json!({"n": n, "pad": pad})));
    let data = cluster.folder(0).with_file_name("new");
    export(cluster.folder(0), data.join("a")).expect("exported");
    (0..2).for_each(|node_index| cluster.drop_node(node_index));
    let addresses = [("a", address()), ("b", address())];
    let config = Config::new(addresses).and_then(|it| it.data_dir(&data)).expect("a valid config");
    let config = config.state_machine(|_| crate::common::machine::Tally::default());
    let [a, b] = ["a", "b"].map(|name| crate::common::single::start_node(&config, name));
    state(&a);
    let _added = a.client_request(Request::add_member("b", addresses[1].1));
    until("a part of the log", || b.check_committed_entry().last_index > 20);
    b.stop();
    b.start().expect("b continues");
    until("b as a voter", || b.check_committed_entry().is_voter());
}

/// The latest membership does not name this node, like that of a new member which is catching up.
#[test]
fn the_directory_of_a_removed_member_of_another_cluster_is_rejected() {
    let mut cluster = ClusterBuilder::voters(3).durable().start();
    let leader = cluster.wait_leader();
    let name = cluster.names[leader].clone();
    cluster.commit_everywhere(leader, json!(1));
    ask(cluster.node(leader), Request::remove_member(&name));
    let data = cluster.folder(0).parent().unwrap().to_path_buf();
    (0..3).for_each(|node_index| cluster.drop_node(node_index));
    let config = Config::new([name.as_str(), "x", "y"].map(|name| (name, address()))).unwrap();
    RaftNode::new(config.data_dir(data).unwrap(), &name).expect_err("another cluster");
}

#[test]
fn a_name_that_no_config_with_a_data_dir_allows_is_refused() {
    let cluster = ClusterBuilder::voters(1).durable().start();
    ask(cluster.node(0), 1);
    let backups = cluster.folder(0).with_file_name("backups");
    for name in [".hidden", "a\\b"].into_iter().take(if cfg!(unix) { 2 } else { 1 }) {
        let config = Config::new([(name, address())]).and_then(|it| it.data_dir(&backups));
        assert!(config.is_err(), "a config allows {name}");
        let result = export(cluster.folder(0), backups.join(name));
        assert!(matches!(result, Err(Error::Config { .. })), "{name}: {result:?}");
    }
}

/// Starts a single node, commits a value, and returns the cluster with the path of its export.
fn single_node_backup() -> (Cluster, PathBuf) {
    let cluster = ClusterBuilder::voters(1).durable().start();
    ask(cluster.node(0), 1);
    let backup = cluster.folder(0).with_file_name("backup").join("node0");
    export(cluster.folder(0), &backup).expect("exported");
    (cluster, backup)
}

/// Copies the files whose names `is_copied` accepts. Returns a config for the copy.
fn copy_backup(backup: &Path, data_dir: &Path, is_copied: impl Fn(&str) -> bool) -> Config {
    let copy = data_dir.join("node0");
    std::fs::create_dir_all(&copy).expect("a new directory");
    for file in std::fs::read_dir(backup).expect("a directory").flatten() {
        if is_copied(&file.file_name().to_string_lossy()) {
            std::fs::copy(file.path(), copy.join(file.file_name())).expect("a new file");
        }
    }
    Config::new([("node0", address())]).and_then(|it| it.data_dir(data_dir)).expect("valid")
}

/// Returns the result and the text of `inspect`.
fn inspected(dir: &Path) -> (bool, String) {
    let mut text = Vec::new();
    let can_start = kontiki::inspect(dir, &mut text).expect("the files can be read");
    (can_start, String::from_utf8(text).expect("text"))
}

/// Otherwise, an incomplete copy could keep the cluster id of the backup, or lack entries.
#[test]
fn a_copy_that_lacks_any_file_does_not_start() {
    let (cluster, backup) = single_node_backup();
    for file in std::fs::read_dir(&backup).expect("a directory").flatten() {
        let missing = file.file_name().to_string_lossy().into_owned();
        if missing == "lock" {
            continue;
        }
        let data_dir = cluster.folder(0).with_file_name(format!("without-{missing}"));
        let config = copy_backup(&backup, &data_dir, |name| name != missing);
        RaftNode::new(config, "node0").expect_err(&missing);
    }
}

/// Returns the name that the file `node` of a complete copy of this export has for a moment.
fn restored_name(backup: &Path) -> String {
    let text = inspected(backup).1;
    let node_id = text.split_once(", log ").and_then(|(_, rest)| rest.split(',').next());
    format!("restored-{}", node_id.expect("a node id"))
}

/// Creates the files of a first start that was killed after it had replaced the only segment.
/// Returns the config and the directory of the node.
fn interrupt_restore(backup: &Path) -> (Config, PathBuf) {
    let [renewed, data_dir] = ["renewed", "interrupted"].map(|it| backup.with_file_name(it));
    drop(RaftNode::new(copy_backup(backup, &renewed, |_| true), "node0").expect("an export"));
    let config = copy_backup(backup, &data_dir, |_| true);
    let (renewed, dir) = (renewed.join("node0"), data_dir.join("node0"));
    std::fs::copy(renewed.join("log-1"), dir.join("log-1")).expect("a segment");
    std::fs::copy(renewed.join("node"), dir.join(restored_name(backup))).expect("a new file");
    (config, dir)
}

/// The directory contains all data, and it may be the only copy.
#[test]
fn the_export_of_an_interrupted_restore_does_not_advise_to_give_it_up() {
    let (_cluster, backup) = single_node_backup();
    let (config, dir) = interrupt_restore(&backup);
    let result = export(&dir, backup.with_file_name("again"));
    RaftNode::new(config, "node0").expect("the start completes the restore");
    let error = result.expect_err("files of two logs").to_string();
    assert!(error.contains("start the node to complete it"), "{error}");
}

#[test]
fn inspect_reports_an_interrupted_restore_that_cannot_be_completed() {
    let (_cluster, backup) = single_node_backup();
    let (config, dir) = interrupt_restore(&backup);
    std::fs::remove_file(dir.join(restored_name(&backup))).expect("the file exists");
    let (can_start, text) = inspected(&dir);
    let error = RaftNode::new(config, "node0").expect_err("a file is missing");
    assert!(!can_start, "{error}, but inspect reports: {:?}", text.lines().last());
}

/// Found by a review: a backup had a higher term than its node, and so looked newer.
#[test]
fn the_export_of_a_backup_reports_the_last_entry_of_the_old_cluster() {
    let (cluster, backup) = single_node_backup();
    cluster.node(0).stop();
    let of_node = export(cluster.folder(0), backup.with_file_name("node")).expect("exported");
    assert_eq!(export(&backup, backup.with_file_name("again")).expect("exported"), of_node);
}

/// The first node of the new cluster had the address of `node1` until it had recorded its own one.
#[test]
fn a_member_can_be_added_at_the_address_of_the_exported_node() {
    let mut cluster = ClusterBuilder::voters(2).durable().start();
    cluster.commit_everywhere(0, json!(1));
    let new_data = cluster.folder(1).with_file_name("new");
    export(cluster.folder(1), new_data.join("node0")).expect("exported");
    (0..2).for_each(|node_index| cluster.drop_node(node_index));
    let [_node1, node0] = [1, 0].map(|node_index| start(&cluster, node_index, &new_data));
    ask(&node0, cluster.add_request(1));
}

/// A program would send new commands, which a member with the old program would skip.
#[test]
fn the_program_version_after_a_restore_in_place_is_that_of_the_backup() {
    let (_old_cluster, backup) = single_node_backup();
    let configure = |config: Config| config.program_version(2);
    let cluster = ClusterBuilder::voters(1).durable().configure(configure).start();
    until("version 2", || cluster.status_of(0).program_version == 2);
    cluster.node(0).stop();
    std::fs::remove_dir_all(cluster.folder(0)).unwrap();
    std::fs::rename(&backup, cluster.folder(0)).unwrap();
    cluster.node(0).start().expect("the node starts");
    assert_eq!(cluster.status_of(0).program_version, 0);
}

#[test]
fn the_program_version_is_kept_if_a_node_restarts_with_its_own_log() {
    let configure = |config: Config| config.program_version(2);
    let cluster = ClusterBuilder::voters(2).durable().configure(configure).start();
    until("version 2", || cluster.status_of(0).program_version == 2);
    (0..2).for_each(|node_index| cluster.node(node_index).stop());
    // Without a majority, no commit can set the version again.
    cluster.node(0).start().expect("the node starts");
    assert_eq!(cluster.status_of(0).program_version, 2);
}

/// Logs and exports contain all data of the program, so other users must not read them.
#[cfg(unix)]
#[test]
fn new_directories_and_files_are_private_and_existing_ones_keep_their_modes() {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;

    let mode = |path: &Path| format!("{:o}", path.metadata().unwrap().permissions().mode() & 0o777);
    let files = |dir: &Path| Vec::from_iter(dir.read_dir().unwrap().map(|at| at.unwrap().path()));
    let set_mode = |path: &Path, mode| fs::set_permissions(path, Permissions::from_mode(mode));
    let root = crate::common::temp_dir::TempDir::new();
    set_mode(root.path(), 0o755).unwrap();
    let [log, copy] = ["data/a", "backups/monday/a"].map(|path| root.path().join(path));
    let run = |snapshot_every: u64| {
        let keys = json!({"data_dir": log.parent(), "snapshot_every": snapshot_every});
        let node = RaftNode::new(Config::local(["a"]).unwrap().with(keys).unwrap(), "a").unwrap();
        node.start().unwrap();
        until("a snapshot", || {
            ask(&node, "a value");
            let is_snapshot = |file: &PathBuf| file.to_string_lossy().contains("/snapshot-");
            files(&log).iter().any(|file| is_snapshot(file) && file.extension().is_none())
        });
    };
    run(5);
    export(&log, &copy).unwrap();
    for dir in [&log, &copy] {
        for new_dir in dir.ancestors().take_while(|dir| *dir != root.path()) {
            assert_eq!(mode(new_dir), "700", "{new_dir:?}");
        }
        files(dir).iter().for_each(|file| assert_eq!(mode(file), "600", "{file:?}"));
    }
    assert_eq!(mode(root.path()), "755");

    let existing = [(log.clone(), 0o750), (log.join("lock"), 0o644), (log.join("log-1"), 0o640)];
    existing.iter().for_each(|(path, mode)| set_mode(path, *mode).unwrap());
    run(10_000);
    assert_eq!(existing.map(|(path, _)| mode(&path)), ["750", "644", "640"]);
}
