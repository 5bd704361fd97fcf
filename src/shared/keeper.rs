//! The thread of a client that confirms its claims, reports their loss, and repeats releases until
//! they are committed.
//!
//! A client can have thousands of claims. So they share their confirmations, and the thread visits
//! them only when one of them is due, or when something has happened.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, TryRecvError};

use crate::{RequestError, Status, monotonic_time};

use super::claim::{self, Claim};
use super::connection::Connection;
use super::error::Error;
use super::format::{ClaimId, End};
use super::operation::Operation;
use super::tenure::{Step, Tenure};

/// Interval at which the thread checks its duties, while it has any.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum number of leases in one renewal, which then has about 11 kB. The keeper lowers it if the
/// node refuses this size.
const MAX_RENEWED: usize = 256;

pub(super) enum Duty {
    /// Keeps a claim until it is released.
    Keep(Arc<Claim>),
    /// The claim no longer exists.
    Forget(ClaimId),
    /// Withdraws a waiting claim at this time, unless another poll has followed this one.
    ExpectPoll {
        claim: Weak<Claim>,
        after: u64,
        due_at: Duration,
    },
    Release {
        claim: Arc<Claim>,
        end: End,
        sent: Operation<bool>,
    },
}

impl Duty {
    /// Sends a release in the calling thread, so that it precedes the thread's later commands.
    pub fn release(claim: &Arc<Claim>, end: End) -> Duty {
        let (connection, command) = (claim.connection.clone(), claim.release_command(end));
        let sent = Operation::start(async move { connection.command(command).await });
        Duty::Release { claim: Arc::clone(claim), end, sent }
    }
}

#[derive(Default)]
struct Keeper {
    claims: BTreeMap<ClaimId, Arc<Claim>>,
    /// When the first of the `claims` is due.
    next_visit_at: Duration,
    /// The fencing token of the member and the `cluster_changes` at the last visit.
    visited_with: (Option<u64>, u64),
    /// The pending requests for the claims of the member, and for those with leases. They update
    /// their claims themselves.
    confirmations: Vec<Operation<()>>,
    renewals: Vec<Operation<()>>,
    max_renewed: usize,
    duties: Vec<Duty>,
}

impl Keeper {
    fn check(&mut self, has_client: bool) {
        for duty in std::mem::take(&mut self.duties) {
            let rest = self.perform(duty, has_client);
            self.duties.extend(rest);
        }
        let (mut has_replies, mut is_too_large) = (false, false);
        for requests in [&mut self.confirmations, &mut self.renewals] {
            requests.retain_mut(|request| {
                let Poll::Ready(result) = poll(request) else { return true };
                has_replies = true;
                is_too_large |= result.is_err_and(|error| exceeds_limit(&error));
                false
            });
        }
        if is_too_large {
            self.max_renewed = self.max_renewed.div_ceil(4);
        }
        // All claims have the same node or remote client.
        let Some(connection) = self.claims.values().next().map(|it| it.connection.clone()) else {
            self.confirmations.clear();
            self.renewals.clear();
            return;
        };
        let status = connection.as_member().map(|member| member.node().check_committed_entry());
        let current =
            (status.as_ref().and_then(|it| it.fencing_token), connection.cluster_changes());
        let has_changed = std::mem::replace(&mut self.visited_with, current) != current;
        if has_replies || has_changed || monotonic_time() >= self.next_visit_at {
            self.visit_claims(&connection, status.as_ref());
        }
    }

    /// Does what is due. Returns the duty that remains.
    fn perform(&mut self, duty: Duty, has_client: bool) -> Option<Duty> {
        match duty {
            Duty::Keep(claim) => {
                // The member may have been marked down before the last visit. This call notices it.
                claim.time_left();
                self.next_visit_at =
                    self.next_visit_at.min(claim.update(|it, _| it.next_step_at()));
                self.claims.insert(claim.id, claim);
            }
            Duty::Forget(id) => _ = self.claims.remove(&id),
            Duty::ExpectPoll { ref claim, after, due_at } => {
                let claim = claim.upgrade().filter(|claim| claim.last_poll() == after)?;
                if monotonic_time() < due_at {
                    return Some(duty);
                }
                let is_withdrawn = claim.update(|tenure, _| tenure.withdraw());
                return is_withdrawn.then(|| Duty::release(&claim, End::Unused));
            }
            Duty::Release { claim, end, mut sent } => match poll(&mut sent) {
                Poll::Pending => return Some(Duty::Release { claim, end, sent }),
                // A lease ends by itself, so it need not keep a dropped client running.
                Poll::Ready(Err(error))
                    if error.is_outage() && (has_client || !claim.has_lease()) =>
                {
                    return Some(Duty::release(&claim, end));
                }
                Poll::Ready(_) => _ = self.claims.remove(&claim.id),
            },
        }
        None
    }

