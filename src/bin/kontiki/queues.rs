//! Pushes, lists and removes jobs.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::{Args, ValueEnum};
use kontiki::shared::{JobState, ListedJob, Operation, Queue, SetAsideJob};
use serde_json::json;
use serde_json::value::RawValue;

use crate::input::confirm;
use crate::json_text::stored_as_line;
use crate::output::{self, Failure, Format, Outcome, print, warn};
use crate::requests::CliClient;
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

#[derive(Clone, Copy, ValueEnum)]
enum State {
    Running,
    Waiting,
    Delayed,
}

#[derive(Args)]
pub struct Listing {
    queue: String,
    /// Only the jobs in this state
    #[arg(long)]
    state: Option<State>,
    /// Only the jobs with higher ids, for the next page
    #[arg(long, value_name = "ID", default_value_t = 0)]
    after: u64,
    /// The number of jobs in each state
    #[arg(long, default_value_t = 100)]
    limit: usize,
    #[command(flatten)]
    format: Format,
}

pub fn push(
    session: &CliClient,
    name: &str,
    job: Box<RawValue>,
    delay: Option<Duration>,
    format: Format,
) -> Outcome {
    let queue = open(session)?.queue(name);
    let id =
        delay.map_or_else(|| queue.push(&job), |delay| queue.push_after(delay, &job)).wait()?;
    format.print(id, json!({"queue": name, "pushed": true, "id": id}))
}

fn shortened(text: &str) -> String {
    match text.char_indices().nth(MAX_SHOWN_CHARACTERS) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_string(),
    }
}

/// Prints a table, with the error of each job below its row.
fn print_jobs(
    header: &[&str],
    jobs: impl Iterator<Item = (Vec<String>, Option<String>)>,
) -> Outcome {
    let header = (Vec::from_iter(header.iter().map(|it| it.to_string())), None);
    let (rows, errors): (Vec<_>, Vec<_>) = [header].into_iter().chain(jobs).unzip();
    let (table, width) = (output::table(&rows), output::width().saturating_sub(2));
    let lines = table.lines().zip(errors).map(|(row, error)| match error {
        Some(error) => format!("{row}\n  {}", output::wrap(&format!("error: {error}"), width)),
        None => format!("{row}\n"),
    });
    output::write(String::from_iter(lines).as_bytes())
}

/// Returns a line with these fields and the value of a job, which stays text.
fn job_line(fields: serde_json::Value, json: &str) -> String {
    let (fields, value) = (fields.to_string(), stored_as_line(json));
    output::clean(format!(r#"{},"value":{value}}}"#, &fields[..fields.len() - 1])) + "\n"
}

pub fn list(session: &CliClient, options: &Listing) -> Outcome {
    let (queue, mut all) = (open(session)?.queue::<()>(&options.queue), Vec::new());
    for state in options.state.as_ref().map_or(State::value_variants(), std::slice::from_ref) {
        let (state, name) = match state {
            State::Running => (JobState::Running, "running"),
            State::Waiting => (JobState::Waiting, "waiting"),
            State::Delayed => (JobState::Delayed, "delayed"),
        };
        let mut jobs = Vec::<ListedJob>::new();
        while jobs.len() <= options.limit
            && let page = queue.jobs(state, jobs.last().map_or(options.after, |it| it.id)).wait()?
            && !page.is_empty()
        {
            jobs.extend(page);
        }
        if jobs.len() > options.limit {
            jobs.truncate(options.limit);
            let last = jobs.last().map_or(options.after, |job| job.id);
            warn(format!("there are further jobs: pass --state {name} --after {last}"));
        }
        all.extend(jobs.into_iter().map(|job| (name, job)));
    }
    if options.format.is_json {
        let lines = all.iter().map(|(state, job @ ListedJob { id, attempts, error, worker, .. })| {
            let due_in = job.due_in().map(|time| time.as_secs_f64());
            let fields = json!({
                "id": id, "state": state, "attempts": attempts, "error": error, "worker": worker,
                "due_in": due_in,
            });
            job_line(fields, &job.json)
        });
        return output::write(String::from_iter(lines).as_bytes());
    }
    let row = |(state, job): &(&str, ListedJob)| {
        let due_in =
            job.due_in().map(|it| humantime::format_duration(Duration::from_secs(it.as_secs())));
        let state = match (due_in, &job.worker) {
            (Some(time), _) => format!("due in {time}"),
            (None, Some(worker)) => format!("running at {worker}"),
            (None, None) => state.to_string(),
        };
        (
            vec![job.id.to_string(), state, job.attempts.to_string(), shortened(&job.json)],
            job.error.clone(),
        )
    };
    print_jobs(&["ID", "STATE", "ATTEMPTS", "JOB"], all.iter().map(row))
}

pub fn list_set_aside(session: &CliClient, name: &str, format: Format) -> Outcome {
    let jobs = open(session)?.queue::<Box<RawValue>>(name).set_aside().wait()?;
    if format.is_json {
        let lines = jobs.iter().map(|SetAsideJob { id, attempts, json, error, .. }| {
            job_line(json!({"attempts": attempts, "id": id, "error": error}), json)
        });
        return output::write(String::from_iter(lines).as_bytes());
    }
    let row = |job: &SetAsideJob| {
        (
            vec![job.id.to_string(), job.attempts.to_string(), shortened(&job.json)],
            job.error.clone(),
        )
    };
    print_jobs(&["ID", "ATTEMPTS", "JOB"], jobs.iter().map(row))
}

pub fn cancel(session: &CliClient, name: &str, id: u64) -> Outcome {
    match open(session)?.queue::<()>(name).cancel(id).wait()? {
        true => Ok(()),
        false => Err(Failure::ProblemFound(format!("the queue {name:?} has no job {id}"))),
    }
}

pub fn clear(session: &CliClient, name: &str, is_confirmed: bool) -> Outcome {
    if !is_confirmed {
        confirm(&format!("this removes all jobs from the queue {name:?} for good"))?;
    }
    print(open(session)?.queue::<()>(name).clear().wait()?)
}

pub fn retry(session: &CliClient, jobs: &Jobs) -> Outcome {
    let (queue, ids) = jobs.find(session)?;
    jobs.change_each(ids, "retried", |id| queue.retry(id))
}

pub fn discard(session: &CliClient, jobs: &Jobs, is_confirmed: bool) -> Outcome {
    let (queue, ids) = jobs.find(session)?;
    if !is_confirmed && let Some(first) = ids.first() {
        let what =
            if ids.len() == 1 { format!("job {first}") } else { format!("{} jobs", ids.len()) };
        confirm(&format!("this removes {what} from the queue {:?} for good", jobs.queue))?;
    }
    jobs.change_each(ids, "discarded", |id| queue.discard(id))
}

impl Jobs {
    fn find(&self, session: &CliClient) -> Result<(Queue<Box<RawValue>>, BTreeSet<u64>), Failure> {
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
