//! Serves the health and the metrics of nodes. No request changes anything.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::fmt::Write;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use hyper::header::{ALLOW, CONTENT_TYPE};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use kontiki::shared::{Shared, Structure};
use kontiki::{Client, RaftNode, Status, prometheus};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use crate::output::{Outcome, clean};

/// A further connection replaces the oldest one. So slow clients block no probe, and file descriptors
/// remain for the log of the node.
const MAX_CONNECTIONS: usize = 256;
/// A connection ends without an answer if it sends no whole request for this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The longest request, in bytes.
const MAX_REQUEST_BYTES: usize = 32 << 10;
/// The pause after a connection could not be accepted, for example without file descriptors.
const RETRY_TIME: Duration = Duration::from_millis(100);
/// Number of queues with metrics, because each name costs Prometheus three series.
const MAX_QUEUES: usize = 100;
/// If the state machine is busy for longer, the metrics lack the queues.
const QUEUES_TIMEOUT: Duration = Duration::from_secs(1);

pub fn parse_address(text: &str) -> Result<SocketAddr, String> {
    let invalid = |cause: String| format!("{cause}; write it like 127.0.0.1:8018 or [::]:8018");
    // IPv4 is preferred, because containers often lack IPv6.
    let address = text.to_socket_addrs().map_err(|error| invalid(error.to_string()))?.min();
    address.filter(|it| it.port() > 0).ok_or_else(|| invalid("the port must not be 0".to_string()))
}

/// Starts a server, which runs until the process ends.
pub fn spawn(address: SocketAddr, nodes: Vec<RaftNode>) -> Outcome {
    let start = || -> io::Result<_> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let listener = runtime.block_on(TcpListener::bind(address))?;
        let thread = thread::Builder::new().name("kontiki-http".to_string());
        thread.spawn(move || runtime.block_on(serve(listener, nodes.into())))
    };
    start().map_err(|error| format!("cannot serve HTTP at {address}: {error}"))?;
    Ok(())
}

async fn serve(listener: TcpListener, nodes: Arc<[RaftNode]>) {
    let (mut http, mut connections) = (http1::Builder::new(), VecDeque::<JoinHandle<_>>::new());
    http.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
    http.max_buf_size(MAX_REQUEST_BYTES).half_close(true).title_case_headers(true);
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(RETRY_TIME).await;
            continue;
        };
        connections.retain(|connection| !connection.is_finished());
        if connections.len() == MAX_CONNECTIONS {
            connections.pop_front().iter().for_each(JoinHandle::abort);
        }
        let nodes = Arc::clone(&nodes);
        let service = service_fn(move |request: hyper::Request<_>| {
            let nodes = Arc::clone(&nodes);
            async move {
                Ok::<_, Infallible>(respond(request.method(), request.uri().path(), &nodes).await)
            }
        });
        connections.push_back(tokio::spawn(http.serve_connection(TokioIo::new(stream), service)));
        // The new connection gets its answer, and the oldest one is closed, before the next one counts.
        tokio::task::yield_now().await;
    }
}

async fn respond(method: &Method, path: &str, nodes: &[RaftNode]) -> Response<String> {
    let statuses = Vec::from_iter(nodes.iter().map(RaftNode::check_committed_entry));
    let probe = |is_ok: fn(&Status) -> bool| {
        let is_ok = statuses.iter().all(is_ok);
        let lines = statuses.iter().map(|it| clean(format!("{}: {}", it.node, it.health())) + "\n");
        (if is_ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, lines.collect())
    };
    let (code, text) = match path {
        _ if ![Method::GET, Method::HEAD].contains(method) => {
            (StatusCode::METHOD_NOT_ALLOWED, "only GET and HEAD are allowed\n".to_string())
        }
        "/livez" => probe(|status| status.health().is_alive()),
        "/readyz" => probe(|status| status.health().is_ready()),
        "/rejoined" => probe(Status::has_rejoined),
        "/metrics" => (StatusCode::OK, prometheus(&statuses) + &queue_metrics(&nodes[0]).await),
        _ => (StatusCode::NOT_FOUND, "try /livez, /readyz, /rejoined or /metrics\n".to_string()),
    };
    let response = Response::builder().status(code).header(ALLOW, "GET, HEAD");
    let response = response.header(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8");
    response.body(text).expect("valid headers")
}

async fn queue_metrics(node: &RaftNode) -> String {
    let client = Client::<Shared>::new(node).within(QUEUES_TIMEOUT);
    let queues = client.local(|shared| shared.longest_queues(MAX_QUEUES)).await;
    let mut text = format!(
        "# HELP kontiki_queue_jobs Jobs of the {MAX_QUEUES} longest queues. Waiting ones include those \
         with a delay.\n# TYPE kontiki_queue_jobs gauge\n"
    );
    for Structure { name, size, owner_count, set_aside, .. } in queues.map_or(Vec::new(), |it| it.0)
    {
        let name = name.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
        let counts =
            [("waiting", size as usize), ("running", owner_count), ("set_aside", set_aside)];
        for (state, count) in counts {
            let _ =
                writeln!(text, "kontiki_queue_jobs{{queue=\"{name}\",state=\"{state}\"}} {count}");
        }
    }
    text
}
