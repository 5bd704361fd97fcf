//! Shows the owner of a lock, and takes the lock from it.

use clap::Args;
use kontiki::shared::{LockDelay, Owner, SharedClient, Structure, StructureKind};
use serde_json::json;

use crate::input::confirm;
use crate::json_text::stored_as_line;
use crate::output::{self, Failure, Format, Outcome, print, table};
use crate::requests::CliClient;
use crate::structures::{UNKNOWN_CLIENT, open};

#[derive(Args)]
pub struct Break {
    lock: String,
    /// Only if the owner has this fencing token
    #[arg(long)]
    token: Option<u64>,
    /// The next owner need not wait for the former one, because you know that it has ended. If such a
    /// wait already runs, end only this wait
    #[arg(long)]
    no_delay: bool,
    /// Do not ask
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    format: Format,
}

/// The owner of a lock, its delay and its waiters.
struct LockState {
    owner: Option<Owner>,
    delay: Option<LockDelay>,
    waiters: Vec<Option<String>>,
    waiter_count: usize,
}

impl LockState {
    fn read(shared: &SharedClient, name: &str) -> Result<LockState, Failure> {
        // Only this call returns the published value.
        let owner = shared.lock(name).owner().wait()?;
        let is_wanted = |it: &Structure| it.kind == StructureKind::Lock && it.name == name;
        Ok(match shared.list().wait()?.into_iter().find(is_wanted) {
            Some(Structure { lock_delay: delay, waiters, waiter_count, .. }) => {
                LockState { owner, delay, waiters, waiter_count }
            }
            None => LockState { owner, delay: None, waiters: Vec::new(), waiter_count: 0 },
        })
    }

    fn to_json(&self, name: &str) -> String {
        let owner = self.owner.as_ref().map_or("null".to_string(), owner_to_json);
        format!(
            r#"{{"lock":{},"lock_delay":{},"owner":{owner},"waiter_count":{},"waiters":{}}}"#,
            json!(name),
            json!(self.delay),
            self.waiter_count,
            json!(self.waiters),
        )
    }

    fn to_text(&self) -> String {
        let owner = self.owner.as_ref();
        let delay = self.delay.as_ref().map(|LockDelay { length_ms, token, .. }| {
            format!("{length_ms} ms for the former owner with the token {token}")
        });
        let unlisted = self.waiter_count.saturating_sub(self.waiters.len());
        let facts = [
            ("owner", owner.map(|it| label(&it.label))),
            ("token", owner.map(|it| it.token.to_string())),
            (
                "held for",
                owner.and_then(Owner::held_for).map(|it| format!("{:.1} s", it.as_secs_f64())),
            ),
            ("member", owner.and_then(|it| it.member.clone())),
            ("value", owner.and_then(|it| it.json.clone())),
            ("delay", delay),
        ];
        let waiters = self.waiters.iter().map(|waiter| ("waiter", Some(label(waiter))));
        let more = ("waiter", (unlisted > 0).then(|| format!("and {unlisted} more")));
        let rows = facts.into_iter().chain(waiters).chain([more]);
        table(&Vec::from_iter(rows.filter_map(|(name, text)| Some(vec![name.to_string(), text?]))))
    }
}

fn owner_to_json(owner: &Owner) -> String {
    let Owner { token, label, member, json, .. } = owner;
    let held_for = json!(owner.held_for().map(|it| it.as_secs_f64()));
    let (label, member) = (json!(label), json!(member));
    let value = stored_as_line(json.as_deref().unwrap_or("null"));
    format!(
        r#"{{"held_for_seconds":{held_for},"label":{label},"member":{member},"token":{token},"value":{value}}}"#
    )
}

fn label(label: &Option<String>) -> String {
    label.as_deref().unwrap_or(UNKNOWN_CLIENT).to_string()
}

fn no_owner(name: &str) -> Failure {
    Failure::ProblemFound(format!("the lock {name:?} has no owner"))
}

pub fn show(session: &CliClient, name: &str, format: Format) -> Outcome {
    let state = LockState::read(&open(session)?, name)?;
    match format.is_json {
        true => print(state.to_json(name))?,
        false => output::write(state.to_text().as_bytes())?,
    }
    state.owner.map(drop).ok_or_else(|| no_owner(name))
}

/// The request names a token, so that it cannot hit an owner that has started during the question.
pub fn break_lock(session: &CliClient, options: &Break) -> Outcome {
    let Break { lock: name, no_delay, .. } = options;
    let shared = open(session)?;
    let LockState { owner, delay, .. } = LockState::read(&shared, name)?;
    let is_wanted = |token| options.token.is_none_or(|wanted| wanted == token);
    let other_token = || {
        Failure::ProblemFound(format!("the lock {name:?} has another owner; nothing has changed"))
    };
    let (token, whom) = match (delay.filter(|it| *no_delay && is_wanted(it.token)), owner) {
        (Some(delay), _) => (delay.token, "its former owner".to_string()),
        (None, Some(owner)) if is_wanted(owner.token) => (owner.token, label(&owner.label)),
        (None, Some(_)) => return Err(other_token()),
        (None, None) => return Err(no_owner(name)),
    };
    let what = format!("the lock {name:?} from {whom} (token {token})");
    let (shared, effect) = match no_delay {
        true => (shared.without_lock_delay(), "at once, even if this one still works"),
        false => (shared, "when this one has stopped, or after its lease or lock delay"),
    };
    if !options.yes {
        confirm(&format!("this takes {what}. The next owner starts {effect}"))?;
    }
    if !shared.lock(name).break_lock(token).wait()? {
        let text = format!("{whom} no longer has the lock {name:?}; nothing has changed");
        return Err(Failure::ProblemFound(text));
    }
    options.format.print(format!("took {what}"), json!({"lock": name, "token": token}))
}
