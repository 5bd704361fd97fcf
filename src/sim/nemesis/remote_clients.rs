//! Injects the faults of remote clients. Afterwards, checks that these clients work, and that their
//! calls have left nothing behind.

use std::time::Duration;

use crate::remote::call::Call;
use crate::sim::checker::{Property, broken};

use super::super::harness::{MILLISECOND as MS, SECOND};
use super::super::remote_process::NOTHING_REMAINS;
use super::super::world::{SimWorld, StepResult, members};

/// After the faults, each client that has a member in its config file gets answers.
pub(crate) const REMOTE_CLIENTS_RECOVER: Property = Property {
    name: "Remote Clients Recover",
    source: "design goal: a remote client finds the members and the leader by itself",
};

/// The longest additional delay between a client and the nodes, in microseconds.
const MAX_DISTANCE_US: u64 = 700 * MS;
/// The timeout of a probe. A client can try several outdated addresses, each for up to 4.8 s.
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum time for which a command is stored after it has timed out, in microseconds. The client may
/// repeat it for a minute, and a node without a leader keeps a copy for a minute more.
const MAX_STORED_US: u64 = 122 * SECOND;
/// Maximum time for which a node keeps the session of a silent client, in microseconds.
const MAX_SILENT_US: u64 = 10 * SECOND + 100 * MS;

/// Injects a fault into a random client, or into the server of this node.
pub(super) fn inject_fault(world: &mut SimWorld, node_index: usize) -> StepResult {
    let client = world.rng.between(0, world.remotes.len() as u64 - 1) as usize;
    let max_us = *world.rng.pick(&[300 * MS, SECOND, 3 * SECOND]);
    let duration_us = world.rng.between(10 * MS, max_us);
    match world.rng.between(0, 39) {
        0..16 => cut_off(world, client, node_index, duration_us),
        16..21 => {
            let distance_us = *world.rng.pick(&[0, 5 * MS, 50 * MS, 200 * MS, MAX_DISTANCE_US]);
            world.remotes[client].distance_us = distance_us;
            world.remotes_quiet_at = world.remotes_quiet_at.max(world.now + distance_us);
            world.trace_remote(client, || format!("is {} ms away", distance_us / MS));
        }
        21..26 => suspend(world, client, duration_us),
        26 => suspend(world, client, MAX_SILENT_US + duration_us),
        27..33 => {
            let mut nodes = newest_config(world);
            // One node is enough to find the others.
            if world.rng.permille(300) {
                nodes = vec![node_index];
            }
            if world.remotes[client].suspended_until <= world.now && world.rng.permille(300) {
                return world.close_remote(client, &nodes);
            }
            world.replace_remote(client, &nodes);
        }
        _ => {
            let until = world.now + duration_us;
            world.servers.entry(node_index).and_modify(|server| server.busy_until = until);
            let duration_ms = duration_us / MS;
            world
                .trace_node(node_index, || format!("is too busy for clients for {duration_ms} ms"));
        }
    }
    Ok(())
}

/// Cuts the links between a client and this node, some nodes or all of them, in one or both directions.
fn cut_off(world: &mut SimWorld, client: usize, node_index: usize, duration_us: u64) {
    let (one, some) = (1 << node_index, world.rng.number());
    let nodes = *world.rng.pick(&[one, one, one | some, u64::MAX]) & ((1 << world.nodes.len()) - 1);
    let (to, from) = *world.rng.pick(&[(nodes, nodes), (nodes, 0), (0, nodes)]);
    let process = &mut world.env.remotes[client];
    (process.cut_links, process.cut_until) = ((to, from), world.now + duration_us);
    world.trace_remote(client, || {
        format!("is cut off for {} ms: to the nodes {to:#b}, from {from:#b}", duration_us / MS)
    });
}

/// A suspension can outlast the other faults, because it may be longer than the whole fault phase.
fn suspend(world: &mut SimWorld, client: usize, duration_us: u64) {
    let until = world.remotes[client].suspended_until.max(world.now + duration_us);
    world.remotes[client].suspended_until = until;
    world.remotes_quiet_at = world.remotes_quiet_at.max(until);
    world.trace_remote(client, || format!("is suspended for {} ms", duration_us / MS));
}

