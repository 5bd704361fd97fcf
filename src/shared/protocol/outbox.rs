//! The outputs of the decisions, and the purpose of each pending request.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::shared::format::{Action, ClaimId, Query};

/// A watch reads the state of one node, which may be disconnected. So it lasts only this long.
pub const ROUND: Duration = Duration::from_secs(3);

pub type RequestId = u64;
pub type WaitId = u64;

#[derive(Clone, Debug)]
pub enum Request {
    /// It is applied after the earlier commands of the client.
    Command(Action),
    /// It may overtake the earlier commands.
    Urgent(Action),
    /// A linearizable query.
    Ask(Query),
    /// It waits at one node, and fails with `Unavailable` after its timeout.
    Watch(Query),
}

#[derive(Debug)]
pub enum Task {
    /// The reply goes to `ClaimProtocol::on_reply`. If it belongs to a wait, the program should poll this one.
    Send { id: RequestId, request: Request, timeout: Option<Duration>, wait: Option<WaitId> },
    /// The reply is no longer needed. A command may still be applied.
    Cancel(RequestId),
    /// The program must poll this wait.
    WakeWait(WaitId),
    /// The program no longer has this claim.
    WakeLost(ClaimId),
}

pub enum Purpose {
    Wait(WaitId),
    LocalClaims(Topic),
}

pub enum Topic {
    Confirmation {
        ids: Vec<ClaimId>,
        has_lease: bool,
        sent_at: Duration,
    },
    Release(ClaimId),
    Revocations,
    /// The reply has no effect.
    Start,
}

#[derive(Default)]
pub struct TaskList {
    last_id: RequestId,
    pending: BTreeMap<RequestId, Purpose>,
    tasks: Vec<Task>,
}

impl TaskList {
    pub fn send(
        &mut self,
        request: Request,
        timeout: Option<Duration>,
        purpose: Purpose,
    ) -> RequestId {
        self.last_id += 1;
        let (id, wait) =
            (self.last_id, if let Purpose::Wait(id) = purpose { Some(id) } else { None });
        self.pending.insert(id, purpose);
        self.tasks.push(Task::Send { id, request, timeout, wait });
        id
    }

    pub fn cancel(&mut self, id: RequestId) {
        self.tasks.extend(self.pending.remove(&id).map(|_| Task::Cancel(id)));
    }

    pub fn push(&mut self, task: Task) {
        self.tasks.push(task);
    }

    pub fn on_reply(&mut self, id: RequestId) -> Option<Purpose> {
        self.pending.remove(&id)
    }

    pub fn take_tasks(&mut self) -> Vec<Task> {
        std::mem::take(&mut self.tasks)
    }
}
