//! Tests `examples/kv`. Most tests send commands to a cluster. They check the answers, pipelines,
//! transactions, the limit on clients and the errors without a majority, run a benchmark through a
//! follower, kill nodes with SIGKILL, and fill the disk. The others test the arguments, the parser
//! and the stores.
//!
//! Tests with a cluster require `redis-cli` and `redis-benchmark` (Debian: redis-tools), and are
//! skipped without them. All tests run only on Linux, where each test process gets its own
//! addresses.
#![cfg(target_os = "linux")]

#[path = "answers.rs"]
mod answers;
#[path = "../commands.rs"]
#[allow(dead_code)] // each test file uses only a part of these modules
mod commands;
#[path = "memory.rs"]
mod memory;
#[path = "../../../tests/common/processes.rs"]
#[allow(dead_code)]
mod processes;
#[path = "../../../tests/common/program.rs"]
#[allow(dead_code)]
mod program;
#[path = "../resp.rs"]
#[allow(dead_code)]
mod resp;
#[path = "../../../tests/common/set_on_drop.rs"]
mod set_on_drop;
#[path = "../../../tests/common/skipped.rs"]
mod skipped;
#[path = "../store.rs"]
#[allow(dead_code)]
mod store;
#[path = "../../../tests/common/temp_dir.rs"]
#[allow(dead_code)]
mod temp_dir;

use std::fs;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use kontiki::{Codec, Entry, Replicated, Restorable};
use redis_protocol::resp2::types::OwnedFrame as Frame;
use serde_json::{Value, json};

use crate::answers::ANSWERS;
use crate::processes::{Cluster, NAMES, Node, wait_until};
use crate::resp::Pipeline;
use crate::set_on_drop::SetOnDrop;
use crate::store::{Commands, Disk, Memory, Storage, Store, open_database};
use crate::temp_dir::TempDir;

#[test]
fn nodes_answer_commands_like_redis() {
    // On a slow machine, there would be further elections with shorter timeouts.
    let keys = json!({"failure_timeout_ms": 5000, "election_timeout_ms": [5000, 10_000]});
    let Some(cluster) = cluster(keys) else { return };
    let nodes = NAMES.map(|name| start(&cluster, name, &[]));
    for (number, (typed, shown)) in ANSWERS.iter().enumerate() {
        let answer = cli(&cluster, number % 3, typed);
        assert_eq!(
            one_line(&answer),
            one_line(shown),
            "{typed}; {}",
            nodes[number % 3].last_output()
        );
    }
    let known = ask_info(&cluster, 2);
    let expect_line = |expected: String| {
        assert!(known.lines().any(|line| line == expected), "{expected}: {known}")
    };
    expect_line("node:node2".to_string());
    expect_line("term:1".to_string());
    expect_line("members:3".to_string());
    let at = |number| format!("address={}:{},voter=1,up=1", cluster.address, cluster.port(number));
    expect_line(format!("member1:name=node1,{}", at(1)));
    assert!(known.contains("\nleader:node"), "{known}");
    assert!(cli(&cluster, 0, "command").contains("\"incrby\""));
}

/// Compares `ANSWERS` with Redis itself. Debian installs the same program as redis-check-rdb, even
/// without the package of the server.
#[test]
fn expected_answers_match_redis() {
    let server = Path::new("/usr/bin/redis-check-rdb");
    let Some(cluster) = cluster(json!({})) else { return };
    if !server.exists() {
        skipped::skipped(&format!("{} is not installed", server.display()));
        return;
    }
    let (address, port) = (cluster.address.to_string(), cluster.port(0).to_string());
    let mut command = Command::new(server);
    command.arg0("redis-server").args(["--bind", &address, "--port", &port, "--save", ""]);
    let redis = Node::spawn("redis", &mut command);
    redis.wait_for(0, "the start of the server", |line| {
        line.contains("Ready to accept connections")
    });
    for (typed, shown) in ANSWERS {
        let answer = cli(&cluster, 0, typed);
        // Redis returns keys in any order, `examples/kv` sorts them.
        let sorted = |text: &str| {
            let mut words: Vec<String> = one_line(text).split(' ').map(str::to_string).collect();
            words.sort();
            words
        };
        match typed.starts_with("keys") {
            true => assert_eq!(sorted(&answer), sorted(shown), "{typed}"),
            false => assert_eq!(answer, *shown, "{typed}"),
        }
    }
}

