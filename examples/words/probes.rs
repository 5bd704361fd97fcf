//! Serves the health of the first node, and the metrics of all nodes, over HTTP.
//!
//! - `/livez` fails if the first node has failed. The program must be restarted then.
//! - `/readyz` fails while the first node cannot process requests.
//! - `/rejoined` fails until the first node has all duties of a voter again after a restart. During
//!   an upgrade, wait for this before you stop the next node. In a StatefulSet, use it as the
//!   readiness probe of voters.
//! - `/metrics` returns the metrics of all three nodes in the text format of Prometheus.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use kontiki::{RaftNode, prometheus};

/// Longest time for receiving a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of connections that are served at the same time.
const MAX_CONNECTIONS: usize = 64;

/// Serves connections in several threads. Time and length of each request are limited, so that slow
/// clients do not occupy all threads for long.
pub fn serve(listener: &TcpListener, nodes: &[RaftNode]) {
    thread::scope(|scope| {
        for _ in 0..MAX_CONNECTIONS {
            scope.spawn(|| serve_in_turn(listener, nodes));
        }
    });
}

/// Accepts and serves one connection after the other.
fn serve_in_turn(listener: &TcpListener, nodes: &[RaftNode]) {
    for connection in listener.incoming() {
        match connection {
            Ok(connection) => {
                if let Err(error) = answer(nodes, &connection) {
                    eprintln!("cannot answer: {error}");
                }
            }
            Err(error) => {
                eprintln!("cannot accept a connection: {error}");
                thread::sleep(Duration::from_secs(1)); // probably out of file descriptors
            }
        }
    }
}

/// Reads the first line of a request, and possibly more.
fn read_request(mut connection: &TcpStream) -> io::Result<String> {
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    let (mut request, mut part) = (Vec::new(), [0; 8192]);
    while !request.contains(&b'\n') && request.len() < part.len() {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(ErrorKind::TimedOut.into());
        }
        connection.set_read_timeout(Some(left))?;
        match connection.read(&mut part)? {
            0 => break,
            length => request.extend(&part[..length]),
        }
    }
    Ok(String::from_utf8_lossy(&request).into_owned())
}

fn answer(nodes: &[RaftNode], mut connection: &TcpStream) -> io::Result<()> {
    connection.set_write_timeout(Some(REQUEST_TIMEOUT))?;
    let request = read_request(connection)?;
    let status = nodes[0].check_committed_entry();
    let health = status.health();
    let (is_ok, body) = match request.split(' ').nth(1) {
        Some("/livez") => (health.is_alive(), format!("{health}\n")),
        Some("/readyz") => (health.is_ready(), format!("{health}\n")),
        Some("/rejoined") => {
            let has_rejoined = status.has_rejoined();
            (has_rejoined, format!("has rejoined: {has_rejoined}\n"))
        }
        Some("/metrics") => {
            let statuses: Vec<_> = nodes.iter().map(RaftNode::check_committed_entry).collect();
            (true, prometheus(&statuses))
        }
        _ => (false, "try /livez, /readyz, /rejoined or /metrics\n".to_string()),
    };
    let status = if is_ok { "200 OK" } else { "503 Service Unavailable" };
    write!(
        connection,
        "HTTP/1.1 {status}\r\nContent-Type: text/plain; version=0.0.4\r\n\
         Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    )
}
