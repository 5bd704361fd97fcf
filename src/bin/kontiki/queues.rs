//! Pushes jobs, and handles those that were set aside.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use kontiki::shared::{Operation, Queue, SetAsideJob};
use serde_json::json;
use serde_json::value::RawValue;

use crate::input::confirm;
use crate::json_text::compact_stored;
use crate::output::{Failure, Format, Outcome, print, print_table};
use crate::requests::Session;
use crate::structures::open;

/// A table shows at most this many characters of a job, so that its lines fit into 80 columns.
const MAX_SHOWN_CHARACTERS: usize = 48;

/// Selects jobs that were set aside.
#[derive(Args)]
pub struct Jobs {
    queue: String,
    /// The ids that set-aside shows
    #[arg(value_name = "ID", required_unless_present = "all")]
    ids: Vec<u64>,
    /// All jobs of the queue that are set aside now
    #[arg(long, conflicts_with = "ids")]
    all: bool,
    #[command(flatten)]
    format: Format,
}

pub fn push(
    session: &Session,
    name: &str,
    job: Box<RawValue>,
    delay: Option<Duration>,
    format: Format,
) -> Outcome {
    let queue = open(session)?.queue(name);
    delay.map_or_else(|| queue.push(&job), |delay| queue.push_after(delay, &job)).wait()?;
    if format.is_json { print(json!({"queue": name, "pushed": true})) } else { Ok(()) }
}

pub fn list_set_aside(session: &Session, name: &str, format: Format) -> Outcome {
    let jobs = open(session)?.queue::<Box<RawValue>>(name).set_aside().wait()?;
    if format.is_json {
        return jobs.iter().try_for_each(|SetAsideJob { id, attempts, json, .. }| {
            let value = compact_stored(json);
            print(format!(r#"{{"attempts":{attempts},"id":{id},"value":{value}}}"#))
        });
    }
    let row = |job: &SetAsideJob| {
        let text = match job.json.char_indices().nth(MAX_SHOWN_CHARACTERS) {
            Some((end, _)) => format!("{}...", &job.json[..end]),
            None => job.json.clone(),
        };
        [job.id.to_string(), job.attempts.to_string(), text]
    };
    print_table(["ID", "ATTEMPTS", "JOB"], jobs.iter().map(row))
}

pub fn retry(session: &Session, jobs: &Jobs) -> Outcome {
    let (queue, ids) = jobs.find(session)?;
    jobs.change_each(ids, "retried", |id| queue.retry(id))
}

pub fn discard(session: &Session, jobs: &Jobs, is_confirmed: bool) -> Outcome {
    let (queue, ids) = jobs.find(session)?;
    if !is_confirmed && let Some(first) = ids.first() {
        let what =
            if ids.len() == 1 { format!("job {first}") } else { format!("{} jobs", ids.len()) };
        confirm(&format!("this removes {what} from the queue {:?} for good", jobs.queue))?;
    }
    jobs.change_each(ids, "discarded", |id| queue.discard(id))
}

impl Jobs {
    fn find(&self, session: &Session) -> Result<(Queue<Box<RawValue>>, BTreeSet<u64>), Failure> {
        let queue = open(session)?.queue(&self.queue);
        let ids = match self.all {
            true => queue.set_aside().wait()?.iter().map(|job| job.id).collect(),
            false => self.ids.iter().copied().collect(),
        };
        Ok((queue, ids))
    }

    /// Prints a line for each changed job. A missing job does not prevent the changes of the others.
    fn change_each(
        &self,
        ids: BTreeSet<u64>,
        verb: &str,
        change: impl Fn(u64) -> Operation<bool>,
    ) -> Outcome {
        let mut missing = Vec::new();
        for (tried, id) in ids.into_iter().enumerate() {
            match change(id).wait() {
                Ok(true) => {
                    self.format.print(format!("{verb} job {id}"), json!({"id": id, verb: true}))?
                }
                Ok(false) => missing.push(id.to_string()),
                Err(error) if tried == missing.len() => return Err(error.into()),
                // The usual exit code would state that nothing has changed.
                Err(error) => {
                    return Err(Failure::Unknown(format!("stopped at job {id}: {error}")));
                }
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        let (queue, ids) = (&self.queue, missing.join(", "));
        Err(Failure::ProblemFound(format!("not set aside in the queue {queue:?}: job {ids}")))
    }
}