    fn visit_claims(&mut self, connection: &Connection, status: Option<&Status>) {
        let (mut needs_confirmation, mut needs_renewal) = (false, false);
        self.next_visit_at = Duration::MAX;
        self.claims.retain(|_, claim| {
            status.inspect(|status| claim.check_member(status));
            let (step, next_at) = claim.update(|it, now| (it.next_step(now), it.next_step_at()));
            claim.wake_if_lost();
            match step {
                Step::Wait => {}
                Step::Confirm if claim.has_lease() => needs_renewal = true,
                Step::Confirm => needs_confirmation = true,
                Step::Release => self.duties.push(Duty::release(claim, End::NotDone)),
                Step::Forget => return false,
            }
            self.next_visit_at = self.next_visit_at.min(next_at);
            true
        });
        let batch = |has_lease: bool| {
            let claims = self.claims.values().filter(move |claim| claim.has_lease() == has_lease);
            claims.filter(|claim| claim.update(Tenure::may_join_confirmation)).cloned()
        };
        // If a confirmation fails, its claims are lost at their deadlines.
        if needs_confirmation
            && self.confirmations.is_empty()
            && let Some(member) = connection.as_member()
        {
            let confirm = claim::confirm(member, batch(false).collect());
            self.confirmations.push(Operation::start(confirm));
        }
        if needs_renewal && self.renewals.is_empty() {
            let claims = Vec::from_iter(batch(true));
            let batches = claims.chunks(self.max_renewed);
            self.renewals.extend(batches.map(|claims| renew(connection, claims)));
        }
    }
}

/// Starts a renewal. If a repetition would fail, too, the claims are lost at once.
fn renew(connection: &Connection, claims: &[Arc<Claim>]) -> Operation<()> {
    let (connection, claims) = (connection.clone(), claims.to_vec());
    Operation::start(async move {
        let may_repeat =
            |error: &Error| error.is_outage() || exceeds_limit(error) && claims.len() > 1;
        let result = claim::renew(&connection, claims.clone()).await;
        if result.as_ref().is_err_and(|error| !may_repeat(error)) {
            claims.iter().for_each(|claim| claim.update(Tenure::on_ended));
        }
        result
    })
}

fn exceeds_limit(error: &Error) -> bool {
    matches!(error, Error::Request(RequestError::TooLarge { .. }))
}

fn poll<T>(operation: &mut Operation<T>) -> Poll<Result<T, Error>> {
    Pin::new(operation).poll(&mut Context::from_waker(Waker::noop()))
}

/// Starts the thread. It ends when all senders are dropped and no duty is left.
pub(super) fn spawn() -> std::io::Result<Sender<Duty>> {
    let (sender, queue) = crossbeam_channel::unbounded();
    thread::Builder::new().name("kontiki-shared".to_string()).spawn(move || run(&queue))?;
    Ok(sender)
}

fn run(queue: &Receiver<Duty>) {
    while let Ok(first) = queue.recv() {
        let mut keeper =
            Keeper { duties: vec![first], max_renewed: MAX_RENEWED, ..Keeper::default() };
        while !keeper.duties.is_empty() || !keeper.claims.is_empty() {
            thread::sleep(CHECK_INTERVAL);
            keeper.duties.extend(queue.try_iter());
            let last = queue.try_recv();
            let has_client = !matches!(last, Err(TryRecvError::Disconnected));
            keeper.duties.extend(last);
            keeper.check(has_client);
        }
    }
}
