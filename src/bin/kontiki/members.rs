//! Creates the cluster, and changes its members and its leader.

use std::time::{Duration, Instant};

use kontiki::{MemberStatus, NodeAddress, Request, RequestError};

use crate::input::confirm;
use crate::output::{Failure, Outcome, print};
use crate::requests::CliClient;
use crate::status::newest;

const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of each request. A longer one would still create a cluster after Ctrl-C.
const BOOTSTRAP_ATTEMPT: Duration = Duration::from_secs(2);

pub fn bootstrap(session: &CliClient) -> Outcome {
    let statuses = session.remote.statuses();
    if let Some(member) = statuses.values().flatten().find(|status| !status.members.is_empty()) {
        return print(format!("{} already has a cluster, so nothing has changed", member.node));
    }
    let deadline = Instant::now() + session.time_left().unwrap_or(BOOTSTRAP_TIMEOUT);
    let attempt = || session.send(Request::bootstrap().within(BOOTSTRAP_ATTEMPT));
    let mut result = attempt();
    while matches!(result, Err(RequestError::Unavailable { .. })) && Instant::now() < deadline {
        result = attempt();
    }
    result.map_err(|error| {
        // The nodes know better than the client what is missing.
        let statuses = session.remote.statuses();
        let waiting = statuses.values().flatten().find(|status| !status.waiting_for.is_empty());
        let reason =
            waiting.map(|it| format!("{} waits for {}", it.node, it.waiting_for.join(", ")));
        format!("the cluster is not created yet: {}", reason.unwrap_or(error.to_string()))
    })?;
    print("created the cluster")
}

pub fn add(session: &CliClient, name: &str, address: Option<String>, is_learner: bool) -> Outcome {
    let address = address.map(NodeAddress::from).or_else(|| session.address(name));
    let address = address
        .ok_or_else(|| format!("{name} is not in a config file; also pass its HOST:PORT"))?;
    let is_in_file = session.address(name).as_ref() == Some(&address);
    let (request, role) = match is_learner {
        true => (Request::add_learner(name, address), "learner"),
        false => (Request::add_member(name, address), "voter"),
    };
    change(session, request)?;
    let advice = if is_in_file { "" } else { ". Add it to the config file of each node" };
    print(format!("{name} is a {role}{advice}"))
}

pub fn remove(session: &CliClient, name: &str, is_confirmed: bool) -> Outcome {
    if !is_confirmed {
        let statuses = session.remote.statuses();
        let members = &newest(&statuses)?.members;
        let before = spare_voters(members.iter());
        let after = spare_voters(members.iter().filter(|member| member.name != name));
        if (0..before).contains(&after) {
            confirm(&format!(
                "without {name}, the cluster survives {after} failures instead of {before}"
            ))?;
        }
    }
    change(session, Request::remove_member(name))?;
    print(format!(
        "{name} is removed. Stop it, and delete its directory and any lines in the config files"
    ))
}

pub fn transfer(session: &CliClient, name: &str) -> Outcome {
    change(session, Request::transfer_leadership(name))?;
    print(format!("{name} is the leader"))
}

fn change(session: &CliClient, request: Request) -> Outcome {
    match session.send(request) {
        Err(RequestError::Unknown) => Err(Failure::Unknown(
            "the change is not complete yet, and may still happen; `kontiki status` shows it"
                .into(),
        )),
        result => Ok(result.map(drop)?),
    }
}

/// Returns how many of the voters that are up can fail before the majority is lost.
fn spare_voters<'a>(members: impl Iterator<Item = &'a MemberStatus>) -> isize {
    let voters = Vec::from_iter(members.filter(|member| member.is_voter()));
    let up = voters.iter().filter(|voter| voter.is_up()).count();
    up as isize - (voters.len() / 2 + 1) as isize
}
