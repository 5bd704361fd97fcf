//! Shows the statuses and metrics of the nodes, and waits for them.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal};
use std::thread;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use kontiki::{Remote, RequestError, Role, Status};
use serde_json::{Value, json};

use crate::output::{self, Failure, Outcome, clean, print, table, warn};

const WATCH_INTERVAL: Duration = Duration::from_secs(1);
const WAIT_INTERVAL: Duration = Duration::from_millis(100);
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";

pub type Statuses = BTreeMap<String, Result<Status, RequestError>>;

#[derive(Clone, Copy, ValueEnum)]
pub enum Condition {
    /// It can serve requests
    Ready,
    /// It votes again, so that another voter may stop. For a learner: it is ready
    Rejoined,
    /// It leads. Without a name: any node does
    Leader,
}

/// Returns the status of the node that knows the most.
pub fn newest(statuses: &Statuses) -> Result<&Status, String> {
    let answered = statuses.values().flatten();
    answered.max_by_key(|it| (it.commit_index, it.role == Role::Leader)).ok_or_else(|| {
        let reasons =
            Vec::from_iter(statuses.values().filter_map(|it| it.as_ref().err()).map(reason));
        let (text, is_silent) = (reasons.join(", "), |it: &String| it.contains("does not answer"));
        match reasons.iter().any(is_silent) {
            true => format!(
                "{text}. Check that the nodes run, and that their configs have the same secret and \
                 allow remote_clients from this address"
            ),
            false => text,
        }
    })
}

fn reason(error: &RequestError) -> String {
    match error {
        RequestError::Unavailable { reason, .. } => reason.clone(),
        _ => error.to_string(),
    }
}

/// Returns the names of the members, or of all nodes if there is no cluster yet.
fn member_names(statuses: &Statuses) -> Vec<&str> {
    match newest(statuses).map(|status| &status.members[..]) {
        Ok([]) | Err(_) => statuses.keys().map(String::as_str).collect(),
        Ok(members) => members.iter().map(|member| member.name.as_str()).collect(),
    }
}

pub fn show(remote: &Remote, is_watching: bool, is_json: bool) -> Outcome {
    loop {
        let statuses = remote.statuses();
        let text = if is_json { clean(to_json(&statuses)) + "\n" } else { to_table(&statuses) };
        if !is_watching {
            output::write(text.as_bytes())?;
            newest(&statuses)?;
            return check(&statuses, Condition::Ready, None).map_err(Failure::ProblemFound);
        }
        let clear = if !is_json && io::stdout().is_terminal() { CLEAR_SCREEN } else { "" };
        if output::try_write(format!("{clear}{text}").as_bytes()).is_err() {
            return Ok(());
        }
        thread::sleep(WATCH_INTERVAL);
    }
}

fn to_json(statuses: &Statuses) -> Value {
    let entry = |(name, status): (&String, &Result<Status, RequestError>)| match status {
        Ok(status) => (name.clone(), json!(status)),
        Err(error) => (name.clone(), json!({ "error": error })),
    };
    Value::Object(statuses.iter().map(entry).collect())
}

