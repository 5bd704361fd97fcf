//! The command `serve`, the steps that `init` prints, and the chapter on production.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;

use kontiki::shared::{Shared, SharedClient};
use kontiki::{Config, Entry, Fatal, RaftNode, Replicated};
use pulldown_cmark::{Event, Parser, Tag, TagEnd};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::common::processes::{NAMES, Node};
use crate::common::program::example;
use crate::common::skipped::skipped;
use crate::common::temp_dir::TempDir;
use crate::common::{TIMEOUT, address, ms, until, until_some};
use crate::{assert_contains, finish, kontiki, remove_variables, run_in};

/// A folder with the files of `kontiki init`.
struct Site(TempDir);

impl Site {
    fn new(names: &[&str], keys: Value) -> Site {
        let site = Site(TempDir::new());
        let nodes = Vec::from_iter(names.iter().map(|name| format!("{name}={}", address())));
        site.run(&format!("init {}", nodes.join(" ")), 0);
        let file = site.0.path().join("cluster.json");
        let mut config: Value = serde_json::from_slice(&fs::read(&file).unwrap()).expect("JSON");
        config.as_object_mut().unwrap().extend(keys.as_object().unwrap().clone());
        fs::write(file, config.to_string()).expect("a writable file");
        site
    }

    #[track_caller]
    fn run(&self, arguments: &str, code: i32) -> String {
        run_in(self.0.path(), arguments.split_whitespace(), code)
    }

    fn serve(&self, arguments: &str) -> Node {
        let mut command = kontiki();
        command.current_dir(self.0.path()).arg("serve").args(arguments.split_whitespace());
        Node::spawn("serve", &mut command)
    }

    fn config(&self) -> Config {
        Config::load(self.0.path().join("cluster.json")).expect("a valid config")
    }

    /// Waits until the table of `status` contains this text, whatever its line breaks are.
    #[track_caller]
    fn wait_status(&self, text: &str) -> String {
        until_some(&format!("{text:?} in the status"), || {
            let output = kontiki().current_dir(self.0.path()).arg("status").output().unwrap();
            let table = String::from_utf8(output.stdout).expect("UTF-8");
            assert!(table.lines().all(|line| line.len() <= 80), "{table}");
            table.replace("\n  ", " ").contains(text).then_some(table)
        })
    }
}

#[track_caller]
fn stop(mut node: Node, signal: &str) -> String {
    node.signal(signal);
    assert_eq!(node.close_and_wait(), Some(0), "{}", node.last_output());
    node.lines().join("\n")
}

