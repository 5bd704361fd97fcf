//! Verifies that each property detects a bug that violates it. These tests fail if a check is
//! removed or no longer works.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::{Value, json};

use crate::api::error::RequestError;
use crate::api::reply::RawReply;
use crate::api::request::StateQuery;
use crate::cluster::detector::FailureDetector;
use crate::cluster::wire::message::Message;
use crate::engine::EngineOutput;
use crate::raft::message::{AppendOutcome, PreVote, RaftMessage, RequestVote};
use crate::sim::checker::{self, Property, durability, log_safety, read_safety};
use crate::sim::remote_process::{FIRST_HOST_TICKET, NOTHING_REMAINS};
use crate::sim::scenario::Load;
use crate::sim::testing::{
    BuggyStateMachine, MemberCounter, SimBug, change_sent_messages, no_deduplication, output_bug,
};
use crate::sim::world::versions;
use crate::sim::{
    Faults, NO_PANIC, SimRng, Simulation, apply_checker, call_order, clients, conditions,
    detector_checks, disk, nemesis,
};
use crate::types::encoding::output::Output;
use crate::types::ids::{Index, Term, Time};
use crate::types::internal_entry::InternalEntry;
use crate::types::log_entry::Payload;
use crate::types::operation::Operation;
use crate::types::testing;

/// A bug, the scenario in which it has an effect, and the property that must detect it.
struct Case {
    property: &'static Property,
    setup: fn(Simulation) -> Simulation,
    bug: fn() -> SimBug,
}

/// Maximum number of seeds per bug. The first few are enough for most bugs.
const SEEDS: u64 = 60;

impl Case {
    /// Runs seeds until one detects the bug. Otherwise returns an error with the results of all
    /// seeds.
    fn find(&self) -> Result<(), String> {
        let mut others = BTreeMap::new();
        for seed in 0..SEEDS {
            let fault_phase = Duration::from_secs(3);
            let simulation = Simulation::new(seed).voters(3).fault_phase(fault_phase).clients(4);
            let found = (self.setup)(simulation.remote_clients(0)).run_with(|world| {
                world.history.thorough_every = 4;
                match (self.bug)() {
                    SimBug::Config(adjust) => world.adjust_config = adjust,
                    bug => world.bug = Some(bug),
                }
            });
            let property = match found {
                Err(violation) if violation.property == self.property.name => {
                    assert_eq!(violation.source, self.property.source);
                    return Ok(());
                }
                Err(violation) => violation.property,
                Ok(_) => "nothing",
            };
            *others.entry(property).or_insert(0) += 1;
        }
        Err(format!("{}: {SEEDS} seeds found {others:?} instead", self.property.name))
    }
}

#[test]
#[ignore = "long test"]
fn each_property_detects_its_bug() {
    let cases: Vec<Case> =
        [raft_cases(), message_cases(), answer_cases(), state_machine_cases(), version_cases()]
            .into_iter()
            .flatten()
            .collect();
    let covered: BTreeSet<&str> = cases.iter().map(|case| case.property.name).collect();
    let sim_properties = [
        &clients::ACKNOWLEDGED_KEPT,
        &clients::AGE_IS_A_LIMIT,
        &call_order::CALL_ORDER,
        &clients::ENDS_ONCE,
        &clients::LINEARIZABLE,
        &clients::REAL_TIME_ORDER,
        &conditions::CONDITIONS_ARE_ANSWERED,
        &nemesis::HEALS,
        &nemesis::minority_down::MAJORITY_SUFFICES,
        &NOTHING_REMAINS,
        &nemesis::remote_clients::REMOTE_CLIENTS_RECOVER,
        &detector_checks::ACCURATE,
        &detector_checks::COMPLETE,
        &apply_checker::APPLIED_ONCE,
        &apply_checker::SAME_VALUES,
        &apply_checker::QUERIES_SEE_THE_LOG,
        &apply_checker::COMMANDS_ARE_VALID,
        &apply_checker::SNAPSHOTS_ARE_RESTORED,
        &apply_checker::SNAPSHOTS_SUCCEED,
        &disk::RECOVERED,
        &versions::AGREED_VERSION,
        &versions::ENTRY_VERSION,
        &versions::OLD_PROGRAMS_STOP,
        &NO_PANIC,
    ];
    // The index of a read is not visible here. The tests of the protocol cover this property.
    let all = checker::ALL.iter().filter(|property| **property != &read_safety::READS_NOT_STALE);
    let required: BTreeSet<&str> =
        all.copied().chain(sim_properties).map(|property| property.name).collect();
    assert_eq!(covered, required, "each property needs a bug, and each bug needs its property");
    let next = AtomicUsize::new(0);
    let missed = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while let Some(case) = cases.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let found = case.find();
                    missed.lock().expect("no other thread has panicked").extend(found.err());
                }
            });
        }
    });
    let missed = missed.into_inner().expect("no thread has panicked");
    assert!(missed.is_empty(), "not detected:\n{}", missed.join("\n"));
}

