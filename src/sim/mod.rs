//! Simulates whole clusters in one thread, reproducibly from a seed (cargo feature `sim`).
//!
//! A [`Simulation`] tests this library, or a state machine that you wrote. It runs up to
//! [`MAX_NODES`] nodes, and each node uses the real engine, including the encoding of datagrams.
//! Time, the network, disks, clocks and clients are simulated. All random decisions depend on the
//! seed: the same seed produces the same run on every machine, event by event.
//!
//! ```
//! use kontiki::sim::Simulation;
//!
//! match Simulation::new(7).run() {
//!     Ok(report) => println!("{} steps, {} faults, no violation", report.steps, report.faults),
//!     Err(violation) => panic!("{violation}"),
//! }
//! ```
//!
//! # Phases of a run
//!
//! In the first phase, the simulation injects [`Faults`]. Datagrams are lost, duplicated,
//! reordered, delayed and corrupted. Links become slow, or fail in one or both directions. Nodes
//! stop, crash during a write, pause, or lose their memory. Clocks jump and disks hang. Workers
//! join, and priorities change. Clients send requests to all nodes at the same time. In some runs,
//! a part of them are [remote clients](Simulation::remote_clients), which are cut off, suspended and
//! killed.
//!
//! In the second phase, all faults have ended, except [`Faults::mtu_changes`] and
//! [`Faults::unreadable_snapshots`]. The cluster must recover within a limited time: it has one
//! leader and equal logs, every pending request has ended, every member answers requests, and the
//! failure detector is correct. In some runs with faults, a minority of the nodes stays down at
//! first. The others must recover without it, and survive membership changes.
//!
//! # What is checked
//!
//! After each step of a node, the simulation checks the five properties of Raft (Raft Figure 3) and
//! these rules:
//!
//! - Terms and commit indexes never decrease.
//! - A node votes at most once per term.
//! - A node sends no message that depends on a write which is not durable yet.
//! - Each command is applied exactly once, with the same result on every node.
//! - The commands of each node and each remote client are applied in the order of their calls.
//! - Acknowledged commands are committed.
//! - Queues are bounded.
//! - Each call of a remote client ends by its deadline, and leaves nothing behind at either end.
//! - A wait for a condition ends when the condition is met.
//! - All nodes agree on the program version of each entry. A node stops if its program is too old.
//! - Every snapshot of your state machine succeeds.
//!
//! At the end, the simulator checks that the answers to clients are linearizable, unless you test
//! your own state machine. This check does not depend on Raft. Local queries may see an old state,
//! so they are compared with the [age](crate::Reply::age) in their replies instead. If a property
//! does not hold, the run ends with a [`Violation`], which contains the property, its source and
//! the seed.
//!
//! # Testing your own state machine
//!
//! ```
//! use kontiki::sim::Simulation;
//! use kontiki::{Entry, Fatal, Replicated};
//! use serde_json::json;
//!
//! #[derive(Default, serde::Serialize, serde::Deserialize)]
//! struct Sum(u64);
//!
//! impl Replicated for Sum {
//!     type Command = u64;
//!     type Reply = u64;
//!     fn apply(&mut self, amount: u64, _: &Entry) -> Result<u64, Fatal> {
//!         self.0 = self.0.saturating_add(amount);
//!         Ok(self.0)
//!     }
//! }
//!
//! for seed in 0..3 {
//!     Simulation::new(seed)
//!         .state_machine(|_| Sum::default(), |rng| rng.between(1, 9))
//!         .queries(|_| json!(null)) // compares the whole state
//!         .run()?;
//! }
//! # Ok::<(), kontiki::sim::Violation>(())
//! ```
//!
//! Each entry can be applied by several nodes, and again after a restart. All results must be
//! equal. Some queries are repeated on a new state machine that has applied the same entries but
//! has not answered any queries. Both answers must be equal. A [`Replicated`](crate::Replicated)
//! type answers with its `on_query`, by default with its whole state.
//! A [`StateMachine`](crate::StateMachine) answers
//! with its `query` function.
//!
//! Commands and queries are compared as JSON. A `HashSet` is saved in random order, so use a
//! `BTreeSet` in the state. If a typed state machine does not save its state as JSON, its queries
//! return an error.
//!
//! # Limitations
//!
//! - The simulation does not cover threads, sockets or the operating system. The tests in `tests/`
//!   use the real ones.
//! - A run only tests the events that occur in it, so run many seeds.
//! - The state is compared only through the results of commands and [queries](Simulation::queries).
//! - Your own state machine receives no local queries and no conditions.
//! - Commands are sent as JSON. Commands with their own [`Codec`](crate::Codec) are not supported.
//! - The system clock is not simulated, and changes little during a run. A run can therefore pass
//!   although your state machine reads this clock with a resolution of a second or more.
//! - State machines with their own storage ([`StateMachine::applied`](crate::StateMachine::applied))
//!   are not supported.
//! - The state should have less than about 1 MB. Some seeds limit the rate of snapshots, so that a
//!   larger one does not arrive in time.
//!
//! <!--
//! May use: `types`, `threads`, `api`, `raft`, `transport`, `storage`, `cluster`, `rsm`, `engine`,
//! `remote`.
//! -->