/// Returns the nodes of the first config file, and all other members.
fn newest_config(world: &SimWorld) -> Vec<usize> {
    let is_listed =
        |node: &usize| *node < world.scenario.first_spare() || members::is_member(world, *node);
    (0..world.nodes.len()).filter(is_listed).collect()
}

/// Ends all faults except suspensions.
pub(super) fn end_faults(world: &mut SimWorld) {
    for process in &mut world.env.remotes {
        let arrives_at = world.now + std::mem::take(&mut process.distance_us);
        world.env.remotes_quiet_at = world.env.remotes_quiet_at.max(arrives_at);
        process.cut_until = 0;
    }
    world.servers.values_mut().for_each(|server| server.busy_until = 0);
    // The clocks have changed their rates.
    (0..world.nodes.len()).for_each(|node| world.wake_server(node, world.now));
}

/// Checks that each client of a healthy cluster works and then stores nothing. Then closes them all.
pub(super) fn check_clients(world: &mut SimWorld) -> StepResult {
    (0..world.remotes.len()).try_for_each(|client| probe(world, client))?;
    if !world
        .run_until_true(world.now + MAX_STORED_US, |world| leftovers(world).next().is_none())?
    {
        let what =
            format!("{}:\n{}", Vec::from_iter(leftovers(world)).join(", "), world.describe());
        return world.verify(None, broken(&NOTHING_REMAINS, what));
    }
    // A new client sends nothing before its first call.
    (0..world.remotes.len()).try_for_each(|client| world.close_remote(client, &[]))
}

/// A probe can fail once, for example if the cluster forgets its client at this moment.
fn probe(world: &mut SimWorld, client: usize) -> StepResult {
    for _ in 0..2 {
        let is_usable = |(node, address): &(usize, _)| {
            members::is_member(world, *node)
                && world.peer_config(*node, world.sites[*node]).address == *address
        };
        if !world.remotes[client].config.iter().any(is_usable) {
            world.replace_remote(client, &newest_config(world));
        }
        let failed = world.clients.refused + world.clients.unknown;
        for (request, open_request) in world.clients.probes() {
            let call = Call::Request(request.within(PROBE_TIMEOUT));
            world.call_remote(client, call, None, open_request);
        }
        // `ENDS_IN_TIME` limits this wait.
        world.run_until_true(u64::MAX, SimWorld::has_no_requests)?;
        if world.clients.refused + world.clients.unknown == failed {
            return Ok(());
        }
        world.run_to(world.now + 300 * MS)?;
    }
    let process = &world.remotes[client];
    let problem = process.client.problem(process.clock.shows(world.now));
    let what = format!("the probes of remote{client} fail: {problem}\n{}", world.describe());
    world.verify(None, broken(&REMOTE_CLIENTS_RECOVER, what))
}

/// Describes all that the clients and the nodes store for calls.
fn leftovers(world: &SimWorld) -> impl Iterator<Item = String> {
    let at_clients = world.remotes.iter().enumerate().filter_map(|(client, process)| {
        let count = process.client.stored_calls();
        (count > 0).then(|| format!("remote{client} stores {count} calls"))
    });
    at_clients.chain(world.servers.iter().flat_map(|(node, thread)| {
        let stored =
            thread.server.stored().into_iter().chain([("started calls", thread.calls.len())]);
        stored
            .filter(|it| it.1 > 0)
            .map(move |(what, count)| format!("node{node} has {count} {what}"))
    }))
}

/// Checks that the nodes forget all clients, after `check_clients` has closed those that were not
/// killed.
pub(super) fn check_sessions_end(world: &mut SimWorld) -> StepResult {
    let with_sessions = |world: &SimWorld| {
        world.servers.iter().find(|(_, it)| it.server.session_count() > 0).map(|(node, _)| *node)
    };
    // A datagram of a distant client may still be on its way.
    let deadline = world.now + MAX_DISTANCE_US + MAX_SILENT_US;
    world.run_until_true(deadline, |world| with_sessions(world).is_none())?;
    let Some(node) = with_sessions(world) else { return Ok(()) };
    let what = "its server keeps the session of a client that has ended".to_string();
    world.verify(Some(node), broken(&NOTHING_REMAINS, what))
}