fn case(
    property: &'static Property,
    setup: fn(Simulation) -> Simulation,
    bug: fn() -> SimBug,
) -> Case {
    Case { property, setup, bug }
}

fn unchanged(simulation: Simulation) -> Simulation {
    simulation
}

fn without_faults(simulation: Simulation) -> Simulation {
    simulation.faults(Faults::NONE)
}

fn with_disks(simulation: Simulation) -> Simulation {
    simulation.disks(true)
}

fn on_slow_disks(simulation: Simulation) -> Simulation {
    let faults = Faults { max_write: Duration::from_millis(20), disk_hangs: 3, ..Faults::NONE };
    simulation.disks(true).faults(faults)
}

fn with_crashes(simulation: Simulation) -> Simulation {
    let interval = Duration::from_millis(200);
    simulation.disks(true).faults(Faults { crashes: 3, interval, ..Faults::NONE })
}

fn with_snapshots(simulation: Simulation) -> Simulation {
    simulation.load(Load::Cells).snapshot_every(4)
}

fn with_elections(simulation: Simulation) -> Simulation {
    let faults = Faults { isolations: 4, pauses: 3, link_repairs: 2, ..Faults::NONE };
    let interval = Duration::from_millis(200);
    simulation.disks(true).faults(Faults { interval, loss_permille: 100, ..faults })
}

/// The network is so slow that elections overlap.
fn with_overlapping_elections(simulation: Simulation) -> Simulation {
    let delay = (Duration::from_millis(30), Duration::from_millis(90));
    let faults = Faults { delay, isolations: 4, pauses: 3, link_repairs: 2, ..Faults::NONE };
    simulation.disks(true).faults(Faults { interval: Duration::from_millis(400), ..faults })
}

fn with_cells(simulation: Simulation) -> Simulation {
    simulation.load(Load::Cells)
}

fn with_cells_and_elections(simulation: Simulation) -> Simulation {
    with_elections(with_cells(simulation))
}

