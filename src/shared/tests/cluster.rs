//! The cluster as a linearizable log in front of one state machine, with liveness changes and the
//! ticks that the state requests.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use serde_json::{Value, json};

use crate::shared::Shared;
use crate::shared::format::Action;
use crate::shared::protocol::Request;
use crate::{Liveness, Replicated, Watch};

use super::machine::Machine;
use super::{STEP_MS, World};

/// Receives the time at which a reply arrives, and the reply.
pub type Mailbox = Rc<Cell<Option<(u64, Value)>>>;

enum LogEntry {
    Command(Action, Mailbox),
    Tick(u64),
    Liveness { member: String, boot_id: u64, up: bool, has_stopped: bool },
}

#[derive(Default)]
pub struct Cluster {
    pub machine: Machine,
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
}

impl Cluster {
    pub fn fencing_token(&self, member: &str, boot_id: u64) -> Option<u64> {
        let (agreed_id, liveness) = self.members.get(member)?;
        (liveness.up && *agreed_id == boot_id).then_some(liveness.index)
    }

    pub fn has_outage(&self, world: &World) -> bool {
        world.now.get() < self.outage_until
    }

    /// Appends a liveness entry, unless there is an outage.
    pub fn mark(&mut self, world: &World, member: &str, boot_id: u64, up: bool, has_stopped: bool) {
        if !self.has_outage(world) {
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
        let time = Duration::from_millis(self.time_ms);
        let is_due =
            self.machine.state.next_tick().is_some_and(|at| at <= time) && world.chance(200);
        if is_due && !self.log.iter().any(|(_, entry)| matches!(entry, LogEntry::Tick(_))) {
            self.append(world, LogEntry::Tick(self.time_ms));
        }
        for (_, request, mailbox) in Vec::from_iter(self.network.extract_if(.., |it| it.0 <= now)) {
            let reply = match request {
                Request::Command(command) | Request::Urgent(command) => {
                    self.append(world, LogEntry::Command(command, mailbox));
                    continue;
                }
                Request::Ask(query) => self.machine.ask(query),
                // It reads a node that can be behind, and waits as long as its client does.
                Request::Watch(query) => {
                    match self.follower.on_watch(&json!(query.envelope())).unwrap() {
                        Watch::Answer(answer) => answer,
                        Watch::Wait(_) => {
                            let is_awaited = Rc::strong_count(&mailbox) > 1;
                            self.network.extend(
                                is_awaited.then(|| (now + 40, Request::Watch(query), mailbox)),
                            );
                            continue;
                        }
                    }
                }
            };
            mailbox.set(Some((now + world.latency(), reply)));
        }
        while self.log.front().is_some_and(|(at, _)| *at <= now) {
            let (_, entry) = self.log.pop_front().unwrap();
            self.apply(world, entry);
        }
        if world.chance(100) {
            self.follower = self.machine.state.clone();
        }
        if world.chance(10) {
            self.machine.check_snapshot(world);
        }
    }

    fn apply(&mut self, world: &World, entry: LogEntry) {
        self.index += 1;
        match entry {
            LogEntry::Tick(ms) => self.machine.on_tick(ms, self.index),
            LogEntry::Command(command, mailbox) => {
                let is_awaited = Rc::strong_count(&mailbox) > 1;
                if matches!(command, Action::Claim { .. }) && !is_awaited {
                    world.count("unknown but applied");
                }
                let reply = self.machine.execute(world, command);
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
                    self.machine.on_liveness_change(&member, new);
                    self.members.insert(member.clone(), (boot_id, new));
                }
            }
        }
    }
}
