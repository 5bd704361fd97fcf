//! Typed state machines: the trait `Replicated`, and how its commands, replies and state are
//! converted to bytes.
//!
//! Every `Replicated` type is a `StateMachine`. The rest of the library uses only `StateMachine`,
//! except for `typed_client`.

use std::fmt;
use std::io::Read;
use std::time::Duration;

use log::Level;
use serde_core::Serialize;
use serde_core::de::DeserializeOwned;
use serde_json::Value;

use crate::client::Request;
use crate::encoding::content::excerpt;
use crate::encoding::output::Output;
use crate::entry::Entry;
use crate::error::BoxError;
use crate::program_log::{self, Fields};
use crate::state_machine::sealed::Internal;
use crate::state_machine::{StateMachine, StateView};
use crate::status::Liveness;

/// A state machine with its own types for commands and replies.
///
/// This is the simplest way to replicate your data. Pass it to
/// [`Config::state_machine`](crate::Config::state_machine), and use it through a
/// [`Client`](crate::Client). The rules of [`StateMachine`] apply: `apply` must be deterministic,
/// and a panic stops every node.
///
/// ```
/// use kontiki::{Client, Config, Entry, Fatal, RaftNode, Replicated};
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Default, Serialize, Deserialize)]
/// struct Counter(i64);
///
/// impl Replicated for Counter {
///     type Command = i64;
///     type Reply = i64;
///     fn apply(&mut self, amount: i64, _: &Entry) -> Result<i64, Fatal> {
///         self.0 = self.0.saturating_add(amount);
///         Ok(self.0)
///     }
/// }
///
/// # let free = std::net::UdpSocket::bind("127.0.0.1:0")?.local_addr()?;
/// let config = Config::new([("node0", free)])?.state_machine(|_name| Counter::default());
/// let node = RaftNode::new(config, "node0")?;
/// node.start()?;
/// let counter = Client::<Counter>::new(&node);
/// assert_eq!(counter.command(40).wait()?, 40);
/// assert_eq!(counter.command(2).wait()?, 42);
/// assert_eq!(counter.query(|counter| counter.0).wait()?, 42);
/// # Ok::<(), kontiki::BoxError>(())
/// ```
///
/// # New versions of your program
///
/// A command that this version of the program cannot decode is skipped, and the node logs a
/// warning. The metric `kontiki_codec_failures_total` counts it. Nodes with a newer version apply
/// it, so their state would differ. Only send new kinds of commands when all nodes run the new
/// version. See
/// [`guide::state_machines`](crate::guide::state_machines#new-versions-of-your-program).
///
/// A skipped command stays in the log. If a later version can decode it, only the nodes that have no
/// later snapshot apply it. So if the metric has risen, wait until all nodes have taken a snapshot
/// before you install such a version.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a replicated type",
    note = "implement `kontiki::Replicated` for `{Self}`"
)]
pub trait Replicated: Restorable + Send + 'static {
    /// The commands that clients send. Usually an enum.
    type Command: Codec;
    /// The result of a command. Use a `Result` if commands can be invalid.
    type Reply: Codec;

    /// Applies the next committed command, and returns the reply for its client. The entry contains
    /// the index of the command in the log, which increases from command to command.
    ///
    /// # Errors
    ///
    /// An error stops this node. The reported reason contains the error and the index of the entry.
    /// Only return an error if the node cannot continue, for example because its database has
    /// failed. All nodes apply the same commands, so an error that depends on the command stops the
    /// whole cluster. For an invalid command, return a reply that describes the problem.
    fn apply(&mut self, command: Self::Command, entry: &Entry) -> Result<Self::Reply, Fatal>;

    /// Called when a member goes up or down. See [`StateMachine::on_liveness_change`].
    fn on_liveness_change(&mut self, member: &str, liveness: Liveness) {
        let _ = (member, liveness);
    }

    /// Called at regular intervals, if the config contains `tick_ms`. See
    /// [`StateMachine::on_tick`].
    fn on_tick(&mut self, time: Duration, index: u64) {
        let _ = (time, index);
    }

    /// Returns the index of the last applied entry, for a state on disk. See
    /// [`StateMachine::applied`].
    fn applied(&self) -> u64 {
        0
    }

    /// Makes the current state durable, for a state on disk. Returns `true` if it did. See
    /// [`StateMachine::persist`].
    ///
    /// # Errors
    ///
    /// After an error, the log is kept, and the node tries again later.
    fn persist(&mut self, index: u64) -> Result<bool, BoxError> {
        let _ = index;
        Ok(false)
    }
}

