//! The typed client of a node: `Client`.

mod reader;

use std::any::type_name;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::api::config::Config;
use crate::api::error::RequestError;
use crate::api::replicated::{Codec, Replicated};
use crate::api::reply::RawReply;
use crate::api::request::Request;
use crate::api::state_machine::StateMachine;
use crate::api::state_machine::sealed::Internal;
use crate::client::{Handle, PendingReply, Tracking, WriteKind};
use crate::runtime::clock::Moment;
use crate::runtime::node::RaftNode;
use crate::runtime::remote::Remote;
use crate::threads::callback_guard;
use crate::types::encoding::content::without_values;

use self::reader::{ReadGuard, TypedReader, part_of};

const TRACKING: Tracking = Tracking::Write(&WriteKind::COMMAND);

/// Sends commands and queries with the types of your state machine.
///
/// A client is a cheap handle to a node. It keeps the node running like a clone of the
/// [`RaftNode`]. Commands need a [`Replicated`] state machine. Queries work with every
/// [`StateMachine`].
///
/// A client and its clones read their own writes: [`query`](Client::query) and [`ask`](Client::ask) see
/// their earlier commands, even if nobody has waited for the replies.
/// A new client also follows the commands that are pending at its creation, so you can create one for each
/// call. Local reads and watches follow no commands.
///
/// ```
/// # use kontiki::{Config, Entry, Fatal, RaftNode, Replicated};
/// use kontiki::Client;
/// use std::collections::BTreeMap;
///
/// #[derive(Default, serde::Serialize, serde::Deserialize)]
/// struct Prices(BTreeMap<String, u32>);
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// enum Command {
///     Set(String, u32),
///     Remove(String),
/// }
///
/// impl Replicated for Prices {
///     type Command = Command;
///     type Reply = Option<u32>; // the previous price
///     fn apply(&mut self, command: Command, _: &Entry) -> Result<Option<u32>, Fatal> {
///         Ok(match command {
///             Command::Set(name, price) => self.0.insert(name, price),
///             Command::Remove(name) => self.0.remove(&name),
///         })
///     }
/// }
///
/// # let config = Config::local(["node0"])?.state_machine(|_| Prices::default());
/// # let node = RaftNode::new(config, "node0")?;
/// # node.start()?;
/// let prices = Client::<Prices>::new(&node);
/// assert_eq!(prices.command(Command::Set("tea".into(), 3)).wait()?, None);
/// assert_eq!(prices.command(Command::Set("tea".into(), 4)).wait()?, Some(3));
///
/// // A query is a function that reads the state. Its result can have any type.
/// let price = prices.query(|prices| prices.0.get("tea").copied()).wait()?;
/// assert_eq!(price, Some(4));
///
/// // The answers can also be awaited.
/// async fn remove(prices: &Client<Prices>, name: &str) -> Result<bool, kontiki::RequestError> {
///     Ok(prices.command(Command::Remove(name.into())).await?.is_some())
/// }
/// # Ok::<(), kontiki::BoxError>(())
/// ```
pub struct Client<M, E = RaftNode> {
    handle: Handle,
    /// Only for `node`.
    endpoint: Arc<E>,
    state_machine: PhantomData<fn(M)>,
}

impl<M: StateMachine> Client<M> {
    /// Creates a client of this node. If the state machine of the node has another type, all
    /// requests end with [`RequestError::Invalid`].
    pub fn new(node: &RaftNode) -> Client<M> {
        Client::at(node)
    }

    /// Creates a client in a process that is not a member. A function cannot be sent to another
    /// process, so this client reads the state with [`ask`](Client::ask).
    pub fn remote(cluster: &Remote) -> Client<M, Remote> {
        Client::at(cluster)
    }

    /// Returns the node.
    pub fn node(&self) -> &RaftNode {
        &self.endpoint
    }

    /// Returns the config of the node.
    #[doc(hidden)]
    pub fn config(&self) -> &Config {
        self.handle.config()
    }