/// Returns the whole response.
fn request(server: SocketAddr, method_and_path: &str) -> String {
    let mut stream = until_some("the server", || TcpStream::connect(server).ok());
    stream.set_read_timeout(Some(TIMEOUT)).expect("a socket");
    write!(stream, "{method_and_path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("a response");
    response
}

fn code_of(server: SocketAddr, method_and_path: &str) -> u16 {
    request(server, method_and_path)[9..12].parse().expect("a status code")
}

#[test]
fn without_a_name_all_local_nodes_run_and_keep_their_data() {
    for names in [&["only"][..], &NAMES] {
        let site = Site::new(names, json!({}));
        let node = site.serve("");
        site.run("put m k 1", 0);
        site.run("wait ready", 0);
        assert_contains(&site.run("serve", 1), "in use");
        assert_contains(&stop(node, "INT"), &format!("INFO  {}: serving at", names[0]));
        let _node = site.serve("");
        assert_contains(&site.run("get m k", 0), r#""value":1"#);
    }
}

#[test]
fn a_leader_hands_over_before_it_exits() {
    // No election would end within the limit of the last command.
    let keys = json!({"heartbeat_ms": 500, "election_timeout_ms": [9_000, 10_000]});
    let site = Site::new(&NAMES, keys);
    let [leader, _second, _third] = NAMES.map(|name| site.serve(name));
    site.run("wait rejoined", 0);
    site.run("transfer node0", 0);
    stop(leader, "TERM");
    site.run("wait leader --timeout 6", 0);
}

#[test]
fn an_operator_repairs_one_node_or_all_others() {
    let site = Site::new(&NAMES, json!({}));
    let _nodes = NAMES.map(|name| site.serve(name));
    site.run("wait rejoined", 0);
    site.run("put m k 1", 0);
    assert_eq!(site.run("repair node1", 0), "node1 is repaired\n");
    site.wait_status("node1 has repaired its state.");
    let output = site.run("repair --from node1", 0);
    assert!(
        output.contains("node0 is repaired") && output.contains("node2 is repaired"),
        "{output}"
    );
    assert_contains(&site.run("get m k", 0), r#""value":1"#);
    assert_contains(&site.run("repair node7", 1), "node7 is no member");
    assert_contains(&site.run("repair", 2), "NAME");
}

#[test]
fn mistakes_are_refused_with_their_cause() {
    assert_contains(&run_in(TempDir::new().path(), ["serve"], 1), "kontiki init");
    let site = Site::new(&["a"], json!({"nodes": {"a": "a.invalid:1", "b": "b.invalid:1"}}));
    assert_contains(&site.run("serve", 2), "one of a, b");
    let site = Site::new(&["a"], json!({}));
    let taken = TcpListener::bind(address()).expect("a free port");
    let taken = taken.local_addr().expect("an address");
    for (arguments, code, cause) in [
        ("b", 1, "\"b\""),
        ("--http 8018", 2, "127.0.0.1:8018"),
        ("--http 127.0.0.1:0", 2, "must not be 0"),
        (&format!("--http {taken}"), 1, "cannot serve HTTP"),
        ("--tag a", 2, "NAME=VALUE"),
        ("--join 127.0.0.1:1", 2, "NAME"),
        ("a --join 127.0.0.1:1", 1, "another name"),
        ("--nodes 127.0.0.1:1", 2, "needs a config file"),
    ] {
        assert_contains(&site.run(&format!("serve {arguments}"), code), cause);
    }
}

#[test]
fn it_is_the_third_vote_of_two_programs_and_a_worker_with_tags() {
    let site = Site::new(&NAMES, json!({"accept_joins": true}));
    let config = site.config().state_machine(|_| Shared::default());
    let programs = ["node0", "node1"].map(|name| RaftNode::new(&config, name).expect("a node"));
    programs.iter().for_each(|node| node.start().expect("the node starts"));
    let (third, probes) = (site.serve("node2"), address());
    let _worker = site.serve(&format!("w --join {} --tag a=b=c --http {probes}", address()));
    site.wait_status("w has the tags a=b=c");
    until("the worker", || code_of(probes, "GET /rejoined") == 200);
    site.run("wait rejoined", 0);
    programs[0].stop();
    assert_eq!(SharedClient::new(&programs[1]).counter("c").add(2).wait(), Ok(2));
    assert_contains(&site.run("list", 0), "counter  c     2");
    assert!(!stop(third, "TERM").contains("another kind of state machine"));
}

#[derive(Default, Serialize, Deserialize)]
struct Own;

impl Replicated for Own {
    type Command = u8;
    type Reply = ();

    fn apply(&mut self, _: u8, _: &Entry) -> Result<(), Fatal> {
        Ok(())
    }
}

#[test]
fn a_failed_node_exits_with_its_reason() {
    let site = Site::new(&["a"], json!({"accept_joins": true}));
    let program = RaftNode::new(site.config().state_machine(|_| Shared::with(Own)), "a").unwrap();
    program.start().expect("the node starts");
    let mut worker = site.serve(&format!("w --join {}", address()));
    // It has only the shared structures, so it cannot restore the state of the program.
    assert_eq!(worker.close_and_wait(), Some(1));
    let last_line = worker.lines().pop().expect("a line");
    assert!(
        last_line.starts_with("kontiki: w has failed") && last_line.contains("cannot restore"),
        "{last_line}"
    );
}

#[test]
fn probes_follow_the_health_and_slow_clients_block_none() {
    let (site, server) = (Site::new(&["a", "b"], json!({"cluster": "shop"})), address());
    let first = site.serve(&format!("a --http {server}"));
    let codes =
        || ["/livez", "/readyz", "/rejoined"].map(|it| code_of(server, &format!("GET {it}")));
    assert_eq!(codes(), [200, 503, 503]);
    until("the reason", || request(server, "GET /readyz").ends_with("waiting for b\n"));
    let second = site.serve("b");
    until("a ready node", || codes() == [200; 3]);
    let labels = "{cluster=\"shop\",node=\"a\"}";
    assert_contains(&request(server, "GET /metrics?a=b"), &format!("\nkontiki_up{labels} 1\n"));
    assert!(request(server, "HEAD /metrics").ends_with("\r\n\r\n"));
    assert_eq!(["POST /livez", "PUT /", "GET /"].map(|it| code_of(server, it)), [405, 405, 404]);

    assert_eq!(code_of(server, "GET livez") / 100, 4);
    site.run("push a\"b 1", 0);
    let jobs = "\nkontiki_queue_jobs{queue=\"a\\\"b\",state=\"waiting\"} 1\n";
    until("the job", || request(server, "GET /metrics").contains(jobs));
    assert_contains(
        &request(server, "GET /metrics"),
        &format!("\nkontiki_shared_bytes{labels} 1412\n"),
    );
    first.signal("HUP");
    let mut idle = TcpStream::connect(server).expect("the server");
    idle.set_read_timeout(Some(ms(2_500))).expect("a socket");
    assert!(idle.read(&mut [0]).is_err(), "an idle connection gets no answer");
    assert!(first.lines().iter().any(|line| line.contains("SIGHUP has no effect")));

    // These clients never finish their requests, but send often enough to stay connected.
    let slow = Vec::from_iter((0..400).map(|_| TcpStream::connect(server).expect("the server")));
    let drip = || {
        slow.iter().for_each(|mut stream| drop(stream.write_all(b"G")));
        std::thread::sleep(ms(100));
    };
    crate::common::while_repeating(drip, || {
        drop(second);
        until("the outage", || codes() == [200, 503, 503]);
        stop(first, "TERM");
    });
}

#[test]
fn status_fits_80_columns_and_names_what_new_nodes_wait_for() {
    let names = ["the-first-long-name", "the-second-long-name", "the-third-long-name"];
    let site = Site::new(&names, json!({}));
    let mut nodes = Vec::from_iter(names[..2].iter().map(|name| site.serve(name)));
    let table = site.wait_status(&format!("{}: starting: waiting for {}", names[1], names[2]));
    for name in names {
        assert_contains(&table, &site.config().address(name).expect("an address").to_string());
    }
    let waited = site.run(&format!("wait ready {} --timeout 2", names[0]), 4);
    assert_contains(&waited, &format!("{} is not ready (starting", names[0]));

    nodes.push(site.serve(names[2]));
    site.run("put m k 1", 0);
    site.run("backup saved", 0);
    nodes.clear();
    fs::remove_dir_all(site.0.path().join("data")).expect("a directory");
    site.run(&format!("restore saved {}", names[0]), 0);
    let _nodes = names.map(|name| site.serve(name));
    for name in &names[1..] {
        site.wait_status(&format!("{name}: starting: waiting for `kontiki add`"));
        assert_eq!(site.run(&format!("add {name}"), 0), format!("{name} is a voter\n"));
    }
    site.run("wait ready", 0);
}

/// Returns a command that finds this build of the program under its name.
fn with_program(program: &str, folder: &Path) -> Command {
    let own = Path::new(env!("CARGO_BIN_EXE_kontiki")).parent().expect("a folder").display();
    let mut command = Command::new(program);
    command.env("PATH", format!("{own}:/usr/sbin:/usr/bin:/sbin:/bin")).current_dir(folder);
    remove_variables(&mut command);
    command
}

#[test]
fn the_steps_that_init_prints_work_on_three_hosts() {
    let setup = "ip link set lo up && for n in 1 2 3; do ip address add 10.0.0.$n/32 dev lo; done";
    if crate::common::program::has_passed_in_namespace(setup) {
        return;
    }
    let here = TempDir::new();
    let nodes = ["-a=10.0.0.1:5565", "b $(x)=10.0.0.2:5565", "c'=10.0.0.3:5565"];
    let printed =
        run_in(here.path(), ["-c", "my: file.json", "init", "--"].iter().chain(&nodes), 0);
    let steps = Vec::from_iter(printed.lines().filter_map(|line| line.strip_prefix("    ")));
    let [copy, starts @ .., bootstrap, check] = &steps[..] else { panic!("{printed}") };
    assert_eq!(starts.len(), 3, "{printed}");
    let hosts = Vec::from_iter(starts.iter().map(|start| {
        let host = TempDir::new();
        let copy = copy.replace("scp", "cp").replace("HOST:", "\"$0\"");
        finish(with_program("sh", here.path()).args(["-c", &copy]).arg(host.path()), 0);
        let start = format!("exec {start}");
        (Node::spawn("serve", with_program("sh", host.path()).args(["-c", &start])), host)
    }));
    finish(with_program("sh", here.path()).args(["-c", bootstrap]), 0);
    assert_contains(&finish(with_program("sh", here.path()).args(["-c", check]), 0), "survives 1");
    drop(hosts);
}

fn code_blocks(page: &str) -> Vec<String> {
    let (mut blocks, mut text) = (Vec::new(), String::new());
    for event in Parser::new(page) {
        match event {
            Event::Start(Tag::CodeBlock(_)) => text.clear(),
            Event::Text(part) => text.push_str(&part),
            Event::End(TagEnd::CodeBlock) => blocks.push(text.clone()),
            _ => {}
        }
    }
    blocks
}

const CHAPTER: &str = include_str!("../../docs/production.md");

/// Runs a script with its own network, mounts and processes. It finds the code blocks of the chapter,
/// the files of `docs/deploy` and the example `words` in the folder `$FILES`.
fn run_isolated(script: &str, needs: &str) {
    let folder = TempDir::new();
    let isolated = |script: &str| {
        let mut command = with_program("unshare", folder.path());
        command.args(["--net", "--pid", "--mount-proc", "--kill-child", "bash", "-c", script]);
        command
    };
    if !isolated(needs).output().is_ok_and(|it| it.status.success()) {
        return skipped(&format!("the chapter requires root, unshare and: {needs}"));
    }
    let write = |name: &str, text: &str| fs::write(folder.path().join(name), text).expect("a file");
    for (number, block) in code_blocks(CHAPTER).iter().enumerate() {
        write(&number.to_string(), block);
    }
    write("kontiki.service", include_str!("../../docs/deploy/kontiki.service"));
    write("kubernetes.yaml", include_str!("../../docs/deploy/kubernetes.yaml"));
    std::os::unix::fs::symlink(example("words"), folder.path().join("words")).expect("a link");
    let script = [include_str!("isolated.sh"), script].concat();
    finish(isolated(&script).env("FILES", folder.path()), 0);
}

#[test]
#[ignore = "host test: load"]
fn the_commands_of_the_chapter_work() {
    let blocks = code_blocks(CHAPTER);
    assert_eq!(blocks.len(), 13, "chapter.sh or pods.sh must run each block");
    assert_contains(include_str!("../../examples/words/main.rs"), &blocks[0]);
    run_isolated(include_str!("chapter.sh"), "type ip setpriv systemd-analyze useradd");
}

#[test]
fn the_probes_of_the_manifests_work_with_only_ipv6_or_only_ipv4() {
    let needs = "ip link add x type bridge && ip link add type veth && ip address add ::2 dev x";
    run_isolated(include_str!("pods.sh"), needs);
}

#[test]
fn an_interrupted_backup_leaves_nothing_behind() {
    let site = Site::new(&["a"], json!({"request_timeout_ms": 60_000}));
    let config = site.config();
    let node = std::net::UdpSocket::bind(config.address("a").unwrap().to_string()).unwrap();
    let mut backup = kontiki().current_dir(site.0.path()).args(["backup", "copy"]).spawn().unwrap();
    node.recv(&mut [0; 2_000]).expect("the first request");
    let hidden = || {
        let names = fs::read_dir(site.0.path()).unwrap().map(|it| it.unwrap().file_name());
        names.filter(|name| name.to_string_lossy().contains("copy")).count()
    };
    until("the start of the download", || {
        std::thread::sleep(ms(300));
        hidden() == 0
    });
    finish(Command::new("kill").arg(backup.id().to_string()), 0);
    assert_eq!((backup.wait().unwrap().code(), hidden()), (None, 0));
}

#[test]
fn a_directory_of_another_user_is_named_with_its_owner() {
    use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
    use std::os::unix::process::CommandExt;

    let site = Site::new(&["a"], json!({}));
    let path = |name: &str| site.0.path().join(name);
    if path("").metadata().unwrap().uid() != 0 {
        return skipped("only root can run a node as another user");
    }
    fs::copy(env!("CARGO_BIN_EXE_kontiki"), path("kontiki")).unwrap();
    for name in ["", "cluster.json"] {
        fs::set_permissions(path(name), fs::Permissions::from_mode(0o755)).unwrap();
    }
    std::os::unix::fs::chown(path("cluster.key"), Some(65_534), None).unwrap();
    fs::DirBuilder::new().mode(0o700).recursive(true).create(path("data/a")).unwrap();
    // A child of another thread can still have the copy open for writing.
    let output = until_some("the start", || {
        let mut serve = Command::new(path("kontiki"));
        remove_variables(serve.current_dir(path("")).arg("serve").uid(65_534));
        serve.output().ok()
    });
    let error = String::from_utf8(output.stderr).unwrap();
    assert_contains(&error, "data belongs to the user 0, and this process runs as 65534");
    assert_contains(&error, "chown -R 65534");
}
