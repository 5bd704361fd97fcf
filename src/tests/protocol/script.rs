//! Runs the scenarios in `tests/scripts`: commands, each block followed by its output. With
//! `UPDATE_GOLDENFILES=1`, the actual output is written into the scripts. Then review each changed
//! line.
//!
//! ```text
//!   nodes 3 [learners=1] [spares=1] [bootstrap=majority]
//!                                               creates nodes a, b, c, ...; spare nodes are only
//!                                               in their own config files
//!   logs term=3 [bytes=700] a="1 1 2" b=1       starts a cluster in term 3, with entries of
//!                                               these terms, and with this maximum size of the
//!                                               entries in an append
//!   start [a b]                                 starts all nodes, or these
//!   run 100                                     advances the time by 100 ms
//!   until settled | leader | bootstrapped       advances the time until this is the case
//!   until sent InstallSnapshot                  ... until such a message is in transit
//!   timeout a                                   lets the election timer of a expire
//!   silence                                     all nodes forget their last contact with a leader
//!   propose a x | read a                        sends a client request to a
//!   add a e | learn a e                         requests from a that e is added as a voter or
//!                                               learner; `at=f`: with the address of f
//!   remove a c | transfer a b                   requests from a that c is removed, or that b
//!                                               becomes the leader
//!   again a                                     repeats the last of these requests
//!   deliver [from=a] [to=b] [kind=RequestVote]  delivers these messages, and those of this kind
//!                                               that are sent as a result
//!   drop [...] | repeat [...]                   drops messages; delivers copies of them
//!   hold [...] | release                        holds messages back; returns them to the network
//!   ... count=1                                 only the first message
//!   cut from=a to=b | isolate a b | heal        interrupts connections; restores all of them
//!   slow a | write a | fast a                   holds writes back; completes one; completes all
//!   compact a                                   a takes a snapshot and compacts its log
//!   spoil a                                     damages the next snapshot that a receives
//!   crash a | restart a                         stops a; starts it again
//!   forget a                                    restarts a with an empty disk
//!   back a                                      restarts a with the disk that it lost last
//!   state [a] | members a | waits a | reads a   prints this information
//!   notices a                                   prints what a has reported about the members
//! ```
//!
//! The commands from `deliver` to `hold` print the messages that they select, except for `Hello`,
//! `MembershipHint` and heartbeats. After each command, the script prints the new replies to
//! configuration changes, and the nodes that have changed.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::Path;

use goldenscript::{Command, Context, Runner};

use super::plan::neighbor;
use super::world::{Flight, MS, Plan, World};
use crate::cluster::diagnostics::trace::TraceEvent;
use crate::cluster::wire::message::ConfChangeOutcome;
use crate::cluster::wire::message::Message;
use crate::raft::message::{AppendOutcome, RaftMessage};
use crate::types::membership::ConfChange;
use crate::types::membership::MemberRole;
use crate::types::snapshot::SnapshotMeta;

struct Script {
    world: Option<World>,
    held: Vec<Flight>,
    printed_states: Vec<String>,
    /// Number of replies that were printed for each node.
    printed_replies: BTreeMap<usize, usize>,
}

type Output = Result<String, Box<dyn Error>>;

/// The messages that a command selects.
struct Filter {
    from: Option<usize>,
    to: Option<usize>,
    kind: Option<String>,
    count: usize,
}

impl Filter {
    fn of(command: &Command) -> Result<Filter, Box<dyn Error>> {
        let mut args = command.consume_args();
        let (from, to) = (args.take_key("from"), args.take_key("to"));
        let kind = args.take_key("kind").map(str::to_string);
        let count = args.take_key("count").map_or(Ok(usize::MAX), str::parse)?;
        args.reject_next()?;
        Ok(Filter { from: from.map(node_index), to: to.map(node_index), kind, count })
    }

    fn selects(&self, flight: &Flight) -> bool {
        self.from.is_none_or(|from| flight.from == from)
            && self.to.is_none_or(|to| flight.to == to)
            && self.kind.as_ref().is_none_or(|kind| *kind == self::kind(&flight.envelope.message))
    }
}