#[test]
fn pipelined_commands_are_answered_in_order_and_see_earlier_writes() {
    let Some(cluster) = cluster(json!({"max_value_bytes": 1_000_000})) else { return };
    let _nodes = NAMES.map(|name| start(&cluster, name, &[]));
    let mut client =
        Client::connect(&cluster, follower(&cluster)).expect("the node accepts connections");
    let others = ["PING", "no", "GET", "ECHO me", "EXISTS n nothing"];
    let (mut commands, mut expected) = (String::new(), Vec::new());
    // More requests than the node handles at once, to check the order across batches.
    for number in 1..=2000 {
        commands += &format!("INCR n\r\n{}\r\nGET n\r\n", others[number % 5]);
        let answers = match number % 5 {
            0 => ["+PONG"].to_vec(),
            1 => ["-ERR unknown command 'no', with args beginning with: "].to_vec(),
            2 => ["-ERR wrong number of arguments for 'get' command"].to_vec(),
            3 => ["$2", "me"].to_vec(),
            _ => [":1"].to_vec(),
        };
        expected.push(format!(":{number}"));
        expected.extend(answers.into_iter().map(str::to_string));
        let text = number.to_string();
        expected.extend([format!("${}", text.len()), text]);
    }
    client.send(&commands);
    for (number, wanted) in expected.iter().enumerate() {
        assert_eq!(client.line().as_ref(), Some(wanted), "line {number}");
    }
    // RESP3, for clients that request it.
    client.send("HELLO 3\r\nGET nothing\r\nMGET n nothing\r\nCONFIG GET save\r\nHELLO 4\r\n");
    client.send("HELLO 2\r\nGET nothing\r\n");
    let hello = ["$6", "server", "$7", "kontiki", "$5", "proto"];
    let resp3 = ["%2"].iter().chain(&hello).chain(&[":3", "_", "*2", "$4", "2000", "_"]);
    let resp3 =
        resp3.chain(&["%1", "$4", "save", "$0", "", "-NOPROTO unsupported protocol version"]);
    for wanted in resp3.chain(&["*4"]).chain(&hello).chain(&[":2", "$-1"]) {
        assert_eq!(client.line().as_deref(), Some(*wanted));
    }
    // A protocol error closes only the connection that caused it.
    for (wrong, expected) in [
        ("*1\r\n*1\r\n".repeat(100_000), "-ERR Protocol error: expected '$', got '*'"),
        ("*1000000000\r\n".to_string(), "-ERR Protocol error: invalid multibulk length"),
        ("*1\r\n$-5\r\n".to_string(), "-ERR Protocol error: invalid bulk length"),
        (format!("*1\r\n$2000000\r\n{}", "a".repeat(1_500_000)), "-ERR Protocol error: inv"),
        ("a".repeat(1_500_000), "-ERR Protocol error: too big inline request"),
    ] {
        let mut hostile = Client::connect(&cluster, 0).expect("the node accepts connections");
        hostile.send(&wrong); // the node may close the connection before it has read everything
        let answer = hostile.line();
        assert!(answer.is_none_or(|answer| answer.starts_with(expected)), "{expected}");
    }
    client.send("*2\r\n$3\r\nGET\r\n$1\r\nn\r\n");
    assert_eq!([client.line(), client.line()], [Some("$4".into()), Some("2000".into())]);
    // Bytes are not converted to text, so this entry is as long as the command.
    let long = |bytes: usize| {
        format!("*3\r\n$3\r\nSET\r\n$1\r\nb\r\n${bytes}\r\n{}\r\n", "\0".repeat(bytes))
    };
    client.send(&long(900_000));
    assert_eq!(client.line().as_deref(), Some("+OK"));
    // The longest command that the node parses. Its entry exceeds `max_value_bytes`.
    client.send(&long((1 << 20) - long(0).len() - 6));
    let output = client.line().expect("an answer");
    assert!(output.starts_with("-ERR ") && output.contains("max_value_bytes"), "{output}");
    client.send("INCR n\r\n");
    assert_eq!(client.line().as_deref(), Some(":2001"));
}