/// An error that stops a node. See [`Replicated::apply`].
///
/// There is no automatic conversion from other errors, so that `?` does not stop a node by mistake:
///
/// ```
/// use kontiki::Fatal;
///
/// fn store(value: &str) -> Result<(), Fatal> {
///     std::fs::write("/dev/null", value).map_err(Fatal::new)
/// }
/// # assert!(store("a").is_ok());
/// ```
pub struct Fatal(BoxError);

impl Fatal {
    /// Creates an error from any other error, or from a text.
    pub fn new(reason: impl Into<BoxError>) -> Fatal {
        Fatal(reason.into())
    }
}

impl fmt::Debug for Fatal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for Fatal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:#}", self.0)
    }
}

/// A command or a reply that can be converted to bytes.
///
/// All types that implement `Serialize` and `Deserialize` are converted to JSON. JSON is readable
/// in log messages, and tolerates new fields. [`Restorable`] describes its limits. In a reply, the
/// keys of a map can change their order, so use a list of pairs if it matters. For another format,
/// implement this trait for a type without these two traits:
///
/// ```
/// use kontiki::{BoxError, Codec};
///
/// /// A picture, which would be four times as long in JSON.
/// struct Picture(Vec<u8>);
///
/// impl Codec for Picture {
///     fn encode(&self) -> Result<Vec<u8>, BoxError> {
///         Ok(self.0.clone())
///     }
///     fn decode(bytes: &[u8]) -> Result<Picture, BoxError> {
///         Ok(Picture(bytes.to_vec()))
///     }
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be a command or a reply, because it cannot be converted to bytes",
    note = "add `#[derive(serde::Serialize, serde::Deserialize)]` to `{Self}`"
)]
pub trait Codec: Sized {
    /// Converts the value to bytes.
    ///
    /// # Errors
    ///
    /// After an error, a command is not sent. For a reply, the client receives the error, but the
    /// command is committed.
    fn encode(&self) -> Result<Vec<u8>, BoxError>;

    /// Converts the bytes back. They can come from another version of the program.
    ///
    /// # Errors
    ///
    /// If a command cannot be decoded, it has no effect on this node. If a reply cannot be decoded,
    /// the client receives an error, but the command is committed.
    fn decode(bytes: &[u8]) -> Result<Self, BoxError>;

    #[doc(hidden)]
    fn to_request(&self, _: Internal) -> Request {
        match self.encode() {
            Ok(bytes) => Request::bytes(bytes),
            Err(error) => Request::invalid(format!("the command cannot be encoded: {error:#}")),
        }
    }

    #[doc(hidden)]
    fn to_output(&self, _: Internal) -> Result<Output, BoxError> {
        Ok(Output::Bytes(self.encode()?.into()))
    }

    #[doc(hidden)]
    fn from_output(output: &Output, _: Internal) -> Result<Self, BoxError> {
        match output {
            Output::Bytes(bytes) => Self::decode(bytes),
            _ => Err("the reply was stored as JSON, but its type now has its own `Codec`".into()),
        }
    }
}

/// Converts the value to JSON.
impl<T: Serialize + DeserializeOwned> Codec for T {
    fn encode(&self) -> Result<Vec<u8>, BoxError> {
        Ok(serde_json::to_vec(self)?)
    }

    fn decode(bytes: &[u8]) -> Result<T, BoxError> {
        Ok(serde_json::from_slice(bytes)?)
    }

    fn to_request(&self, _: Internal) -> Request {
        Request::command(self)
    }

    fn to_output(&self, _: Internal) -> Result<Output, BoxError> {
        Ok(Output::from_reply(self)?)
    }

