//! Runs one node with a terminal as its client: `cargo run --example node -- cluster.json node0`.
//!
//! Each input line is a request. The node prints the entries that the cluster commits. Start one
//! such process for each node in the config, in separate terminals. Ctrl-D stops the node after its
//! pending requests, Ctrl-C kills it. The node stores its log in `data/NAME` next to the config
//! file, and continues with it after a restart. `--data DIR` replaces the key `data_dir`. With
//! `--watch`, the program prints one line per member instead of entries and events.
//!
//! ```text
//!   standard input ──► lines ───┐
//!                      events ──┼──► event loop ──► RaftNode ──► replies, printed as they come
//!                      timer ───┘
//! ```

#[path = "node/watch.rs"]
mod watch;

use std::collections::BTreeSet;
use std::io::BufRead;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;
use std::{io, thread};

use crossbeam_channel::{Receiver, bounded, never, select, tick};
use kontiki::{
    Config, Error, Event, Liveness, MemberRole, MemberStatus, Pending, RaftNode, Request,
    RequestError, Role, Status,
};
use serde_json::{Value, json};

use crate::watch::Watch;

const USAGE: &str =
    "Usage: node [--data DIR] [--watch] CONFIG NAME    (for example: node cluster.json node0)";

const HELP: &str = r#"Each line is a request:
  {"val": 1}          commits this value (any JSON)
  :id ID JSON         commits a value only once, even if this is repeated with the same id
  :lookup ID          returns where the value with this id was committed
  :read [JSON]        reads the last committed value from the cluster
  :check              shows the status of this node
  :members            shows the members that this node knows
  :add NAME ADDRESS   adds a node as a voter (for example: :add node3 127.0.0.1:5568),
                      or with "learner" at the end as a learner
  :remove NAME        removes a member
  :transfer NAME      makes a voter the leader
  :help               shows this help
Ctrl-D stops the node after its pending requests, Ctrl-C kills it.
With --data DIR, the log is stored in DIR/NAME. The default is the data_dir of the config.
With --watch, the node prints one line per member instead of entries and events."#;

/// With this many pending requests, the node reads no further input lines.
const MAX_PENDING: usize = 1000;

