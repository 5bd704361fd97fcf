//! The public types `Shards` and `Shard`.
//!
//! A shard is the lock `shards:NAME/NUMBER`, which alone excludes a second owner. The map `shards:NAME`
//! only decides who asks for which lock (`division`). A `participant` follows the share of one process,
//! and its `holdings` take and return each shard.

mod calls;
mod division;
mod holdings;
mod participant;

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Either, select};

use self::holdings::{Grant, Recall, Report};
use self::participant::Participation;
use super::attention::wait_for;
use super::error::{Error, Loss};
use super::format::{Query, Text};
use super::guards::ClaimClient;
use super::listing::Owner;
use super::lock::LockGuard;
use super::operation::Operation;
use super::requester::Requester;

/// Maximum number of [`Shards`] with one name.
pub const MAX_SHARDS: u32 = 1024;

/// Numbered parts of some work, which are divided evenly among the processes that call
/// [`acquire`](Shards::acquire). See the [guide](crate::guide::shared#shards).
///
/// This value and its clones count as one process. They take part from the first `acquire` until
/// [`leave`](Shards::leave), or until they and their shards are dropped.
///
/// ```
/// # use kontiki::shared::{Shared, SharedClient};
/// # let config = kontiki::Config::local(["a"])?.state_machine(|_| Shared::default());
/// # let node = kontiki::RaftNode::new(config, "a")?;
/// # node.start()?;
/// # let shared = SharedClient::new(&node);
/// # fn process_some_records(_: u32, _: u64) { std::thread::yield_now() }
/// let shards = shared.shards("orders", 8);
/// loop {
///     let shard = shards.acquire().wait()?;
///     std::thread::spawn(move || {
///         while !shard.is_wanted_back() {
///             process_some_records(shard.number(), shard.token());
///         }
///     });
/// #   shards.leave();
/// #   break;
/// }
/// # Ok::<(), kontiki::BoxError>(())
/// ```
///
/// Shares differ by at most one, and a change moves few shards. The remainder goes to random processes,
/// which also balances many names with few shards. After an outage, each process gets its shards again.
///
/// `kontiki list` shows the owners of the locks `shards:NAME/NUMBER`. The map `shards:NAME` has a held key
/// for each process and each taken shard, from which all processes compute the same shares.
#[derive(Clone)]
pub struct Shards {
    name: Text,
    requester: Requester,
    participant: Arc<Participation>,
}

impl Shards {
    pub(super) fn new(client: ClaimClient, name: Text, count: u32) -> Shards {
        let requester = client.requester.clone();
        Shards { participant: Participation::new(client, &name, count), name, requester }
    }

    /// Waits until this process gets a further shard, also during an outage. A process that has not
    /// called it for two seconds leaves further shards to the others, until it calls again.
    ///
    /// Fails with [`Error::Value`] if an earlier process that still takes part has another count.
    ///
    /// Fails with [`Loss::Watchdog`] if the [watchdog](super::SharedClient::watchdog) has taken a shard, and
    /// the program does not drop it in time. It gets one more period of the watchdog and one request timeout,
    /// because it may only be waiting for a request in an outage.
    ///
    /// After any error other than that of [`within`](super::SharedClient::within), all shards are wanted back.
    pub fn acquire(&self) -> Operation<Shard> {
        let shards = self.clone();
        wait_for("acquire", &self.name, async move {
            let (grant, timeout) = (pin!(shards.participant.next_grant()), pin!(shards.time_out()));
            let Grant { number, report, guard, recall } = match select(grant, timeout).await {
                Either::Left((grant, _)) => grant?,
                Either::Right((result, _)) => return Err(result.err().unwrap_or(Error::TimedOut)),
            };
            Ok(Shard {
                number,
                report,
                guard,
                recall,
                _participant: Arc::clone(&shards.participant),
            })
        })
    }

    /// Stops taking part, without blocking. All shards of this process are wanted back, and each
    /// `acquire` fails with [`Loss::Ended`] from now on.
    pub fn leave(&self) {
        self.participant.leave();
    }

    /// Ends after the time of `within`, when a read has confirmed that the cluster works.
    async fn time_out(&self) -> Result<Option<Owner>, Error> {
        let Some(time) = self.requester.handle.timeout else { return std::future::pending().await };
        let wait = self.requester.start_wait()?;
        self.participant.sleep(time).await?;
        wait.requester.ask(Query::Owner { lock: Text::default() }).await
    }
}

/// The ownership of one of the [`Shards`], with all guarantees of a [`LockGuard`]. Dropping it hands the
/// shard on, without blocking.
///
/// A process receives a shard again only after it has dropped the former one, so two of its threads never
/// share it. After 30 s, the log names a shard that is still wanted back. If it is lost, another process
/// takes it then.
#[must_use = "the shard is handed on when it is dropped"]
pub struct Shard {
    number: u32,
    report: Report,
    pub(super) guard: LockGuard,
    recall: Recall,
    _participant: Arc<Participation>,
}

impl Shard {
    /// Returns the number of the shard, which is below the count.
    pub fn number(&self) -> u32 {
        self.number
    }

    /// Returns the fencing token. It is greater than that of every earlier owner of this shard.
    pub fn token(&self) -> u64 {
        self.guard.token()
    }

    /// Returns whether the work must end, because the shard is lost or belongs to the share of another
    /// process. In the second case, it stays held until it is dropped, so you can finish a step. Never
    /// blocks. Once it is `true`, it stays `true`.
    pub fn is_wanted_back(&self) -> bool {
        !self.is_held() || self.recall.clone().now_or_never().is_some()
    }

    /// Waits until [`is_wanted_back`](Shard::is_wanted_back) is `true`, without a time limit.
    pub fn wanted_back(&self) -> Operation<()> {
        let ends = select(self.guard.lost(), self.recall.clone());
        Operation::lazy(ends.map(|_| Ok(())))
    }

    /// See [`LockGuard::is_held`].
    pub fn is_held(&self) -> bool {
        self.guard.is_held()
    }

    /// See [`LockGuard::loss`].
    pub fn loss(&self) -> Option<Loss> {
        self.guard.loss()
    }

    /// See [`LockGuard::time_left`].
    pub fn time_left(&self) -> Duration {
        self.guard.time_left()
    }

    /// See [`LockGuard::lost`].
    pub fn lost(&self) -> Operation<()> {
        self.guard.lost()
    }

    /// See [`LockGuard::keep_alive`].
    pub fn keep_alive(&self) {
        self.guard.keep_alive();
    }

    /// Ends the work after an error, without blocking. A panic of the thread that has the shard does the same.
    ///
    /// The log names the shard and the reason. The shard stays with this process, and `acquire` returns it
    /// again after 0, 5, 30, 150 and then always 300 s. So a bad record stops no other shard. After a minute
    /// of work, these pauses start again.
    pub fn fail(mut self, reason: impl fmt::Display) {
        self.report.failure = Some(reason.to_string());
    }

    /// See [`LockGuard::release`].
    pub fn release(self) -> Operation<()> {
        drop(self.report);
        self.guard.release()
    }
}

impl fmt::Debug for Shards {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Shards").field(&self.name).finish()
    }
}

impl fmt::Debug for Shard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shard").field("number", &self.number).field("token", &self.token()).finish()
    }
}