    fn from_output(output: &Output, _: Internal) -> Result<T, BoxError> {
        Ok(output.parse()?)
    }
}

/// A state that can be saved and restored.
///
/// All types that implement `Serialize` and `Deserialize` are saved as JSON. Implement this trait
/// yourself if the state is stored elsewhere, or if you need another format. Your type must then not
/// implement both of them.
///
/// # Limits of JSON
///
/// - The keys of maps must be strings or numbers.
/// - Arrays and objects can be nested up to 127 levels deep. A `Value` of a valid command can
///   exceed this limit as a part of the state, so check its depth in `apply`.
/// - `f64` and `f32` must be finite. An infinite number or NaN becomes `null`, which only an
///   `Option` accepts: `Some(NaN)` becomes `None`.
/// - `Some(None)`, `Some(())` and `Some(Value::Null)` become `None`, because `Some` adds nothing to
///   the JSON of its value. A restored node would then have a different state. Use an enum of your
///   own instead.
/// - The keys of a `Value` must not start with `$serde_json::private::`, because `serde_json` can
///   give them a special meaning. Commands that contain such a string are invalid, unless they have
///   their own [`Codec`] or are sent with [`Request::bytes`].
///
/// The node reads each snapshot back before it replaces the log. If this fails, the log is kept and
/// grows, and the node logs a warning. For a moment, the memory contains the state, its JSON and the
/// copy that was read back. This check does not detect values that become `None`.
///
/// # Shared state
///
/// When a state that is saved as JSON is restored, a new value replaces it. An `Arc` in it is then
/// no longer shared with the rest of the program, and fields with `#[serde(skip)]` have their
/// default values. To keep them, implement this trait yourself. See
/// [`guide::state_machines`](crate::guide::state_machines#reading-the-state-elsewhere) for an
/// example.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be replicated, because its state cannot be saved",
    note = "add `#[derive(serde::Serialize, serde::Deserialize)]` to `{Self}`"
)]
pub trait Restorable {
    /// Saves the whole state. See [`StateMachine::snapshot`].
    ///
    /// # Errors
    ///
    /// After an error, the log is kept, and the node tries again later.
    fn save_snapshot(&self) -> Result<Vec<u8>, BoxError>;

    /// Returns a view of the state that is saved while further commands are applied. By default, it
    /// contains the result of `save_snapshot`. See [`StateMachine::state_view`].
    ///
    /// # Errors
    ///
    /// See `save_snapshot`.
    fn state_view(&self) -> Result<StateView, BoxError> {
        let snapshot = self.save_snapshot()?;
        Ok(Box::new(move |out| Ok(out.write_all(&snapshot)?)))
    }

    /// Replaces the whole state by a saved one. See [`StateMachine::restore`].
    ///
    /// # Errors
    ///
    /// After an error, the node stops and logs the reason.
    fn load_snapshot(&mut self, snapshot: &[u8]) -> Result<(), BoxError>;

    /// Like `load_snapshot`, but reads the snapshot as a stream. By default, reads it into memory
    /// and calls `load_snapshot`. Implement this function if the snapshot is too large to be in
    /// memory together with the state.
    ///
    /// # Errors
    ///
    /// See `load_snapshot`.
    fn load_snapshot_from(&mut self, snapshot: &mut dyn Read) -> Result<(), BoxError> {
        let mut bytes = Vec::new();
        snapshot.read_to_end(&mut bytes)?;
        self.load_snapshot(&bytes)
    }
}

/// Saves the state as JSON. The view of the state also verifies that it can be restored.
impl<T: Serialize + DeserializeOwned> Restorable for T {
    fn save_snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(serde_json::to_vec(self)?)
    }

    fn state_view(&self) -> Result<StateView, BoxError> {
        let snapshot = serde_json::to_vec(self)?;
        // Reading takes longer than writing, so the view does it while further commands are applied.
        let check: fn(&[u8]) -> Result<(), BoxError> = check_snapshot::<T>;
        Ok(Box::new(move |out| {
            check(&snapshot)?;
            Ok(out.write_all(&snapshot)?)
        }))
    }

    fn load_snapshot(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        *self = serde_json::from_slice(snapshot)?;
        Ok(())
    }
}