fn node_index(name: &str) -> usize {
    name.as_bytes()[0].wrapping_sub(b'a') as usize
}

fn letter(node_index: usize) -> char {
    char::from(b'a' + node_index as u8)
}

fn kind(message: &Message) -> String {
    let text = message.raft().map_or_else(|| format!("{message:?}"), |raft| format!("{raft:?}"));
    text.split('(').next().unwrap_or_default().to_string()
}

impl Script {
    fn world(&mut self) -> &mut World {
        self.world.as_mut().expect("a script starts with nodes or logs")
    }

    fn begin(&mut self, command: &Command) -> Output {
        let mut args = command.consume_args();
        let voters: usize = args.next_pos().ok_or("missing number of nodes")?.parse()?;
        let learners = args.take_key("learners").map_or(Ok(0), str::parse)?;
        let spares = args.take_key("spares").map_or(Ok(0), str::parse)?;
        let by_majority = args.take_key("bootstrap") == Some("majority");
        args.reject_next()?;
        let plan = Plan { by_majority, ..Plan::voters(voters).learners(learners).spares(spares) };
        self.world = Some(World::new(plan));
        Ok(String::new())
    }

    fn begin_with_logs(&mut self, command: &Command) -> Output {
        let mut args = command.consume_args();
        let numbers = |text: &str| -> Result<Vec<u64>, std::num::ParseIntError> {
            text.split_whitespace().map(str::parse).collect()
        };
        let mut terms: Vec<u64> = numbers(args.take_key("term").ok_or("missing term")?)?;
        let bytes = args.take_key("bytes").map_or(Ok(1_000), str::parse)?;
        let mut logs: Vec<Vec<u64>> = Vec::new();
        while let Some((name, terms)) = args.next_key() {
            assert_eq!(node_index(name), logs.len(), "nodes in order");
            logs.push(numbers(terms)?);
        }
        let logs: Vec<&[u64]> = logs.iter().map(Vec::as_slice).collect();
        terms.resize(logs.len(), terms[0]);
        let plan = Plan { append_bytes: bytes, ..Plan::voters(logs.len()) };
        self.world = Some(World::with_logs_and_terms(plan, &logs, &terms));
        Ok(String::new())
    }

    fn deliver(&mut self, filter: &Filter) -> String {
        let mut lines = String::new();
        let world = self.world();
        for _ in 0..filter.count {
            let picked = world.take_first_messages(1, |flight| filter.selects(flight)).pop();
            let Some(flight) = picked else { break };
            lines += &arrive(world, flight);
        }
        lines
    }

    fn repeat(&mut self, filter: &Filter) -> String {
        let world = self.world();
        let picked = world.events.values().filter(|flight| filter.selects(flight));
        let copies: Vec<Flight> = picked.take(filter.count).cloned().collect();
        copies.into_iter().map(|flight| arrive(world, flight)).collect()
    }

    /// Requests a configuration change or a leadership transfer.
    fn conf_change(&mut self, command: &Command) -> Output {
        let mut args = command.consume_args();
        let asked = node_index(args.next_pos().ok_or("missing node")?);
        let member = args.next_pos().ok_or("missing member")?.to_string();
        let at = args.take_key("at").map(node_index);
        args.reject_next()?;
        let world = self.world();
        let mut conf_change = match command.name.as_str() {
            "remove" => ConfChange::Remove { name: member },
            "transfer" => ConfChange::Transfer { to: member },
            name => world.add_request(node_index(&member), name == "add"),
        };
        if let (ConfChange::Add { address, .. }, Some(at)) = (&mut conf_change, at) {
            *address = neighbor(at, 0).address;
        }
        let taken = world.request_change(asked, conf_change);
        Ok(if taken { "" } else { "no known leader" }.to_string())
    }

