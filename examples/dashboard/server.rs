//! The web server of the page. It uses a thread per connection, and listens only on 127.0.0.1.
//!
//! | | |
//! |---|---|
//! | `GET /` | the page |
//! | `GET /stream` | its updates, as server-sent events |
//! | `POST /command` | a command, as JSON |
//! | `GET /status` | instead of the last two, for an attached cluster: the statuses as JSON |
//!
//! Other sites in the same browser can send requests to this server as well. Therefore, the `Host`
//! must be the address of this server, which also prevents DNS rebinding, and a command must have
//! the `Origin` of this page.

use std::io::{self, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use kontiki::Remote;
use serde_json::{Value, json};
use socket2::SockRef;

use crate::cluster::Cluster;
use crate::page_state::PageState;

const PAGE: &str = include_str!("page.html");
const ATTACHED_PAGE: &str = include_str!("attached.html");
/// Maximum number of simultaneous connections.
const MAX_CONNECTIONS: usize = 32;
const MAX_HEADER_BYTES: usize = 8192;
const MAX_BODY_BYTES: usize = 1024;
/// Send buffer for the updates. With the default size, a slow page would receive data that is
/// minutes old.
const SEND_BUFFER_BYTES: usize = 16_384;
/// Timeout of each read and write.
const IO_TIMEOUT: Duration = Duration::from_secs(5);

const HEADERS: &str = "Connection: close\r\nCache-Control: no-store\r\n\
    X-Content-Type-Options: nosniff\r\n\
    Content-Security-Policy: default-src 'none'; style-src 'unsafe-inline'; \
    script-src 'unsafe-inline'; connect-src 'self'; img-src data:; frame-ancestors 'none'\r\n";

/// The cluster on the page.
#[derive(Clone)]
pub enum Source {
    /// The five nodes of this program.
    Own(Arc<Cluster>, Arc<PageState>),
    /// A running cluster, which the page cannot change.
    Attached(Remote),
}

pub fn bind(port: u16) -> Result<TcpListener, String> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .map_err(|error| format!("cannot listen at port {port}: {error} (see --port)"))
}

/// Starts the server in separate threads. It runs until the program ends.
pub fn serve(listener: TcpListener, source: Source) {
    let open = Arc::new(AtomicUsize::new(0));
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            if open.fetch_add(1, Ordering::SeqCst) >= MAX_CONNECTIONS {
                open.fetch_sub(1, Ordering::SeqCst);
                continue;
            }
            let (open, source) = (Arc::clone(&open), source.clone());
            thread::spawn(move || {
                // Ignore errors of closed connections.
                let _ = handle(stream, &source);
                open.fetch_sub(1, Ordering::SeqCst);
            });
        }
    });
}

/// The relevant parts of a request.
struct Request {
    method: String,
    path: String,
    host: String,
    origin: String,
    body: Vec<u8>,
}

fn handle(stream: TcpStream, source: &Source) -> io::Result<()> {
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.set_write_timeout(Some(IO_TIMEOUT))?;
    let port = stream.local_addr()?.port();
    let Some(request) = read(&stream)? else {
        return respond(&stream, "400 Bad Request", "text/plain", "invalid request\n");
    };
    let own = [format!("127.0.0.1:{port}"), format!("localhost:{port}")];
    if !own.contains(&request.host) {
        return respond(&stream, "403 Forbidden", "text/plain", "invalid host\n");
    }
    let route = (request.method.as_str(), request.path.as_str());
    let (cluster, page_state) = match source {
        Source::Own(cluster, page_state) => (cluster, page_state),
        Source::Attached(remote) => return respond_attached(&stream, route, remote),
    };
    match route {
        ("GET", "/") => respond(&stream, "200 OK", "text/html; charset=utf-8", PAGE),
        ("GET", "/stream") => send_frames(&stream, page_state),
        ("POST", "/command") if request.origin != format!("http://{}", request.host) => respond(
            &stream,
            "403 Forbidden",
            "text/plain",
            "commands are accepted only from this page\n",
        ),
        ("POST", "/command") => match execute(&request.body, cluster) {
            Ok(done) => {
                page_state.add_command(done);
                respond(&stream, "200 OK", "text/plain", "")
            }
            Err(problem) => respond(&stream, "409 Conflict", "text/plain", &problem),
        },
        _ => respond(&stream, "404 Not Found", "text/plain", "page not found\n"),
    }
}

fn respond_attached(stream: &TcpStream, route: (&str, &str), remote: &Remote) -> io::Result<()> {
    match route {
        ("GET", "/") => respond(stream, "200 OK", "text/html; charset=utf-8", ATTACHED_PAGE),
        ("GET", "/status") => {
            let nodes = remote.statuses().into_iter().map(|(name, status)| match status {
                Ok(status) => json!(status),
                Err(error) => json!({"node": name, "error": error}),
            });
            respond(stream, "200 OK", "application/json", &Value::from_iter(nodes).to_string())
        }
        _ => respond(stream, "404 Not Found", "text/plain", "page not found\n"),
    }
}

fn execute(body: &[u8], cluster: &Cluster) -> Result<String, String> {
    let command = serde_json::from_slice(body).map_err(|error| error.to_string())?;
    cluster.execute(&command).map_err(|error| error.to_string())
}

/// Reads a request. Returns `None` if it is invalid or too long.
fn read(stream: &TcpStream) -> io::Result<Option<Request>> {
    let mut reader = BufReader::new(stream).take((MAX_HEADER_BYTES + MAX_BODY_BYTES) as u64);
    let mut bytes = Vec::new();
    while !bytes.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        if bytes.len() >= MAX_HEADER_BYTES || reader.read(&mut byte)? == 0 {
            return Ok(None);
        }
        bytes.push(byte[0]);
    }
    let mut headers = [httparse::EMPTY_HEADER; 64];
    let mut head = httparse::Request::new(&mut headers);
    let (Ok(_), Some(method), Some(path)) = (head.parse(&bytes), head.method, head.path) else {
        return Ok(None);
    };
    let header = |name: &str| {
        let found = head.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name));
        found.map_or(String::new(), |header| String::from_utf8_lossy(header.value).into_owned())
    };
    let (host, origin) = (header("host"), header("origin"));
    let (method, path) = (method.to_string(), path.to_string());
    let length = header("content-length").parse().unwrap_or(0);
    if length > MAX_BODY_BYTES {
        return Ok(None);
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body)?;
    Ok(Some(Request { method, path, host, origin, body }))
}

fn respond(mut stream: &TcpStream, status: &str, kind: &str, body: &str) -> io::Result<()> {
    let length = body.len();
    write!(
        stream,
        "HTTP/1.1 {status}\r\n{HEADERS}Content-Type: {kind}\r\nContent-Length: {length}\r\n\r\n{body}"
    )
}

/// Sends updates until the page disconnects or is too slow.
fn send_frames(mut stream: &TcpStream, page_state: &PageState) -> io::Result<()> {
    SockRef::from(stream).set_send_buffer_size(SEND_BUFFER_BYTES)?;
    write!(stream, "HTTP/1.1 200 OK\r\n{HEADERS}Content-Type: text/event-stream\r\n\r\n")?;
    for frame in page_state.subscribe() {
        write!(stream, "data: {frame}\n\n")?;
    }
    Ok(())
}
