//! The cluster as a linearizable log in front of one `Shared`, with ticks and liveness changes.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use serde_json::{Value, json};

use crate::shared::Shared;
use crate::shared::format::v2::{Action, Query};
use crate::shared::format::{self, ClaimId, Command, FORMAT_2_LEVEL, Message, refusal, v1};
use crate::{Liveness, Replicated, Restorable, Watch};

use super::{STEP_MS, World};

#[derive(Clone)]
pub enum Request {
    Command(Command),
    Ask(Query),
    /// Reads a node that can be behind, and returns `[]` instead of waiting.
    Watch(Query),
    Confirm(ClaimId),
}

/// Receives the time at which a reply arrives, and the reply.
pub type Mailbox = Rc<Cell<Option<(u64, Value)>>>;

enum LogEntry {
    Command(Command, Mailbox),
    Tick(u64),
    Liveness { member: String, boot_id: u64, up: bool, has_stopped: bool },
}

#[derive(Default)]
pub struct Cluster {
    state: Shared,
    /// An earlier state.
    follower: Shared,
    /// The requests with the times of their arrival.
    pub network: Vec<(u64, Request, Mailbox)>,
    /// The entries that are not committed, with the earliest times of their commit.
    log: VecDeque<(u64, LogEntry)>,
    index: u64,
    time_ms: u64,
    outage_until: u64,
    /// The boot id and the liveness of each member.
    members: BTreeMap<String, (u64, Liveness)>,
    /// The jobs that were pushed and are not done, whether or not the push was acknowledged.
    pub open_jobs: BTreeSet<String>,
    /// The job that a worker has received for each claim.
    pub received_jobs: BTreeMap<ClaimId, String>,
}

impl Cluster {
    pub fn fencing_token(&self, member: &str, boot_id: u64) -> Option<u64> {
        let (agreed_id, liveness) = self.members.get(member)?;
        (liveness.up && *agreed_id == boot_id).then_some(liveness.index)
    }

    /// Appends a liveness entry, unless there is an outage.
    pub fn mark(&mut self, world: &World, member: &str, boot_id: u64, up: bool, has_stopped: bool) {
        if world.now.get() >= self.outage_until {
            self.append(
                world,
                LogEntry::Liveness { member: member.into(), boot_id, up, has_stopped },
            );
        }
    }

    fn append(&mut self, world: &World, entry: LogEntry) {
        let latency = if world.chance(200) { world.latency() } else { 0 };
        self.log.push_back((world.now.get() + latency, entry));
    }

    pub fn step(&mut self, world: &World) {
        let now = world.now.get();
        if world.fault(1) {
            self.outage_until = world.soon(2_000);
        }
        if now < self.outage_until {
            return;
        }
        self.time_ms += STEP_MS;
        // The leader appends a tick only after it has applied the previous one.
        let is_due = self.index == 0 || world.chance(200);
        if is_due && !self.log.iter().any(|(_, entry)| matches!(entry, LogEntry::Tick(_))) {
            self.append(world, LogEntry::Tick(self.time_ms));
        }
        for (_, request, mailbox) in Vec::from_iter(self.network.extract_if(.., |it| it.0 <= now)) {
            let reply = match request {
                Request::Command(action) => {
                    self.append(world, LogEntry::Command(action, mailbox));
                    continue;
                }
                Request::Ask(query) => self.state.on_query(&encode(query)).unwrap(),
                Request::Watch(query) => match self.follower.on_watch(&encode(query)).unwrap() {
                    Watch::Answer(answer) => answer,
                    Watch::Wait(_) => json!([]),
                },
                Request::Confirm(id) => json!([self.state.has_claim(id)]),
            };
            mailbox.set(Some((now + world.latency(), reply)));
        }
        while self.log.front().is_some_and(|(at, _)| *at <= now) {
            let (_, entry) = self.log.pop_front().unwrap();
            self.apply(world, entry);
        }
        if world.chance(100) {
            self.follower = self.state.clone();
        }
        // A snapshot has format 1 before the first claim.
        if !self.received_jobs.is_empty() && world.chance(10) {
            self.check_jobs();
            let snapshot = std::mem::take(&mut self.state).save_snapshot().unwrap();
            self.state.load_snapshot(&snapshot).unwrap();
            world.count("restores");
        }
    }

    fn apply(&mut self, world: &World, entry: LogEntry) {
        self.index += 1;
        match entry {
            LogEntry::Tick(ms) => self.state.on_tick(Duration::from_millis(ms), self.index),
            LogEntry::Command(action, mailbox) => {
                let reply = match self.state.execute(action.clone(), FORMAT_2_LEVEL) {
                    Err((reason, _)) if reason == refusal::OLD_SESSION => json!(reason),
                    reply => reply.unwrap(),
                };
                self.record(world, action, &reply, Rc::strong_count(&mailbox) > 1);
                mailbox.set(Some((world.now.get() + world.latency(), reply)));
            }
            // The same changes as in `LivenessTable`.
            LogEntry::Liveness { member, boot_id, up, has_stopped } => {
                let before = self.members.get(&member);
                let was_up = before.is_some_and(|(_, liveness)| liveness.up);
                let has_restarted = before.is_some_and(|(id, _)| *id != boot_id);
                let changes: &[bool] = match (was_up, up, has_restarted) {
                    (true, true, true) => &[false, true],
                    (true, false, false) => &[false],
                    (false, true, _) => &[true],
                    _ => &[],
                };
                for &up in changes {
                    let new =
                        Liveness::new(up, self.index).after_stop(has_stopped || has_restarted);
                    self.state.on_liveness_change(&member, new);
                    self.members.insert(member.clone(), (boot_id, new));
                }
            }
        }
        self.state.take_changes();
    }

    fn record(&mut self, world: &World, action: Command, reply: &Value, is_awaited: bool) {
        match action.0 {
            Message::V1(v1::Action::Push { job, .. }) => _ = self.open_jobs.insert(job.to_string()),
            Message::V1(v1::Action::Release { id, is_done: true }) if reply == true => {
                let job = &self.received_jobs[&id];
                assert!(self.open_jobs.remove(job), "the job {job} is removed twice");
                world.count("done jobs");
            }
            Message::V2(Action::Claim { .. }) if !is_awaited => {
                world.count("unknown but applied");
            }
            _ => {}
        }
    }

    /// Returns the fields of a snapshot.
    fn saved(&self) -> Value {
        serde_json::from_slice::<Value>(&self.state.save_snapshot().unwrap()).unwrap()[1].take()
    }

    pub fn saved_claims(&self) -> Vec<Value> {
        list(&self.saved()["claims"]).cloned().collect()
    }

    fn check_jobs(&self) {
        let saved = self.saved();
        let jobs = list(&saved["claims"]).map(|it| &it["claim"]).chain(list(&saved["jobs"]));
        let mut jobs = Vec::from_iter(jobs.filter_map(|it| it["job"]["value"].as_str()));
        jobs.sort_unstable();
        assert_eq!(jobs, Vec::from_iter(&self.open_jobs), "the state has lost or gained a job");
    }
}

fn encode(query: Query) -> Value {
    json!(format::Query::from(query))
}

fn list(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().expect("a list").iter()
}
