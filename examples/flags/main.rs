//! A feature-flag service with axum, for Unix systems. Run one node per terminal, each with its own HTTP port:
//! `cargo run --package kontiki-flags -- node0 8000`. Every node answers all requests:
//!
//! ```sh
//! curl -X PUT localhost:8000/flags/dark-mode -H 'content-type: application/json' -d 20
//! curl localhost:8001/flags/dark-mode   # 20: the percentage of the users who see the feature
//! curl -X DELETE localhost:8002/flags/dark-mode
//! ```
//!
//! The nodes store the flags in `data/flags`. If the node fails, the program ends with an error, so
//! that a supervisor can restart it. After SIGTERM or Ctrl-C, it answers the pending requests, and
//! then stops the node. `/livez` and `/readyz` are for the probes of Kubernetes or a load balancer.
//!
//! Clients and proxies can repeat a request after the status 503, because it had no effect. After
//! 500, the flag may or may not have changed.
//!
//! The program limits neither the number of clients nor the duration of a request. If other machines
//! can connect, use a reverse proxy that limits both. Otherwise, a slow client delays the shutdown.
//! There is no authentication either: even a web page could change the flags, by DNS rebinding.

use std::{collections::BTreeMap, env, future::Future, time::Duration};

use axum::extract::{Path, State};
use axum::{Json, Router, http::StatusCode, routing::get};
use kontiki::{BoxError, Client, Config, Entry, Fatal, Health, RaftNode, Replicated, RequestError};
use serde::{Deserialize, Serialize};
use tokio::signal::unix::{SignalKind, signal};
use tokio::{net::TcpListener, task::spawn_blocking};

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Flags(BTreeMap<String, u8>);

#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    Set(String, u8),
    Remove(String),
}

impl Replicated for Flags {
    type Command = Command;
    type Reply = Option<u8>; // the previous value
    fn apply(&mut self, command: Command, _: &Entry) -> Result<Option<u8>, Fatal> {
        Ok(match command {
            Command::Set(name, percent) => self.0.insert(name, percent),
            Command::Remove(name) => self.0.remove(&name),
        })
    }
}

type Answer = Result<Json<Option<u8>>, (StatusCode, String)>;

fn answer(result: Result<Option<u8>, RequestError>) -> Answer {
    result.map(Json).map_err(|error| (status_code(&error), error.to_string()))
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

async fn read(State(flags): State<Client<Flags>>, Path(name): Path<String>) -> Answer {
    answer(flags.query(move |flags| flags.0.get(&name).copied()).await)
}

async fn set(
    State(flags): State<Client<Flags>>,
    Path(name): Path<String>,
    Json(percent): Json<u8>,
) -> Answer {
    if percent > 100 {
        return Err((StatusCode::UNPROCESSABLE_ENTITY, "the percentage must be 0 to 100".into()));
    }
    answer(flags.command(Command::Set(name, percent)).await)
}

async fn remove(State(flags): State<Client<Flags>>, Path(name): Path<String>) -> Answer {
    answer(flags.command(Command::Remove(name)).await)
}

async fn probe(flags: Client<Flags>, is_ok: fn(&Health) -> bool) -> (StatusCode, String) {
    let health = flags.node().check_committed_entry().health();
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
        .route("/livez", get(|State(flags)| probe(flags, Health::is_alive)))
        .route("/readyz", get(|State(flags)| probe(flags, Health::is_ready)))
        .with_state(Client::new(node));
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
    let config = Config::load("cluster.json")?.data_dir("data/flags")?;
    let node = RaftNode::new(config.state_machine(|_| Flags::default()), name)?;
    node.start()?;
    Ok(node)
}