fn raft_cases() -> Vec<Case> {
    vec![
        case(&checker::ELECTION_SAFETY, with_overlapping_elections, || {
            SimBug::Cluster(|cluster, _| cluster.raft_mut().bug_counts_missing_votes())
        }),
        case(&log_safety::LEADER_APPEND_ONLY, on_slow_disks, || {
            SimBug::Cluster(|cluster, _| cluster.raft_mut().bug_removes_leader_entry())
        }),
        case(&log_safety::LOG_MATCHING, on_slow_disks, || {
            SimBug::Cluster(|cluster, _| cluster.raft_mut().bug_replaces_leader_entry())
        }),
        case(&log_safety::STATE_MACHINE_SAFETY, with_elections, || {
            SimBug::Cluster(|cluster, committed| {
                cluster.raft_mut().bug_commits_unverified_entries(committed)
            })
        }),
        case(&log_safety::COMMIT_RULE, with_elections, || {
            SimBug::Cluster(|cluster, _| cluster.raft_mut().bug_counts_copies_of_earlier_terms())
        }),
        case(&checker::liveness::ONE_VIEW, unchanged, || {
            SimBug::Cluster(|cluster, _| cluster.bug_forgets_liveness())
        }),
        // This bug answers each datagram with heartbeats, so duplicates would multiply them without end.
        case(&detector_checks::COMPLETE, without_faults, || {
            SimBug::Cluster(|cluster, _| {
                cluster.bug_in_detector(FailureDetector::bug_forgets_confirming_rounds)
            })
        }),
        case(&detector_checks::ACCURATE, with_crashes, || {
            SimBug::Cluster(|cluster, _| {
                cluster.bug_in_detector(FailureDetector::bug_forgets_steady_members)
            })
        }),
        case(&checker::NEVER_BACK, with_elections, || {
            SimBug::Cluster(|cluster, _| cluster.raft_mut().bug_decreases_term())
        }),
        case(&checker::APPLY_DURABLE, on_slow_disks, || {
            SimBug::Cluster(|cluster, _| cluster.raft_mut().bug_applies_before_it_is_durable())
        }),
        case(&checker::PROGRESS, unchanged, || {
            SimBug::Cluster(|cluster, _| cluster.raft_mut().bug_replicates_to_non_member(Time(1)))
        }),
        case(&checker::ONE_CHANGE, unchanged, || {
            SimBug::Cluster(|cluster, _| cluster.bug_replaces_voter_in_one_change())
        }),
        case(&checker::REQUESTS_ONCE, unchanged, || {
            SimBug::Cluster(|cluster, _| cluster.bug_repeats_a_request())
        }),
        case(&checker::NO_FAILURE, unchanged, || {
            SimBug::Cluster(|cluster, _| cluster.bug_reports_false_violation())
        }),
        case(&checker::BOUNDED, on_slow_disks, || {
            SimBug::Cluster(|cluster, _| cluster.bug_keeps_all_awaiting_messages())
        }),
        // A deposed leader continues to answer reads.
        case(&clients::REAL_TIME_ORDER, with_cells_and_elections, || {
            SimBug::Cluster(|cluster, _| cluster.raft_mut().bug_confirms_reads_alone())
        }),
        // Replies to local queries claim that the state is up to date, if they have an age.
        case(&clients::AGE_IS_A_LIMIT, with_local_queries, || {
            output_bug(|output| {
                let replies = output.results.iter_mut().filter_map(|(_, it)| it.as_mut().ok());
                replies.for_each(|reply| reply.age = reply.age.map(|_| Duration::ZERO));
            })
        }),
        // Conditions are not checked after new entries.
        case(&conditions::CONDITIONS_ARE_ANSWERED, with_local_queries, || {
            output_bug(|output| {
                let Some(job) = output.job.as_mut().filter(|it| !it.entries.is_empty()) else {
                    return;
                };
                job.queries.retain(|(_, query)| !matches!(query, StateQuery::Condition(_)));
            })
        }),
        // Each condition counts as met.
        case(&conditions::CONDITIONS_ARE_ANSWERED, with_local_queries, || {
            output_bug(|output| {
                for (_, query) in output.job.iter_mut().flat_map(|job| &mut job.queries) {
                    if let StateQuery::Condition(reader) = query {
                        *reader = Arc::new(conditions::HasApplied(0));
                    }
                }
            })
        }),
        case(&durability::DURABLE_FIRST, on_slow_disks, || SimBug::WritesTooEarly),
        case(&disk::RECOVERED, with_crashes, || SimBug::SkipsSyncs),
        // A snapshot lacks one member.
        case(&checker::SNAPSHOT_COMMITTED, with_snapshots, || {
            output_bug(|output| {
                let snapshot = output.job.as_mut().and_then(|job| job.snapshot.as_mut());
                snapshot.into_iter().for_each(|snapshot| drop(snapshot.members.1.members.pop()));
            })
        }),
    ]
}

fn with_remote_clients(simulation: Simulation) -> Simulation {
    simulation.remote_clients(2)
}

fn with_local_queries(simulation: Simulation) -> Simulation {
    let mut simulation = with_cells_and_elections(simulation);
    simulation.scenario.has_local_queries = true;
    simulation
}

