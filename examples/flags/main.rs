//! A feature-flag service with axum, for Unix systems. Run one node per terminal, each with its own HTTP port:
//! `cargo run --package kontiki-flags -- node0 8000`. Every node answers all requests:
//!
//! ```sh
//! curl -X PUT localhost:8000/flags/dark-mode -H 'content-type: application/json' -d 20
//! curl localhost:8001/flags/dark-mode   # 20: the percentage of the users who see the feature
//! curl -X DELETE localhost:8002/flags/dark-mode
//! ```
//!
//! The nodes store the flags in `data/flag-map`. If the node fails, the program ends with an error, so
//! that a supervisor can restart it. After SIGTERM or Ctrl-C, it answers the pending requests, and
//! then stops the node. `/livez` and `/readyz` are for the probes of Kubernetes or a load balancer.
//!
//! Clients and proxies can repeat a request after the status 503, because it had no effect. After
//! 500, the flag may or may not have changed.
//!
//! The program limits neither the number of clients nor the duration of a request. If other machines
//! can connect, use a reverse proxy that limits both. Otherwise, a slow client delays the shutdown.
//! There is no authentication either: even a web page could change the flags, by DNS rebinding.

use std::{env, future::Future, time::Duration};

use axum::extract::{Path, State};
use axum::{Json, Router, http::StatusCode, routing::get};
use kontiki::shared::{Error, Map, Shared, SharedClient};
use kontiki::{BoxError, Config, Health, RaftNode, RequestError};
use tokio::signal::unix::{SignalKind, signal};
use tokio::{net::TcpListener, task::spawn_blocking};

type Answer<T> = Result<T, (StatusCode, String)>;

fn answer<T>(result: Result<T, Error>) -> Answer<T> {
    result.map_err(|error| match &error {
        Error::Request(cause) => (status_code(cause), error.to_string()),
        Error::Limit(_) => (StatusCode::BAD_REQUEST, error.to_string()),
        _ => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
    })
}

pub(crate) fn status_code(error: &RequestError) -> StatusCode {
    match error {
        RequestError::Invalid { .. } | RequestError::TooLarge { .. } => StatusCode::BAD_REQUEST,
        // The request had no effect, and can succeed later or at another node.
        RequestError::Busy { .. }
        | RequestError::Unavailable { .. }
        | RequestError::Refused { .. }
        | RequestError::NotStarted
        | RequestError::Stopped
        | RequestError::Failed { .. } => StatusCode::SERVICE_UNAVAILABLE,
        // `Unknown` and `NoReply`: the flag may have changed.
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

async fn read(State(flags): State<Map<u8>>, Path(name): Path<String>) -> Answer<Json<Option<u8>>> {
    Ok(Json(answer(flags.get(&name).await)?.map(|flag| flag.value)))
}

async fn set(
    State(flags): State<Map<u8>>,
    Path(name): Path<String>,
    Json(percent): Json<u8>,
) -> Answer<StatusCode> {
    if percent > 100 {
        return Err((StatusCode::UNPROCESSABLE_ENTITY, "the percentage must be 0 to 100".into()));
    }
    answer(flags.put(&name, &percent).await).map(|_| StatusCode::NO_CONTENT)
}

async fn remove(State(flags): State<Map<u8>>, Path(name): Path<String>) -> Answer<StatusCode> {
    answer(flags.remove(&name).await).map(|_| StatusCode::NO_CONTENT)
}

async fn probe(node: RaftNode, is_ok: fn(&Health) -> bool) -> (StatusCode, String) {
    let health = node.check_committed_entry().health();
    let status = if is_ok(&health) { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, health.to_string())
}

/// Answers HTTP requests until the node fails or `shutdown` is complete.
pub(crate) async fn serve(
    listener: TcpListener,
    node: &RaftNode,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> Result<(), BoxError> {
    let routes = Router::new()
        .route("/flags/{name}", get(read).put(set).delete(remove))
        .with_state(SharedClient::new(node).map("flags"))
        .route("/livez", get(|State(node)| probe(node, Health::is_alive)))
        .route("/readyz", get(|State(node)| probe(node, Health::is_ready)))
        .with_state(node.clone());
    let server = axum::serve(listener, routes).with_graceful_shutdown(shutdown);
    tokio::select! {
        result = async { server.await } => Ok(result?),
        reason = failure(node) => Err(reason.into()),
    }
}

/// Waits until the node has failed, and returns its name and the reason.
async fn failure(node: &RaftNode) -> String {
    loop {
        let status = node.check_committed_entry();
        let health = status.health();
        if !health.is_alive() {
            return format!("{} {health}", status.node);
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    env_logger::init(); // RUST_LOG=info shows the elections
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [name, port] = &arguments[..] else { return Err("usage: flags NAME PORT".into()) };
    let (name, port) = (name.clone(), port.parse()?);
    // Without a handler, the signals would end the process at once.
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let listener = TcpListener::bind(("127.0.0.1", port)).await?;
    // These functions of a node block the thread: `new`, `start` and `stop`.
    let node = spawn_blocking(move || start_node(&name)).await??;
    println!("http://{}/flags/NAME", listener.local_addr()?);
    let shutdown = async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    };
    let result = serve(listener, &node, shutdown).await;
    spawn_blocking(move || node.stop()).await?;
    result
}

fn start_node(name: &str) -> Result<RaftNode, BoxError> {
    let config = Config::load("cluster.json")?.data_dir("data/flag-map")?;
    let node = RaftNode::new(config.state_machine(|_| Shared::default()), name)?;
    node.start()?;
    Ok(node)
}
