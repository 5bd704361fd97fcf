//! The effects of each job happen once in the simulator, although workers die, finish late, and
//! repeat their transactions. Each job adds 1 to a counter of its name.
//!
//! No worker renews or releases its claim. So a job returns only if a requested tick ends the lease,
//! or if a liveness change ends the session.

use std::collections::{BTreeMap, BTreeSet};

use kontiki::sim::SimRng;
use serde_json::{Value, json};

use crate::operations::Outcome;
use crate::simulator::{Load, query, request, seeds, simulate};

#[derive(Clone, Copy)]
struct Claim {
    id: u64,
    has_lease: bool,
}

enum Call {
    Push,
    Join { member: String },
    Take(Claim),
    AskForGrant(Claim),
    Finish { claim: Claim, job: u64 },
    Count { job: u64, was_done: bool },
}

#[derive(Default)]
struct Workers {
    last_job: u64,
    last_claim: u64,
    /// The member and the number of the latest session.
    session: Option<(String, Value)>,
    /// The claims without a job, and their tickets.
    waiting: Vec<(Claim, Value)>,
    /// The claims whose workers will send a transaction, and their jobs.
    working: Vec<(Claim, u64)>,
    /// The jobs of the workers that have died with a lease.
    abandoned: BTreeSet<u64>,
    done: BTreeSet<u64>,
    counts: BTreeMap<&'static str, u64>,
}

impl Workers {
    fn count(&mut self, event: &'static str) {
        *self.counts.entry(event).or_default() += 1;
    }

    fn take(&mut self, rng: &mut SimRng) -> (Call, Value) {
        let holder = match &self.session {
            _ if rng.permille(700) => json!(["lease", { "ttl_ms": rng.between(20, 400) }]),
            Some((name, session)) => json!(["member", { "name": name, "session": session }]),
            None => {
                let member = format!("node{}", rng.between(0, 2));
                let join = request(2, "join", json!({ "member": member, "delay_ms": 900 }));
                return (Call::Join { member }, join);
            }
        };
        self.last_claim += 1;
        let claim = Claim { id: self.last_claim, has_lease: holder[0] == "lease" };
        let target = json!(["job", { "queue": "jobs", "max_attempts": null }]);
        let fields =
            json!({ "id": [0, claim.id], "target": target, "holder": holder, "label": "" });
        (Call::Take(claim), request(2, "claim", fields))
    }

    fn finish(&mut self, rng: &mut SimRng) -> (Call, Value) {
        let position = rng.between(0, self.working.len() as u64 - 1) as usize;
        // A worker that stays in the list repeats its transaction, as after an unknown outcome.
        let (claim, job) =
            if rng.permille(250) { self.working[position] } else { self.working.remove(position) };
        let fields = json!({
            "claims": [{ "id": [0, claim.id], "is_done": true }],
            "versions": [],
            "effects": [["add", { "counter": job.to_string(), "amount": 1 }]],
        });
        (Call::Finish { claim, job }, request(2, "transaction", fields))
    }

    fn on_claim_state(&mut self, claim: Claim, state: &Value) {
        match state["job"].as_str().map(|job| job.parse().unwrap()) {
            Some(job) if claim.has_lease && claim.id.is_multiple_of(3) => {
                self.abandoned.insert(job);
            }
            Some(job) => self.working.push((claim, job)),
            None if state.is_null() => {}
            None => self.waiting.push((claim, state["ticket"].clone())),
        }
    }

    fn on_finished(&mut self, claim: Claim, job: u64, outcome: &Value) {
        if outcome[0] == "lost" {
            let loss = if claim.has_lease { "lost leases" } else { "lost sessions" };
            return self.count(if self.done.contains(&job) { "refused repetitions" } else { loss });
        }
        assert_eq!(outcome[1]["sums"], json!([1]), "the job {job} has taken effect again");
        assert!(self.done.insert(job), "the job {job} is done twice");
        self.count(if self.abandoned.contains(&job) {
            "jobs of dead workers"
        } else {
            "other jobs"
        });
    }
}

impl Load for Workers {
    type Call = Call;

    fn command(&mut self, rng: &mut SimRng) -> (Call, Value) {
        if !self.working.is_empty() && rng.permille(500) {
            self.finish(rng)
        } else if rng.permille(if self.waiting.is_empty() { 400 } else { 700 }) {
            self.last_job += 1;
            (Call::Push, request(1, "push", json!(["jobs", self.last_job.to_string()])))
        } else {
            self.take(rng)
        }
    }

    fn query(&mut self, rng: &mut SimRng) -> (Call, Value) {
        if let Some((claim, ticket)) = self.waiting.pop() {
            let query = query("claim", json!({ "id": [0, claim.id], "ticket": ticket }));
            return (Call::AskForGrant(claim), query);
        }
        let job = rng.between(0, self.last_job);
        let query = query("counter", json!({ "name": job.to_string() }));
        (Call::Count { job, was_done: self.done.contains(&job) }, query)
    }

    fn on_outcome(&mut self, call: Call, outcome: Outcome<Value>) {
        match (call, outcome) {
            (Call::Join { member }, Outcome::Answered(reply)) => {
                self.session = Some((member, reply["Ok"].clone()));
            }
            (Call::Take(_), Outcome::Answered(reply)) if reply["Err"][0] == "old_session" => {
                self.session = None;
            }
            (Call::Take(claim), Outcome::Answered(reply)) => {
                self.on_claim_state(claim, reply.get("Ok").expect("the state of a claim"));
            }
            // A worker whose claim still waits dies.
            (Call::AskForGrant(claim), Outcome::Answered(reply)) => {
                self.on_claim_state(claim, &reply[0]);
            }
            (Call::Finish { claim, job }, Outcome::Answered(reply)) => {
                self.on_finished(claim, job, &reply["Ok"]);
            }
            (Call::Finish { claim, job }, _) => self.working.push((claim, job)),
            (Call::Count { job, was_done }, Outcome::Answered(reply)) => {
                let is_valid = reply[0] == 1 || reply[0] == 0 && !was_done;
                assert!(is_valid, "the job {job} has taken effect {} times", reply[0]);
            }
            _ => {}
        }
    }
}

#[test]
fn each_job_takes_effect_once_in_the_simulator() {
    let mut totals = BTreeMap::<_, u64>::new();
    for seed in seeds() {
        for (event, count) in simulate(seed, Workers::default()).1.counts {
            *totals.entry(event).or_default() += count;
        }
    }
    println!("{totals:?}");
    for event in ["jobs of dead workers", "other jobs", "lost leases", "refused repetitions"] {
        assert!(totals.contains_key(event), "no {event}: {totals:?}");
    }
}
