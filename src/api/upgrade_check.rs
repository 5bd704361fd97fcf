//! Tests whether one version of a state machine can replace another one, node by node, and be taken back.
//!
//! The model has three nodes and one log. It needs no Raft, because the versions meet only in the commands
//! that a leader has accepted, and in snapshots. Each step tries all of these meetings, so no seed is needed.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

use serde_json::Value;

use crate::api::entry::Entry;
use crate::api::error::BoxError;
use crate::api::replicated::{Codec, Replicated};
use crate::api::state_machine::StateMachine;
use crate::api::state_machine::sealed::Internal;
use crate::threads::callback_guard::panic_message;
use crate::types::encoding::output::Output;

const NODES: usize = 3;

/// One version of a program, for [`check_upgrade`].
pub struct Program {
    version: u32,
    create: Box<dyn Fn() -> Result<Box<dyn StateMachine>, BoxError>>,
    /// Returns a command as a client of this version sends it.
    encode: fn(&[u8]) -> Result<Vec<u8>, BoxError>,
}

impl Program {
    /// `version` is its [`program_version`](crate::Config::program_version), and `create` returns its
    /// initial state.
    pub fn new<M: Replicated>(version: u32, create: impl Fn() -> M + 'static) -> Program {
        Program::fallible(version, move || Ok(create()))
    }

    /// Like `new`, for a state whose creation can fail.
    pub fn fallible<M: Replicated>(
        version: u32,
        create: impl Fn() -> Result<M, BoxError> + 'static,
    ) -> Program {
        Program {
            version,
            create: Box::new(move || Ok(Box::new(create()?))),
            encode: |bytes| M::Command::decode_exactly(bytes, Internal(()))?.encode(),
        }
    }
}

impl fmt::Debug for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "version {}", self.version)
    }
}

/// The first problem that [`check_upgrade`] has found.
pub struct UpgradeProblem(String);

impl fmt::Display for UpgradeProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for UpgradeProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for UpgradeProblem {}

/// Upgrades three nodes one at a time, takes the upgrade back, repeats it, and lets the version rise.
///
/// After each restart, each running version leads once, and receives all `commands` that it accepts. So
/// they must make sense more than once. Each version also restores the snapshot of each node. All of this
/// happens once with clean stops, and once with crashes, after which a node applies commands again.
///
/// The nodes compare their [digests](Replicated::digest) after each command. Without digests, they compare
/// the replies. So the test misses what the digest ignores, such as the order of a list. It calls no hooks for
/// ticks or members. The commands are JSON, so that both versions can read them.
///
#[cfg_attr(feature = "sim", doc = "```")]
#[cfg_attr(not(feature = "sim"), doc = "```ignore")]
/// use kontiki::sim::{Program, check_upgrade};
/// use kontiki::{Entry, Fatal, Replicated};
/// use serde_json::json;
///
/// #[derive(Default, serde::Serialize, serde::Deserialize)]
/// struct Account<const FEE: u64>(u64);
///
/// impl<const FEE: u64> Replicated for Account<FEE> {
///     type Command = u64;
///     type Reply = ();
///     fn apply(&mut self, amount: u64, _: &Entry) -> Result<(), Fatal> {
///         Ok(self.0 += amount - FEE)
///     }
/// }
///
/// let (old, new) = (Program::new(1, Account::<1>::default), Program::new(2, Account::<2>::default));
/// let problem = check_upgrade(&old, &new, &[json!(100)]).unwrap_err();
/// assert!(problem.to_string().contains("have different states after the command 100"));
/// ```
///
/// # Errors
///
/// The first difference, or the first command or snapshot that a version cannot read. Also a command that
/// the new version never accepts, because it would test nothing.
pub fn check_upgrade(
    old: &Program,
    new: &Program,
    commands: &[Value],
) -> Result<(), UpgradeProblem> {
    let commands = Vec::from_iter(commands.iter().map(|it| it.to_string().into_bytes()));
    check_encoded(old, new, &commands)
}

/// Like `check_upgrade`, for commands that are already encoded.
pub fn check_encoded(
    old: &Program,
    new: &Program,
    commands: &[Vec<u8>],
) -> Result<(), UpgradeProblem> {
    if new.version <= old.version {
        return Err(UpgradeProblem(format!("the new {new:?} must be above the old {old:?}")));
    }
    for has_crashes in [false, true] {
        let mut model = Model::new(old, commands, has_crashes).map_err(UpgradeProblem)?;
        let result = catch_unwind(AssertUnwindSafe(|| model.run(old, new)));
        let result = result.unwrap_or_else(|panic| Err(panic_message(&*panic).to_string()));
        result.map_err(|problem| UpgradeProblem(format!("{}: {problem}", model.step)))?;
    }
    Ok(())
}

