//! Bugs that tests inject into `Cluster`, messages, answers, disks or the state machine, and
//! settings that only tests use.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::Read;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::api::entry::Entry;
use crate::api::error::BoxError;
use crate::api::replicated::{Fatal, Replicated};
use crate::api::state_machine::StateMachine;
use crate::api::status::Liveness;
use crate::cluster::Cluster;
use crate::cluster::wire::codec;
use crate::cluster::wire::message::Message;
use crate::engine::{EngineConfig, EngineOutput};
use crate::transport::channel::{Fragment, decode_fragment, put_fragment};
use crate::transport::datagram_batch::DatagramBatch;
use crate::transport::frame;
use crate::transport::testing::{open, whole_message};
use crate::types::encoding::command_buf::CommandBuf;
use crate::types::ids::Index;
use crate::types::log_entry::Payload;
use crate::types::operation::Operation;

use super::Simulation;
use super::scenario::Load;
use super::world::SimWorld;

/// A function that changes the output of a step.
type OutputChange = Box<dyn FnMut(&mut EngineOutput<u64>)>;

/// A bug in the steps of all nodes.
pub(crate) enum SimBug {
    /// Changes the `Cluster` of a node after a step. The index is the highest commit index of all
    /// nodes.
    Cluster(fn(&mut Cluster, Index)),
    /// Changes the output of a step.
    Output(OutputChange),
    /// Changes a message that arrives, or drops it by returning `None`.
    IncomingMessage(fn(Message) -> Option<Message>),
    /// Changes the config of a node before each start. See `Simulator::adjust_config`.
    Config(fn(EngineConfig, u64, u64) -> EngineConfig),
    /// Disks report writes as completed before they start.
    WritesTooEarly,
    /// Disks report writes as durable without a sync.
    SkipsSyncs,
}

impl Simulation {
    /// Sets the workload of the clients.
    pub(crate) fn load(mut self, load: Load) -> Simulation {
        self.scenario.load = load;
        self
    }
}

impl SimWorld {
    pub(super) fn inject_bugs(&mut self, node_index: usize, output: &mut EngineOutput<u64>) {
        let committed = self.history.committed();
        match (&mut self.env.bug, &mut self.nodes[node_index].running) {
            (Some(SimBug::Cluster(change)), Some(running)) => {
                change(running.engine.cluster_mut(), committed);
            }
            (Some(SimBug::Output(change)), Some(_)) => change(output),
            _ => {}
        }
    }
}

/// Applies `change` to each whole message in a datagram. A datagram that cannot be opened stays the
/// same.
pub(crate) fn change_messages(
    datagram: &[u8],
    mut change: impl FnMut(Message) -> Option<Message>,
) -> Vec<u8> {
    let Ok(frame) = open(datagram) else { return datagram.to_vec() };
    let mut writer = frame::FrameWriter::new();
    writer.begin(&frame.header, datagram.len() + 200, frame::Integrity::Checksum);
    for part in frame.parts {
        let bytes = whole_message(part, frame.header.version);
        let Some(message) = bytes.and_then(|bytes| codec::decode_message(bytes).ok()) else {
            assert!(writer.push(part), "the unchanged part fits");
            continue;
        };
        let Some(message) = change(message) else { continue };
        let (mut bytes, mut changed) = (Vec::new(), Vec::new());
        codec::encode_message(&message, &mut bytes);
        match decode_fragment(part) {
            Ok(fragment) => {
                let total_bytes = bytes.len() as u64;
                let fragment_bytes = fragment.fragment_bytes.max(total_bytes);
                let fragment = Fragment { total_bytes, fragment_bytes, bytes: &bytes, ..fragment };
                put_fragment(&fragment, &mut changed);
            }
            Err(_) => changed = bytes,
        }
        assert!(writer.push(&changed), "the changed message fits");
    }
    if writer.is_empty() { Vec::new() } else { writer.finish().to_vec() }
}

/// Applies `change` to all messages that a node sends.
pub(crate) fn change_sent_messages(
    output: &mut EngineOutput<u64>,
    change: fn(Message) -> Option<Message>,
) {
    for batch in &mut output.datagrams {
        let changed = batch.iter().map(|datagram| change_messages(datagram, change));
        *batch = DatagramBatch::of(batch.to, changed);
    }
}