// The text above is public, so the list of the modules is a plain comment.
//
// - `harness` runs nodes in virtual time, for `world` (whole nodes) and `engine_cluster` (engines
//   without disks).
// - `node`, `disk`, `sim_fs`, `clock`, `network`, `bottleneck`, `clients`, `conditions` and
//   `kv_machine` replace the surroundings of an engine, and `remote_process` those of `remote`.
// - `scenario`, `faults`, `nemesis` and `rng` decide what happens in a run. `trace` and `report`
//   record it.
// - `checker`, `apply_checker`, `call_order`, `detector_checks` and `linearizability` check the
//   properties.
// - `wan` and `false_positives` are measurements, and `fuzz` has the fuzz drivers.
// - `testing` has the planted bugs.

pub(crate) mod apply_checker;
pub(crate) mod bottleneck;
pub(crate) mod call_order;
pub(crate) mod checker;
pub(crate) mod clients;
mod clock;
pub(crate) mod conditions;
pub(crate) mod detector_checks;
pub(crate) mod disk;
pub(crate) mod engine_cluster;
mod false_positives;
mod faults;
mod flaws;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
pub(crate) mod harness;
mod kv_machine;
#[doc(hidden)]
pub mod linearizability;
pub(crate) mod nemesis;
pub(crate) mod network;
pub(crate) mod node;
pub(crate) mod remote_process;
mod report;
mod rng;
pub(crate) mod scenario;
pub(crate) mod sim_fs;
#[cfg(test)]
pub(crate) mod testing;
pub(crate) mod trace;
mod wan;
pub(crate) mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde_json::Value;

use crate::api::request::Request;
use crate::api::state_machine::sealed::IntoStateMachine;
use crate::cluster::BacklogLimit;
use crate::rsm::SESSION_SPAN;
use crate::sim::checker::{Property, PropertyViolation};
use crate::threads::callback_guard;

pub use crate::api::upgrade_check::{Program, UpgradeProblem, check_upgrade};

pub use self::false_positives::{FalsePositiveReport, FalsePositiveRun, OneWay};
pub use self::faults::Faults;
pub use self::report::{Report, Violation};
pub use self::rng::SimRng;
#[doc(hidden)]
pub use self::wan::{WanReport, WanRun};

use self::nemesis::Nemesis;
use self::rng::micros;
use self::scenario::{Load, Scenario};
use self::trace::{Trace, TraceSink};
use self::world::SimWorld;

/// Maximum number of voters in a simulation, as in a real cluster. See [`Simulation`] for an
/// example of the setting that it limits.
pub const MAX_VOTERS: usize = 9;

/// Maximum number of nodes in a simulation, including learners. See [`Simulation`] for an example
/// of the settings that it limits.
pub const MAX_NODES: usize = 60;

/// Maximum number of clients. A run with this many clients already takes very long.
const MAX_CLIENTS: usize = 1_000;

/// Minimum interval between ticks, as for `tick_ms` in a config.
const MIN_TICK: Duration = Duration::from_millis(10);

/// A panic during a run is reported as a violation of this property.
pub(crate) const NO_PANIC: Property =
    Property { name: "No Panic", source: "design goal: no input makes a node panic" };