    fn command(&mut self, command: &Command) -> Output {
        match command.name.as_str() {
            "add" | "learn" | "remove" | "transfer" => return self.conf_change(command),
            "nodes" => return self.begin(command),
            "logs" => return self.begin_with_logs(command),
            "deliver" => return Ok(self.deliver(&Filter::of(command)?)),
            "repeat" => return Ok(self.repeat(&Filter::of(command)?)),
            "drop" | "hold" => {
                let filter = Filter::of(command)?;
                let taken =
                    self.world().take_first_messages(filter.count, |flight| filter.selects(flight));
                let lines = taken.iter().filter_map(|flight| show(flight, "stopped "));
                let lines = lines.collect();
                if command.name == "hold" {
                    self.held.extend(taken);
                }
                return Ok(lines);
            }
            "cut" => {
                let filter = Filter::of(command)?;
                let link = filter.from.zip(filter.to).ok_or("`from` and `to` are required")?;
                self.world().network.cut_links.insert(link);
                return Ok(String::new());
            }
            _ => {}
        }
        let mut args = command.consume_args();
        let words: Vec<&str> = std::iter::from_fn(|| args.next_pos()).collect();
        args.reject_next()?;
        self.world_command(&command.name, &words)
    }

    fn world_command(&mut self, name: &str, words: &[&str]) -> Output {
        let world = self.world.as_mut().expect("a script starts with nodes or logs");
        let nodes: Vec<usize> = match words {
            [] => (0..world.nodes.len()).collect(),
            words => words.iter().map(|word| node_index(word)).collect(),
        };
        let first = nodes[0];
        match name {
            "start" | "restart" => nodes.iter().for_each(|&node_index| world.start(node_index)),
            "run" => world.run_for(words[0].parse::<u64>()? * MS),
            "until" if words == ["settled"] => {
                world.run_until(10_000 * MS, "a settled cluster", World::is_settled);
            }
            "until" if words == ["leader"] => {
                world.run_until(10_000 * MS, "a leader", |world| !world.leaders().is_empty());
            }
            "until" if words == ["bootstrapped"] => {
                let written =
                    |world: &World| world.disk_images.values().any(|d| !d.entries.is_empty());
                world.run_until(1_000 * MS, "a bootstrap record", written);
            }
            "until" if words[0] == "sent" => {
                let of_kind = |flight: &Flight| kind(&flight.envelope.message) == words[1];
                let sent = |world: &World| world.events.values().any(of_kind);
                world.run_until(10_000 * MS, words[1], sent);
            }
            "timeout" => world.expire_election_timer(first),
            "silence" => world.forget_leader_contact(),
            "again" => {
                let taken = world.repeat_change_request(first);
                return Ok(if taken { "" } else { "no known leader" }.to_string());
            }
            "propose" => {
                let taken = world.propose(first, words[1]);
                return Ok(if taken { "" } else { "no known leader" }.to_string());
            }
            "read" => {
                let asked = world.read(first);
                return Ok(asked.map_or("no known leader".to_string(), |id| format!("read {id}")));
            }
            "release" => {
                self.held.drain(..).for_each(|flight| world.schedule(world.now, flight));
                return Ok(String::new());
            }
            "isolate" => world.isolate(&nodes),
            "heal" => world.network.restore_all_links(),
            "compact" => assert!(world.compact(first), "no new entries for a snapshot"),
            "spoil" => world.nodes[first].snapshots_to_corrupt += 1,
            "slow" => world.nodes[first].holds_writes = true,
            "write" => assert!(world.complete(first), "no write is pending"),
            "fast" => {
                world.nodes[first].holds_writes = false;
                while world.complete(first) {}
            }
            "crash" => nodes.iter().for_each(|&node_index| world.crash(node_index)),
            "forget" => {
                world.restart_with_empty_log(first);
            }
            "back" => {
                if world.is_up(first) {
                    world.crash(first);
                }
                world.restore_lost_disk(first);
                world.start(first);
            }
            _ => return self.print(name, &nodes),
        }
        Ok(String::new())
    }

