//! Maps, counters and transactions over them are linearizable in the simulator.

use kontiki::sim::SimRng;
use serde_json::{Value, from_value, json};

use crate::history::{CallId, History};
use crate::operations::{Answer, Object, Operation, Outcome, Step, counter_name, map_and_key};
use crate::simulator::{Load, query, request, seeds, simulate};

#[derive(Default)]
struct Clients {
    history: History,
    /// A planted bug: each compare-and-set succeeds. All nodes still agree.
    ignores_versions: bool,
}

impl Clients {
    fn call(&mut self, (object, operation): (Object, Operation)) -> ((CallId, Operation), Value) {
        let write = |key, value: Option<u64>, expected: Option<u64>| {
            let (map, key) = map_and_key(object, key);
            request(1, "write", json!([map, key, value.map(|it| it.to_string()), expected, null]))
        };
        let counter = |counter| counter_name(object, counter);
        let request = match &operation {
            Operation::Get { key } => {
                let (map, key) = map_and_key(object, *key);
                query("get", json!({ "map": map, "key": key }))
            }
            Operation::Put { key, value } => write(*key, Some(*value), None),
            Operation::CompareAndSet { key, expected, value } => {
                write(*key, Some(*value), expected.or(Some(0)).filter(|_| !self.ignores_versions))
            }
            Operation::Remove { key } => write(*key, None, None),
            Operation::Add { counter: it, amount } => {
                request(1, "add", json!([counter(*it), amount]))
            }
            Operation::GetSum { counter: it } => query("counter", json!({ "name": counter(*it) })),
            Operation::Transaction { conditions, steps } => {
                let versions = Vec::from_iter(conditions.iter().map(|&(key, version)| {
                    let (map, key) = map_and_key(object, key);
                    json!({ "map": map, "key": key, "version": version.unwrap_or(0) })
                }));
                let effects = Vec::from_iter(steps.iter().map(|step| effect(object, *step)));
                let fields = json!({ "claims": [], "versions": versions, "effects": effects });
                request(2, "transaction", fields)
            }
        };
        ((self.history.on_call(object, operation.clone()), operation), request)
    }
}

fn effect(object: Object, step: Step) -> Value {
    match step {
        Step::Put { key, value } => {
            let ((map, key), value) = (map_and_key(object, key), value.to_string());
            json!(["put", { "map": map, "key": key, "value": value, "ttl_ms": null }])
        }
        Step::Remove { key } => {
            let (map, key) = map_and_key(object, key);
            json!(["remove", { "map": map, "key": key }])
        }
        Step::Add { counter, amount } => {
            json!(["add", { "counter": counter_name(object, counter), "amount": amount }])
        }
    }
}

impl Load for Clients {
    type Call = (CallId, Operation);

    fn command(&mut self, rng: &mut SimRng) -> (Self::Call, Value) {
        let write = self.history.choose_write(rng);
        self.call(write)
    }

    fn query(&mut self, rng: &mut SimRng) -> (Self::Call, Value) {
        let read = self.history.choose_read(rng);
        self.call(read)
    }

    fn on_outcome(&mut self, (call, operation): Self::Call, outcome: Outcome<Value>) {
        let outcome = match outcome {
            Outcome::Answered(reply) => Outcome::Answered(decode(&operation, &reply)),
            Outcome::Unknown => Outcome::Unknown,
            Outcome::Refused => Outcome::Refused,
        };
        self.history.on_outcome(call, outcome);
    }
}

fn decode(operation: &Operation, reply: &Value) -> Answer {
    let result = if operation.is_read() { reply.get(0) } else { reply.get("Ok") };
    let result = result.unwrap_or_else(|| panic!("{operation:?} has failed: {reply}")).clone();
    match operation {
        Operation::Get { .. } => {
            let item: Option<(u64, String)> = from_value(result).unwrap();
            Answer::Item(item.map(|(version, json)| (version, json.parse().unwrap())))
        }
        Operation::Put { .. } | Operation::CompareAndSet { .. } => {
            Answer::Written(from_value(result).unwrap())
        }
        Operation::Remove { .. } => Answer::Removed(!result.is_null()),
        Operation::Add { .. } | Operation::GetSum { .. } => {
            Answer::Sum(from_value(result).unwrap())
        }
        Operation::Transaction { conditions, .. } if result[0] == "conflict" => {
            Answer::Conflict { key: conditions[result[1]["index"].as_u64().unwrap() as usize].0 }
        }
        Operation::Transaction { .. } => Answer::Committed {
            versions: from_value(result[1]["versions"].clone()).unwrap(),
            sums: from_value(result[1]["sums"].clone()).unwrap(),
        },
    }
}

#[test]
fn maps_counters_and_transactions_are_linearizable_in_the_simulator() {
    let (mut answers, mut commits, mut conflicts, mut open_writes, mut leaders) = (0, 0, 0, 0, 0);
    for seed in seeds() {
        let (report, Clients { history, .. }) = simulate(seed, Clients::default());
        history.check().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        answers += history.answers().count();
        commits += history.answers().filter(|it| matches!(it, Answer::Committed { .. })).count();
        conflicts += history.answers().filter(|it| matches!(it, Answer::Conflict { .. })).count();
        open_writes += history.open_writes();
        leaders += report.leaders;
    }
    let summary = format!(
        "{answers} answers, {commits} commits, {conflicts} conflicts, {open_writes} open writes, \
         {leaders} leaders"
    );
    println!("{summary}");
    let has_transactions = commits > 30 && conflicts > 10;
    let has_faults = open_writes > 0 && leaders > seeds().end;
    assert!(answers > 300 && has_transactions && has_faults, "too few events: {summary}");
}

#[test]
fn a_map_that_ignores_versions_is_not_linearizable() {
    let finds_it = |seed| {
        let (_, clients) = simulate(seed, Clients { ignores_versions: true, ..Clients::default() });
        clients.history.check().is_err()
    };
    assert!(seeds().any(finds_it));
}