/// A simulated cluster.
///
/// The seed determines everything that is not set explicitly: the number of nodes, whether they
/// have disks, the faults, the duration, and the requests of the clients.
///
/// ```
/// use kontiki::sim::Simulation;
/// use std::time::Duration;
///
/// let simulation = Simulation::new(7).voters(3).learners(1).fault_phase(Duration::from_secs(2));
/// println!("{}", simulation.describe());
/// let report = simulation.run()?;
/// assert!(report.committed > 0);
/// # Ok::<(), kontiki::sim::Violation>(())
/// ```
///
/// There are more settings, for example:
///
/// ```
/// # use kontiki::sim::Simulation;
/// // The membership changes, and too many voters can lose their logs, once.
/// let report = Simulation::of_members(7)
///     .voters(3)
///     .spares(1)
///     .allow_majority_memory_loss()
///     .disks(true)
///     .sealed(true)
///     .snapshot_every(20)
///     .clients(2)
///     .trace(|line| println!("{line}"))
///     .run()?;
/// println!("{} membership changes, cluster stopped: {}", report.changes, report.stopped);
/// # Ok::<(), kontiki::sim::Violation>(())
/// ```
pub struct Simulation {
    pub(crate) scenario: Scenario,
    pub(crate) faults: Faults,
    sink: Option<TraceSink>,
}

impl Simulation {
    /// Creates the simulation for this seed.
    pub fn new(seed: u64) -> Simulation {
        let mut rng = SimRng::new(seed ^ 0x0f1a_4e5b);
        let voters = match rng.between(0, 9) {
            0 => 1,
            1 => 2,
            2..6 => 3,
            6 => 4,
            7..9 => 5,
            _ => 7,
        };
        let scenario = Scenario {
            seed,
            voters,
            learners: *rng.pick(&[0, 0, 0, 1, 2]),
            spares: 0,
            workers: 0,
            promotes_workers: false,
            allows_majority_memory_loss: false,
            keeps_minority_down: SimRng::new(seed ^ 0xdead).permille(500),
            bootstrap_by_majority: SimRng::new(seed ^ 0xf00d).permille(200),
            disks: rng.permille(700),
            loopback: rng.permille(500),
            sealed: seed % 3 == 2,
            fault_phase_us: rng.between(2_000_000, 10_000_000),
            starts_without_faults: rng.permille(700),
            request_timeout_us: *rng.pick(&[1_000_000, 3_000_000, 10_000_000]),
            clients: rng.between(1, 8) as usize,
            remote_clients: None,
            max_client_pause_us: *rng.pick(&[2_000, 20_000, 100_000]),
            load: if rng.permille(200) { Load::Newest } else { Load::Cells },
            snapshot_every: *rng.pick(&[4, 20, 100, 10_000]),
            snapshot_pause_us: *SimRng::new(seed ^ 0x0009_a05e).pick(&[0, 0, 0, 1_000_000]),
            session_span: SESSION_SPAN,
            tick_us: seed.is_multiple_of(2).then_some(100_000),
            // A snapshot of more than 60 KB is sent in several messages.
            constant_bytes: *SimRng::new(seed ^ 0x57a7_1c00).pick(&[0, 0, 0, 70_000]),
            persistent_machines: SimRng::new(seed ^ 0x0d15_c0de).permille(250),
            snapshot_bytes_per_second: *SimRng::new(seed ^ 0x5ca1_ab1e).pick(&[
                None,
                None,
                Some(100_000),
            ]),
            delays_snapshot_parts: SimRng::new(seed ^ 0x0de1_a7ed).permille(700),
            has_local_queries: SimRng::new(seed ^ 0x10ca_1000).permille(700),
            has_conditions: true,
            unapplied: BacklogLimit {
                entries: *SimRng::new(seed ^ 0x0a99_11ed).pick(&[4, 16, 1_000]),
                ..BacklogLimit::DEFAULT
            },
        };
        let faults = Faults::of_seed(seed);
        let spares = if faults.additions > 0 { rng.between(0, 2) as usize } else { 0 };
        let scenario = Scenario { spares, ..scenario };
        let scenario = if seed % 11 == 10 { scenario.with_expiring_sessions() } else { scenario };
        Simulation { scenario, faults, sink: None }
    }