    fn print(&mut self, name: &str, nodes: &[usize]) -> Output {
        let world = self.world();
        let mut lines = String::new();
        for &node_index in nodes {
            let name_of = letter(node_index);
            match name {
                "state" => lines += &format!("{}\n", world.describe_node(node_index)),
                "members" => {
                    let members =
                        world.protocol(node_index).members().map_or(&[][..], |m| &m.members);
                    for member in members {
                        let role = match member.role {
                            MemberRole::Voter => "voter",
                            MemberRole::PromotingLearner => "joining",
                            MemberRole::Learner => "learner",
                        };
                        let node = world.nodes.iter().find(|node| node.name == member.name);
                        let now = node.map(|node| node.node_id);
                        let instance = match member.node_id {
                            None => "unknown node id",
                            node_id if node_id == now => "current node id",
                            Some(_) => "replaced node id",
                        };
                        lines += &format!("{} {role}, {instance}\n", member.name);
                    }
                }
                "waits" => {
                    let waiting =
                        world.protocol(node_index).bootstrap_wait(world.clock(node_index));
                    let waiting = waiting.map_or("not waiting".to_string(), |w| w.to_string());
                    lines += &format!("{name_of} {waiting}\n");
                }
                "notices" => {
                    let of_members = |event: &TraceEvent| {
                        use TraceEvent::{ConfigDrift, QuorumLost, Removed};
                        matches!(event, Removed(_) | QuorumLost(_) | ConfigDrift(_))
                    };
                    for event in world.nodes[node_index].trace_events.drain(..) {
                        if of_members(&event) {
                            let index = event.index().map(|index| format!(" index={index}"));
                            lines += &format!("{name_of} {event}{}\n", index.unwrap_or_default());
                        }
                    }
                }
                "reads" => {
                    for ready in &world.nodes[node_index].reads {
                        lines += &format!("{name_of} read {} at {}\n", ready.id, ready.index);
                    }
                }
                _ => return Err(format!("unknown command {name}").into()),
            }
        }
        Ok(lines)
    }

    /// Returns the new replies, and the nodes that have changed since the last command.
    fn changes(&mut self) -> String {
        let Some(world) = &self.world else { return String::new() };
        let mut lines = String::new();
        for (node_index, node) in world.nodes.iter().enumerate() {
            let printed_replies = self.printed_replies.entry(node_index).or_default();
            for answer in &node.conf_change_replies[*printed_replies..] {
                lines += &format!("{} reply: {}\n", letter(node_index), outcome(&answer.outcome));
            }
            *printed_replies = node.conf_change_replies.len();
        }
        let now: Vec<String> =
            (0..world.nodes.len()).map(|node_index| world.describe_node(node_index)).collect();
        for (node_index, line) in now.iter().enumerate() {
            if self.printed_states.get(node_index) != Some(line) {
                lines += &format!("{line}\n");
            }
        }
        self.printed_states = now;
        lines
    }
}

fn arrive(world: &mut World, flight: Flight) -> String {
    let line = show(&flight, "").unwrap_or_default();
    world.arrive(flight);
    line
}

