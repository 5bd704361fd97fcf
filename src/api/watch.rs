//! Queries that wait in the state machine until they have an answer.

use std::hash::{DefaultHasher, Hash, Hasher};

use serde_json::Value;

use crate::types::encoding::output::Output;

/// The result of [`Replicated::on_watch`](crate::Replicated::on_watch).
///
/// A watch is a query that can wait. It names the [`Topic`] for which it waits, and the node checks
/// it again only after this topic has changed. So idle watches do not slow down commands, unlike
/// the functions of [`Client::wait_until`](crate::Client::wait_until).
///
/// Watches with equal queries can get the result of one call, and equal answers share their memory.
///
/// ```
/// use kontiki::{BoxError, Client, Config, Entry, Fatal, RaftNode, Replicated, Topic, Watch};
/// use serde_json::Value;
/// use std::collections::BTreeSet;
///
/// #[derive(Default, serde::Serialize, serde::Deserialize)]
/// struct Orders {
///     paid: BTreeSet<u64>,
///     #[serde(skip)]
///     changes: Vec<Topic>,
/// }
///
/// impl Replicated for Orders {
///     type Command = u64;
///     type Reply = ();
///     fn apply(&mut self, order: u64, _: &Entry) -> Result<(), Fatal> {
///         self.paid.insert(order);
///         self.changes.push(Topic::new(order));
///         Ok(())
///     }
///     fn on_watch(&self, query: &Value) -> Result<Watch, BoxError> {
///         let order = query.as_u64().ok_or("the query must be the number of an order")?;
///         Ok(match self.paid.contains(&order) {
///             true => Watch::Answer("paid".into()),
///             false => Watch::Wait(Topic::new(order)),
///         })
///     }
///     fn take_changes(&mut self) -> Vec<Topic> {
///         std::mem::take(&mut self.changes)
///     }
/// }
///
/// # let node = RaftNode::new(Config::local(["a"])?.state_machine(|_| Orders::default()), "a")?;
/// # node.start()?;
/// let orders = Client::<Orders>::new(&node);
/// let paid = orders.watch::<String>(&17);
/// orders.command(17).wait()?;
/// assert_eq!(paid.wait()?, "paid");
/// # Ok::<(), BoxError>(())
/// ```
#[derive(Clone, Debug, PartialEq)]
pub enum Watch {
    /// Ends the request with this answer.
    Answer(Value),
    /// Checks the query again after this topic has changed, or a snapshot was restored.
    Wait(Topic),
}

impl Watch {
    pub(crate) fn into_output(self) -> Result<Output, Topic> {
        match self {
            Watch::Answer(answer) => Ok(Output::Json(answer)),
            Watch::Wait(topic) => Err(topic),
        }
    }
}

/// Identifies a part of the state for which a [`Watch`] can wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Topic(pub(crate) TopicKind);

/// An extension also reports about itself with topics, because they pass a state machine that wraps it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum TopicKind {
    Hash(u64),
    /// Too many topics have changed to name them.
    All,
    /// Its `next_tick` in milliseconds.
    NextTick(u64),
    NoTick,
    /// Its size in bytes.
    Size(u64),
}

impl Topic {
    pub(crate) const ALL: Topic = Topic(TopicKind::All);

    /// Creates the topic of any value, such as a key. Values with the same hash share their topic,
    /// which only causes additional checks. A topic is valid only in its process.
    pub fn new(value: impl Hash) -> Topic {
        let mut hasher = DefaultHasher::new();
        value.hash(&mut hasher);
        Topic(TopicKind::Hash(hasher.finish()))
    }

    /// Returns the topics with which an extension describes itself after each change and each tick.
    pub(crate) fn report(next_tick_ms: Option<u64>, bytes: usize) -> [Topic; 2] {
        let next_tick = next_tick_ms.map_or(TopicKind::NoTick, TopicKind::NextTick);
        [Topic(next_tick), Topic(TopicKind::Size(bytes as u64))]
    }
}