fn main() -> ExitCode {
    env_logger::init(); // RUST_LOG=info shows the elections
    let arguments = match arguments() {
        Ok(Some(arguments)) => arguments,
        Ok(None) => {
            println!("{USAGE}\n\n{HELP}");
            return ExitCode::SUCCESS;
        }
        Err(error) => {
            eprintln!("node: {error}\n\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    run(&arguments).unwrap_or_else(|error| {
        eprintln!("node: {error:#}");
        if let Error::Storage { file, .. } = &error {
            let file = Path::new(file);
            let folder = if file.is_dir() { file } else { file.parent().unwrap_or(file) };
            eprintln!("To inspect the folder: kontiki inspect {}", folder.display());
        }
        ExitCode::from(2)
    })
}

struct Arguments {
    /// Path of the config file.
    path: PathBuf,
    name: String,
    /// Folder for the data of all nodes. Each node uses a subfolder with its name.
    data: Option<String>,
    /// Whether to print one line per member instead of entries and events.
    watch: bool,
}

/// Returns `None` for `--help`.
fn arguments() -> Result<Option<Arguments>, lexopt::Error> {
    use lexopt::prelude::*;
    let mut parser = lexopt::Parser::from_env();
    let (mut path, mut name, mut data, mut watch) = (None, None, None, false);
    while let Some(argument) = parser.next()? {
        match argument {
            Short('h') | Long("help") => return Ok(None),
            Long("data") => data = Some(parser.value()?.string()?),
            Long("watch") => watch = true,
            Value(value) if path.is_none() => path = Some(value.into()),
            Value(value) if name.is_none() => name = Some(value.string()?),
            other => return Err(other.unexpected()),
        }
    }
    let path = path.ok_or("missing argument CONFIG")?;
    let name = name.ok_or("missing argument NAME")?;
    Ok(Some(Arguments { path, name, data, watch }))
}

fn run(Arguments { path, name, data, watch }: &Arguments) -> Result<ExitCode, Error> {
    let mut config = Config::load(path)?;
    if let Some(dir) = data {
        config = config.with(json!({ "data_dir": dir }))?;
    }
    // Called by a thread of the node for each committed entry, in order.
    let is_watching = *watch;
    let config = config.on_commit(move |_, entry| match entry.id() {
        _ if is_watching => {}
        Some(id) => println!("committed {}: {} (id {id})", entry.index, entry.json()),
        None => println!("committed {}: {}", entry.index, entry.json()),
    });
    let events = config.events();
    let has_data = config.node_dir(name).is_some_and(|dir| dir.exists());
    let node = RaftNode::new(&config, name)?;
    node.start()?;
    let recovered = has_data && node.check_committed_entry().role != Role::Uninitialized;
    if recovered {
        println!("{name} recovered its log");
    }
    println!("{name} has started. Enter a JSON value to commit it, or :help");

    let (pending, waiting_for) = (Vec::new(), Vec::new());
    let (down, joining, members_index, removed) = (BTreeSet::new(), !recovered, 0, false);
    let watch = watch.then(Watch::new);
    let mut client =
        Client { node, pending, waiting_for, down, joining, members_index, removed, watch };
    let (mut lines, mut ended) = (lines(), false);
    // Some changes are not reported as events. The delay also avoids a message about missing nodes
    // if all of them start at the same time.
    let check_status = tick(Duration::from_millis(500));
    while !(ended && client.pending.is_empty()) {
        let pause = never();
        let ready = if client.pending.len() < MAX_PENDING { &lines } else { &pause };
        select! {
            recv(ready) -> line => match line {
                Ok((number, line)) => client.execute_line(number, &line),
                Err(_) => (lines, ended) = (never(), true),
            },
            recv(events) -> event => event.iter().for_each(|event| client.on_event(event)),
            recv(check_status) -> _ => if client.check_status().role == Role::Stopped {
                eprintln!("node: {name} failed: {}", client.failure());
                return Ok(ExitCode::FAILURE);
            },
            default(Duration::from_millis(5)) => {}
        }
        client.print_replies();
    }
    client.node.stop();
    Ok(ExitCode::SUCCESS)
}

/// Returns the numbered lines of standard input. A separate thread reads them, because reading
/// blocks.
fn lines() -> Receiver<(usize, Vec<u8>)> {
    let (sender, lines) = bounded(1);
    thread::spawn(move || {
        let read = io::stdin().lock().split(b'\n').map_while(Result::ok);
        (1..).zip(read).try_for_each(|line| sender.send(line))
    });
    lines
}

/// Prints an event of this node.
fn print_event(event: &Event) {
    match event {
        Event::Leader { node, term, leader: Some(leader), .. } if leader == node => {
            println!("{node} is the leader in term {term}");
        }
        Event::Leader { node, term, leader: Some(leader), .. } => {
            println!("{node} follows {leader} in term {term}");
        }
        Event::Leader { node, leader: None, .. } => println!("{node} has no leader"),
        Event::Snapshot { node, index, received: true, .. } => {
            println!("{node} received a snapshot up to entry {index} from the leader");
        }
        Event::Members { node, index, voters, learners, .. } => {
            let learners = learners.iter().map(|name| format!("{name} (learner)"));
            let members: Vec<String> = voters.iter().cloned().chain(learners).collect();
            println!("{node}: members since entry {index}: {}", members.join(", "));
        }
        Event::Shortage { node, reason: Some(reason), .. } => {
            println!("{node} lacks a resource and tries again: {reason}");
        }
        Event::Shortage { node, reason: None, .. } => println!("{node} has the resource again"),
        Event::Missed { count, .. } => println!("({count} events missed)"),
        _ => {}
    }
}

/// The node and its pending requests.
struct Client {
    node: RaftNode,
    pending: Vec<PendingReply>,
    waiting_for: Vec<String>,
    /// Members that were reported as down.
    down: BTreeSet<String>,
    /// Whether the node started without a log and is not a voter yet.
    joining: bool,
    /// Index of the entry with the last reported members.
    members_index: u64,
    removed: bool,
    /// Prints the members in watch mode.
    watch: Option<Watch>,
}

impl Client {
    /// Executes an input line. Prints an error if it is invalid.
    fn execute_line(&mut self, number: usize, line: &[u8]) {
        if let Some(watch) = &mut self.watch {
            watch.on_input_line();
            watch.clear();
        }
        let done = match str::from_utf8(line) {
            Ok(line) => self.execute(line.trim()),
            Err(error) => Err(format!("invalid UTF-8: {error}")),
        };
        if let Err(problem) = done {
            eprintln!("line {number}: {problem}");
        }
    }

    fn execute(&mut self, line: &str) -> Result<(), String> {
        let (first, rest) = split_word(line);
        match first {
            "" => {}
            ":help" => println!("{HELP}"),
            ":check" => print_status(&self.node.check_committed_entry()),
            ":members" => print_members(&self.node.check_committed_entry()),
            ":add" => self.send(line, "members", add(rest)?)?,
            ":remove" | ":transfer" if rest.is_empty() => {
                return Err(format!("usage: {first} NAME"));
            }
            ":remove" => self.send(line, "members", Request::remove_member(rest))?,
            ":transfer" => self.send(line, "members", Request::transfer_leadership(rest))?,
            ":read" if rest.is_empty() => self.send(line, "read", Request::query(&Value::Null))?,
            ":read" => self.send(line, "read", Request::query(&parse(line, rest)?))?,
            ":lookup" => self.send(line, "found", Request::lookup(rest))?,
            ":id" => {
                let (id, json) = split_word(rest);
                self.send(line, "ok", Request::from(parse(line, json)?).id(id))?;
            }
            _ if first.starts_with(':') => {
                return Err(format!("unknown command {first}, see :help"));
            }
            _ => self.send(line, "ok", Request::from(parse(line, line)?))?,
        }
        Ok(())
    }

    /// Sends a request. The reply is printed when it arrives.
    fn send(&mut self, line: &str, word: &'static str, request: Request) -> Result<(), String> {
        let pending = self.node.client_request(request).map_err(|error| error.to_string())?;
        self.pending.push(PendingReply { line: line.to_string(), word, pending });
        Ok(())
    }

    /// Prints the replies that have arrived.
    fn print_replies(&mut self) {
        let watch = &mut self.watch;
        self.pending.retain_mut(|pending| {
            let Some(result) = pending.take_result() else { return true };
            if let Some(watch) = watch {
                watch.clear();
            }
            match result {
                Ok(text) => println!("{text}"),
                Err(text) => eprintln!("{text}"),
            }
            false
        });
    }

    /// Prints an event of this node, except in watch mode.
    fn on_event(&mut self, event: &Event) {
        if self.watch.is_some() {
            return;
        }
        print_event(event);
        match event {
            Event::Members { index, .. } => self.members_index = *index,
            Event::MemberDown { node, member, index, .. } => {
                println!("{node}: {member} is down since entry {index}");
                self.down.insert(member.clone());
            }
            // Do not report that the members are up after the first start.
            Event::MemberUp { node, member, index, .. } if self.down.remove(member) => {
                println!("{node}: {member} is up since entry {index}");
            }
            _ => {}
        }
    }

    /// Returns the status. Prints the nodes that this node waits for, and whether it has become a
    /// voter or was removed. In watch mode, prints the members instead.
    fn check_status(&mut self) -> Status {
        let status = self.node.check_committed_entry();
        if let Some(watch) = &mut self.watch {
            watch.draw(&status);
            return status;
        }
        if status.waiting_for != self.waiting_for {
            self.waiting_for.clone_from(&status.waiting_for);
            if !status.waiting_for.is_empty() {
                println!("{} is waiting for {}", status.node, status.waiting_for.join(", "));
            }
        }
        if self.joining && status.is_voter() {
            self.joining = false;
            // Entry 1 bootstraps the cluster. Its members were voters from the beginning.
            if self.members_index > 1 {
                println!("{} has caught up and is a voter now", status.node);
            }
        }
        if status.role == Role::Removed && !self.removed {
            println!("{} was removed from the cluster", status.node);
        }
        self.removed = status.role == Role::Removed;
        status
    }

    /// Returns the reason why the node has failed. The error of every request contains this reason.
    fn failure(&self) -> String {
        match self.node.client_request(Request::query(&Value::Null)) {
            Err(RequestError::Failed { reason, .. }) => reason,
            Err(error) => error.to_string(),
            Ok(_) => "unknown reason".to_string(),
        }
    }
}

/// A request whose reply was not printed yet.
struct PendingReply {
    line: String,
    /// First word of the printed reply.
    word: &'static str,
    pending: Pending,
}

impl PendingReply {
    /// Returns the text to print if the request has ended.
    fn take_result(&mut self) -> Option<Result<String, String>> {
        Some(Ok(match self.pending.try_reply() {
            Ok(None) => return None,
            Ok(Some(reply)) if self.word == "members" => {
                let names = reply.value.as_object().into_iter().flatten();
                let named = |(name, node): (&String, &Value)| match node["role"].as_str() {
                    Some("learner") => format!("{name} (learner)"),
                    _ => name.clone(),
                };
                let names: Vec<String> = names.map(named).collect();
                format!("members {} (term {}): {}", reply.index, reply.term, names.join(", "))
            }
            Ok(Some(reply)) if self.word == "read" => {
                format!("read {} (term {}): {}", reply.index, reply.term, reply.value)
            }
            Ok(Some(reply)) => format!("{} {} (term {})", self.word, reply.index, reply.term),
            Err(error) => return Some(Err(format!("{}: {error}", self.line))),
        }))
    }
}

/// Parses the arguments of `:add`.
fn add(rest: &str) -> Result<Request, String> {
    let words: Vec<&str> = rest.split_whitespace().collect();
    let (name, address, learner) = match words[..] {
        [name, address] => (name, address, false),
        [name, address, "learner"] => (name, address, true),
        _ => return Err("usage: :add NAME ADDRESS [learner]".to_string()),
    };
    let address: SocketAddr = address
        .parse()
        .map_err(|_| format!("invalid address {address}, expected for example 127.0.0.1:5568"))?;
    Ok(match learner {
        true => Request::add_learner(name, address),
        false => Request::add_member(name, address),
    })
}

fn split_word(line: &str) -> (&str, &str) {
    let (word, rest) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
    (word, rest.trim_start())
}

/// Parses the JSON at the end of a line. The error contains the column within the whole line.
fn parse(line: &str, json: &str) -> Result<Value, String> {
    serde_json::from_str(json).map_err(|error| {
        let column = line.len() - json.len() + error.column();
        let text = error.to_string();
        let what = text.split(" at line ").next().unwrap_or_default();
        let hint = if what == "expected value" { "; strings need quotes" } else { "" };
        format!("invalid JSON at column {column}: {what}{hint}")
    })
}

/// Prints the status of the node.
fn print_status(status: &Status) {
    println!("{}: {} in term {}", status.node, status.role, status.term);
    println!("  leader       {}", status.leader.as_deref().unwrap_or("none"));
    match &status.entry {
        Some(entry) => {
            println!("  last entry   {}: {} (term {})", entry.index, entry.json(), entry.term)
        }
        None => println!("  last entry   none"),
    }
    match status.quorum_ago {
        Some(ago) => println!("  quorum       contact {} ms ago", ago.as_millis()),
        None => println!("  quorum       no contact"),
    }
    print_members(status);
    if !status.waiting_for.is_empty() {
        println!("  waiting for  {}", status.waiting_for.join(", "));
    }
}

fn print_members(status: &Status) {
    for MemberStatus { name, address, role, liveness, heard_ago, .. } in &status.members {
        let liveness = match liveness {
            Some(Liveness { up: true, index, .. }) => format!("up since entry {index}"),
            Some(Liveness { up: false, index, .. }) => format!("down since entry {index}"),
            None => "never up".to_string(),
        };
        let role = match role {
            MemberRole::Voter => "voter",
            MemberRole::PromotingLearner => "joining learner",
            MemberRole::Learner => "learner",
        };
        let heard = match heard_ago {
            Some(Duration::ZERO) => "this node".to_string(),
            Some(ago) => format!("contact {} ms ago", ago.as_millis()),
            None => "no contact".to_string(),
        };
        println!("  member       {name} at {address}, {role}, {liveness}, {heard}");
    }
}