/// Describes a message. Returns `None` for `Hello`, `MembershipHint`, `NewerLog`, heartbeats and
/// replies to heartbeats.
fn show(flight: &Flight, word: &str) -> Option<String> {
    let (from, to) = (letter(flight.from), letter(flight.to));
    let what = match &flight.envelope.message {
        Message::Hello(_)
        | Message::Raft(RaftMessage::Heartbeat(_) | RaftMessage::HeartbeatReply(_)) => return None,
        Message::Tags(tags) => format!("{tags:?}"),
        Message::State(message) => format!("{message:?}"),
        Message::Bootstrapped(m) if m.first => format!("members {}", m.members.members.len()),
        Message::Bootstrapped(m) => format!("without record, members {}", m.members.members.len()),
        Message::Raft(RaftMessage::PreVote(m)) => {
            format!("term {} last {}@{}", m.term, m.last_log_index, m.last_log_term)
        }
        Message::Raft(RaftMessage::RequestVote(m)) => {
            format!("term {} last {}@{}", m.term, m.last_log_index, m.last_log_term)
        }
        Message::Raft(RaftMessage::PreVoteReply(m)) => {
            format!("term {} {}", m.term, vote_result(m.granted))
        }
        Message::Raft(RaftMessage::RequestVoteReply(m)) => {
            format!("term {} {}", m.term, vote_result(m.granted))
        }
        Message::Raft(RaftMessage::AppendEntries(m)) => {
            let terms: Vec<String> = m.entries.iter().map(|entry| entry.term.to_string()).collect();
            format!(
                "term {} after {}@{} [{}] commit {}",
                m.term,
                m.prev_log_index,
                m.prev_log_term,
                terms.join(" "),
                m.leader_commit
            )
        }
        Message::Raft(RaftMessage::AppendEntriesReply(m)) => match &m.outcome {
            AppendOutcome::Matched { index } => format!("term {} matched {index}", m.term),
            AppendOutcome::Mismatch { prev_log_index, hint_index, hint_term } => {
                format!(
                    "term {} mismatch at {prev_log_index}, hint {hint_index}@{hint_term}",
                    m.term
                )
            }
            AppendOutcome::Stale => format!("term {} stale", m.term),
        },
        Message::Raft(RaftMessage::CommitNotice(m)) => {
            format!("term {} commit {}", m.term, m.leader_commit)
        }
        Message::Raft(RaftMessage::ReadIndex(m)) => format!("read {}", m.id),
        Message::Raft(RaftMessage::ReadIndexReply(m)) => format!("read {} at {}", m.id, m.index),
        Message::Propose(m) => format!("operations {}", m.operations.len()),
        Message::Raft(RaftMessage::InstallSnapshot(m)) => {
            let end = m.offset + m.data.length();
            let SnapshotMeta { index, term, length, .. } = m.id;
            format!(
                "term {} snapshot {index}@{term} bytes {} to {end} of {length}",
                m.term, m.offset
            )
        }
        Message::Raft(RaftMessage::InstallSnapshotReply(m)) => {
            format!("term {} snapshot {}@{} has {}", m.term, m.id.index, m.id.term, m.received)
        }
        Message::Raft(RaftMessage::TimeoutNow(m)) => format!("term {}", m.term),
        Message::MembershipHint(_) | Message::NewerLog(_) => return None,
        Message::Removed(m) => format!("at {}", m.index),
        Message::Stopping => "stopping".to_string(),
        Message::LogLost(m) => format!("term {} up to {}", m.term, m.index),
        Message::ConfChange(m) => {
            let suffix = if m.permit.is_some() { ", permitted" } else { "" };
            match &m.change {
                ConfChange::Add { name, voter: true, .. } => format!("add {name}{suffix}"),
                ConfChange::Add { name, voter: false, .. } => format!("add learner {name}{suffix}"),
                ConfChange::Remove { name } => format!("remove {name}{suffix}"),
                ConfChange::Transfer { to } => format!("transfer to {to}{suffix}"),
            }
        }
        Message::ConfChangeReply(m) => outcome(&m.outcome),
    };
    Some(format!("{word}{from} -> {to} {} {what}\n", kind(&flight.envelope.message)))
}

fn outcome(outcome: &ConfChangeOutcome) -> String {
    match outcome {
        ConfChangeOutcome::Done { index, .. } => format!("done at {index}"),
        ConfChangeOutcome::Refused(why) => format!("refused: {why:?}"),
        ConfChangeOutcome::Permitted(permit) => format!("permit {}", permit.number),
        ConfChangeOutcome::Unknown => "unknown".to_string(),
    }
}

fn vote_result(granted: bool) -> &'static str {
    if granted { "granted" } else { "refused" }
}

impl Runner for Script {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Output {
        self.command(command)
    }

    fn end_command(&mut self, _: &Command, _: &Context) -> Output {
        Ok(self.changes())
    }
}

fn run_folder(topic: &str) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts").join(topic);
    let entries = std::fs::read_dir(&folder).unwrap_or_else(|error| panic!("{folder:?}: {error}"));
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("an entry").path()).collect();
    paths.sort();
    assert!(!paths.is_empty(), "{folder:?} contains no script");
    for path in paths {
        println!("{}", path.display());
        let mut script = Script {
            world: None,
            held: Vec::new(),
            printed_states: Vec::new(),
            printed_replies: BTreeMap::new(),
        };
        goldenscript::run(&mut script, &path).unwrap_or_else(|error| panic!("{path:?}: {error}"));
    }
}

macro_rules! topics {
    ($($topic:ident)*) => { $(
        #[test]
        fn $topic() {
            run_folder(stringify!($topic));
        }
    )* };
}

topics!(bootstrap election prevote replication reads membership restart snapshot transfer);
