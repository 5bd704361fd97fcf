//! The state of the page: collected for each update and sent to all connected pages.
//!
//! A new page first receives the latest events and log entries (`hello`), and then all updates. The
//! amount of stored data is limited. A page that is too slow is disconnected. It reconnects
//! automatically and starts again with `hello`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use crossbeam_channel::{Receiver, Sender, TrySendError, bounded};
use kontiki::{Entry, Event, Role, Status};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::cluster::{Cluster, Pace, Updates};
use crate::network::{DatagramReport, Delivery};

/// Number of recent events and of entries per node to keep for new pages.
const MAX_EVENTS: usize = 400;
const MAX_ENTRIES: usize = 100;
/// Number of liveness and membership changes to remember, so that each is shown only once.
const MAX_KNOWN_CHANGES: usize = 1000;
/// Number of unsent updates after which a page is disconnected.
const MAX_UNSENT_FRAMES: usize = 100;
/// Maximum length of a value on the page, in characters.
const MAX_VALUE_CHARS: usize = 24;

/// A message to a page.
pub type Frame = Arc<str>;

pub struct PageState {
    names: Vec<String>,
    pace: Pace,
    began: Instant,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    pages: Vec<Sender<Frame>>,
    /// The latest events. The last one is the newest.
    events: VecDeque<Value>,
    /// Number of events since the last update.
    new_event_count: usize,
    /// Known log entries of each node, by index.
    logs: Vec<BTreeMap<u64, Value>>,
    /// Entries since the last update.
    new_entries: VecDeque<Value>,
    /// Last reported role and term of each node.
    roles: Vec<Option<(Role, u64)>>,
    /// Nodes that have started without a log since the last update.
    cleared_logs: Vec<usize>,
    /// Changes that are reported by all nodes, but shown only once.
    seen_changes: BTreeSet<(u64, String)>,
}

impl PageState {
    pub fn new(pace: Pace, names: &[String]) -> PageState {
        let count = names.len();
        let inner = Inner {
            logs: vec![BTreeMap::new(); count],
            roles: vec![None; count],
            ..Inner::default()
        };
        PageState { names: names.to_vec(), pace, began: Instant::now(), inner: Mutex::new(inner) }
    }

    /// Connects a page and returns the messages for it.
    pub fn subscribe(&self) -> Receiver<Frame> {
        let (sender, frames) = bounded(MAX_UNSENT_FRAMES);
        let mut inner = self.inner.lock();
        let entries: Vec<&Value> = inner.logs.iter().flat_map(BTreeMap::values).collect();
        let hello = json!({
            "hello": {
                "names": self.names,
                "slow": self.pace.slow,
                "delay": self.pace.delay().as_millis() as u64,
                "election": self.pace.election_ms(),
                "now": self.now(),
            },
            "entries": entries,
            "events": inner.events,
        });
        let _ = sender.try_send(hello.to_string().into());
        inner.pages.push(sender);
        frames
    }

    /// Shows a command of the user in the list of events.
    pub fn add_command(&self, text: String) {
        let now = self.now();
        self.inner.lock().add_event(now, "command", None, json!({ "text": text }));
    }

    /// Collects all changes since the last update and sends them to the pages.
    pub fn update(&self, cluster: &Cluster, updates: &Updates) {
        let now = self.now();
        let mut inner = self.inner.lock();
        updates.events.try_iter().for_each(|event| self.on_event(&mut inner, now, &event));
        let statuses = cluster.statuses();
        for (name, entry) in updates.entries.try_iter() {
            if let Some(node) = self.index_of(&name) {
                inner.on_entry(node, entry.index, value(node, &entry));
            }
        }
        for text in cluster.completed_requests() {
            inner.add_event(now, "answer", None, json!({ "text": text }));
        }
        let nodes: Vec<Value> = statuses.iter().map(|status| self.node(status)).collect();
        let events: Vec<Value> = {
            let from = inner.events.len().saturating_sub(inner.new_event_count);
            inner.events.range(from..).cloned().collect()
        };
        inner.new_event_count = 0;
        let count = self.names.len();
        let pairs = (0..count).flat_map(|one| (one + 1..count).map(move |other| (one, other)));
        let cuts: Vec<_> = pairs.filter(|(a, b)| cluster.network.is_cut(*a, *b)).collect();
        let frame = json!({
            "now": now,
            "nodes": nodes,
            "cuts": cuts,
            "loss": cluster.network.loss_percent(),
            "datagrams": count_datagrams(&updates.datagrams),
            "cleared": std::mem::take(&mut inner.cleared_logs),
            "entries": std::mem::take(&mut inner.new_entries),
            "events": events,
        });
        let frame: Frame = frame.to_string().into();
        let is_lost =
            |sent| matches!(sent, Err(TrySendError::Full(_) | TrySendError::Disconnected(_)));
        inner.pages.retain(|page| !is_lost(page.try_send(Arc::clone(&frame))));
    }

    /// Returns the time since the start in milliseconds.
    fn now(&self) -> u64 {
        self.began.elapsed().as_millis() as u64
    }

    fn index_of(&self, name: &str) -> Option<usize> {
        self.names.iter().position(|known| known == name)
    }

