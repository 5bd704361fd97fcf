//! The threads of the programs: workers that use locks, jobs and held keys, and an operator.

use std::rc::Rc;

use serde_json::Value;

use crate::shared::error::Error;
use crate::shared::format::{
    self, Action, Effect, End, ExpectedVersion, HoldMode, Outcome, Query, Target, Text,
};

use super::process::{Guard, Process};
use super::{JobPlan, World};

pub const QUEUE: &str = "jobs";
/// The map of the held keys.
pub const HELD: &str = "held";
/// The map in which each owner of a lock writes its token under the name of the lock.
pub const FENCED: &str = "fenced";
/// The names of the locks and of the held keys.
pub const NAMES: [&str; 2] = ["a", "b"];

fn any_name(world: &World) -> Text {
    NAMES[world.between(0, 1) as usize].into()
}

fn new_job(world: &World, delay_ms: u64) -> Text {
    let job = Text::from(world.count("pushes").to_string());
    let (is_bad, due_at) = (world.chance(world.bad_permille), world.now.get() + delay_ms);
    world.jobs.borrow_mut().insert(job.clone(), JobPlan { is_bad, due_at });
    job
}

fn push_effect(world: &World) -> Effect {
    let delay_ms = if world.chance(500) { world.between(1, 3_000) } else { 0 };
    Effect::Push { queue: QUEUE.into(), job: new_job(world, delay_ms), delay_ms }
}

pub async fn work(process: Rc<Process>) {
    let world = &process.world;
    loop {
        process.sleep_until(world.soon(200)).await;
        if world.fault(100) {
            let push = Action::Push { queue: QUEUE.into(), job: new_job(world, 0) };
            let _ = process.command(push).await;
        } else if world.fault(100) {
            let (claims, versions, effects) = (vec![], vec![], vec![push_effect(world)]);
            let _ = process
                .command(Action::Transaction { claims, versions, effects, empty: Vec::new() })
                .await;
        }
        let target = if world.fault(550) {
            let (may_wait, at_least_ms) = (world.chance(850), 500 * u64::from(world.chance(100)));
            Target::Lock { name: any_name(world), may_wait, value: None, at_least_ms }
        } else if world.fault(300) {
            let value = process.name.as_str().into();
            let mode = if world.chance(200) { HoldMode::IfAbsent } else { HoldMode::Replace };
            Target::Key { map: HELD.into(), key: any_name(world), value, mode }
        } else {
            Target::Job {
                queue: QUEUE.into(),
                max_attempts: world.max_attempts,
                delays_ms: Vec::new(),
            }
        };
        let acquire = process.acquire(&target, world.between(0, 6_000));
        // The program may drop the wait at any point.
        let drops_at = if world.fault(100) { world.soon(1_000) } else { u64::MAX };
        let Ok(Ok((guard, state))) = process.before(drops_at, acquire).await else { continue };
        match target {
            Target::Lock { name, .. } => use_lock(&process, guard, name).await,
            Target::Job { .. } => do_job(&process, guard, state.job.unwrap()).await,
            Target::Key { .. } => {
                world.count("held keys");
                keep(&process).await;
                release_or_drop(world, guard, End::NotDone).await;
            }
        }
    }
}

/// The program may keep a guard that is lost.
async fn keep(process: &Process) {
    let world = &process.world;
    process.sleep_until(world.soon(if world.fault(400) { 2_500 } else { 100 })).await;
}

async fn release_or_drop(world: &World, guard: Guard, release: End) {
    if !world.fault(300) {
        guard.release(release).await;
    }
}

async fn use_lock(process: &Process, guard: Guard, name: Text) {
    let (world, token) = (&process.world, guard.token);
    let former = world.tokens.borrow_mut().insert(name.clone(), token);
    assert!(former < Some(token), "the token {token} follows {former:?}");
    world.count("owners");
    keep(process).await;
    if world.chance(500) {
        let (map, value) = (FENCED.into(), token.to_string().into());
        let write = Effect::Put { map, key: name, value, ttl_ms: None };
        let _ = guard.commit(false, vec![], vec![write]).await;
    }
    release_or_drop(world, guard, End::NotDone).await;
}

async fn do_job(process: &Process, guard: Guard, job: Text) {
    let world = &process.world;
    let JobPlan { is_bad, due_at } = world.jobs.borrow()[&job];
    assert!(world.now.get() >= due_at, "the job {job:?} starts before {due_at} ms");
    if is_bad && !world.accepts_bad_jobs.get() {
        world.count("failed attempts");
        return;
    }
    keep(process).await;
    if world.fault(150) {
        return guard.finish();
    }
    if world.fault(300) {
        let end = if world.chance(200) { End::Interrupted } else { End::Done };
        return release_or_drop(world, guard, end).await;
    }
    let (map, ttl_ms) = (Text::from("results"), Some(world.between(1, 2_000)));
    let mut effects = vec![
        Effect::Add { counter: job.clone(), amount: 1 },
        Effect::Put { map: map.clone(), key: job.clone(), value: "true".into(), ttl_ms },
    ];
    effects.extend(world.fault(400).then(|| push_effect(world)));
    loop {
        // The key never has this version, and the worker keeps its job after the conflict.
        let conflict = ExpectedVersion { map: map.clone(), key: job.clone(), version: 1 };
        let versions = Vec::from_iter(world.fault(200).then_some(conflict));
        let gives_up_at = if world.fault(200) { world.soon(30) } else { u64::MAX };
        match process.before(gives_up_at, guard.commit(true, versions, effects.clone())).await {
            Ok(Ok(Outcome::Conflict { .. })) => world.count("conflicts"),
            Err(_) | Ok(Err(_)) => world.count("repeated transactions"),
            _ => return,
        };
    }
}

/// Breaks locks, removes held keys, and retries or discards the jobs that were set aside.
pub async fn operate(process: Rc<Process>) {
    loop {
        process.sleep_until(process.world.soon(2_000)).await;
        let _ = intervene(&process).await;
    }
}

async fn intervene(process: &Process) -> Result<(), Error> {
    let (world, name) = (&process.world, any_name(&process.world));
    if world.fault(400) {
        let owner: Vec<Value> = process.ask(Query::Owner { lock: name.clone() }).await?;
        if let Some(token) = owner[0]["token"].as_u64() {
            process.command(Action::Break { lock: name, token, has_delay: true }).await?;
        }
    } else if world.fault(200) {
        let (map, value, expected, ttl_ms) = (HELD.into(), None, None, None);
        process.command(Action::Write { map, key: name, value, expected, ttl_ms }).await?;
    }
    let query = Query::SetAside { queue: QUEUE.into(), after: 0 };
    for format::Job { number, .. } in process.ask::<Vec<format::Job>>(query).await?.concat() {
        let action = match world.fault(100) {
            true => Action::Discard { queue: QUEUE.into(), number },
            false => Action::Retry { queue: QUEUE.into(), number },
        };
        process.command(action).await?;
    }
    Ok(())
}
