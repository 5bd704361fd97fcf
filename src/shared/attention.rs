//! Notices that the program has stopped polling a wait for a claim, without dropping it. Such a wait
//! would keep a lock or a job from everyone.
//!
//! Each reply wakes the program's task, and also informs the keeper. The keeper withdraws the claim
//! unless the task polls the wait in time. A later poll starts a new claim.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use crossbeam_channel::Sender;

use crate::monotonic_time;
use crate::threads::program_log;

use super::claim::Claim;
use super::error::Error;
use super::format::Text;
use super::keeper::Duty;
use super::operation::Operation;

/// Time that a woken task has to poll its wait. Each further claim of the wait gets more, so that
/// a task that is always slow receives its lock, too.
const FIRST_PATIENCE: Duration = Duration::from_secs(1);

/// The call and the name of the structure, until the first poll.
struct Unpolled(Option<(&'static str, Text)>);

impl Unpolled {
    fn dismiss(&mut self) {
        self.0 = None;
    }
}

impl Drop for Unpolled {
    fn drop(&mut self) {
        if let Some((call, name)) = self.0.as_ref().filter(|_| !std::thread::panicking()) {
            let text = format_args!(
                "nobody has waited for `{call}` of {name:?}, so the program has not received it; add \
                 `.wait()` or `.await`"
            );
            program_log::write_loss("shared", text);
        }
    }
}

/// Returns a wait that starts with its first poll. Without one, it logs an error, because the program
/// may have taken the wait for a guard.
pub(super) fn wait_for<T>(
    call: &'static str,
    name: &Text,
    wait: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> Operation<T> {
    let mut unpolled = Unpolled(Some((call, name.clone())));
    Operation::lazy(async move {
        unpolled.dismiss();
        wait.await
    })
}

struct Bell {
    task: Waker,
    claim: Weak<Claim>,
    /// The number of the poll that has created this waker.
    poll: u64,
    patience: Duration,
    keeper: Sender<Duty>,
}

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        self.task.wake_by_ref();
        let (claim, due_at) = (self.claim.clone(), monotonic_time() + self.patience);
        let _ = self.keeper.send(Duty::ExpectPoll { claim, after: self.poll, due_at });
    }
}

/// Runs the wait for a claim, which follows this number of earlier claims of the same call.
pub(super) async fn attend<F: Future>(
    claim: &Arc<Claim>,
    keeper: &Sender<Duty>,
    earlier_claims: u32,
    wait: F,
) -> F::Output {
    let (mut wait, patience) = (pin!(wait), FIRST_PATIENCE * 4_u32.pow(earlier_claims.min(8)));
    poll_fn(|context| {
        let (task, poll) = (context.waker().clone(), claim.count_poll());
        let bell =
            Bell { task, claim: Arc::downgrade(claim), poll, patience, keeper: keeper.clone() };
        wait.as_mut().poll(&mut Context::from_waker(&Arc::new(bell).into()))
    })
    .await
}
