//! Serves the health and the metrics of nodes. No request changes anything.

use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;

use kontiki::{RaftNode, Status, prometheus};
use oxhttp::Server;
use oxhttp::model::header::{ALLOW, CONTENT_TYPE};
use oxhttp::model::{Body, Method, Request, Response, StatusCode};

use crate::output::{Outcome, clean};

/// Each connection has a thread and two file descriptors. Further ones wait, so that descriptors
/// remain for the log of the node.
const MAX_CONNECTIONS: usize = 256;
/// A connection ends if its client neither sends nor reads for this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

pub fn parse_address(text: &str) -> Result<SocketAddr, String> {
    let invalid = |cause: String| format!("{cause}; write it like 127.0.0.1:8018 or 0.0.0.0:8018");
    // IPv4 is preferred, because containers often lack IPv6.
    let address = text.to_socket_addrs().map_err(|error| invalid(error.to_string()))?.min();
    address.filter(|it| it.port() > 0).ok_or_else(|| invalid("the port must not be 0".to_string()))
}

/// Starts a server, which runs until the process ends.
pub fn spawn(address: SocketAddr, nodes: Vec<RaftNode>) -> Outcome {
    let server = Server::new(move |request| respond(request, &nodes))
        .bind(address)
        .with_global_timeout(IDLE_TIMEOUT)
        .with_max_concurrent_connections(MAX_CONNECTIONS);
    server.spawn().map_err(|error| format!("cannot serve HTTP at {address}: {error}"))?;
    Ok(())
}

fn respond(request: &Request<Body>, nodes: &[RaftNode]) -> Response<Body> {
    let statuses = Vec::from_iter(nodes.iter().map(RaftNode::check_committed_entry));
    let probe = |is_ok: fn(&Status) -> bool| {
        let is_ok = statuses.iter().all(is_ok);
        let lines = statuses.iter().map(|it| clean(format!("{}: {}", it.node, it.health())) + "\n");
        (if is_ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, lines.collect())
    };
    let (code, text) = match request.uri().path() {
        _ if ![Method::GET, Method::HEAD].contains(request.method()) => {
            (StatusCode::METHOD_NOT_ALLOWED, "only GET and HEAD are allowed\n".to_string())
        }
        "/livez" => probe(|status| status.health().is_alive()),
        "/readyz" => probe(|status| status.health().is_ready()),
        "/rejoined" => probe(Status::has_rejoined),
        "/metrics" => (StatusCode::OK, prometheus(&statuses)),
        _ => (StatusCode::NOT_FOUND, "try /livez, /readyz, /rejoined or /metrics\n".to_string()),
    };
    // The server would send a body after HEAD, too.
    let body = if request.method() == Method::HEAD { Body::empty() } else { Body::from(text) };
    let response = Response::builder().status(code).header(ALLOW, "GET, HEAD");
    let response = response.header(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8");
    response.body(body).expect("valid headers")
}
