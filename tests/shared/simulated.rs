//! The map and the counter are linearizable in the simulator. The history comes from its trace.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use kontiki::RequestError;
use kontiki::shared::Shared;
use kontiki::sim::{Report, Simulation};
use serde_json::{Value, from_value, json};

use crate::checker::{Answer, Operation};
use crate::history::{CallId, History, Object, Outcome};

/// The clients of seeds 0 and 1 hardly pause, which takes long in a debug build.
const SEEDS: Range<u64> = if cfg!(debug_assertions) { 2..6 } else { 0..300 };

#[derive(Default)]
struct Recorder {
    history: History,
    /// The requests that the simulator has generated, but not sent yet.
    unsent: VecDeque<(Object, Operation, Value)>,
    /// The requests without an outcome, by their number in the trace.
    sent: BTreeMap<String, (CallId, Operation)>,
    /// A planted bug: each compare-and-set succeeds. All nodes still agree.
    ignores_versions: bool,
}

impl Recorder {
    fn encode(&mut self, (object, operation): (Object, Operation)) -> Value {
        let name = object.to_string();
        let write = |value: Option<u64>, expected: Option<u64>| {
            ("write", json!(["m", name, value.map(|it| it.to_string()), expected, null]))
        };
        let (kind, arguments) = match operation {
            Operation::Get => ("get", json!(["m", name])),
            Operation::Put { value } => write(Some(value), None),
            Operation::CompareAndSet { expected, value } => {
                write(Some(value), expected.or(Some(0)).filter(|_| !self.ignores_versions))
            }
            Operation::Remove => write(None, None),
            Operation::Add { amount } => ("add", json!([name, amount])),
            Operation::GetSum => ("counter", json!([name])),
        };
        let request = json!({ "kontiki.shared": [1, kind, arguments] });
        self.unsent.push_back((object, operation, request.clone()));
        request
    }

    fn on_trace(&mut self, line: &str) {
        let after = |words| line.split_once(words)?.1.split_once(": ");
        if let Some((number, request)) = after(" sent request ")
            && let Some(json) = request.strip_prefix("command ").or(request.strip_prefix("query "))
        {
            let (object, operation, request) = self.unsent.pop_front().expect("a request");
            // The trace shortens long requests.
            let is_same =
                request.to_string().bytes().zip(json.bytes()).take(40).all(|(a, b)| a == b);
            assert!(is_same, "expected {request} in {line:?}");
            self.sent.insert(number.into(), (self.history.on_call(object, operation), operation));
        } else if let Some((number, result)) = after(" answered request ")
            && let Some((call, operation)) = self.sent.remove(number)
        {
            let reply = result.rsplit_once(" index=").map(|(json, _)| json.parse().unwrap());
            let outcome = match reply {
                // The command is committed, but the node does not have its reply.
                Some(Value::Null) => Outcome::Unknown,
                Some(reply) => Outcome::Answered(decode(operation, &reply)),
                None if result == RequestError::Unknown.to_string() => Outcome::Unknown,
                None => Outcome::Refused,
            };
            self.history.on_outcome(call, outcome);
        }
    }
}

fn decode(operation: Operation, reply: &Value) -> Answer {
    let result = if operation.is_read() { reply.get(0) } else { reply.get("Ok") };
    let result = result.unwrap_or_else(|| panic!("{operation:?} has failed: {reply}")).clone();
    match operation {
        Operation::Get => {
            let item: Option<(u64, String)> = from_value(result).unwrap();
            Answer::Item(item.map(|(version, json)| (version, json.parse().unwrap())))
        }
        Operation::Put { .. } | Operation::CompareAndSet { .. } => {
            Answer::Written(from_value(result).unwrap())
        }
        Operation::Remove => Answer::Removed(!result.is_null()),
        Operation::Add { .. } | Operation::GetSum => Answer::Sum(from_value(result).unwrap()),
    }
}

fn simulate(seed: u64, recorder: Recorder) -> (Report, History) {
    let recorder = Rc::new(RefCell::new(recorder));
    let [writer, reader, tracer] = [(); 3].map(|()| Rc::clone(&recorder));
    let report = Simulation::new(seed)
        .voters([3, 3, 5][seed as usize % 3])
        .clients(4)
        .snapshot_every(20)
        .fault_phase(Duration::from_secs(3))
        .state_machine(
            |_| Shared::default(),
            move |rng| {
                let write = writer.borrow_mut().history.choose_write(rng);
                writer.borrow_mut().encode(write)
            },
        )
        .queries(move |rng| {
            let read = reader.borrow_mut().history.choose_read(rng);
            reader.borrow_mut().encode(read)
        })
        .trace(move |line| tracer.borrow_mut().on_trace(line))
        .run()
        .unwrap_or_else(|violation| panic!("{violation}"));
    (report, recorder.take().history)
}

#[test]
fn the_map_and_the_counter_are_linearizable_in_the_simulator() {
    let (mut answers, mut open_writes, mut leaders) = (0, 0, 0);
    for seed in SEEDS {
        let (report, history) = simulate(seed, Recorder::default());
        history.check().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        answers += history.answers;
        open_writes += history.open_writes();
        leaders += report.leaders;
    }
    let summary = format!("{answers} answers, {open_writes} open writes, {leaders} leaders");
    println!("{summary}");
    assert!(answers > 300 && open_writes > 0 && leaders > SEEDS.end, "too few events: {summary}");
}

#[test]
fn a_map_that_ignores_versions_is_not_linearizable() {
    let (_, history) = simulate(3, Recorder { ignores_versions: true, ..Recorder::default() });
    assert!(history.check().is_err());
}
