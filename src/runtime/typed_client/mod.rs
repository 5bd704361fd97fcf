//! The typed client of a node: `Client`, and `PendingReply` for the answers to its requests.

mod reader;

use std::any::type_name;
use std::fmt;
use std::future::Future;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::api::client::ledger::{Caller, Tracking, WriteKind};
use crate::api::client::{Pending, RawReply, Request};
use crate::api::config::Config;
use crate::api::error::RequestError;
use crate::api::recorder::RequestLabel;
use crate::api::replicated::{Codec, Replicated};
use crate::api::state_machine::StateMachine;
use crate::api::state_machine::sealed::Internal;
use crate::runtime::client_side::{self, Origin};
use crate::runtime::node::RaftNode;
use crate::runtime::remote::Remote;
use crate::types::encoding::content::without_values;
use crate::types::encoding::output::Output;

use self::reader::{TypedReader, Waiter};

/// Sends commands and queries with the types of your state machine.
///
/// A client is a cheap handle to a node. It keeps the node running like a clone of the
/// [`RaftNode`]. Commands need a [`Replicated`] state machine. Queries work with every
/// [`StateMachine`].
///
/// A client and its clones read their own writes: [`query`](Client::query) and [`ask`](Client::ask) see
/// their earlier commands, even if nobody has waited for the replies.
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
    node: E,
    /// `None` if its requests belong to the library.
    caller: Option<Arc<Caller>>,
    /// An error if the state machine of the node is not an `M`.
    type_check: Result<(), RequestError>,
    timeout: Option<Duration>,
    is_after_commands: bool,
    is_urgent: bool,
    state_machine: PhantomData<fn(M)>,
}

impl<M: StateMachine> Client<M> {
    /// Creates a client of this node. If the state machine of the node has another type, all
    /// requests end with [`RequestError::Invalid`].
    pub fn new(node: &RaftNode) -> Client<M> {
        Client {
            node: node.clone(),
            caller: Some(Caller::new(node.client_side().ledger())),
            type_check: node.check_state_machine::<M>(),
            timeout: None,
            is_after_commands: false,
            is_urgent: false,
            state_machine: PhantomData,
        }
    }

    /// Creates a client in a process that is not a member. A function cannot be sent to another
    /// process, so this client reads the state with [`ask`](Client::ask).
    pub fn remote(cluster: &Remote) -> Client<M, Remote> {
        Client {
            node: cluster.clone(),
            caller: Some(Caller::new(cluster.client_side().ledger())),
            type_check: Ok(()),
            timeout: None,
            is_after_commands: false,
            is_urgent: false,
            state_machine: PhantomData,
        }
    }

    /// Returns the node.
    pub fn node(&self) -> &RaftNode {
        &self.node
    }

    /// Returns the config of the node.
    #[doc(hidden)]
    pub fn config(&self) -> &Config {
        self.node.config()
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
        let waiter = Waiter(reader.clone());
        self.send(Request::wait_until(reader), move |_| waiter.take_answer())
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
        let waiter = Waiter(reader);
        self.send(request, move |reply| Ok(finish(waiter.take_answer()?, reply.age)))
    }
}

impl<M> Client<M, Remote> {
    /// Returns the remote client.
    pub(crate) fn cluster(&self) -> &Remote {
        &self.node
    }
}

impl<M: StateMachine, E: Endpoint> Client<M, E> {
    /// Sends a query as JSON (a linearizable read), and decodes the answer.
    /// [`Replicated::on_query`] or [`StateMachine::query`] answers it. If the answer is not an `A`,
    /// the request ends with [`RequestError::Invalid`].
    pub fn ask<A: DeserializeOwned>(&self, query: &(impl Serialize + ?Sized)) -> PendingReply<A> {
        self.send(Request::query(query), |reply| decode_answer(&reply))
    }

    /// Like [`ask`](Client::ask), for a query that waits until [`Replicated::on_watch`] has an
    /// answer. See [`Request::watch`].
    pub fn watch<A: DeserializeOwned>(&self, query: &(impl Serialize + ?Sized)) -> PendingReply<A> {
        self.send(Request::watch(query), |reply| decode_answer(&reply))
    }