    /// Reads the state with this function (a linearizable read). At every node, the function sees
    /// everything that the cluster had committed before the call.
    ///
    /// The function runs in the same thread as `apply`, so it must be fast. If it panics, the
    /// request ends with [`RequestError::Invalid`], and the node continues.
    pub fn query<R: Send + 'static>(
        &self,
        read: impl FnOnce(&M) -> R + Send + 'static,
    ) -> PendingReply<R> {
        self.read(read, false, |answer, _| answer)
    }

    /// Reads the state of this node at once, without contact with other nodes, and returns how old it
    /// may be. See [`Request::local`] and [`Reply::age`](crate::Reply::age).
    ///
    /// ```
    /// # use kontiki::{Client, Config, Entry, Fatal, RaftNode, Replicated};
    /// # #[derive(Default, serde::Serialize, serde::Deserialize)]
    /// # struct Counter(i64);
    /// # impl Replicated for Counter {
    /// #     type Command = i64;
    /// #     type Reply = i64;
    /// #     fn apply(&mut self, amount: i64, _: &Entry) -> Result<i64, Fatal> {
    /// #         self.0 = self.0.saturating_add(amount);
    /// #         Ok(self.0)
    /// #     }
    /// # }
    /// # let config = Config::local(["node0"])?.state_machine(|_| Counter::default());
    /// # let node = RaftNode::new(config, "node0")?;
    /// # node.start()?;
    /// # let counter = Client::<Counter>::new(&node);
    /// # counter.command(3).wait()?;
    /// let (count, age) = counter.local(|counter| counter.0).wait()?;
    /// println!("{count}, at most {age:?} ago");
    /// # Ok::<(), kontiki::BoxError>(())
    /// ```
    pub fn local<R: Send + 'static>(
        &self,
        read: impl FnOnce(&M) -> R + Send + 'static,
    ) -> PendingReply<(R, Option<Duration>)> {
        self.read(read, true, |answer, age| (answer, age))
    }

    /// Like [`local`](Client::local), but runs the function in the calling thread, which is much faster. It
    /// can borrow, and its panic is that of the caller.
    ///
    /// The call blocks while the node applies a batch or runs another read, and delays the next batch. So
    /// the function must be short. For a long read, see [`catch_up`](Client::catch_up).
    ///
    /// ```
    /// # use kontiki::{Client, Config, Entry, Fatal, RaftNode, Replicated};
    /// # #[derive(Default, serde::Serialize, serde::Deserialize)]
    /// # struct Words(Vec<String>);
    /// # impl Replicated for Words {
    /// #     type Command = String;
    /// #     type Reply = ();
    /// #     fn apply(&mut self, word: String, _: &Entry) -> Result<(), Fatal> {
    /// #         self.0.push(word);
    /// #         Ok(())
    /// #     }
    /// # }
    /// # let config = Config::local(["node0"])?.state_machine(|_| Words::default());
    /// # let node = RaftNode::new(config, "node0")?;
    /// # node.start()?;
    /// # let words = Client::<Words>::new(&node);
    /// let word = "tea".to_string();
    /// words.command(word.clone()).wait()?;
    /// let (is_known, _age) = words.peek(|words| words.0.contains(&word))?;
    /// assert!(is_known);
    /// # Ok::<(), kontiki::BoxError>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Like those of `local`, and it waits in the same cases. In a callback of a node, or inside of this
    /// function, the error is [`RequestError::InCallback`].
    pub fn peek<R>(
        &self,
        read: impl FnOnce(&M) -> R,
    ) -> Result<(R, Option<Duration>), RequestError> {
        if self.handle.ledger().is_forked() {
            return Err(RequestError::Forked);
        }
        if callback_guard::inside_node() {
            return Err(RequestError::InCallback);
        }
        let (mut read, mut answer) = (Some(read), None);
        loop {
            let fresh_at = self.endpoint.access().peek(&mut |machine| {
                let _guard = callback_guard::enter();
                answer = part_of(machine).and_then(|state| Some(read.take()?(state)));
            });
            if let Some(answer) = answer.take() {
                return Ok((answer, fresh_at.map(|at| Moment::now().since(at))));
            }
            // This has the reason, or waits until the state can be read.
            self.local(|_| ()).wait()?;
        }
    }

    /// Waits until this node has applied everything that was committed before the call, and has
    /// [ended its batch](StateMachine::end_batch). Returns the last applied index. It can be higher than
    /// that of the batch, because the state machine receives no internal entries of the log.
    ///
    /// A state in a database can then be read with a connection of your own, for as long as you like. This
    /// read is linearizable, and delays no command. The example `kv` does this.
    pub fn catch_up(&self) -> PendingReply<u64> {
        let request = Request::read_with(TypedReader::new(|_: &M| Some(())), false);
        self.handle.call(request, TRACKING, |reply| Ok(reply.index))
    }

    /// Waits until this function returns an answer. Use it instead of repeated queries, for example
    /// to wait for a job, a free lock or a new configuration.
    ///
    /// The function reads the state of this node. It is called at once, and again when the state has
    /// changed: after one or more commands, a change of a member's liveness, a tick, or a snapshot. It
    /// must be fast, because it delays all commands. For many waiters, use [`watch`](Client::watch).
    ///
    /// - The state can be old, especially after a restart. If that matters, confirm the answer with a
    ///   command. For example, a lock that is free here may already belong to another node.
    /// - A state that exists only for a moment can be missed, so let the function search for a lasting
    ///   sign, such as a version number.
    ///
    /// The wait ends after the config's `request_timeout_ms`, or the time set with
    /// [`within`](Client::within), with [`RequestError::Unavailable`]. If you drop the
    /// [`PendingReply`], the request ends within about a second. The function is dropped at once,
    /// or after the call that is in progress.
    ///
    /// ```
    /// # use kontiki::{Client, Config, Entry, Fatal, RaftNode, Replicated};
    /// use std::time::Duration;
    ///
    /// # #[derive(Default, serde::Serialize, serde::Deserialize)]
    /// # struct Jobs(Vec<String>);
    /// # impl Replicated for Jobs {
    /// #     type Command = String;
    /// #     type Reply = ();
    /// #     fn apply(&mut self, job: String, _: &Entry) -> Result<(), Fatal> {
    /// #         self.0.push(job);
    /// #         Ok(())
    /// #     }
    /// # }
    /// # let config = Config::local(["node0"])?.state_machine(|_| Jobs::default());
    /// # let node = RaftNode::new(config, "node0")?;
    /// # node.start()?;
    /// # let jobs = Client::<Jobs>::new(&node);
    /// let first = jobs.within(Duration::from_secs(3600)).wait_until(|jobs| jobs.0.first().cloned());
    /// jobs.command("backup".into()).wait()?;
    /// assert_eq!(first.wait()?, "backup");
    /// # Ok::<(), kontiki::BoxError>(())
    /// ```
    pub fn wait_until<R: Send + 'static>(
        &self,
        condition: impl FnMut(&M) -> Option<R> + Send + 'static,
    ) -> PendingReply<R> {
        let reader = TypedReader::new(condition);
        let guard = ReadGuard(reader.clone());
        self.handle.call(Request::wait_until(reader), TRACKING, move |_| guard.take_answer())
    }

    fn read<R: Send + 'static, T>(
        &self,
        function: impl FnOnce(&M) -> R + Send + 'static,
        is_local: bool,
        finish: impl FnOnce(R, Option<Duration>) -> T + Send + Sync + 'static,
    ) -> PendingReply<T> {
        let mut function = Some(function);
        let read_once = move |state: &M| function.take().map(|function| function(state));
        let reader = TypedReader::new(read_once);
        let request = Request::read_with(reader.clone(), is_local);
        let guard = ReadGuard(reader);
        self.handle
            .call(request, TRACKING, move |reply| Ok(finish(guard.take_answer()?, reply.age)))
    }
}