    fn on_event(&self, inner: &mut Inner, now: u64, event: &Event) {
        let Some(node) = self.index_of(event.node()) else { return };
        match event {
            Event::Role { term, role, .. } => inner.on_role(now, node, *role, *term),
            Event::MemberUp { member, index, .. } => {
                let Some(member_index) = self.index_of(member) else { return };
                inner.on_entry(node, *index, json!([node, index, "up", null, member]));
                inner.add_liveness_change(now, *index, "up", member_index);
            }
            Event::MemberDown { member, index, .. } => {
                let Some(member_index) = self.index_of(member) else { return };
                inner.on_entry(node, *index, json!([node, index, "down", null, member]));
                inner.add_liveness_change(now, *index, "down", member_index);
            }
            Event::Members { index, voters, learners, .. } => {
                let text = match learners.is_empty() {
                    true => voters.join(", "),
                    false => format!("{}; learners: {}", voters.join(", "), learners.join(", ")),
                };
                inner.on_entry(node, *index, json!([node, index, "members", null, text]));
                if inner.is_first(*index, "members") {
                    inner.add_event(now, "members", None, json!({ "index": index, "text": text }));
                }
            }
            Event::Snapshot { index, received, .. } => {
                let action = if *received { "received a snapshot" } else { "created a snapshot" };
                let text = format!("{} {action} up to entry {index}", self.names[node]);
                inner.add_event(now, "snapshot", Some(node), json!({ "text": text }));
            }
            Event::Missed { count, .. } => {
                let text = format!("missed {count} events of {}", self.names[node]);
                inner.add_event(now, "missed", Some(node), json!({ "text": text }));
            }
            // Other events are not shown. A new leader is shown by its own `Role` event.
            _ => {}
        }
    }

    fn node(&self, status: &Status) -> Value {
        let index_of = |name: &Option<String>| name.as_deref().and_then(|name| self.index_of(name));
        let liveness = |name: &String| {
            let member = status.members.iter().find(|member| member.name == *name)?;
            member.liveness.map(|liveness| liveness.up)
        };
        json!({
            "role": status.role.to_string(),
            "term": status.term,
            "leader": index_of(&status.leader),
            "vote": index_of(&status.voted_for),
            "commit": status.commit_index,
            "last": status.last_index,
            "timer": status.election_in.map(|left| left.as_millis() as u64),
            "quorum": status.quorum_ago.map(|ago| ago.as_millis() as u64),
            "voter": status.is_voter(),
            "waiting": status.waiting_for,
            "up": self.names.iter().map(liveness).collect::<Vec<_>>(),
        })
    }
}

impl Inner {
    /// Adds an event to the list. `node` is the node that the event concerns, if there is one.
    fn add_event(&mut self, at: u64, what: &str, node: Option<usize>, more: Value) {
        let mut item = json!({ "at": at, "what": what, "node": node });
        for (key, value) in more.as_object().into_iter().flatten() {
            item[key] = value.clone();
        }
        self.events.push_back(item);
        self.new_event_count = (self.new_event_count + 1).min(MAX_EVENTS);
        if self.events.len() > MAX_EVENTS {
            self.events.pop_front();
        }
    }

    fn on_role(&mut self, now: u64, node: usize, role: Role, term: u64) {
        if self.roles[node].replace((role, term)) != Some((role, term)) {
            self.add_event(
                now,
                "role",
                Some(node),
                json!({"role": role.to_string(), "term": term}),
            );
        }
        if role == Role::Uninitialized {
            self.clear_log(node);
        }
    }

    /// Forgets the entries of a node that has no log. If no node has one, a new cluster will use
    /// the same indexes for other changes.
    fn clear_log(&mut self, node: usize) {
        self.logs[node].clear();
        self.new_entries.retain(|entry| entry[0] != node);
        self.cleared_logs.push(node);
        if self.roles.iter().all(|role| matches!(role, Some((Role::Uninitialized, _)))) {
            self.seen_changes.clear();
        }
    }

    fn on_entry(&mut self, node: usize, index: u64, entry: Value) {
        let log = &mut self.logs[node];
        log.insert(index, entry.clone());
        if log.len() > MAX_ENTRIES {
            log.pop_first();
        }
        // A restarted node reports its whole log. Only the end is shown.
        if self.new_entries.len() == 5 * MAX_ENTRIES {
            self.new_entries.pop_front();
        }
        self.new_entries.push_back(entry);
    }

    /// Shows a liveness change only once, although every node reports it.
    fn add_liveness_change(&mut self, now: u64, index: u64, what: &str, member_index: usize) {
        if self.is_first(index, &format!("{what} {member_index}")) {
            self.add_event(now, what, Some(member_index), json!({ "index": index }));
        }
    }

    fn is_first(&mut self, index: u64, what: &str) -> bool {
        if self.seen_changes.len() > MAX_KNOWN_CHANGES {
            self.seen_changes.pop_first();
        }
        self.seen_changes.insert((index, what.to_string()))
    }
}

/// Returns a command entry in the format of the page.
fn value(node: usize, entry: &Entry) -> Value {
    let text: String = entry.json().chars().take(MAX_VALUE_CHARS).collect();
    json!([node, entry.index, "value", entry.term, text])
}

/// Returns the datagrams since the last update. Identical ones are combined and counted.
fn count_datagrams(reports: &Receiver<DatagramReport>) -> Vec<Value> {
    let mut counts = BTreeMap::<DatagramReport, u32>::new();
    reports.try_iter().for_each(|report| *counts.entry(report).or_default() += 1);
    let one = |(DatagramReport { from, to, kind, delivery }, count): (DatagramReport, u32)| {
        let delivery = match delivery {
            Delivery::Sent => "sent",
            Delivery::Lost => "lost",
            Delivery::Cut => "cut",
        };
        json!([from, to, kind.name(), delivery, count])
    };
    counts.into_iter().map(one).collect()
}