    /// Creates a simulation in which the membership changes often. Nodes are added, removed and
    /// replaced, lose their memory repeatedly, and transfer leadership.
    ///
    /// In a quarter of the seeds, one voter more than a minority can lose its log, once
    /// ([`allow_majority_memory_loss`](Self::allow_majority_memory_loss)). A quarter of the seeds,
    /// chosen independently, combine all these changes, duplicate many datagrams, and delay some by
    /// up to three seconds.
    pub fn of_members(seed: u64) -> Simulation {
        let mut rng = SimRng::new(seed ^ 0x3e3b_e125);
        let mut some = |choices: &[u32]| *rng.pick(choices);
        let faults = Faults {
            additions: some(&[0, 4, 8]),
            removals: some(&[0, 3, 6]),
            transfers: some(&[0, 3, 6]),
            memory_losses: some(&[1, 3, 6]),
            crashes: some(&[0, 2]),
            ..Faults::of_seed(seed)
        };
        let voters = *rng.pick(&[1, 2, 2, 3, 3, 4, 5]);
        let spares = rng.between(0, 3) as usize;
        let allows_majority_memory_loss = rng.permille(250);
        let Simulation { scenario, sink, .. } = Simulation::new(seed);
        let scenario = Scenario { voters, spares, allows_majority_memory_loss, ..scenario };
        let simulation = Simulation { scenario, faults, sink };
        if rng.permille(250) { simulation.with_frequent_changes(&mut rng) } else { simulation }
    }

    /// Changes the membership often, and delivers some datagrams long after they were sent.
    fn with_frequent_changes(mut self, rng: &mut SimRng) -> Simulation {
        self.scenario.voters = rng.between(2, 7) as usize;
        self.faults = Faults {
            additions: 6,
            removals: 6,
            transfers: 6,
            memory_losses: 3,
            duplicate_permille: 300,
            delay_permille: 50,
            max_extra_delay: Duration::from_secs(3),
            ..self.faults
        };
        self
    }

    /// Sets whether datagrams are encrypted. If so, the nodes alternate between two keys from one
    /// start to the next, as during a key rotation.
    pub fn sealed(mut self, sealed: bool) -> Simulation {
        self.scenario.sealed = sealed;
        self
    }

    /// Sets the number of voters, 1 to [`MAX_VOTERS`].
    ///
    /// # Panics
    ///
    /// If the number is 0 or above the limit, or if there are too many nodes.
    pub fn voters(mut self, voters: usize) -> Simulation {
        self.scenario.voters = voters;
        self.check_size()
    }

    /// Sets the number of learners, which replicate the log but do not vote. Voters, learners and
    /// spares are limited to [`MAX_NODES`] nodes in total.
    ///
    /// # Panics
    ///
    /// If there are too many nodes.
    pub fn learners(mut self, learners: usize) -> Simulation {
        self.scenario.learners = learners;
        self.check_size()
    }

    /// Sets the number of spare nodes. The config files of the other nodes do not contain them, so
    /// they wait until a client adds them to the cluster ([`Faults::additions`]). Voters, learners
    /// and spares are limited to [`MAX_NODES`] nodes in total.
    ///
    /// # Panics
    ///
    /// If there are too many nodes.
    pub fn spares(mut self, spares: usize) -> Simulation {
        self.scenario.spares = spares;
        self.check_size()
    }

    /// Allows one voter more than a minority to lose its log, once per run
    /// ([`Faults::memory_losses`]).
    ///
    /// The cluster then continues only if its leader can do so without this voter. Otherwise it
    /// must stop, report the reason, and serve no requests, because committed entries may be lost.
    pub fn allow_majority_memory_loss(mut self) -> Simulation {
        self.scenario.allows_majority_memory_loss = true;
        self
    }

    fn check_size(self) -> Simulation {
        let (voters, size) = (self.scenario.voters, self.scenario.size());
        assert!(
            (1..=MAX_VOTERS).contains(&voters) && size <= MAX_NODES,
            "a simulation has 1 to {MAX_VOTERS} voters and at most {MAX_NODES} nodes; \
             got {voters} voters and {size} nodes"
        );
        self
    }

