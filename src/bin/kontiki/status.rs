//! Shows the statuses and metrics of the nodes, and waits for them.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal};
use std::thread;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use kontiki::shared::MAX_STATE_BYTES;
use kontiki::{MemberStatus, Remote, RequestError, Role, Status};
use serde_json::{Value, json};

use crate::output::{self, Failure, Outcome, clean, print, table, warn, wrap};
use crate::requests::CliClient;

const WATCH_INTERVAL: Duration = Duration::from_secs(1);
pub const WAIT_INTERVAL: Duration = Duration::from_millis(100);
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";
/// The percentages of the limit of the shared structures from which `status` warns, and fails.
const FULL_PERCENT: (u64, u64) = (80, 95);
const COLUMNS: [&str; 8] =
    ["NODE", "ADDRESS", "MEMBER", "ROLE", "TERM", "COMMIT", "APPLIED", "HEALTH"];
/// The least important one comes first.
const OPTIONAL_COLUMNS: [&str; 4] = ["APPLIED", "TERM", "MEMBER", "COMMIT"];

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
                 allow remote_clients from this address. On loopback, the default is the secret of \
                 this user in ~/.kontiki.key, and \"secret\": false or --no-secret turns it off"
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

/// Returns the names of the members and of the nodes that wait to become one, or of all nodes if there
/// is no cluster yet.
fn expected_names(statuses: &Statuses) -> Vec<&str> {
    let waiting = statuses.values().flatten().filter(|status| status.role == Role::Uninitialized);
    match newest(statuses).map(|status| &status.members[..]) {
        Ok([]) | Err(_) => statuses.keys().map(String::as_str).collect(),
        Ok(members) => {
            members.iter().map(|it| it.name.as_str()).chain(waiting.map(|it| &*it.node)).collect()
        }
    }
}