#[test]
fn transactions_are_atomic() {
    let Some(cluster) = cluster(json!({})) else { return };
    let _nodes = NAMES.map(|name| start(&cluster, name, &[]));
    let mut clients = [0, 1]
        .map(|number| Client::connect(&cluster, number).expect("the node accepts connections"));
    let mut talk = |number: usize, text: &str, answers: &[&str]| {
        clients[number].send(text);
        for wanted in answers {
            assert_eq!(clients[number].line().as_deref(), Some(*wanted), "to {text}");
        }
    };
    talk(0, "MULTI\r\nINCR n\r\n", &["+OK", "+QUEUED"]);
    talk(1, "INCR n\r\n", &[":1"]);
    let answers = ["+QUEUED", "+QUEUED", "*3", ":2", ":3", "$-1", ":4"];
    talk(0, "INCR n\r\nGET nothing\r\nEXEC\r\nINCR n\r\n", &answers);
    talk(0, "MULTI\r\nMGET n nothing\r\nHELLO 3\r\n", &["+OK", "+QUEUED", "+QUEUED"]);
    let hello = ["%2", "$6", "server", "$7", "kontiki", "$5", "proto", ":3"];
    talk(0, "EXEC\r\n", &[&["*2", "*2", "$1", "4", "$-1"][..], &hello].concat());
    // The transaction and the next command together would exceed `max_value_bytes`.
    talk(1, &format!("MULTI\r\nSET a {}\r\n", "a".repeat(1_045_000)), &["+OK", "+QUEUED"]);
    talk(1, &format!("EXEC\r\nSET b {}\r\n", "b".repeat(10_000)), &["*1", "+OK", "+OK"]);
    // More bytes than a node buffers for a client that may never send EXEC.
    let set = format!("SET n {}\r\n", "a".repeat(200_000));
    talk(1, "MULTI\r\n", &["+OK"]);
    (0..5).for_each(|_| talk(1, &set, &["+QUEUED"]));
    talk(1, &set, &["-ERR the transaction is too long"]);
    let aborted = "-EXECABORT Transaction discarded because of previous errors.";
    talk(1, "EXEC\r\nINCR n\r\n", &[aborted, ":5"]);
    // Empty words need memory, too.
    let del = format!("*100001\r\n$3\r\nDEL\r\n{}", "$0\r\n\r\n".repeat(100_000));
    talk(1, "MULTI\r\n", &["+OK"]);
    talk(1, &del, &["+QUEUED"]);
    talk(1, &del, &["-ERR the transaction is too long"]);
}

/// node-redis sends `QUIT` and waits for the reply.
#[test]
fn quit_closes_the_connection() {
    let Some(cluster) = cluster(json!({})) else { return };
    let _node = start(&cluster, "node0", &[]);
    let mut client = Client::connect(&cluster, 0).expect("the node accepts connections");
    client.send("PING\r\nquit\r\nPING\r\n");
    assert_eq!([client.line(), client.line()], [Some("+PONG".into()), Some("+OK".into())]);
    assert_eq!(client.line(), None, "the connection was not closed");
}

#[test]
fn clients_above_the_limit_are_rejected_until_another_disconnects() {
    let Some(cluster) = cluster(json!({})) else { return };
    let node = start(&cluster, "node0", &["--clients", "2"]);
    let answer = |client: &mut Client| {
        client.send("PING\r\n");
        client.line()
    };
    let connect = || Client::connect(&cluster, 0).expect("the node accepts connections");
    let mut clients = [connect(), connect()];
    for client in &mut clients {
        assert_eq!(answer(client).as_deref(), Some("+PONG"), "{}", node.last_output());
    }
    let mut rejected = connect();
    assert_eq!(rejected.line().as_deref(), Some("-ERR max number of clients reached"));
    assert_eq!(rejected.line(), None, "the connection was not closed");
    for client in &mut clients {
        assert_eq!(answer(client).as_deref(), Some("+PONG"), "an existing client was disconnected");
    }
    drop(clients);
    let accepted = || answer(&mut connect()).as_deref() == Some("+PONG");
    wait_until("a client is accepted again", [&node], accepted);
}

/// If a client vanishes without closing its connection, only the probes of the kernel detect it.
#[test]
fn idle_connections_are_probed() {
    let Some(cluster) = cluster(json!({})) else { return };
    let node = start(&cluster, "node0", &[]);
    let client = Client::connect(&cluster, 0).expect("the node accepts connections");
    let address = |address: io::Result<SocketAddr>| match address {
        Ok(SocketAddr::V4(address)) => {
            let ip = u32::from_ne_bytes(address.ip().octets());
            format!("{ip:08X}:{:04X}", address.port())
        }
        other => panic!("not an IPv4 address: {other:?}"),
    };
    let ends = [client.writer.peer_addr(), client.writer.local_addr()].map(address).join(" ");
    // In this file, 02 is the timer for the next probe.
    let is_probed = |line: &str| line.contains(&ends) && line.contains(" 02:");
    wait_until("the timer of a probe", [&node], || {
        fs::read_to_string("/proc/net/tcp").unwrap().lines().any(is_probed)
    });
}

/// Lettuce sends the name of a client in this way.
#[test]
fn hello_accepts_a_client_name() {
    let Some(cluster) = cluster(json!({})) else { return };
    let _node = start(&cluster, "node0", &[]);
    let mut client = Client::connect(&cluster, 0).expect("the node accepts connections");
    client.send("HELLO 3 SETNAME\r\nHELLO 3 setname me\r\n");
    assert_eq!(client.line().as_deref(), Some("-ERR Syntax error in HELLO option"));
    assert_eq!(client.line().as_deref(), Some("%2"));
}