impl<M: StateMachine, E: Endpoint> Client<M, E> {
    fn at(endpoint: &E) -> Client<M, E> {
        let handle = endpoint.handle().new_client::<M>();
        Client { handle, endpoint: Arc::new(endpoint.clone()), state_machine: PhantomData }
    }

    /// Sends a query as JSON (a linearizable read), and decodes the answer.
    /// [`Replicated::on_query`] or [`StateMachine::query`] answers it. If the answer is not an `A`,
    /// the request ends with [`RequestError::Invalid`].
    pub fn ask<A: DeserializeOwned>(&self, query: &(impl Serialize + ?Sized)) -> PendingReply<A> {
        self.handle.call(Request::query(query), TRACKING, |reply| decode_answer(&reply))
    }

    /// Like [`ask`](Client::ask), for a query that waits until [`Replicated::on_watch`] has an
    /// answer. See [`Request::watch`].
    pub fn watch<A: DeserializeOwned>(&self, query: &(impl Serialize + ?Sized)) -> PendingReply<A> {
        self.handle.call(Request::watch(query), TRACKING, |reply| decode_answer(&reply))
    }

    /// Returns a client whose requests end after this time at the latest. See [`Request::within`].
    pub fn within(&self, timeout: Duration) -> Client<M, E> {
        let mut client = self.clone();
        client.handle.timeout = Some(timeout);
        client
    }