/// Forwarded commands overtake each other, and do not name their predecessors.
fn reverses_commands(mut message: Message) -> Option<Message> {
    if let Message::Propose(propose) = &mut message {
        propose.operations.reverse();
        for bytes in &mut propose.operations {
            if let Some(Operation::Command(old)) = Operation::decode(bytes) {
                let buf = old.to_buf(bytes);
                *bytes = testing::command(buf, old.id, old.session, old.seq, old.floor);
            }
        }
    }
    Some(message)
}

/// Voters ignore how up to date the candidate's log is.
fn claims_newest_log(message: Message) -> Option<Message> {
    let (last_log_term, last_log_index) = (Term(1 << 40), Index(1 << 40));
    Some(match message {
        Message::Raft(RaftMessage::RequestVote(vote)) => {
            Message::Raft(RaftMessage::RequestVote(RequestVote {
                last_log_term,
                last_log_index,
                ..vote
            }))
        }
        Message::Raft(RaftMessage::PreVote(vote)) => {
            Message::Raft(RaftMessage::PreVote(PreVote { last_log_term, last_log_index, ..vote }))
        }
        other => other,
    })
}

/// Voters grant every vote request.
fn grants_all_votes(message: Message) -> Option<Message> {
    Some(match message {
        Message::Raft(RaftMessage::RequestVoteReply(mut reply)) => {
            reply.granted = true;
            Message::Raft(RaftMessage::RequestVoteReply(reply))
        }
        other => other,
    })
}

/// A follower acknowledges one more entry than it has.
fn acknowledges_one_more(message: Message) -> Option<Message> {
    Some(match message {
        Message::Raft(RaftMessage::AppendEntriesReply(mut reply)) => {
            if let AppendOutcome::Matched { index } = &mut reply.outcome {
                *index = index.next();
            }
            Message::Raft(RaftMessage::AppendEntriesReply(reply))
        }
        other => other,
    })
}

/// All replies to `AppendEntries` are lost.
fn drops_acknowledgements(message: Message) -> Option<Message> {
    Some(message)
        .filter(|message| !matches!(message, Message::Raft(RaftMessage::AppendEntriesReply(_))))
}

/// The cluster cannot replace its first leader.
fn drops_later_pre_votes(message: Message) -> Option<Message> {
    let is_later = |it: &RaftMessage| matches!(it, RaftMessage::PreVote(it) if it.term > Term(1));
    Some(message).filter(|message| !message.raft().is_some_and(is_later))
}

fn message_cases() -> Vec<Case> {
    vec![
        case(&log_safety::LEADER_COMPLETENESS, with_elections, || {
            SimBug::IncomingMessage(claims_newest_log)
        }),
        case(&durability::VOTE_ONCE, with_elections, || {
            output_bug(|output| change_sent_messages(output, grants_all_votes))
        }),
        case(&durability::DURABLE_FIRST, with_disks, || {
            output_bug(|output| change_sent_messages(output, acknowledges_one_more))
        }),
        case(&call_order::CALL_ORDER, with_cells, || SimBug::IncomingMessage(reverses_commands)),
        case(&nemesis::HEALS, unchanged, || SimBug::IncomingMessage(drops_acknowledgements)),
        case(&nemesis::minority_down::MAJORITY_SUFFICES, unchanged, || {
            SimBug::IncomingMessage(drops_later_pre_votes)
        }),
    ]
}

/// Changes all replies.
fn change_replies(output: &mut EngineOutput<u64>, change: fn(&mut RawReply)) {
    output.results.iter_mut().for_each(|(_, answer)| answer.iter_mut().for_each(change));
}

fn answer_cases() -> Vec<Case> {
    vec![
        case(&clients::ACKNOWLEDGED_KEPT, unchanged, || {
            output_bug(|output| change_replies(output, |reply| reply.index += 1))
        }),
        case(&clients::ENDS_ONCE, unchanged, || {
            output_bug(|output| {
                let first = output.results.first().map(|(ticket, _)| *ticket);
                output.results.extend(first.map(|ticket| (ticket, Err(RequestError::Unknown))));
            })
        }),
        // The servers get no results from their nodes.
        case(&nemesis::remote_clients::REMOTE_CLIENTS_RECOVER, with_remote_clients, || {
            output_bug(|output| output.results.retain(|(ticket, _)| *ticket < FIRST_HOST_TICKET))
        }),
        // They do not get the first results.
        case(&NOTHING_REMAINS, with_remote_clients, || {
            let lost = FIRST_HOST_TICKET..FIRST_HOST_TICKET + 5;
            output_bug(move |output| output.results.retain(|(ticket, _)| !lost.contains(ticket)))
        }),
        // Every reply states that the cell is or was empty.
        case(&clients::LINEARIZABLE, with_cells, || {
            output_bug(|output| {
                change_replies(output, |reply| reply.output = Some(Output::Json(Value::Null)))
            })
        }),
    ]
}