/// Returns a bug that changes the output of a step.
pub(crate) fn output_bug(change: impl FnMut(&mut EngineOutput<u64>) + 'static) -> SimBug {
    SimBug::Output(Box::new(change))
}

/// Returns a bug that gives repeated commands new sequence numbers, so that they are not recognized
/// as duplicates.
pub(crate) fn no_deduplication() -> SimBug {
    let mut first_indexes: BTreeMap<(Index, u64), Index> = BTreeMap::new();
    output_bug(move |output| {
        let Some(job) = &mut output.job else { return };
        for (index, entry) in &mut job.entries {
            let Payload::Client(payload) = &entry.payload else { continue };
            let Some(Operation::Command(command)) = Operation::decode(payload) else { continue };
            let key = (command.session, command.seq);
            let first = *first_indexes.entry(key).or_insert(*index);
            if first != *index && command.id.is_none() {
                let buf = CommandBuf::new(&payload[command.value_range.clone()]);
                let seq = command.seq + 10_000;
                let floor = command.floor;
                let repeated =
                    crate::types::testing::command(buf, None, command.session, seq, floor);
                entry.payload = Payload::Client(repeated);
            }
        }
    })
}

/// A state machine with a bug.
#[derive(Default)]
pub(crate) struct BuggyStateMachine {
    node: String,
    sum: u64,
    first_answer: Cell<Option<u64>>,
    panics_at: Option<u64>,
    is_unsavable: bool,
    cannot_read_streams: bool,
}

impl BuggyStateMachine {
    /// Creates a state machine that can restore a snapshot from memory, but not from a stream,
    /// which is how real nodes restore it.
    pub(crate) fn without_streams() -> BuggyStateMachine {
        BuggyStateMachine { cannot_read_streams: true, ..BuggyStateMachine::default() }
    }

    /// Creates a state machine that can save only its initial state.
    pub(crate) fn without_snapshots() -> BuggyStateMachine {
        BuggyStateMachine { is_unsavable: true, ..BuggyStateMachine::default() }
    }

    /// Creates a state machine that returns the name of its node and panics at the entry
    /// `panics_at`.
    pub(crate) fn of(node: &str, panics_at: Option<u64>) -> BuggyStateMachine {
        BuggyStateMachine { node: node.to_string(), panics_at, ..BuggyStateMachine::default() }
    }
}

impl StateMachine for BuggyStateMachine {
    fn apply(&mut self, entry: &Entry) -> Value {
        assert!(self.panics_at.is_none_or(|at| entry.index < at), "entry {}", entry.index);
        self.sum += entry.value().as_u64().unwrap_or(0);
        json!([self.node, self.sum])
    }

    /// Always returns the answer to the first query, even if the state has changed since.
    fn query(&self, _: &Value) -> Value {
        let first_answer = self.first_answer.get().unwrap_or(self.sum);
        self.first_answer.set(Some(first_answer));
        json!(first_answer)
    }

    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        if self.is_unsavable && self.sum > 0 {
            return Err("this state cannot be saved".into());
        }
        Ok(Vec::new())
    }

    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }

    fn restore_from(&mut self, _: &mut dyn Read) -> Result<(), BoxError> {
        if self.cannot_read_streams { Err("this stream cannot be read".into()) } else { Ok(()) }
    }
}

/// A correct state machine whose state also depends on the liveness of the members.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct MemberCounter {
    up: BTreeMap<String, u64>,
    sum: u64,
}

impl Replicated for MemberCounter {
    type Command = u64;
    type Reply = u64;
    fn apply(&mut self, amount: u64, _: &Entry) -> Result<u64, Fatal> {
        self.sum += amount * self.up.len() as u64;
        Ok(self.sum)
    }

    fn on_liveness_change(&mut self, member: &str, liveness: Liveness) {
        self.up.remove(member);
        if liveness.up {
            self.up.insert(member.to_string(), liveness.index);
        }
    }
}