enum Logged {
    Command(Entry),
    Rise { old: u32, new: u32 },
}

struct Node<'a> {
    program: &'a Program,
    machine: Box<dyn StateMachine>,
    saved: Saved<'a>,
}

#[derive(Clone)]
struct Saved<'a> {
    by: &'a Program,
    /// Number of log entries that it contains.
    covered: usize,
    agreed_version: u32,
    bytes: Vec<u8>,
}

struct Model<'a> {
    commands: &'a [Vec<u8>],
    has_crashes: bool,
    nodes: Vec<Node<'a>>,
    log: Vec<Logged>,
    agreed_version: u32,
    /// Describes the current step, for a problem.
    step: String,
}

impl<'a> Model<'a> {
    fn new(old: &'a Program, commands: &'a [Vec<u8>], has_crashes: bool) -> Result<Self, String> {
        let mut nodes = Vec::new();
        for _ in 0..NODES {
            let mut machine = create(old)?;
            machine.set_program_version(old.version, Internal(()));
            if old.version > 0 {
                machine.on_program_version(0, old.version);
            }
            let saved = save(old, &*machine, 0, old.version)?;
            nodes.push(Node { program: old, machine, saved });
        }
        let step = "before the upgrade".to_string();
        let agreed_version = old.version;
        Ok(Model { commands, has_crashes, nodes, log: Vec::new(), agreed_version, step })
    }

    fn run(&mut self, old: &'a Program, new: &'a Program) -> Result<(), String> {
        self.serve()?;
        self.roll(new)?;
        self.roll(old)?;
        self.roll(new)?;

        self.step = format!("after the rise to {new:?}");
        self.agreed_version = new.version;
        self.append(Logged::Rise { old: old.version, new: new.version })?;
        for command in self.commands {
            let refused = |error| format!("{new:?} refuses {}: {error}", show(command));
            self.accept(&self.nodes[0], command).map_err(refused)?;
        }
        self.serve()?;
        self.roll(new)
    }

    /// Restarts each node with this program.
    fn roll(&mut self, program: &'a Program) -> Result<(), String> {
        for number in 0..NODES {
            let node = &mut self.nodes[number];
            let end = if self.has_crashes { "crashed" } else { "stopped" };
            self.step = format!(
                "after node{number} has {end} with {:?}, and started with {program:?}",
                node.program
            );
            if !self.has_crashes {
                node.saved =
                    save(node.program, &*node.machine, self.log.len(), self.agreed_version)?;
            }
            let mut restarted = Node::restored(program, node.saved.clone())?;
            for logged in &self.log[restarted.saved.covered..] {
                restarted.apply(logged)?;
            }
            // The next crash applies the commands from here on again.
            restarted.saved =
                save(program, &*restarted.machine, self.log.len(), self.agreed_version)?;
            *node = restarted;
            self.compare("the restart", None)?;
            self.serve()?;
        }
        Ok(())
    }

    /// Sends the commands through each running version, and passes each snapshot to each version.
    fn serve(&mut self) -> Result<(), String> {
        let mut leaders = Vec::from_iter(0..NODES);
        leaders.dedup_by_key(|number| self.nodes[*number].program.version);
        for &leader in &leaders {
            for command in self.commands {
                if let Ok(entry) = self.accept(&self.nodes[leader], command) {
                    self.append(Logged::Command(entry))?;
                }
            }
        }
        for sender in &self.nodes {
            let saved =
                save(sender.program, &*sender.machine, self.log.len(), self.agreed_version)?;
            for receiver in leaders.iter().map(|number| self.nodes[*number].program) {
                if self.differ(&Node::restored(receiver, saved.clone())?, sender)? == Some(true) {
                    return Err(format!(
                        "{receiver:?} restores another state than {:?} has saved",
                        sender.program
                    ));
                }
            }
        }
        Ok(())
    }