    /// Sets whether nodes store their logs on disks or only in memory.
    pub fn disks(mut self, disks: bool) -> Simulation {
        self.scenario.disks = disks;
        self
    }

    /// Sets the number of entries after which a node takes a snapshot and compacts its log.
    ///
    /// # Panics
    ///
    /// If the number is 0.
    pub fn snapshot_every(mut self, entries: u64) -> Simulation {
        assert!(entries > 0, "the snapshot interval must not be 0");
        (self.scenario.snapshot_every, self.scenario.snapshot_pause_us) = (entries, 0);
        self
    }

    /// Sets the interval between regular [ticks](crate::StateMachine::on_tick), or that there are
    /// only requested ones. By default, clusters with an even seed have ten ticks per second.
    ///
    /// # Panics
    ///
    /// If the interval is shorter than 10 ms or longer than a year.
    pub fn ticks(mut self, interval: Option<Duration>) -> Simulation {
        assert!(
            interval.is_none_or(|interval| interval >= MIN_TICK),
            "the tick interval must be at least {MIN_TICK:?}; got {interval:?}"
        );
        self.scenario.tick_us = interval.map(micros);
        self
    }

    /// Sets the faults to inject. See [`Faults`] for an example.
    pub fn faults(mut self, faults: Faults) -> Simulation {
        self.faults = faults;
        self
    }

    /// Sets the duration of the fault phase, in virtual time. [`Faults::upgrades`] can extend it.
    ///
    /// # Panics
    ///
    /// If the duration is longer than a year.
    pub fn fault_phase(mut self, duration: Duration) -> Simulation {
        self.scenario.fault_phase_us = micros(duration);
        self
    }

    /// Sets the number of clients. Each client sends one request at a time, or sometimes a batch of
    /// requests, to any node.
    ///
    /// # Panics
    ///
    /// If the number is above 1,000.
    pub fn clients(mut self, clients: usize) -> Simulation {
        assert!(
            clients <= MAX_CLIENTS,
            "a simulation has at most {MAX_CLIENTS} clients; got {clients}"
        );
        self.scenario.clients = clients;
        self
    }

    /// Sets how many of the [clients](Self::clients) are [remote clients](crate::Remote). Their
    /// datagrams pass the simulated network, and they have [faults](Faults::remote_client_faults) of
    /// their own.
    ///
    /// By default, two of five seeds have up to four. If you test your own state machine, there are
    /// none by default, because they give each command a [request id](crate::Entry::id).
    ///
    /// ```
    /// kontiki::sim::Simulation::new(7).clients(2).remote_clients(1).run()?;
    /// # Ok::<(), kontiki::sim::Violation>(())
    /// ```
    pub fn remote_clients(mut self, clients: usize) -> Simulation {
        self.scenario.remote_clients = Some(clients);
        self
    }

    /// Runs your state machine on the nodes. `make` creates the state machine of the node with the
    /// given name, as in [`Config::state_machine`](crate::Config::state_machine). `commands`
    /// generates the commands that the clients send: JSON values, or the commands of a
    /// [`Replicated`](crate::Replicated) type. See [`sim`](crate::sim) for an example.
    ///
    /// If a command cannot be converted to JSON, the run ends with a [`Violation`].
    ///
    /// # Panics
    ///
    /// A node panics during the run if `make` fails, or returns a state machine that has already
    /// applied entries. The run then ends with a [`Violation`].
    pub fn state_machine<M: IntoStateMachine, C: Serialize>(
        mut self,
        make: impl Fn(&str) -> M + 'static,
        commands: impl Fn(&mut SimRng) -> C + 'static,
    ) -> Simulation {
        let make: scenario::SimMachineFactory = Arc::new(move |name| {
            let machine = make(name).into_machine();
            let machine =
                machine.unwrap_or_else(|error| panic!("cannot create the state machine: {error}"));
            assert!(
                machine.applied() == 0,
                "state machines with their own storage cannot be simulated: return an empty one"
            );
            machine
        });
        let commands = move |rng: &mut SimRng| Request::command(&commands(rng));
        self.scenario.load = Load::Own { make, commands: Arc::new(commands), queries: None };
        self
    }

