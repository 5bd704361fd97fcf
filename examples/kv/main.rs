//! A replicated key-value store for Redis clients. Each node is one process:
//! `cargo run --release --package kontiki-kv -- cluster.json node0 --port 7000 --data data/kv`.
//!
//! Every node accepts `QUIT` and all commands in `COMMANDS`, and answers them like Redis.
//! Keys do not expire, and `SET` accepts only the options `NX`, `XX` and `GET`. The arguments of
//! `CLIENT`, `COMMAND` and `CONFIG` are checked less strictly than in Redis.
//!
//! ```text
//!   client ──► thread per connection ──► request per pipeline ──► RaftNode ──► Store ──► Storage
//!          ◄── replies, in order ◄────── reply ◄──────────────────────────────────┘
//! ```
//!
//! - `resp.rs` implements the protocol, `commands.rs` the commands, and `store.rs` the
//!   state machine with two kinds of storage: in memory and in a database on disk. `local.rs`
//!   answers commands that need no agreement. `session.rs` queues commands between `MULTI` and
//!   `EXEC`.
//! - Commands that arrive together are one request to the cluster. If all of them only read, this
//!   is a `Client::query`, which is linearizable and writes nothing. With a database, it is a
//!   `Client::catch_up` and a read transaction, so a long read delays no write. Otherwise, they are one log
//!   entry, including the reads. TCP can split a pipeline, so only `MULTI` and `EXEC` guarantee that
//!   no other command is executed in between. The next request of the client waits for the replies,
//!   because two concurrent requests could be applied in either order.
//! - Each command takes effect only once. The library retries it until it is committed, also when
//!   the leader changes. The error `UNKNOWN` means that there is no reply, usually because it did
//!   not arrive in time (`"request_timeout_ms"` in the config). The command may or may not take
//!   effect. The outcome is also unknown if the connection breaks. In both cases, a client should
//!   not simply repeat an `INCR`. Some client libraries do this by default.
//! - After all other errors, the command had no effect: `CLUSTERDOWN` (no majority, or this node
//!   does not take part), `TRYAGAIN` (too many requests), `ERR` (invalid command, the replies are too
//!   long, or the request needs too much work).
//! - If a command fails during its execution, the others of its pipeline or transaction still run.
//!   An unknown command aborts its transaction. `CLUSTERDOWN`, `TRYAGAIN` and the limit
//!   `"max_value_bytes"` apply to all commands of a request together.
//! - A client must read replies while it sends a pipeline of more than about 100 KB. The node executes
//!   the next commands only after it has sent the replies to the earlier ones. If the client sends
//!   everything first, both can wait for each other, and the node closes the connection after
//!   `CLIENT_TIMEOUT`.
//! - Only trusted clients should have access. There is no authentication, and the limits apply to
//!   single requests: each connection can occupy a core, and more than 64 MiB for its replies. With
//!   `--redb`, a request for many missing keys next to large values can block all nodes for long.
//! - If the node fails, for example because the disk is full, the program ends with exit code 1, so
//!   that a supervisor can restart it.

use std::error::Error;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, thread};

use kontiki::{Client, Config, RaftNode, RequestError};
use redb::Database;
use redis_protocol::resp2::types::OwnedFrame as Frame;
use socket2::{SockRef, TcpKeepalive};

use crate::commands::{Kind, error};
use crate::resp::{Pipeline, Words, encode, to_resp3};
use crate::session::{Command, Session, Step};
use crate::store::{Commands, Disk, Memory, Store, open_database, read_database};

mod commands;
mod local;
mod resp;
mod session;
mod store;

/// Time after which a connection is closed if the client has vanished or does not read its replies.
/// For a client that has vanished, the probes of TCP take some more minutes.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(300);

const USAGE: &str = "Usage: kv CONFIG NAME --port PORT [OPTIONS]

Runs node NAME of the cluster in the file CONFIG and serves Redis clients.
  --port PORT       port for clients
  --bind IP         address for clients (default: 127.0.0.1)
  --clients COUNT   maximum number of clients (default: 1000)
  --data DIR        stores the log in DIR/NAME (default: the data_dir of the config)
  --redb            stores the state in DIR/NAME.redb (requires --data)";