    /// Returns the entry that this node would append for one of its clients.
    fn accept(&self, node: &Node<'_>, command: &[u8]) -> Result<Entry, BoxError> {
        let bytes = (node.program.encode)(command)?;
        if let Some(check) = node.machine.command_check(Internal(())) {
            let needed = check(&bytes, true)?.program;
            if needed > self.agreed_version {
                return Err(format!("it needs version {needed}").into());
            }
        }
        let (index, whole) = (self.log.len() as u64 + 1, 0..bytes.len());
        let entry = Entry::from_parts(index, 1, bytes.into(), 0..0, whole);
        Ok(entry.with_program_version(self.agreed_version))
    }

    fn append(&mut self, logged: Logged) -> Result<(), String> {
        let replies = self.nodes.iter_mut().map(|node| node.apply(&logged));
        let replies = replies.collect::<Result<Vec<_>, _>>()?;
        let cause = match &logged {
            Logged::Command(entry) => show(entry.bytes()),
            Logged::Rise { .. } => "the hook for the new version".to_string(),
        };
        self.log.push(logged);
        self.compare(&cause, Some(&replies))
    }

    /// Returns `None` unless both nodes have a digest. Two versions may hash equal states differently, so
    /// each one then hashes the state of the other.
    fn differ(&self, one: &Node<'a>, other: &Node<'a>) -> Result<Option<bool>, String> {
        let differs = one.differs_from(other);
        if differs != Some(true) || one.program.version == other.program.version {
            return Ok(differs);
        }
        for (sender, receiver) in [(one, other), (other, one)] {
            let saved =
                save(sender.program, &*sender.machine, self.log.len(), self.agreed_version)?;
            if Node::restored(receiver.program, saved)?.differs_from(receiver) == Some(true) {
                return Ok(Some(true));
            }
        }
        Ok(Some(false))
    }

    fn compare(&self, cause: &str, replies: Option<&[Value]>) -> Result<(), String> {
        let first = &self.nodes[0];
        for (number, node) in self.nodes.iter().enumerate().skip(1) {
            let what = match self.differ(node, first)? {
                Some(true) => "states",
                None if replies.is_some_and(|replies| replies[0] != replies[number]) => "replies",
                _ => continue,
            };
            return Err(format!(
                "node0 with {:?} and node{number} with {:?} have different {what} after {cause}",
                first.program, node.program
            ));
        }
        Ok(())
    }
}

impl<'a> Node<'a> {
    fn restored(program: &'a Program, saved: Saved<'a>) -> Result<Node<'a>, String> {
        let mut machine = create(program)?;
        machine.restore_from(&mut &saved.bytes[..]).map_err(|error| {
            format!("{program:?} cannot restore a snapshot of {:?}: {error:#}", saved.by)
        })?;
        machine.set_program_version(saved.agreed_version, Internal(()));
        Ok(Node { program, machine, saved })
    }

    /// Returns the reply.
    fn apply(&mut self, logged: &Logged) -> Result<Value, String> {
        let entry = match logged {
            Logged::Command(entry) => entry,
            Logged::Rise { old, new } => {
                self.machine.set_program_version(*new, Internal(()));
                self.machine.on_program_version(*old, *new);
                return Ok(Value::Null);
            }
        };
        let output = self.machine.apply_entry(entry, Internal(()));
        // All nodes share one host, so each error belongs to its command.
        self.machine.take_doubt(false);
        let ended = output.and_then(|it| self.machine.end_batch(entry.index).map(|()| it));
        ended.map(Output::into_value).map_err(|error| {
            format!("{:?} cannot apply {}: {error:#}", self.program, show(entry.bytes()))
        })
    }

    /// Returns `None` unless both nodes have a digest.
    fn differs_from(&self, other: &Node<'_>) -> Option<bool> {
        Some(self.machine.digest()? != other.machine.digest()?)
    }
}

fn create(program: &Program) -> Result<Box<dyn StateMachine>, String> {
    (program.create)().map_err(|error| format!("{program:?} cannot start: {error:#}"))
}

fn save<'a>(
    by: &'a Program,
    machine: &dyn StateMachine,
    covered: usize,
    agreed_version: u32,
) -> Result<Saved<'a>, String> {
    let unsaved = |error| format!("{by:?} cannot save its state: {error:#}");
    Ok(Saved { by, covered, agreed_version, bytes: machine.snapshot().map_err(unsaved)? })
}

fn show(command: &[u8]) -> String {
    format!("the command {}", String::from_utf8_lossy(command))
}