    /// Sends a query or a watch whose answer the caller decodes.
    pub(crate) fn read_output(&self, request: Request) -> PendingReply<Option<Output>> {
        self.send(request, |reply| Ok(reply.output))
    }

    /// Returns a client whose requests end after this time at the latest. See [`Request::within`].
    pub fn within(&self, timeout: Duration) -> Client<M, E> {
        Client { timeout: Some(timeout), ..self.clone() }
    }

    /// Returns a client whose queries also see the pending commands of the other clients of its node.
    /// See [`Request::after_commands`].
    pub fn after_commands(&self) -> Client<M, E> {
        Client { is_after_commands: true, ..self.clone() }
    }

    /// Returns a client whose requests overtake the others of its [`Remote`]. See
    /// [`Request::urgent`].
    pub(crate) fn urgent(&self) -> Client<M, E> {
        Client { is_urgent: true, ..self.clone() }
    }

    /// Returns a client for requests of the library. They neither follow commands, nor count as such.
    pub(crate) fn detached(&self) -> Client<M, E> {
        Client { caller: None, ..self.clone() }
    }

    /// Returns this client with another handle of the same node or remote client.
    pub(crate) fn through(&self, node: E) -> Client<M, E> {
        Client { node, ..self.clone() }
    }

    pub(crate) fn caller(&self) -> Option<&Arc<Caller>> {
        self.caller.as_ref()
    }

    fn origin(&self, tracking: Tracking) -> Origin<'_> {
        self.caller.as_ref().map(|caller| (caller, tracking))
    }

    fn send<T>(
        &self,
        request: Request,
        finish: impl FnOnce(RawReply) -> Result<T, RequestError> + Send + Sync + 'static,
    ) -> PendingReply<T> {
        self.send_as(Tracking::Write(&WriteKind::COMMAND), request, finish)
    }

    fn send_as<T>(
        &self,
        tracking: Tracking,
        mut request: Request,
        finish: impl FnOnce(RawReply) -> Result<T, RequestError> + Send + Sync + 'static,
    ) -> PendingReply<T> {
        if let Some(timeout) = self.timeout {
            request = request.within(timeout);
        }
        (request.is_after_commands, request.is_urgent) = (self.is_after_commands, self.is_urgent);
        let (origin, is_command) =
            (self.origin(tracking), request.label() == Some(RequestLabel::Command));
        let sent = self.type_check.clone().and_then(|()| self.node.send_from(request, origin));
        let pending =
            sent.unwrap_or_else(|it| client_side::failed(it, origin.filter(|_| is_command)));
        PendingReply { pending, finish: Some(Box::new(finish)) }
    }
}

/// The receiver of the requests of a [`Client`]: a [`RaftNode`] or a [`Remote`].
#[doc(hidden)]
pub trait Endpoint: Clone {
    /// Sends a request, like [`RaftNode::client_request`].
    fn send(&self, request: Request) -> Result<Pending, RequestError>;

    #[doc(hidden)]
    fn send_from(&self, request: Request, _: Origin<'_>) -> Result<Pending, RequestError> {
        self.send(request)
    }
}

impl Endpoint for RaftNode {
    fn send(&self, request: Request) -> Result<Pending, RequestError> {
        self.client_request(request)
    }

    fn send_from(&self, request: Request, origin: Origin<'_>) -> Result<Pending, RequestError> {
        RaftNode::send_from(self, request, origin)
    }
}

impl Endpoint for Remote {
    fn send(&self, request: Request) -> Result<Pending, RequestError> {
        self.client_request(request)
    }

    fn send_from(&self, request: Request, origin: Origin<'_>) -> Result<Pending, RequestError> {
        Remote::send_from(self, request, origin)
    }
}