pub fn show(session: &CliClient, is_watching: bool, is_json: bool) -> Outcome {
    loop {
        let statuses = session.remote.statuses();
        let text = match is_json {
            true => clean(to_json(&statuses)) + "\n",
            false => to_text(session, &statuses, output::width()),
        };
        if !is_watching {
            output::write(text.as_bytes())?;
            newest(&statuses)?;
            let room = nearly_full(&statuses, FULL_PERCENT.1).map_or(Ok(()), Err);
            return check(&statuses, Condition::Ready, None)
                .and(room)
                .map_err(Failure::ProblemFound);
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

/// Returns a table of the nodes, their problems and tags, and a summary.
fn to_text(session: &CliClient, statuses: &Statuses, width: usize) -> String {
    let newest = newest(statuses).ok();
    let members = newest.map_or(&[][..], |status| &status.members);
    let (mut rows, mut notes) = (vec![Vec::from(COLUMNS.map(String::from))], Vec::new());
    for (name, status) in statuses {
        let member = members.iter().find(|it| it.name == *name);
        let kind = match member {
            Some(member) if member.is_voter() => "voter",
            Some(_) => "learner",
            None if members.is_empty() => "-",
            None => "no",
        };
        let address = member.map(|it| it.address.clone()).or_else(|| session.address(name));
        let address = address.map_or("-".to_string(), |address| address.to_string());
        let mut row = vec![name.clone(), address, kind.to_string()];
        match status {
            Ok(status) => {
                let (health, numbers) =
                    (status.health(), [status.term, status.commit_index, status.applied_index]);
                row.push(status.role.to_string());
                row.extend(numbers.map(|number| number.to_string()));
                row.push(json!(health)["kind"].as_str().unwrap_or_default().replace('_', " "));
                notes.extend(
                    (!health.is_ready()).then(|| format!("{name}: {}", problem(status, members))),
                );
                notes.extend(state_notes(status));
            }
            Err(error) => {
                row.extend(["-", "-", "-", "-", "no answer"].map(String::from));
                let reason = reason(error);
                let prefix =
                    if reason.starts_with(name) { String::new() } else { format!("{name}: ") };
                notes.push(prefix + &reason);
            }
        }
        if let Some(member) = member.filter(|it| !it.tags.is_empty()) {
            let tags = member.tags.iter().map(|(name, value)| format!("{name}={value}"));
            notes.push(format!("{name} has the tags {}", Vec::from_iter(tags).join(" ")));
        }
        rows.push(row);
    }
    if let Some(count @ 1..) = newest.map(Status::different_states) {
        notes.push(format!(
            "The states of the members have differed: the last comparison found {count} with another \
             state. The log names them, and `kontiki compare` shows whether they still differ"
        ));
    }
    let mut blockers = statuses.values().flatten().map(Status::version_blockers);
    if let Some(names) = blockers.find(|names| !names.is_empty()) {
        notes.push(format!(
            "The version of the cluster cannot rise, because these members are older or do not \
             answer: {}. Upgrade, start or remove them",
            names.join(", ")
        ));
    }
    notes.extend(nearly_full(statuses, FULL_PERCENT.0));
    notes.push(summary(statuses));
    fit_table(rows, width) + "\n" + &String::from_iter(notes.iter().map(|it| wrap(it, width)))
}

/// Describes the repairs of a node, and why it is unchecked.
fn state_notes(status: &Status) -> impl Iterator<Item = String> {
    let name = &status.node;
    let repairs = match status.repairs() {
        0 => None,
        1 => {
            Some(format!("{name} has repaired its state. Its log names the backup of the old one"))
        }
        count => {
            Some(format!("{name} has repaired its state {count} times. Its log has the details"))
        }
    };
    let unchecked =
        status.unchecked_reason().map(|it| format!("The state of {name} is unchecked: {it}"));
    repairs.into_iter().chain(unchecked)
}

/// Describes why a node is not ready. Its health does not show that it has lost its log.
fn problem(status: &Status, members: &[MemberStatus]) -> String {
    let had_log = members.iter().any(|it| it.name == status.node && it.node_id.is_some());
    match status.role {
        Role::Uninitialized if had_log => {
            "starting without its log: check its volume and data_dir".to_string()
        }
        _ => status.health().to_string(),
    }
}

/// Returns a warning if the shared structures use this percentage of their limit.
fn nearly_full(statuses: &Statuses, least_percent: u64) -> Option<String> {
    let percent = newest(statuses).ok()?.shared_bytes()? / (MAX_STATE_BYTES as u64 / 100);
    (percent >= least_percent).then(|| {
        format!(
            "The shared structures use {percent} % of their {} MiB, after which writes fail. \
             `kontiki list` shows their sizes",
            MAX_STATE_BYTES >> 20
        )
    })
}

/// Omits optional columns while the table is wider than this.
fn fit_table(mut rows: Vec<Vec<String>>, width: usize) -> String {
    for optional in OPTIONAL_COLUMNS {
        if table(&rows).lines().any(|line| line.chars().count() > width) {
            let column = rows[0].iter().position(|it| it == optional).expect("a column");
            rows.iter_mut().for_each(|row| drop(row.remove(column)));
        }
    }
    table(&rows)
}

fn summary(statuses: &Statuses) -> String {
    let leader =
        statuses.values().flatten().filter(|it| it.role == Role::Leader).max_by_key(|it| it.term);
    let Some(leader) = leader else { return "No node that answers is the leader".to_string() };
    let failures = match leader.failure_tolerance().unwrap_or(0) {
        1 => "1 more failure".to_string(),
        count => format!("{count} more failures"),
    };
    // After a start, the table shows such a voter as ready, but it does not count yet.
    let is_ready = |name| matches!(statuses.get(name), Some(Ok(it)) if it.health().is_ready());
    let mut voters = leader.members.iter().filter(|it| it.is_voter());
    let late = voters.find(|it| !it.is_up() && is_ready(&it.name));
    let reason = late.map(|it| format!(", because {} is not marked as up yet", it.name));
    format!("{} leads. The cluster survives {failures}{}", leader.node, reason.unwrap_or_default())
}

/// Checks the condition for this node or for all members. The error describes the first that fails.
fn check(statuses: &Statuses, condition: Condition, name: Option<&str>) -> Result<(), String> {
    let check_node = |name: &str| {
        let status = statuses.get(name).ok_or_else(|| format!("{name} is unknown"))?;
        let status = status.as_ref().map_err(reason)?;
        let health = status.health();
        match condition {
            Condition::Leader if status.role == Role::Leader => Ok(()),
            Condition::Leader => Err(format!("{name} does not lead ({}, {health})", status.role)),
            Condition::Rejoined if status.has_rejoined() => Ok(()),
            _ if !health.is_ready() => Err(format!(
                "{name} is not ready ({})",
                problem(status, &newest(statuses)?.members)
            )),
            Condition::Ready => Ok(()),
            Condition::Rejoined => Err(format!(
                "{name} is ready, but has no vote yet or has not heard from all voters"
            )),
        }
    };
    match (condition, name) {
        (_, Some(name)) => check_node(name),
        (Condition::Leader, None) if statuses.keys().any(|it| check_node(it).is_ok()) => Ok(()),
        (Condition::Leader, None) => Err("no node that answers is the leader".to_string()),
        (_, None) => expected_names(statuses).into_iter().try_for_each(check_node),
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
            let problem = problem.trim_start_matches("timed out: ");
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