fn main() -> ExitCode {
    env_logger::init();
    let arguments = match arguments() {
        Ok(Some(arguments)) => arguments,
        Ok(None) => {
            println!("{USAGE}");
            return ExitCode::SUCCESS;
        }
        Err(error) => {
            eprintln!("kv: {error}\n\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    run(arguments).unwrap_or_else(|error| {
        eprintln!("kv: {error:#}");
        ExitCode::from(2)
    })
}

struct Arguments {
    file: PathBuf,
    name: String,
    address: (IpAddr, u16),
    clients: usize,
    data: Option<String>,
    redb: bool,
}

/// Returns `None` for `--help`.
fn arguments() -> Result<Option<Arguments>, lexopt::Error> {
    use lexopt::prelude::*;
    let mut parser = lexopt::Parser::from_env();
    let (mut file, mut name, mut port, mut data) = (None, None, None, None);
    let (mut ip, mut clients, mut redb) = (IpAddr::from(Ipv4Addr::LOCALHOST), 1000, false);
    while let Some(argument) = parser.next()? {
        match argument {
            Short('h') | Long("help") => return Ok(None),
            Long("port") => port = Some(parser.value()?.parse()?),
            Long("bind") => ip = parser.value()?.parse()?,
            Long("clients") => clients = parser.value()?.parse()?,
            Long("data") => data = Some(parser.value()?.string()?),
            Long("redb") => redb = true,
            Value(value) if file.is_none() => file = Some(value.into()),
            Value(value) if name.is_none() => name = Some(value.string()?),
            other => return Err(other.unexpected()),
        }
    }
    if redb && data.is_none() {
        // Without a stored log, a new cluster could use the state of an old one.
        return Err("--redb requires --data".into());
    }
    Ok(Some(Arguments {
        file: file.ok_or("missing argument CONFIG")?,
        name: name.ok_or("missing argument NAME")?,
        address: (ip, port.ok_or("missing option --port")?),
        clients,
        data,
        redb,
    }))
}

/// Runs the node until it fails. Returns an error if it cannot be started.
fn run(
    Arguments { file, name, address, clients, data, redb }: Arguments,
) -> Result<ExitCode, Box<dyn Error>> {
    let mut config = Config::load(file)?;
    let mut database = None;
    if let Some(dir) = data {
        fs::create_dir_all(&dir)?;
        let dir = fs::canonicalize(dir)?;
        let open = || open_database(&dir.join(format!("{name}.redb"))).map_err(|it| it.to_string());
        database = redb.then(open).transpose()?;
        config = config.data_dir(dir)?;
    }
    let of_machine = database.clone();
    let config = config.state_machine(move |_| match of_machine.clone() {
        Some(database) => Disk::new(database).map(|storage| Store::new(Box::new(storage))),
        None => Ok(Store::new(Box::new(Memory::default()))),
    });
    let node = RaftNode::new(&config, &name)?;
    node.start()?;
    // Until the node has started, which can take long, clients are refused instead of waiting.
    let listener = TcpListener::bind(address)?;
    let store = Service { client: Client::new(&node), database };
    println!(
        "{name} accepts clients: redis-cli -h {} -p {}",
        address.0,
        listener.local_addr()?.port()
    );
    thread::spawn(move || accept(&listener, clients, &Arc::new(store)));
    loop {
        let health = node.check_committed_entry().health();
        if !health.is_alive() {
            eprintln!("kv: {name} {health}");
            return Ok(ExitCode::FAILURE);
        }
        thread::sleep(Duration::from_millis(500));
    }
}

/// The ways to the data of this node.
struct Service {
    client: Client<Store>,
    database: Option<Arc<Database>>,
}

/// Serves at most this number of clients at the same time.
fn accept(listener: &TcpListener, clients: usize, store: &Arc<Service>) {
    for client in listener.incoming() {
        let Ok(mut client) = client else {
            thread::sleep(Duration::from_millis(10)); // probably out of file descriptors
            continue;
        };
        // Each connection has a thread and a reference to `store`, which counts the connections.
        if Arc::strong_count(store) > clients {
            let _ = client.write_all(b"-ERR max number of clients reached\r\n");
            continue;
        }
        let store = Arc::clone(store);
        // If no thread can be created, the connection is closed.
        let _ = thread::Builder::new().spawn(move || serve(&store, client));
    }
}

/// Serves one connection until it is closed.
fn serve(store: &Service, mut client: TcpStream) -> io::Result<()> {
    client.set_nodelay(true)?;
    client.set_write_timeout(Some(CLIENT_TIMEOUT))?;
    let keepalive = TcpKeepalive::new().with_time(CLIENT_TIMEOUT);
    SockRef::from(&client).set_tcp_keepalive(&keepalive)?;
    let (mut input, mut part, mut session) = (Vec::new(), vec![0; 64 << 10], Session::default());
    loop {
        let pipeline = Pipeline::parse(&input);
        if !pipeline.commands.is_empty() {
            client.write_all(&answers(store, pipeline.commands, &mut session))?;
        }
        if let Some(reply) = pipeline.last_reply {
            return client.write_all(&encode(&reply));
        }
        input.drain(..pipeline.used);
        if pipeline.used == 0 {
            match client.read(&mut part)? {
                0 => return Ok(()),
                length => input.extend(&part[..length]),
            }
        }
    }
}

/// Executes the commands of a pipeline and returns their replies.
fn answers(store: &Service, commands: Vec<Words>, session: &mut Session) -> Vec<u8> {
    let steps: Vec<Step> = commands.into_iter().map(|words| session.step(words)).collect();
    let all_commands = || steps.iter().flat_map(Step::commands);
    let shared = all_commands().filter(|(kind, _)| *kind != Kind::Local);
    let shared = Commands(shared.map(|(_, words)| words.clone()).collect());
    let writes = all_commands().any(|(kind, _)| *kind == Kind::Write);
    let agreed = if shared.0.is_empty() { Ok(Vec::new()) } else { submit(store, shared, writes) };
    let mut next = agreed.iter().flatten();
    let mut answer = |(kind, words): &Command| {
        let answer = match (kind, &agreed) {
            (Kind::Local, _) => local::execute(store.client.node(), words, &mut session.resp3),
            (_, Ok(_)) => next.next().cloned().unwrap_or(Frame::Null),
            (_, Err(failure)) => failure.clone(),
        };
        let map =
            ["hello", "config"].iter().any(|name| words[0].eq_ignore_ascii_case(name.as_bytes()));
        if session.resp3 { to_resp3(answer, map) } else { encode(&answer) }
    };
    let mut output = Vec::new();
    for step in &steps {
        match (step, &agreed) {
            (Step::Reply(reply), _) => output.extend(encode(reply)),
            (Step::Execute(command), _) => output.extend(answer(command)),
            (Step::ExecuteAll(_), Err(failure)) => output.extend(encode(failure)),
            (Step::ExecuteAll(commands), Ok(_)) => {
                output.extend(format!("*{}\r\n", commands.len()).bytes());
                commands.iter().for_each(|command| output.extend(answer(command)));
            }
        }
    }
    output
}

/// Sends the commands to the cluster. Returns the reply to each of them, or one error for all.
fn submit(store: &Service, commands: Commands, writes: bool) -> Result<Vec<Frame>, Frame> {
    let result = match (writes, &store.database) {
        (true, _) => store.client.command(commands).wait().map(|answers| answers.0),
        (false, None) => store.client.query(move |store| store.read(&commands)).wait(),
        (false, Some(database)) => match store.client.catch_up().wait() {
            Ok(_) => {
                return read_database(database, &commands)
                    .map_err(|it| error(&format!("ERR {it}")));
            }
            Err(failure) => Err(failure),
        },
    };
    result.map_err(|failure| {
        let word = match failure {
            RequestError::Unknown => {
                return error("UNKNOWN request timed out, the command may or may not take effect");
            }
            RequestError::NoReply { .. } => "UNKNOWN",
            RequestError::Busy { .. } => "TRYAGAIN",
            RequestError::TooLarge { .. } | RequestError::Invalid { .. } => "ERR",
            _ => "CLUSTERDOWN",
        };
        error(&format!("{word} {failure}"))
    })
}