impl<M: Replicated, E: Endpoint> Client<M, E> {
    /// Commits a command and returns the reply of the state machine.
    pub fn command(&self, command: M::Command) -> PendingReply<M::Reply> {
        self.send(command.to_request(Internal(())), decode::<M::Reply>)
    }

    /// Like `command`, for a call of the shared structures. A command that could not be created fails.
    pub(crate) fn command_as(
        &self,
        tracking: Tracking,
        command: Result<M::Command, String>,
    ) -> PendingReply<M::Reply> {
        let request = command.map_or_else(Request::invalid, |it| it.to_request(Internal(())));
        self.send_as(tracking, request, decode::<M::Reply>)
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
        self.send(command.to_request(Internal(())).id(id), decode::<M::Reply>)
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
    let reason = match &reply.output {
        None => "this node no longer stores it".to_string(),
        Some(Output::Error(reason)) => reason.clone(),
        Some(output) => match T::from_output(output, Internal(())) {
            Ok(answer) => return Ok(answer),
            Err(error) => without_values(&error),
        },
    };
    Err(RequestError::NoReply { index, reason })
}

impl<M, E: Clone> Clone for Client<M, E> {
    fn clone(&self) -> Client<M, E> {
        let (node, caller) = (self.node.clone(), self.caller.clone());
        Client { node, caller, type_check: self.type_check.clone(), ..*self }
    }
}

impl<M, E> fmt::Debug for Client<M, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Client<{}>", type_name::<M>())
    }
}

type Finish<T> = Box<dyn FnOnce(RawReply) -> Result<T, RequestError> + Send + Sync>;

/// The pending answer to a request of a [`Client`]. You can block on it or await it. If you drop it,
/// a command continues, and its failure is [reported](crate::guide::requests#results-that-nobody-reads).
/// A query that has not run yet is discarded.
#[must_use = "the request may have failed"]
pub struct PendingReply<T> {
    pending: Pending,
    /// Converts the reply. `None` after the answer was returned.
    finish: Option<Finish<T>>,
}

impl<T> PendingReply<T> {
    /// Blocks until the answer arrives. In a callback of a node, returns an error instead of
    /// blocking, like [`Pending::wait`].
    ///
    /// # Errors
    ///
    /// In addition to the errors of [`RaftNode::client_request`] and [`Pending::wait`],
    /// [`RequestError::NoReply`] means that the command was committed, but the reply is not
    /// available.
    ///
    /// # Panics
    ///
    /// Panics if this value was polled as a future, and has already returned its answer.
    pub fn wait(self) -> Result<T, RequestError> {
        let finish = self.finish.expect(ANSWERED);
        finish(self.pending.wait_raw()?)
    }
}

const ANSWERED: &str = "a `PendingReply` was used after it had returned its answer";

/// Panics if it is polled again after it was ready.
impl<T> Future for PendingReply<T> {
    type Output = Result<T, RequestError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let answer = std::task::ready!(self.pending.poll_raw(context));
        let finish = self.finish.take().expect(ANSWERED);
        Poll::Ready(answer.and_then(finish))
    }
}

impl<T> fmt::Debug for PendingReply<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PendingReply").field(&self.pending).finish()
    }
}

#[cfg(test)]
mod tests {
    use futures_channel::oneshot;

    use super::*;
    use crate::api::error::BoxError;
    use crate::threads::callback_guard::Process;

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

    /// An error would invite the caller to repeat a command that has succeeded.
    #[test]
    #[should_panic(expected = "after it had returned its answer")]
    fn waiting_for_an_answer_that_was_already_returned_panics() {
        let (sender, receiver) = oneshot::channel();
        sender.send(Ok(RawReply::new(1, 1, None)).into()).unwrap();
        let pending = Pending::new(receiver, Process::current());
        let mut reply = PendingReply { pending, finish: Some(Box::new(|_| Ok(()))) };
        let answer = Pin::new(&mut reply).poll(&mut Context::from_waker(std::task::Waker::noop()));
        assert_eq!(answer, Poll::Ready(Ok(())));
        let _ = reply.wait();
    }
}