/// Returns an error if the state cannot be restored from this JSON.
fn check_snapshot<T: DeserializeOwned>(snapshot: &[u8]) -> Result<(), BoxError> {
    match serde_json::from_slice::<T>(snapshot) {
        Ok(_) => Ok(()),
        Err(error) => Err(format!("the JSON of the state cannot be read back: {error}").into()),
    }
}

/// Untyped clients can use typed state machines, too: commands and replies are JSON, and every
/// query returns the whole state if it is saved as JSON. If there is no reply, because the command
/// was skipped or the reply cannot be encoded, they receive `{"error": reason}`.
impl<M: Replicated> StateMachine for M {
    fn apply(&mut self, entry: &Entry) -> Value {
        match self.apply_entry(entry, Internal(())) {
            Ok(output) => output.into_value(),
            Err(error) => panic!("{error:#}"),
        }
    }

    fn apply_entry(&mut self, entry: &Entry, token: Internal) -> Result<Output, BoxError> {
        let command = match M::Command::decode(entry.bytes()) {
            Ok(command) => command,
            Err(error) => {
                // The error may quote any part of the command.
                let error = excerpt(&format!("{error:#}"));
                program_log::write(
                    Level::Warn,
                    program_log::node_of(&std::thread::current()),
                    format_args!(
                        "skipped an entry, because this version of the program cannot decode the \
                         command: {error}: {}",
                        entry.content().excerpt()
                    ),
                    Fields { index: Some(entry.index), ..Fields::default() },
                );
                return Ok(Output::Error(format!("invalid command: {error}")));
            }
        };
        let reply = Replicated::apply(self, command, entry).map_err(|Fatal(error)| error)?;
        let output = reply.to_output(token);
        Ok(output.unwrap_or_else(|error| {
            Output::Error(format!("the reply cannot be encoded: {error:#}"))
        }))
    }

    fn on_liveness_change(&mut self, member: &str, liveness: Liveness) {
        Replicated::on_liveness_change(self, member, liveness);
    }

    fn on_tick(&mut self, time: Duration, index: u64) {
        Replicated::on_tick(self, time, index);
    }

    fn query(&self, _: &Value) -> Value {
        self.save_snapshot()
            .ok()
            .and_then(|state| serde_json::from_slice(&state).ok())
            .unwrap_or_default()
    }

    /// Uses the view, because it also verifies that the state can be restored.
    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        let mut snapshot = Vec::new();
        Restorable::state_view(self)?(&mut snapshot)?;
        Ok(snapshot)
    }

    fn state_view(&self) -> Result<StateView, BoxError> {
        Restorable::state_view(self)
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.load_snapshot(snapshot)
    }

    fn restore_from(&mut self, snapshot: &mut dyn Read) -> Result<(), BoxError> {
        self.load_snapshot_from(snapshot)
    }

    fn applied(&self) -> u64 {
        Replicated::applied(self)
    }

    fn persist(&mut self, index: u64) -> Result<bool, BoxError> {
        Replicated::persist(self, index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(serde::Serialize, serde::Deserialize)]
    struct Switch;

    #[derive(serde::Serialize, serde::Deserialize)]
    enum Command {
        Toggle,
    }

    impl Replicated for Switch {
        type Command = Command;
        type Reply = ();
        fn apply(&mut self, _: Command, _: &Entry) -> Result<(), Fatal> {
            Ok(())
        }
    }

    /// The error of `serde` quotes the unknown variant. It is logged, and cached as the reply.
    #[test]
    fn the_error_for_an_invalid_command_is_one_short_line() {
        let entry = Entry::new(1, 1, &format!("a\n\x1b{}", "ä".repeat(10_000))).unwrap();
        let reply = StateMachine::apply(&mut Switch, &entry);
        let error = reply["error"].as_str().expect("an error");
        assert!(error.chars().count() < 250, "{} bytes", error.len());
        assert!(error.contains(r"a\n\u{1b}ää") && error.ends_with("ä..."), "{error}");
    }
}
