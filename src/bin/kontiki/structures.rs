//! Opens and lists the structures of `kontiki::shared`.

use kontiki::RequestError;
use kontiki::shared::{Error, SharedClient, Structure, StructureKind};
use serde_json::json;

use crate::output::{Failure, Format, Outcome, print, print_table};
use crate::requests::CliClient;

/// Stands for the label of an owner that an older release has stored.
pub const UNKNOWN_CLIENT: &str = "a client without a label";

/// Fails unless the cluster has the shared structures. It only reads, because another state machine
/// might apply a command that it does not know.
pub fn check_state_machine(shared: &SharedClient) -> Outcome {
    match shared.lock("kontiki").owner().wait() {
        Ok(_) => Ok(()),
        Err(
            error @ (Error::Value(_)
            | Error::Request(RequestError::Invalid { .. } | RequestError::NoReply { .. })),
        ) => Err(format!(
            "the cluster has no maps and locks: its nodes need the state machine \
             kontiki::shared::Shared ({error})"
        )
        .into()),
        Err(error) => Err(error.to_string().into()),
    }
}

/// Returns a client whose requests get the time that the check has left.
pub fn open(session: &CliClient) -> Result<SharedClient, Failure> {
    let shared = SharedClient::remote(&session.remote).for_json_text();
    check_state_machine(&shared)?;
    Ok(session.time_left().map_or(shared.clone(), |time| shared.within(time)))
}

pub fn list(session: &CliClient, format: Format) -> Outcome {
    let structures = open(session)?.list().wait()?;
    if format.is_json {
        return structures.iter().try_for_each(|structure| print(json!(structure)));
    }
    let row = |it: &Structure| {
        let size = (it.bytes >= 1 << 20).then(|| format!(", {} MiB", it.bytes >> 20));
        [it.kind.as_str().to_string(), it.name.clone(), describe(it) + &size.unwrap_or_default()]
    };
    print_table(["KIND", "NAME", "STATE"], structures.iter().map(row))
}

/// Returns the size or the owner, and the other numbers that are not 0.
fn describe(it: &Structure) -> String {
    let count = |noun| format!("{} {noun}{}", it.size, if it.size == 1 { "" } else { "s" });
    let (first, numbers) = match it.kind {
        StructureKind::Map => (count("key"), vec![(it.owner_count, "held")]),
        StructureKind::Queue => (
            count("waiting job"),
            vec![
                (it.delayed, "delayed"),
                (it.owner_count, "running"),
                (it.set_aside, "set aside"),
                (it.waiter_count, "idle workers"),
            ],
        ),
        StructureKind::Lock => {
            let owner = it.owners.first().map_or("no owner".to_string(), |owner| {
                format!("owned by {}", owner.label.as_deref().unwrap_or(UNKNOWN_CLIENT))
            });
            let delay = if it.lock_delay.is_some() { ", waits for a former owner" } else { "" };
            (owner + delay, vec![(it.waiter_count, "waiting")])
        }
        _ => (it.size.to_string(), Vec::new()),
    };
    let numbers = numbers.into_iter().filter(|(number, _)| *number > 0);
    numbers.fold(first, |text, (number, what)| format!("{text}, {what}: {number}"))
}
