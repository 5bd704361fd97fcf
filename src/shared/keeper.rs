//! The thread of a client that confirms its claims, reports their loss, and repeats releases until
//! they are committed.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, TryRecvError};

use crate::{RequestError, monotonic_time};

use super::claim::{self, Claim};
use super::error::Error;
use super::format::Action;
use super::operation::Operation;
use super::tenure::{Step, Tenure};

/// Interval at which the thread checks its duties, while it has any.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);

pub(super) enum Duty {
    /// Keeps a claim until it is released.
    Keep {
        claim: Arc<Claim>,
        renewal: Option<Operation<()>>,
    },
    Release {
        claim: Arc<Claim>,
        sent: Operation<bool>,
    },
    /// Reports when a lock delay has passed, because a cluster without ticks cannot know this.
    EndDelay {
        claim: Arc<Claim>,
        lock: String,
        token: u64,
        at: Duration,
    },
}

impl Duty {
    pub fn keep(claim: &Arc<Claim>) -> Duty {
        Duty::Keep { claim: Arc::clone(claim), renewal: None }
    }

    /// Sends a release in the calling thread, so that it precedes the thread's later commands.
    pub fn release(claim: &Arc<Claim>) -> Duty {
        let (connection, id) = (claim.connection.clone(), claim.id);
        let release =
            async move { connection.command(Action::Release { id, is_done: false }).await };
        Duty::Release { claim: Arc::clone(claim), sent: Operation::start(release) }
    }

    /// Does what is due, except for the confirmations of members. Returns whether the duty continues.
    fn check(&mut self, has_client: bool) -> bool {
        match self {
            Duty::Keep { claim, renewal } => {
                if poll_confirmation(renewal) == Outcome::Failed {
                    claim.update(Tenure::on_ended);
                }
                let step = claim.update(Tenure::next_step);
                claim.wake_if_lost();
                match step {
                    Step::Confirm if claim.has_lease() && renewal.is_none() => {
                        let renew = claim::renew(claim.connection.clone(), Arc::clone(claim));
                        *renewal = Some(Operation::start(renew));
                    }
                    Step::Release => *self = Duty::release(claim),
                    _ => {}
                }
                step != Step::Forget
            }
            Duty::Release { claim, sent } => match poll(sent) {
                Poll::Pending => true,
                // A lease ends by itself, so it need not keep a dropped client running.
                Poll::Ready(Err(error))
                    if may_repeat(&error) && (has_client || !claim.has_lease()) =>
                {
                    *self = Duty::release(claim);
                    true
                }
                Poll::Ready(_) => {
                    claim.update(|tenure, _| tenure.on_released());
                    false
                }
            },
            Duty::EndDelay { at, .. } if monotonic_time() < *at => true,
            Duty::EndDelay { claim, lock, token, .. } => {
                // If this command fails, the next owner waits, and sends its own.
                let end = Action::EndDelay { lock: lock.clone(), token: *token };
                drop(claim.connection.clone().urgent().send(end));
                false
            }
        }
    }
}

#[derive(PartialEq)]
enum Outcome {
    Continues,
    /// A repetition would fail, too.
    Failed,
}

/// Removes a confirmation that has ended. It has updated its claims itself.
fn poll_confirmation(confirmation: &mut Option<Operation<()>>) -> Outcome {
    let Some(Poll::Ready(result)) = confirmation.as_mut().map(poll) else {
        return Outcome::Continues;
    };
    *confirmation = None;
    if result.is_err_and(|error| !may_repeat(&error)) {
        Outcome::Failed
    } else {
        Outcome::Continues
    }
}

fn poll<T>(operation: &mut Operation<T>) -> Poll<Result<T, Error>> {
    Pin::new(operation).poll(&mut Context::from_waker(Waker::noop()))
}

fn may_repeat(error: &Error) -> bool {
    let Error::Request(error) = error else { return false };
    error.is_retryable() || matches!(error, RequestError::Unknown | RequestError::NoReply { .. })
}

/// Checks the claims without a lease, which share one confirmation. If it fails, they are lost at
/// their deadlines.
fn check_member(duties: &[Duty], confirmation: &mut Option<Operation<()>>) {
    let claims = duties.iter().filter_map(|duty| match duty {
        Duty::Keep { claim, .. } if !claim.has_lease() => Some(claim),
        _ => None,
    });
    let Some(connection) = claims.clone().next().map(|claim| &claim.connection) else { return };
    let Some(member) = connection.as_member() else { return };
    let status = member.node().check_committed_entry();
    claims.clone().for_each(|claim| claim.check_member(&status));
    poll_confirmation(confirmation);
    let is_due = |claim: &Arc<Claim>| claim.update(Tenure::needs_confirmation);
    if confirmation.is_none() && claims.clone().any(is_due) {
        let confirm = claim::confirm(connection.clone(), member, claims.cloned().collect());
        *confirmation = Some(Operation::start(confirm));
    }
}

/// Starts the thread. It ends when all senders are dropped and no duty is left.
pub(super) fn spawn() -> std::io::Result<Sender<Duty>> {
    let (sender, queue) = crossbeam_channel::unbounded();
    thread::Builder::new().name("kontiki-shared".to_string()).spawn(move || run(&queue))?;
    Ok(sender)
}

fn run(queue: &Receiver<Duty>) {
    while let Ok(first) = queue.recv() {
        let (mut duties, mut confirmation) = (vec![first], None);
        while !duties.is_empty() {
            thread::sleep(CHECK_INTERVAL);
            duties.extend(queue.try_iter());
            let last = queue.try_recv();
            let has_client = !matches!(last, Err(TryRecvError::Disconnected));
            duties.extend(last);
            check_member(&duties, &mut confirmation);
            duties.retain_mut(|duty| duty.check(has_client));
        }
    }
}
