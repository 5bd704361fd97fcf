//! Orders a repair, and waits for its end.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use kontiki::{Request, Status};

use crate::output::{Failure, Outcome, print, warn};
use crate::requests::CliClient;
use crate::status::{WAIT_INTERVAL, WAIT_TIMEOUT, newest};

/// Repairs the member `name`, or else all members except `from`.
pub fn run(session: &CliClient, name: Option<String>, from: Option<String>) -> Outcome {
    let before = session.remote.statuses();
    let members = newest(&before)?.members.iter().map(|member| &member.name);
    let is_repaired = |member: &&String| match &name {
        Some(name) => name == *member,
        None => from.as_ref() != Some(member),
    };
    if let Some(source) = from.as_ref().filter(|it| before.get(*it).is_some_and(Result::is_err)) {
        return Err(format!("{source} does not answer").into());
    }
    let mut waiting = BTreeMap::new();
    for member in members.filter(is_repaired) {
        match before.get(member) {
            Some(Ok(status)) => _ = waiting.insert(member.clone(), status.repairs()),
            _ if name.is_some() => return Err(format!("{member} does not answer").into()),
            _ => warn(format!("{member} does not answer, so it keeps its state for now")),
        }
    }
    session.send(match name {
        Some(name) => Request::repair_member(name),
        None => Request::repair_from(from.unwrap_or_default()),
    })?;
    wait_for_repairs(session, waiting, session.time_left().unwrap_or(WAIT_TIMEOUT))
}

/// `waiting` has the number of repairs that each member had before the order.
fn wait_for_repairs(
    session: &CliClient,
    mut waiting: BTreeMap<String, u64>,
    timeout: Duration,
) -> Outcome {
    let started_at = Instant::now();
    loop {
        let statuses = session.remote.statuses();
        let status_of = |name: &String| statuses.get(name).and_then(|it| it.as_ref().ok());
        let is_done =
            |(name, before): &(String, u64)| status_of(name).map(Status::repairs) > Some(*before);
        let done: BTreeMap<String, u64>;
        (done, waiting) = waiting.into_iter().partition(is_done);
        for name in done.keys() {
            print(format!("{name} is repaired"))?;
        }
        let Some(name) = waiting.keys().next() else { return Ok(()) };
        if started_at.elapsed() >= timeout {
            let state = match status_of(name) {
                Some(status) => status.health().to_string(),
                None => "it does not answer".to_string(),
            };
            return Err(Failure::ProblemFound(format!(
                "timed out: {name} is not repaired ({state}). Its log has the cause"
            )));
        }
        thread::sleep(WAIT_INTERVAL);
    }
}
