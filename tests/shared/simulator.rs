//! Runs `Shared` in the simulator of whole clusters. The replies come from its trace.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use kontiki::RequestError;
use kontiki::shared::Shared;
use kontiki::sim::{Report, SimRng, Simulation};
use serde_json::{Value, json};

use crate::common::test_size::by_size;
use crate::operations::Outcome;

/// A small test omits the seeds 0 and 1. Their clients hardly pause, which takes long.
pub fn seeds() -> Range<u64> {
    by_size(2..6, 0..300)
}

/// Chooses the requests of all clients, and receives their outcomes.
pub trait Load: Default + 'static {
    /// The record of a request, which returns with its outcome.
    type Call;

    fn command(&mut self, rng: &mut SimRng) -> (Self::Call, Value);

    fn query(&mut self, rng: &mut SimRng) -> (Self::Call, Value);

    /// The requests of a node that crashes have no outcome.
    fn on_outcome(&mut self, call: Self::Call, outcome: Outcome<Value>);
}

/// Returns a command in an old format. The simulator sends only JSON, which format 3 is not.
pub fn request(format: u64, kind: &str, arguments: Value) -> Value {
    json!({ "kontiki.shared": [format, kind, arguments] })
}

/// Returns a query in the current format.
pub fn query(kind: &str, fields: Value) -> Value {
    json!({ "kontiki.shared": [3, { kind: fields }] })
}

struct Recorder<L: Load> {
    load: L,
    /// The requests that the simulator has generated, but not sent yet.
    unsent: VecDeque<(L::Call, Value)>,
    /// The requests without an outcome, by their number in the trace.
    sent: BTreeMap<String, L::Call>,
}

impl<L: Load> Recorder<L> {
    fn generate(&mut self, choose: impl FnOnce(&mut L) -> (L::Call, Value)) -> Value {
        let (call, request) = choose(&mut self.load);
        self.unsent.push_back((call, request.clone()));
        request
    }

    fn on_trace(&mut self, line: &str) {
        let after = |words| line.split_once(words)?.1.split_once(": ");
        if let Some((number, request)) = after(" sent request ")
            && let Some(json) = request.strip_prefix("command ").or(request.strip_prefix("query "))
        {
            let (call, request) = self.unsent.pop_front().expect("a request");
            // The trace shortens long requests.
            let is_same =
                request.to_string().bytes().zip(json.bytes()).take(40).all(|(a, b)| a == b);
            assert!(is_same, "expected {request} in {line:?}");
            self.sent.insert(number.into(), call);
        } else if let Some((number, result)) = after(" answered request ")
            && let Some(call) = self.sent.remove(number)
        {
            let reply = result.rsplit_once(" index=").map(|(json, _)| json.parse().unwrap());
            let outcome = match reply {
                // The command is committed, but the node does not have its reply.
                Some(Value::Null) => Outcome::Unknown,
                Some(reply) => Outcome::Answered(reply),
                None if result == RequestError::Unknown.to_string() => Outcome::Unknown,
                None => Outcome::Refused,
            };
            self.load.on_outcome(call, outcome);
        }
    }
}

/// The cluster has only the ticks that its state requests.
pub fn simulate<L: Load>(seed: u64, load: L) -> (Report, L) {
    let recorder = Recorder { load, unsent: VecDeque::new(), sent: BTreeMap::new() };
    let recorder = Rc::new(RefCell::new(recorder));
    let [writer, reader, tracer] = [(); 3].map(|()| Rc::clone(&recorder));
    let report = Simulation::new(seed)
        .voters([3, 3, 5][seed as usize % 3])
        .clients(4)
        .snapshot_every(20)
        .ticks(None)
        .fault_phase(Duration::from_secs(3))
        .state_machine(
            |_| Shared::default(),
            move |rng| writer.borrow_mut().generate(|load| load.command(rng)),
        )
        .queries(move |rng| reader.borrow_mut().generate(|load| load.query(rng)))
        .trace(move |line| tracer.borrow_mut().on_trace(line))
        .run()
        .unwrap_or_else(|violation| panic!("{violation}"));
    (report, std::mem::take(&mut recorder.borrow_mut().load))
}