fn state_machine_cases() -> Vec<Case> {
    fn no_bug() -> SimBug {
        output_bug(|_| {})
    }
    fn number(rng: &mut SimRng) -> Value {
        json!(rng.between(1, 9))
    }
    fn returns_its_node_name(simulation: Simulation) -> Simulation {
        let make = |node: &str| BuggyStateMachine::of(node, None);
        simulation.state_machine(make, number)
    }
    fn repeats_its_first_answer(simulation: Simulation) -> Simulation {
        simulation.state_machine(|_| BuggyStateMachine::default(), number).queries(|_| json!("sum"))
    }
    fn cannot_be_saved(simulation: Simulation) -> Simulation {
        let make = |_: &str| BuggyStateMachine::without_snapshots();
        simulation.state_machine(make, number).snapshot_every(10)
    }
    fn panics(simulation: Simulation) -> Simulation {
        let make = |_: &str| BuggyStateMachine::of("", Some(20));
        simulation.state_machine(make, number)
    }
    fn has_other_commands(simulation: Simulation) -> Simulation {
        simulation.state_machine(|_| MemberCounter::default(), |_| json!("not a number"))
    }
    fn cannot_be_restored(simulation: Simulation) -> Simulation {
        let make = |_: &str| BuggyStateMachine::without_streams();
        with_crashes(simulation.state_machine(make, number)).snapshot_every(4)
    }
    vec![
        case(&apply_checker::COMMANDS_ARE_VALID, has_other_commands, no_bug),
        case(&apply_checker::SNAPSHOTS_ARE_RESTORED, cannot_be_restored, no_bug),
        case(&apply_checker::SAME_VALUES, returns_its_node_name, no_bug),
        case(&apply_checker::QUERIES_SEE_THE_LOG, repeats_its_first_answer, no_bug),
        case(&apply_checker::SNAPSHOTS_SUCCEED, cannot_be_saved, no_bug),
        case(&NO_PANIC, panics, no_bug),
        case(&apply_checker::APPLIED_ONCE, with_cells_and_elections, no_deduplication),
    ]
}

fn version_cases() -> Vec<Case> {
    fn with_upgrades(simulation: Simulation) -> Simulation {
        simulation.faults(Faults { upgrades: 1, ..Faults::NONE }).load(Load::Cells)
    }
    vec![
        // Nodes claim to support the next version.
        case(&versions::AGREED_VERSION, with_upgrades, || {
            SimBug::Config(|mut config, _, _| {
                config.cluster.versions.program += 1;
                config
            })
        }),
        // After a rollback to version 0, a node continues as if it had version 1.
        case(&versions::OLD_PROGRAMS_STOP, with_upgrades, || {
            SimBug::Config(|mut config, _, _| {
                config.cluster.versions.program = config.cluster.versions.program.max(1);
                config
            })
        }),
        // The state machine does not learn the version.
        case(&versions::ENTRY_VERSION, with_upgrades, || {
            output_bug(|output| {
                for (_, entry) in output.job.iter_mut().flat_map(|job| &mut job.entries) {
                    if matches!(entry.payload, Payload::Internal(InternalEntry::Members(_))) {
                        entry.payload = Payload::Internal(InternalEntry::Empty);
                    }
                }
            })
        }),
    ]
}

#[test]
fn a_chosen_snapshot_interval_has_no_pause() {
    let has_pause = |simulation: &Simulation| simulation.scenario.snapshot_pause_us > 0;
    let simulation = (0..100).map(Simulation::new).find(has_pause).expect("a seed with a pause");
    assert!(!has_pause(&simulation.snapshot_every(100)));
}