fn to_table(statuses: &Statuses) -> String {
    let newest = newest(statuses).ok();
    let header = ["NODE", "ADDRESS", "MEMBER", "ROLE", "TERM", "COMMIT", "APPLIED", "HEALTH"];
    let mut rows = vec![Vec::from(header.map(String::from))];
    let has_tags = newest.is_some_and(|it| it.members.iter().any(|it| !it.tags.is_empty()));
    rows[0].extend(has_tags.then(|| "TAGS".to_string()));
    for (name, status) in statuses {
        let member = newest.and_then(|status| status.members.iter().find(|it| it.name == *name));
        let kind = match member {
            Some(member) if member.is_voter() => "voter",
            Some(_) => "learner",
            None if newest.is_some() => "no",
            None => "-",
        };
        let address = member.map_or("-".to_string(), |member| member.address.to_string());
        let mut row = vec![name.clone(), address, kind.to_string()];
        match status {
            Ok(status) => {
                let numbers = [status.term, status.commit_index, status.applied_index];
                row.push(status.role.to_string());
                row.extend(numbers.map(|number| number.to_string()));
                row.push(status.health().to_string());
            }
            Err(error) => row.extend(["-"; 4].map(String::from).into_iter().chain([reason(error)])),
        }
        let tags =
            member.iter().flat_map(|it| &it.tags).map(|(name, value)| format!("{name}={value}"));
        row.push(Vec::from_iter(tags).join(" "));
        rows.push(row);
    }
    let leader =
        statuses.values().flatten().filter(|it| it.role == Role::Leader).max_by_key(|it| it.term);
    let summary = match leader.map(|leader| (&leader.node, leader.failure_tolerance())) {
        Some((name, Some(1))) => format!("{name} leads. The cluster survives 1 more failure"),
        Some((name, count)) => {
            format!("{name} leads. The cluster survives {} more failures", count.unwrap_or(0))
        }
        None => "No node that answers is the leader".to_string(),
    };
    format!("{}\n{}\n", table(&rows), clean(summary))
}

/// Checks the condition for this node or for all members. The error describes the first that fails.
fn check(statuses: &Statuses, condition: Condition, name: Option<&str>) -> Result<(), String> {
    let check_node = |name: &str| {
        let status = statuses.get(name).ok_or_else(|| format!("{name} is unknown"))?;
        let status = status.as_ref().map_err(reason)?;
        // A voter that has lost its log is a learner for a moment, but then it is not ready.
        let is_learner = status.role == Role::Learner
            && status.members.iter().any(|it| it.node_id == Some(status.node_id));
        let is_met = match condition {
            Condition::Rejoined if !is_learner => status.has_rejoined(),
            Condition::Ready | Condition::Rejoined => status.health().is_ready(),
            Condition::Leader => status.role == Role::Leader,
        };
        is_met
            .then_some(())
            .ok_or_else(|| format!("{name} is a {}: {}", status.role, status.health()))
    };
    match (condition, name) {
        (_, Some(name)) => check_node(name),
        (Condition::Leader, None) if statuses.keys().any(|it| check_node(it).is_ok()) => Ok(()),
        (Condition::Leader, None) => Err("no node that answers is the leader".to_string()),
        (_, None) => member_names(statuses).into_iter().try_for_each(check_node),
    }
}

pub fn wait(
    remote: &Remote,
    condition: Condition,
    name: Option<&str>,
    timeout: Option<Duration>,
) -> Outcome {
    let started_at = Instant::now();
    while let Err(problem) = check(&remote.statuses(), condition, name) {
        if started_at.elapsed() >= timeout.unwrap_or(WAIT_TIMEOUT) {
            return Err(Failure::ProblemFound(format!("timed out: {problem}")));
        }
        thread::sleep(WAIT_INTERVAL);
    }
    Ok(())
}

pub fn metrics(remote: &Remote, name: Option<&str>) -> Outcome {
    let mut texts = remote.metrics();
    texts.retain(|node, _| name.is_none_or(|name| name == node));
    texts.values().filter_map(|text| text.as_ref().err()).map(reason).for_each(warn);
    // All values of a metric must follow its two lines of description.
    let mut metrics = BTreeMap::<&str, Vec<&str>>::new();
    for block in texts.values().flatten().flat_map(|text| text.split("# HELP ").skip(1)) {
        let mut lines = block.lines();
        let merged = metrics.entry(lines.next().unwrap_or_default()).or_default();
        merged.extend(lines.skip(usize::from(!merged.is_empty())));
    }
    if metrics.is_empty() {
        return Err(format!("no metrics of {}", name.unwrap_or("any node")).into());
    }
    for (help, lines) in metrics {
        print(format!("# HELP {help}"))?;
        lines.into_iter().try_for_each(print)?;
    }
    Ok(())
}
