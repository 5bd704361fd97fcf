//! A claim at its client: its one state, the requests that confirm it, and the waits for its loss.
//!
//! The guard, the futures of `lost` and the thread in `keeper` all read this state.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;

use crate::api::client::ledger::Tracking;
use crate::runtime::client_side::Releasable;
use crate::{Client, Status, monotonic_time};

use super::connection::Connection;
use super::error::Error;
use super::format::{Action, ClaimId, End};
use super::state::Shared;
use super::tenure::{Limits, Tenure};

pub(super) struct Claim {
    pub id: ClaimId,
    /// Does not keep its node or its remote client running.
    pub connection: Connection,
    /// `Connection::cluster_changes` at the start. A restored cluster can have an earlier state of
    /// the claim, such as a wait or another job.
    cluster_changes: u64,
    /// The fencing token of the member whose session keeps the claim alive. `None` for a lease.
    member_token: Option<u64>,
    /// A forked child does not own the claim of its parent.
    process_id: u32,
    /// Whether a transaction has removed its job, so that it needs no release.
    is_done: AtomicBool,
    /// Whether the program has received it.
    is_started: AtomicBool,
    /// Number of times that the program has polled the wait for it.
    polls: AtomicU64,
    tenure: Mutex<Tenure>,
    waiters: Mutex<Waiters>,
}

/// The futures that wait for the loss, by their numbers.
#[derive(Default)]
struct Waiters {
    wakers: BTreeMap<u64, Waker>,
    last_number: u64,
}

/// Removes a waker when its future is dropped.
struct Waiter(Arc<Claim>, u64);

impl Drop for Waiter {
    fn drop(&mut self) {
        let _waker = self.0.waiters.lock().wakers.remove(&self.1);
    }
}

impl Claim {
    /// Creates a claim whose command is about to be sent.
    pub fn new(
        connection: Connection,
        member_token: Option<u64>,
        limits: Limits,
    ) -> Result<Arc<Claim>, Error> {
        // Forked processes would repeat the numbers of any generator in memory.
        let random = getrandom::u64()
            .map_err(|error| Error::Limit(format!("cannot get a random number: {error}")))?;
        let now = monotonic_time();
        let claim = Arc::new(Claim {
            id: (now.as_micros() as u64, random),
            cluster_changes: connection.cluster_changes(),
            connection,
            member_token,
            process_id: std::process::id(),
            is_done: AtomicBool::new(false),
            is_started: AtomicBool::new(false),
            polls: AtomicU64::new(0),
            tenure: Mutex::new(Tenure::new(limits, now)),
            waiters: Mutex::default(),
        });
        claim.connection.client_side().add_claim(Arc::<Claim>::downgrade(&claim))?;
        Ok(claim)
    }

    pub fn has_lease(&self) -> bool {
        self.member_token.is_none()
    }

    pub fn release_command(&self, end: End) -> Action {
        Action::Release { id: self.id, end }
    }

    /// Counts a poll of the wait, and returns its number.
    pub fn count_poll(&self) -> u64 {
        self.polls.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub fn last_poll(&self) -> u64 {
        self.polls.load(Ordering::Relaxed)
    }

    pub fn on_started(&self) {
        self.is_started.store(true, Ordering::Relaxed);
    }

    /// Returns the end of a claim that the program has not finished.
    pub fn unfinished(&self) -> End {
        if self.is_started.load(Ordering::Relaxed) { End::NotDone } else { End::Unused }
    }

    /// Records that a release follows, and wakes the futures of `lost`.
    pub fn start_release(&self) {
        self.update(Tenure::on_releasing);
        self.wake_if_lost();
    }

    /// Calls a function with the state and the time.
    pub fn update<T>(&self, function: impl FnOnce(&mut Tenure, Duration) -> T) -> T {
        let (mut tenure, now) = (self.tenure.lock(), monotonic_time());
        if self.connection.cluster_changes() != self.cluster_changes {
            tenure.on_ended(now);
        }
        function(&mut tenure, now)
    }

    /// Ends the claim if its member is stopping or was marked down.
    pub fn check_member(&self, status: &Status) {
        if self.member_token.is_some_and(|token| status.fencing_token != Some(token)) {
            self.update(Tenure::on_ended);
        }
    }

    pub fn time_left(&self) -> Duration {
        if self.process_id != std::process::id() {
            return Duration::ZERO;
        }
        if let Some(member) = self.connection.as_member().filter(|_| !self.has_lease()) {
            self.check_member(&member.node().check_committed_entry());
        }
        self.update(Tenure::time_left)
    }

    /// Waits until the claim is lost or released.
    pub async fn lost(self: Arc<Self>) {
        let number = {
            let mut waiters = self.waiters.lock();
            waiters.last_number += 1;
            waiters.last_number
        };
        let Waiter(claim, _) = &Waiter(self, number);
        poll_fn(|context| {
            let _old = claim.waiters.lock().wakers.insert(number, context.waker().clone());
            if claim.time_left().is_zero() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await
    }

    /// Wakes the futures of `lost` unless the claim is held.
    pub fn wake_if_lost(&self) {
        if self.update(Tenure::time_left).is_zero() {
            let wakers = std::mem::take(&mut self.waiters.lock().wakers);
            wakers.into_values().for_each(Waker::wake);
        }
    }

    /// Records that the cluster no longer has the claim.
    pub fn on_gone(&self) {
        self.update(Tenure::on_ended);
        self.wake_if_lost();
    }

    pub fn on_done(&self) {
        self.is_done.store(true, Ordering::Relaxed);
        self.on_gone();
    }

    pub fn is_done(&self) -> bool {
        self.is_done.load(Ordering::Relaxed)
    }

    fn on_reply(&self, exists: bool, sent_at: Duration) {
        self.update(
            |it, now| if exists { it.on_confirmed(sent_at, now) } else { it.on_ended(now) },
        );
    }
}

impl Releasable for Claim {
    fn lose(&self) -> bool {
        let was_held = !self.time_left().is_zero();
        self.start_release();
        was_held
    }

    fn release(&self) {
        drop(self.connection.send(Tracking::Claim, Ok(self.release_command(self.unfinished()))));
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        // A forked child may have inherited the lock of the table in any state.
        if self.process_id == std::process::id() {
            self.connection.client_side().remove_claim(self);
        }
    }
}

/// Renews leases. It does not wait behind the client's other requests.
pub(super) async fn renew(connection: &Connection, claims: Vec<Arc<Claim>>) -> Result<(), Error> {
    let (connection, sent_at) = (connection.urgent(), monotonic_time());
    let ids = claims.iter().map(|claim| claim.id).collect();
    let exist: Vec<bool> = connection.command(Action::Renew { ids }).await?;
    claims.iter().zip(exist).for_each(|(claim, exists)| claim.on_reply(exists, sent_at));
    Ok(())
}

/// Confirms claims of a member with one linearizable read, which writes nothing to the log.
pub(super) async fn confirm(member: Client<Shared>, claims: Vec<Arc<Claim>>) -> Result<(), Error> {
    let (sent_at, ids) = (monotonic_time(), Vec::from_iter(claims.iter().map(|claim| claim.id)));
    let read = move |state: &Shared| Vec::from_iter(ids.into_iter().map(|id| state.has_claim(id)));
    let exist = member.detached().query(read).await?;
    claims.iter().zip(exist).for_each(|(claim, exists)| claim.on_reply(exists, sent_at));
    Ok(())
}