    /// Lets the clients also send queries, which `generate` returns. Without queries, a run
    /// compares only the results of commands, and not the states. See [`sim`](crate::sim) for an
    /// example.
    ///
    /// # Panics
    ///
    /// If [`state_machine`](Simulation::state_machine) has not been called before.
    pub fn queries(mut self, generate: impl Fn(&mut SimRng) -> Value + 'static) -> Simulation {
        let Load::Own { queries, .. } = &mut self.scenario.load else {
            panic!("call `state_machine` before `queries`");
        };
        *queries = Some(Arc::new(generate));
        self
    }

    /// Passes a trace of the run to `sink`, one line per event. Each line starts with the virtual
    /// time in seconds and the name of the node. Individual datagrams are not included, because
    /// there are too many of them.
    pub fn trace(mut self, sink: impl FnMut(&str) + 'static) -> Simulation {
        self.sink = Some(Box::new(sink));
        self
    }

    /// Returns a short description of the cluster and its settings.
    pub fn describe(&self) -> String {
        let Scenario { voters, learners, spares, disks, .. } = self.scenario;
        let Scenario { loopback, clients, snapshot_every, sealed, persistent_machines, .. } =
            self.scenario;
        let machines = if persistent_machines { "persistent state machines, " } else { "" };
        let disks = if disks { "disks" } else { "no disks" };
        let encrypted = if sealed { "encrypted " } else { "" };
        let datagrams = if loopback { "loopback datagrams" } else { "network datagrams" };
        let pause = if self.scenario.snapshot_pause_us > 0 { " with pauses" } else { "" };
        let remote = match self.scenario.remote_client_count() {
            0 => String::new(),
            count => format!(" ({count} remote)"),
        };
        format!(
            "{voters} voters, {learners} learners, {spares} spares, {disks}, {machines}\
             {encrypted}{datagrams}, {clients} clients{remote}, a snapshot every {snapshot_every} \
             entries{pause}"
        )
    }

    /// Runs the simulation. This blocks for milliseconds to seconds of real time.
    ///
    /// # Errors
    ///
    /// If a property does not hold. A panic of a state machine or of the library is also returned as
    /// an error.
    pub fn run(self) -> Result<Report, Violation> {
        self.run_with(|_| {})
    }

    /// Like [`run`](Self::run), but calls `prepare` before the first event.
    pub(crate) fn run_with(self, prepare: impl FnOnce(&mut SimWorld)) -> Result<Report, Violation> {
        let Simulation { mut scenario, mut faults, sink } = self;
        if faults.joins > 0 {
            scenario.workers =
                (1 + scenario.seed as usize / 9 % 3).min(MAX_NODES - scenario.size());
            scenario.promotes_workers = faults.address_changes == 0;
        }
        if matches!(scenario.load, Load::Own { .. }) {
            faults.upgrades = 0;
        }
        let mut world = SimWorld::new(scenario, faults, Trace::new(sink));
        prepare(&mut world);
        let result = catch_unwind(AssertUnwindSafe(|| run(&mut world))).unwrap_or_else(|panic| {
            Err(world.panic_violation(PropertyViolation {
                property: &NO_PANIC,
                what: callback_guard::panic_message(&*panic),
            }))
        });
        result.map_err(|violation| {
            world.trace_world(|| violation.to_string());
            *violation
        })
    }
}

fn run(world: &mut SimWorld) -> Result<Report, Box<Violation>> {
    world.start_remote_clients();
    let mut nemesis = Nemesis::new(world);
    nemesis.inject_faults(world)?;
    let recovery = nemesis.end_faults_and_recover(world)?;
    world.check_all()?;
    Ok(Report {
        seed: world.scenario.seed,
        steps: world.steps,
        faults: world.fault_count(),
        requests: world.clients.request_count(),
        answered: world.clients.answer_count(),
        unknown: world.clients.unknown,
        committed: world.history.committed().0,
        leaders: world.history.leaders() as u64,
        duration: Duration::from_micros(world.now),
        changes: world.history.changes(),
        resumed_snapshots: world.resumed_snapshots,
        fetched_chunks: 0,
        torn_snapshots: world.torn_snapshots,
        stopped: recovery.stopped,
        recovery: Duration::from_micros(recovery.recovery_us),
        digest: world.trace.digest(),
    })
}
