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

use super::claim::Claim;
use super::keeper::Duty;

/// Time that a woken task has to poll its wait. A slower one only loses its place in the queue.
const MAX_POLL_DELAY: Duration = Duration::from_secs(1);

struct Bell {
    task: Waker,
    claim: Weak<Claim>,
    /// The number of the poll that has created this waker.
    poll: u64,
    keeper: Sender<Duty>,
}

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        self.task.wake_by_ref();
        let (claim, due_at) = (self.claim.clone(), monotonic_time() + MAX_POLL_DELAY);
        let _ = self.keeper.send(Duty::ExpectPoll { claim, after: self.poll, due_at });
    }
}

/// Runs the wait for a claim.
pub(super) async fn attend<F: Future>(
    claim: &Arc<Claim>,
    keeper: &Sender<Duty>,
    wait: F,
) -> F::Output {
    let mut wait = pin!(wait);
    poll_fn(|context| {
        let (task, poll) = (context.waker().clone(), claim.count_poll());
        let bell = Bell { task, claim: Arc::downgrade(claim), poll, keeper: keeper.clone() };
        wait.as_mut().poll(&mut Context::from_waker(&Arc::new(bell).into()))
    })
    .await
}
