//! Sends HTTP requests to three nodes, and to the program before and after a restart.

use std::fs;
use std::future::pending;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use kontiki::shared::Shared;
use kontiki::{Client, Config, Entry, Fatal, RaftNode, Replicated, RequestError};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::time::timeout;

use crate::temp_dir::TempDir;

#[path = "../main.rs"]
#[allow(dead_code)] // `main`
mod flags;
#[path = "../../../tests/common/temp_dir.rs"]
#[allow(dead_code)]
mod temp_dir;

fn send(address: SocketAddr, request: &str, body: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(address).expect("a connection");
    let length = body.len();
    let headers = "host: localhost\r\nconnection: close\r\ncontent-type: application/json";
    write!(stream, "{request} HTTP/1.1\r\n{headers}\r\ncontent-length: {length}\r\n\r\n{body}")
        .expect("an open connection");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("an answer");
    let status = answer.split(' ').nth(1).and_then(|status| status.parse().ok());
    let body = answer.split("\r\n\r\n").nth(1).unwrap_or_default();
    (status.unwrap_or_else(|| panic!("{answer}")), body.to_string())
}

#[test]
fn every_node_reads_and_changes_flags() {
    let names = ["a", "b", "c"];
    let config = Config::local(names).expect("free ports");
    let config = config.state_machine(|_| Shared::default());
    let nodes = names.map(|name| RaftNode::new(&config, name).expect("a new node"));
    let runtime = Runtime::new().expect("a runtime");
    let addresses = nodes.each_ref().map(|node| {
        node.start().expect("the node starts");
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).expect("a free port");
        let address = listener.local_addr().expect("an address");
        let node = node.clone();
        runtime.spawn(async move { flags::serve(listener, &node, pending()).await });
        address
    });
    let ok = |body: &str| (200, body.to_string());
    let done = (204, String::new());
    assert_eq!(send(addresses[0], "PUT /flags/dark", "20"), done);
    assert_eq!(send(addresses[1], "PUT /flags/dark", "30"), done);
    for address in addresses {
        assert_eq!(send(address, "GET /flags/dark", ""), ok("30"));
        assert_eq!(send(address, "GET /flags/light", ""), ok("null"));
    }
    assert_eq!(send(addresses[2], "DELETE /flags/dark", ""), done);
    assert_eq!(send(addresses[0], "GET /flags/dark", ""), ok("null"));
    assert_eq!(send(addresses[0], "PUT /flags/dark", "\"all\"").0, 422);
    assert_eq!(send(addresses[0], "PUT /flags/dark", "101").0, 422);
    assert_eq!(send(addresses[0], "PUT /flags/dark", "100"), done);
    assert_eq!(send(addresses[0], &format!("PUT /flags/{}", "x".repeat(2000)), "1").0, 400);
    assert_eq!(send(addresses[0], "GET /readyz", ""), ok("ready"));
    nodes.iter().for_each(RaftNode::stop);
    assert_eq!(send(addresses[0], "GET /flags/dark", "").0, 503);
    assert_eq!(send(addresses[0], "GET /readyz", "").0, 503);
    assert_eq!(send(addresses[0], "GET /livez", "").0, 200);
}

/// Clients and proxies repeat requests after the status 503.
#[test]
fn only_requests_without_effect_are_answered_with_503() {
    assert_eq!(flags::status_code(&RequestError::Unknown), 500);
    assert_eq!(flags::status_code(&RequestError::Stopped), 503);
}

/// A process that is killed on drop, also after a panic.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Runs the program as the only node of a cluster. Returns the process and its HTTP address.
fn run_program(folder: &Path) -> (Process, SocketAddr) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_flags"));
    command.args(["node0", "0"]).current_dir(folder).stdout(Stdio::piped());
    let mut process = Process(command.spawn().expect("the program starts"));
    let mut line = String::new();
    let output = process.0.stdout.take().expect("a pipe");
    BufReader::new(output).read_line(&mut line).expect("a line of text");
    let address = line.split('/').nth(2).and_then(|address| address.parse().ok());
    (process, address.unwrap_or_else(|| panic!("no address: {line}")))
}

#[test]
fn flags_survive_a_restart_of_all_nodes() {
    let folder = TempDir::new();
    let port = UdpSocket::bind("127.0.0.1:0").and_then(|socket| socket.local_addr());
    let port = port.expect("a free port").port();
    let config = format!(r#"{{"nodes": {{"node0": {{"ip": "127.0.0.1", "port": {port}}}}}}}"#);
    fs::write(folder.path().join("cluster.json"), config).expect("a new file");
    for (request, status, answer) in [("PUT /flags/dark", 204, ""), ("GET /flags/dark", 200, "20")]
    {
        let (mut process, address) = run_program(folder.path());
        assert_eq!(send(address, request, "20"), (status, answer.to_string()), "{request}");
        let id = process.0.id().to_string();
        Command::new("kill").args(["-TERM", &id]).status().expect("kill is installed");
        assert!(process.0.wait().expect("a child process").success(), "no clean shutdown");
    }
}

/// A state machine that cannot apply commands.
#[derive(Serialize, Deserialize)]
struct Broken;

impl Replicated for Broken {
    type Command = ();
    type Reply = ();
    fn apply(&mut self, (): (), _: &Entry) -> Result<(), Fatal> {
        Err(Fatal::new("the disk is full"))
    }
}

#[test]
fn program_ends_when_its_node_has_failed() {
    let config = Config::local(["a"]).expect("a free port").state_machine(|_| Broken);
    let node = RaftNode::new(&config, "a").expect("a new node");
    node.start().expect("the node starts");
    Client::<Broken>::new(&node).command(()).wait().expect_err("the node fails");
    let ended = Runtime::new().expect("a runtime").block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        timeout(Duration::from_secs(20), flags::serve(listener, &node, pending())).await
    });
    let reason = ended.expect("the server ends").expect_err("the node has failed").to_string();
    assert!(reason.starts_with("a failed: ") && reason.contains("the disk is full"), "{reason}");
}