/// A page can send any text in the body of a POST request. With other methods, the header `Host`
/// comes before the body.
#[test]
fn web_pages_cannot_send_commands() {
    for request in [
        "POST / HTTP/1.1\r\nHost: localhost:7000\r\n\r\nSET a 1\r\n",
        "post /\r\nSET a 1\r\n",
        "PUT / HTTP/1.1\r\nhost: localhost:7000\r\n\r\nSET a 1\r\n",
    ] {
        let pipeline = Pipeline::parse(request.as_bytes());
        assert!(pipeline.last_reply.is_some(), "the connection is not closed after {request}");
        let is_set = |words: &resp::Words| words[0] == b"SET";
        assert!(!pipeline.commands.iter().any(is_set), "{request}");
    }
}

/// Quotes and escapes are parsed as in Redis.
#[test]
fn inline_commands_support_quotes() {
    for (typed, words) in [
        (r#"ECHO "a b""#, &["ECHO", "a b"][..]),
        (r"ECHO 'a\'b \n'", &["ECHO", r"a'b \n"]),
        (r#"ECHO "\x41\r\n\t\"\q""#, &["ECHO", "A\r\n\t\"q"]),
        (r#"ECHO "\xg1""#, &["ECHO", "xg1"]),
        (r#"ECHO a"b c""#, &["ECHO", "ab c"]),
        (r#"ECHO "" ''"#, &["ECHO", "", ""]),
        (r"	 ECHO  a\b ", &["ECHO", r"a\b"]),
    ] {
        let pipeline = Pipeline::parse(format!("{typed}\r\n").as_bytes());
        let words: resp::Words = words.iter().map(|word| word.as_bytes().to_vec()).collect();
        assert_eq!(pipeline.commands, [words], "{typed}");
        assert!(pipeline.last_reply.is_none() && pipeline.used == typed.len() + 2, "{typed}");
    }
    for typed in [r#"ECHO "a"#, r#"ECHO "a"b"#, "ECHO 'a\\'", r#"ECHO "a\""#] {
        let broken =
            Pipeline::parse(format!("{typed}\r\nPING\r\n").as_bytes()).last_reply.expect(typed);
        let expected = "-ERR Protocol error: unbalanced quotes in request\r\n";
        assert_eq!(resp::encode(&broken), expected.as_bytes(), "{typed}");
    }
}

/// Otherwise, all nodes would skip the entry with all commands of its pipeline or transaction.
#[test]
fn accepted_inline_commands_can_be_decoded_from_the_log() {
    let pipeline = Pipeline::parse(format!("DEL{}\r\n", " a".repeat(200_000)).as_bytes());
    let entry = Commands(pipeline.commands).encode().unwrap();
    Commands::decode(&entry).unwrap();
}

#[test]
fn redis_benchmark_runs_through_a_follower() {
    let Some(cluster) = cluster(json!({})) else { return };
    let _nodes = NAMES.map(|name| start(&cluster, name, &[]));
    let follower = follower(&cluster);
    let ended = Command::new("redis-benchmark")
        .args(["-h", &cluster.address.to_string(), "-p", &cluster.port(follower).to_string()])
        .args(["-n", "20000", "-P", "16", "-t", "set,get,incr", "-q"])
        .output()
        .unwrap();
    let output = String::from_utf8_lossy(&ended.stdout).replace('\r', "\n");
    let problems = String::from_utf8_lossy(&ended.stderr);
    assert!(ended.status.success() && problems.is_empty(), "{problems}{output}");
    for name in ["SET: ", "GET: ", "INCR: "] {
        let done = |line: &str| line.starts_with(name) && line.contains(" requests per second");
        assert!(output.lines().any(done), "{name}{output}");
    }
    assert!(!output.contains("rror"), "{output}");
    // All increments were executed exactly once.
    let counted = cli(&cluster, (follower + 1) % 3, "get counter:__rand_int__");
    assert_eq!(counted, r#""20000""#);
}

#[test]
fn no_acknowledged_increment_is_lost_after_killing_the_leader_and_then_all_nodes() {
    let Some(cluster) = cluster(json!({})) else { return };
    let data = cluster.data().to_str().unwrap().to_string();
    let start = |name: &'static str| start(&cluster, name, &["--data", &data, "--redb"]);
    let mut nodes: Vec<Node> = NAMES.map(start).into();
    let leader = leader(&cluster, 0);
    let (acknowledged, over) = (AtomicU64::new(0), AtomicBool::new(false));
    thread::scope(|scope| {
        let _stop_clients = SetOnDrop(&over);
        for number in 0..3 {
            let mut client =
                Client::connect(&cluster, number).expect("the node accepts connections");
            let (acknowledged, over) = (&acknowledged, &over);
            scope.spawn(move || {
                while !over.load(Ordering::Relaxed) {
                    client.send("INCR n\r\n");
                    match client.line() {
                        Some(answer) if answer.starts_with(':') => {
                            acknowledged.fetch_add(1, Ordering::Relaxed)
                        }
                        // The killed leader had at most one request in progress, whose outcome is
                        // unknown.
                        None if number == leader => return,
                        other => panic!("through node{number}: {other:?}"),
                    };
                }
            });
        }
        let reaches = |wanted: u64| {
            let what = format!("{wanted} acknowledged requests");
            wait_until(&what, &nodes, || acknowledged.load(Ordering::Relaxed) >= wanted);
        };
        reaches(300);
        nodes[leader].signal("KILL");
        // More entries than one database transaction contains, but not enough for a snapshot.
        // Therefore, the database and the log must recover the state.
        reaches(1600);
    });
    let count = |number| {
        let output = cli(&cluster, number, "get n");
        output.trim_matches('"').parse::<u64>().unwrap_or_else(|_| panic!("get n: {output}"))
    };
    let (counted, acknowledged) = (count((leader + 1) % 3), acknowledged.into_inner());
    assert!((acknowledged..=acknowledged + 1).contains(&counted), "{counted}, {acknowledged}");
    drop(nodes.remove(leader));

    nodes.iter().for_each(|node| node.signal("KILL"));
    drop(nodes);
    let nodes: Vec<Node> = NAMES.map(start).into();
    for (number, node) in nodes.iter().enumerate() {
        assert_eq!(count(number), counted, "{}", node.last_output());
    }
    assert_eq!(cli(&cluster, 1, "incr n"), format!("(integer) {}", counted + 1));
}

/// Tests both stores without a cluster. Also checks that a reopened database continues with the
/// first entry that was not synced.
#[test]
fn restored_store_contains_exactly_the_snapshot() {
    let folder = TempDir::new();
    let open = || {
        Store::new(Box::new(
            open_database(&folder.path().join("a.redb")).and_then(Disk::new).unwrap(),
        ))
    };
    let apply = |store: &mut Store, index, commands: &str| {
        let pipeline = Pipeline::parse(commands.as_bytes());
        let entry = Entry::new(index, 1, &()).unwrap();
        let answers = store.apply(Commands(pipeline.commands), &entry).unwrap();
        String::from_utf8_lossy(&answers.encode().unwrap()).replace("\r\n", " ")
    };
    let content = |store: &Store| {
        let pipeline = Pipeline::parse(b"KEYS *\r\nMGET a b c\r\n");
        store.read(&Commands(pipeline.commands))
    };
    let mut memory = Store::new(Box::new(Memory::default()));
    let mut disk = open();
    for store in [&mut memory, &mut disk] {
        let answers = apply(store, 7, "SET a \"\\xff\"\r\nINCR b\r\nGET a\r\n");
        assert_eq!(answers, "+OK :1 $1 \u{fffd} ");
        assert!(apply(store, 8, "GET\r\n").starts_with("-ERR "), "an invalid command");
    }
    for invalid in ["*1\r\n", "*1\r\n$9\r\nGET\r\n", "*-x\r\n"] {
        assert!(Commands::decode(invalid.as_bytes()).is_err(), "{invalid:?}");
    }
    let (then, snapshot) = (content(&memory), memory.save_snapshot().unwrap());
    assert!(disk.save_snapshot().is_err(), "the last entries are not stored yet");
    assert!(disk.persist(8).unwrap());
    let view = disk.state_view().unwrap();
    for store in [&mut memory, &mut disk] {
        apply(store, 9, "DEL a\r\nINCR b\r\nSET c later\r\n");
        assert_ne!(content(store), then);
        store.load_snapshot(&snapshot).unwrap();
        assert_eq!(content(store), then);
    }
    let mut saved = Vec::new();
    view(&mut saved).unwrap();
    assert_eq!(saved, snapshot, "the view contains later changes");
    assert_eq!((memory.applied(), disk.applied()), (0, 8), "nothing else must be synced yet");
    // Enough entries for a sync, and some more whose batch does not end.
    for index in 11..=1012 {
        apply(&mut disk, index, "INCR b\r\n");
        if index % 10 == 0 {
            disk.end_batch(index).unwrap();
        }
    }
    assert_eq!(disk.applied(), 1010);
    drop(disk);
    let mut disk = open();
    let applied = disk.applied();
    assert!((900..1012).contains(&applied), "{applied}");
    let next = apply(&mut disk, applied + 1, "INCR b\r\n");
    assert_eq!(next, format!(":{} ", applied - 8), "one increment for each entry from 11 on");
}

/// Otherwise, one transaction could exhaust the memory of all nodes. A command whose reply is an
/// error has no effect. All other commands are executed.
#[test]
fn too_long_replies_are_replaced_by_errors() {
    let mut store = Store::new(Box::new(Memory::default()));
    let mut apply = |index, commands: String| {
        let pipeline = Pipeline::parse(commands.as_bytes());
        let entry = Entry::new(index, 1, &()).unwrap();
        store.apply(Commands(pipeline.commands), &entry).unwrap().0
    };
    let value = "a".repeat(1_000_000);
    apply(1, format!("SET a {value}\r\n"));
    let repeated = " a".repeat(100);
    let reading = format!("GET a\r\nMGET{repeated}\r\n");
    let writing = "GETSET a 1\r\nSET a 1 GET\r\nSET b 1\r\nINCR b\r\nGET a\r\n";
    let replies = apply(2, format!("{reading}{writing}"));
    let [get, mget, getset, set_get, set, incr, last] = &replies[..] else {
        panic!("{} replies", replies.len())
    };
    let value = Frame::BulkString(value.into_bytes());
    assert!(*get == value, "a single value is short enough");
    for refused in [mget, getset, set_get, last] {
        assert_eq!(*refused, commands::error("ERR the replies to this request are too long"));
    }
    assert_eq!([set, incr], [&commands::ok(), &Frame::Integer(2)]);
    assert!(apply(3, "GET a\r\n".to_string()) == [value], "a refused command had an effect");
}

/// Otherwise, one request could block all nodes for minutes.
#[test]
fn requests_that_need_too_much_work_are_refused() {
    let mut store = Store::new(Box::new(Memory::default()));
    let mut apply = |commands: Vec<&[&str]>| {
        let words = |words: &[&str]| words.iter().map(|word| word.as_bytes().to_vec()).collect();
        let entry = Entry::new(1, 1, &()).unwrap();
        store.apply(Commands(commands.into_iter().map(words).collect()), &entry).unwrap().0
    };
    let refused = Some(commands::error("ERR this request needs too much work"));
    let long = "a".repeat(1_000_000);
    apply(vec![&["MSET", "a", &long, &long, "1"]]);
    assert_eq!(apply(vec![&["INCR", "a"]; 2000]).pop(), refused);
    let pattern = format!("*{}b", "a".repeat(2000));
    assert_eq!(apply(vec![&["KEYS", &pattern]]).pop(), refused);
    assert_eq!(apply(vec![&["EXISTS", &long]]), [Frame::Integer(1)]);
}

/// Found by a review: after the replies had become too long, `KEYS` visited all keys for free.
#[test]
fn keys_count_as_work_even_if_they_do_not_fit_into_the_reply() {
    let mut store = Store::new(Box::new(Memory::default()));
    let mut apply = |commands: Vec<Vec<&str>>| {
        let words = |words: Vec<&str>| words.iter().map(|word| word.as_bytes().to_vec()).collect();
        let entry = Entry::new(1, 1, &()).unwrap();
        store.apply(Commands(commands.into_iter().map(words).collect()), &entry).unwrap().0
    };
    let keys: Vec<String> = (0..10_000).map(|number| format!("{number:0100}")).collect();
    apply(keys.iter().map(|key| vec!["SET", key, ""]).collect());
    let refused = commands::error("ERR this request needs too much work");
    assert_eq!(apply(vec![vec!["KEYS", "*"]; 2_000]).pop(), Some(refused));
}

/// A database reads the value together with its key, even if a command needs only the key.
#[test]
fn commands_that_need_only_keys_count_the_values_as_work() {
    let mut store = Store::new(Box::new(Memory::default()));
    let mut apply = |commands: String| {
        let pipeline = Pipeline::parse(commands.as_bytes());
        let entry = Entry::new(1, 1, &()).unwrap();
        store.apply(Commands(pipeline.commands), &entry).unwrap().0
    };
    for _ in 0..2 {
        apply(format!("APPEND a {}\r\n", "a".repeat(1_000_000)));
    }
    let refused = commands::error("ERR this request needs too much work");
    let unlimited = ["KEYS b", "EXISTS a", "SET a 1 NX"].into_iter().filter(|command| {
        let replies = apply(format!("{command}\r\n").repeat(1000));
        assert_ne!(replies[0], refused, "{command}");
        replies[999] != refused
    });
    assert_eq!(unlimited.collect::<Vec<_>>(), [""; 0]);
}

/// A full repair reads the whole database.
#[test]
fn database_needs_no_full_repair_after_a_kill() {
    let folder = TempDir::new();
    let [path, copy] = ["a.redb", "copy.redb"].map(|name| folder.path().join(name));
    let mut disk = open_database(&path).and_then(Disk::new).unwrap();
    disk.set(b"a", b"1");
    disk.sync();
    // The copy is in the state in which a killed process leaves the database.
    fs::copy(&path, &copy).unwrap();
    let mut builder = redb::Builder::new();
    builder.set_repair_callback(|_| panic!("the database is repaired")).open(&copy).unwrap();
}

/// The program does not continue with a database that has failed, so that a supervisor restarts it.
#[test]
fn program_ends_with_exit_code_1_if_its_disk_is_full() {
    let cluster = Cluster::with_names(&["node0"], json!({}));
    let data = cluster.data().to_str().unwrap().to_string();
    // The database cannot become larger than 20 MB (40,960 blocks). The files of the log are
    // shorter. The process must ignore SIGXFSZ.
    let mut shell = Command::new("sh");
    shell.args(["-c", "trap '' XFSZ; ulimit -f 40960; exec \"$0\" \"$@\""]);
    shell.arg(env!("CARGO_BIN_EXE_kv"));
    let mut node = start_with(shell, &cluster, "node0", &["--data", &data, "--redb"]);
    let mut client = Client::connect(&cluster, 0).expect("the node accepts connections");
    let value = "a".repeat(900_000);
    let is_stored = |number: &i32| {
        client.send(&format!("SET key{number} {value}\r\n"));
        client.line().as_deref() == Some("+OK")
    };
    assert!((0..100).take_while(is_stored).count() < 30, "the limit has no effect");
    assert_eq!(node.close_and_wait(), Some(1), "{}", node.last_output());
    let reason = node.find(0, |line| line.starts_with("kv: node0 failed: "));
    assert!(reason.is_some(), "{}", node.last_output());
}

/// After a restart, one node reads its own snapshot, and another one receives that of the leader,
/// which may use the other kind of store.
#[test]
fn nodes_with_different_stores_recover_the_same_state() {
    let Some(cluster) = cluster(json!({"snapshot_every": 100})) else { return };
    let data = cluster.data().to_str().unwrap().to_string();
    // This node keeps its state in memory, but its log on disk.
    let start = |name: &'static str| match name {
        "node1" => start(&cluster, name, &["--data", &data]),
        _ => start(&cluster, name, &["--data", &data, "--redb"]),
    };
    let mut nodes: Vec<Node> = NAMES.map(start).into();
    assert_eq!(cli(&cluster, 0, r#"set "\x00\xff\r\n" "\x80\x00""#), "OK");
    let mut client = Client::connect(&cluster, 0).expect("the node accepts connections");
    for number in 1..=250 {
        client.send(&format!("INCR n\r\nSET key{} {number}\r\n", number % 50));
        assert_eq!(client.line(), Some(format!(":{number}")));
        assert_eq!(client.line().as_deref(), Some("+OK"));
    }
    nodes.iter().for_each(|node| node.signal("KILL"));
    nodes.clear();
    for lost in [cluster.folder("node2"), cluster.data().join("node2.redb")] {
        assert!(lost.exists(), "{}", lost.display());
        let _ = fs::remove_dir_all(&lost);
        let _ = fs::remove_file(&lost);
    }
    let nodes = NAMES.map(start);
    for (number, node) in nodes.iter().enumerate() {
        let output = cli(&cluster, number, r#"mget n key0 key1 key49 "\x00\xff\r\n""#);
        let wanted = r#"1) "250" 2) "250" 3) "201" 4) "249" 5) "\x80\x00""#;
        assert_eq!(one_line(&output), wanted, "{}", node.last_output());
        assert_eq!(cli(&cluster, number, "dbsize"), "(integer) 52");
    }
}

#[test]
fn without_a_majority_the_errors_tell_whether_the_outcome_is_known() {
    let Some(cluster) =
        cluster(json!({"request_timeout_ms": 400, "election_timeout_ms": [2000, 4000]}))
    else {
        return;
    };
    let first = start(&cluster, "node0", &[]);
    let output = cli(&cluster, 0, "set a 1");
    let expected = "(error) CLUSTERDOWN the request was not committed, and can be sent again: ";
    assert!(
        output.starts_with(expected) && output.contains("waiting for node1, node2"),
        "{output}"
    );
    assert_eq!(cli(&cluster, 0, "ping"), "PONG");
    let others = ["node1", "node2"].map(|name| start(&cluster, name, &[]));
    let in_time = || cli(&cluster, 0, "set a 1") == "OK";
    wait_until("a command is accepted", [&first], in_time);
    let leader = leader(&cluster, 0);
    let mut nodes = Vec::from_iter([first].into_iter().chain(others));
    let kept = nodes.remove(leader);
    drop(nodes);
    // The entry is appended to the leader's log before the leader detects that it has no majority.
    let output = cli(&cluster, leader, "incr a");
    let expected = "(error) UNKNOWN request timed out, the command may or may not";
    assert!(output.starts_with(expected), "{output}; {}", kept.last_output());
    let output = cli(&cluster, leader, "get a");
    assert!(output.starts_with("(error) CLUSTERDOWN "), "{output}; {}", kept.last_output());
}

#[test]
fn invalid_arguments_are_reported_with_exit_code_2() {
    let Some(cluster) = cluster(json!({})) else { return };
    let file = cluster.file.to_str().unwrap();
    for (arguments, expected) in [
        (&[file, "node0"][..], "missing option --port"),
        (&[file, "node0", "--port", "70000"], "70000"),
        (&[file, "node9", "--port", "0", "--redb"], "--redb requires --data"),
        (&[file, "node9", "--port", "0"], "there is no node \"node9\""),
    ] {
        let ended = Command::new(env!("CARGO_BIN_EXE_kv")).args(arguments).output().unwrap();
        let error = String::from_utf8_lossy(&ended.stderr);
        assert_eq!(ended.status.code(), Some(2), "{arguments:?}: {error}");
        assert!(error.contains(expected), "{arguments:?}: {error}");
    }
}

/// Returns the config of three nodes. Returns `None` if the Redis clients are not installed.
fn cluster(keys: Value) -> Option<Cluster> {
    let installed = |tool: &&str| Command::new(tool).arg("--version").output().is_ok();
    if !["redis-cli", "redis-benchmark"].iter().all(installed) {
        skipped::skipped("redis-cli or redis-benchmark is not installed (Debian: redis-tools)");
        return None;
    }
    Some(Cluster::new(keys))
}

/// Starts a node and waits until it listens for clients. Clients use the same port number as Raft.
fn start(cluster: &Cluster, name: &'static str, more: &[&str]) -> Node {
    start_with(Command::new(env!("CARGO_BIN_EXE_kv")), cluster, name, more)
}

/// Like `start`, but with a command that runs the program.
fn start_with(mut command: Command, cluster: &Cluster, name: &'static str, more: &[&str]) -> Node {
    let number = NAMES.iter().position(|known| *known == name).unwrap();
    command.args(cluster.arguments(name)).env_remove("RUST_LOG").args(more);
    command.args(["--bind", &cluster.address.to_string()]);
    command.args(["--port", &cluster.port(number).to_string()]);
    let node = Node::spawn(name, &mut command);
    let there = format!("{name} accepts clients: redis-cli -h {}", cluster.address);
    node.wait_for(0, &there, |line| line.starts_with(&there));
    node
}

/// Runs a command in redis-cli and returns the output.
fn cli(cluster: &Cluster, number: usize, typed: &str) -> String {
    let (address, port) = (cluster.address.to_string(), cluster.port(number).to_string());
    let mut cli = Command::new("redis-cli")
        .args(["-h", &address, "-p", &port, "--no-raw"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    writeln!(cli.stdin.take().unwrap(), "{typed}").unwrap();
    let output = cli.wait_with_output().unwrap();
    let output =
        [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap()).concat();
    // After a slow response, redis-cli prints the duration.
    let slow = |line: &&str| line.starts_with('(') && line.ends_with("s)");
    let lines: Vec<&str> = output.lines().filter(|line| !slow(line)).collect();
    lines.join("\n")
}

/// Joins the lines of a list, for readable comparisons.
fn one_line(shown: &str) -> String {
    shown.replace('\n', " ")
}

fn ask_info(cluster: &Cluster, number: usize) -> String {
    let mut client = Client::connect(cluster, number).expect("the node accepts connections");
    client.send("INFO\r\nPING\r\n");
    let lines = std::iter::from_fn(|| client.line().filter(|line| line != "+PONG"));
    lines.collect::<Vec<String>>().join("\n")
}

/// Waits until this node reports a leader, and returns the leader's index.
fn leader(cluster: &Cluster, number: usize) -> usize {
    let deadline = Instant::now() + processes::TIMEOUT;
    loop {
        let known = ask_info(cluster, number);
        let name = known.lines().find_map(|line| line.strip_prefix("leader:"));
        let position = NAMES.iter().position(|known| Some(*known) == name);
        match position {
            Some(leader) => return leader,
            None => assert!(Instant::now() < deadline, "no leader: {known}"),
        }
        thread::sleep(Duration::from_millis(5));
    }
}

fn follower(cluster: &Cluster) -> usize {
    (leader(cluster, 0) + 1) % 3
}

/// A client that reads the protocol line by line.
struct Client {
    writer: TcpStream,
    reader: BufReader<TcpStream>,
}

impl Client {
    fn connect(cluster: &Cluster, number: usize) -> io::Result<Client> {
        let writer = TcpStream::connect((cluster.address, cluster.port(number)))?;
        writer.set_read_timeout(Some(processes::TIMEOUT))?;
        Ok(Client { reader: BufReader::new(writer.try_clone()?), writer })
    }

    /// Sends text. Ignores errors, because the node may have been killed.
    fn send(&mut self, text: &str) {
        let _ = self.writer.write_all(text.as_bytes());
    }

    /// Reads the next line. Returns `None` at the end of the connection.
    fn line(&mut self) -> Option<String> {
        let mut line = String::new();
        match self.reader.read_line(&mut line) {
            Ok(0) => None,
            Ok(_) => Some(line.trim_end_matches("\r\n").to_string()),
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => None,
            Err(error) => panic!("no response: {error}"),
        }
    }
}