    /// Returns a client whose queries also see the pending commands of the other clients of its node.
    /// See [`Request::after_commands`].
    pub fn after_commands(&self) -> Client<M, E> {
        let mut client = self.clone();
        client.handle.is_after_commands = true;
        client
    }
}

/// The receiver of the requests of a [`Client`]: a [`RaftNode`] or a [`Remote`].
#[doc(hidden)]
pub trait Endpoint: Clone {
    /// Returns the handle of `client_request`.
    fn handle(&self) -> &Handle;
}

impl Endpoint for RaftNode {
    fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl Endpoint for Remote {
    fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl<M: Replicated, E: Endpoint> Client<M, E> {
    /// Commits a command and returns the reply of the state machine.
    pub fn command(&self, command: M::Command) -> PendingReply<M::Reply> {
        self.handle.call(command.to_request(Internal(())), TRACKING, decode::<M::Reply>)
    }

    /// Commits a command once, even if it is sent several times with this id, or at several nodes.
    /// Every call returns the reply to the first one. Another command with this id ends with
    /// [`RequestError::Refused`]. See [`Request::id`].
    ///
    /// After [`RequestError::Unknown`], you can therefore repeat the call, unless more than 131,072
    /// other commands with ids were committed since the first attempt.
    pub fn command_once(
        &self,
        id: impl Into<String>,
        command: M::Command,
    ) -> PendingReply<M::Reply> {
        self.handle.call(command.to_request(Internal(())).id(id), TRACKING, decode::<M::Reply>)
    }
}

fn decode_answer<A: DeserializeOwned>(reply: &RawReply) -> Result<A, RequestError> {
    let invalid = |reason| RequestError::Invalid { reason };
    let output =
        reply.output.as_ref().ok_or_else(|| invalid("the answer is nested too deeply".into()))?;
    output.parse().map_err(|error| {
        invalid(format!("the answer has another type: {}", without_values(&error)))
    })
}

fn decode<T: Codec>(reply: RawReply) -> Result<T, RequestError> {
    let index = reply.index;
    T::from_output(&reply.into_output()?, Internal(()))
        .map_err(|error| RequestError::NoReply { index, reason: without_values(&error) })
}

impl<M, E: Clone> Clone for Client<M, E> {
    fn clone(&self) -> Client<M, E> {
        Client { handle: self.handle.clone(), endpoint: Arc::clone(&self.endpoint), ..*self }
    }
}

impl<M, E> fmt::Debug for Client<M, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Client<{}>", type_name::<M>())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::error::BoxError;
    use crate::client::Output;

    #[derive(Debug, PartialEq)]
    struct Picture(Vec<u8>);

    impl Codec for Picture {
        fn encode(&self) -> Result<Vec<u8>, BoxError> {
            Ok(self.0.clone())
        }

        fn decode(bytes: &[u8]) -> Result<Picture, BoxError> {
            Ok(Picture(bytes.to_vec()))
        }
    }

    /// Found by a review: after an upgrade, a repeated command returned an empty picture.
    #[test]
    fn a_reply_that_was_stored_as_json_is_not_decoded_as_another_format() {
        let picture = |output| decode::<Picture>(RawReply::new(1, 1, output));
        assert_eq!(picture(Some(Output::Bytes(Vec::new().into()))), Ok(Picture(Vec::new())));
        for output in [Output::from_stored(b"[1,2]"), Some(Output::Json(().into()))] {
            assert!(matches!(picture(output), Err(RequestError::NoReply { index: 1, .. })));
        }
    }
}
