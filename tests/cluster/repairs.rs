//! The calls with which an operator sees and repairs queues and maps.

use std::time::Duration;

use kontiki::Remote;
use kontiki::shared::{Error, JobState, Loss, MAX_ERROR_BYTES, Queue, SharedClient};
use serde_json::json;

use crate::common::captured_log::captured_log;
use crate::common::{TIMEOUT, is_pending, ms, until, until_some};
use crate::shared::{builder, member, remote};

const HOUR: Duration = Duration::from_secs(3_600);

fn ids(queue: &Queue<u32>, state: JobState) -> Vec<u64> {
    let mut all = Vec::new();
    while let page = queue.jobs(state, all.last().copied().unwrap_or(0)).wait().unwrap()
        && !page.is_empty()
    {
        all.extend(page.iter().map(|job| job.id));
    }
    all
}

#[test]
fn jobs_keep_their_ids_and_are_listed_and_cancelled_in_each_state() {
    let cluster = builder(1, json!({})).start();
    let queue = remote(&cluster).queue::<u32>("queue");
    let (late, moved) = (queue.push_after(HOUR, &0).wait().unwrap(), queue.push_after(ms(1), &1));
    let moved = moved.wait().unwrap();
    let pushes = Vec::from_iter((2..2_500).map(|job| queue.push(&job)));
    let mut waiting =
        Vec::from_iter([moved].into_iter().chain(pushes.into_iter().map(|it| it.wait().unwrap())));
    until("the end of the delay", || ids(&queue, JobState::Delayed) == [late]);
    assert_eq!(ids(&queue, JobState::Waiting), waiting);
    let due_in = queue.jobs(JobState::Delayed, 0).wait().unwrap()[0].due_in().unwrap();
    assert!(HOUR - ms(60_000) < due_in && due_in <= HOUR, "{due_in:?}");

    for id in [late, waiting.remove(0)] {
        assert_eq!([(); 2].map(|()| queue.cancel(id).wait()), [Ok(true), Ok(false)]);
    }
    let job = queue.take().wait().unwrap();
    assert_eq!(ids(&queue, JobState::Running), [waiting[0]]);
    assert_eq!(queue.cancel(waiting[0]).wait(), Ok(true));
    assert_eq!(job.done().wait(), Err(Error::Lost(Loss::Removed)));
    let job = queue.take().wait().unwrap();
    assert_eq!(queue.clear().wait(), Ok(waiting.len() - 1));
    job.lost().wait().unwrap();
    assert_eq!(member(&cluster, 0).list().wait(), Ok(Vec::new()));
    assert_eq!(cluster.status_of(0).shared_bytes(), Some(0));
}

#[test]
fn a_failed_job_waits_and_is_set_aside_with_its_reason() {
    captured_log();
    let cluster = builder(1, json!({})).start();
    let queue = member(&cluster, 0).queue::<u32>("failing").attempts(3);
    let delay_of = |id| {
        let delayed = queue.jobs(JobState::Delayed, id - 1).wait().unwrap().remove(0);
        (delayed.due_in().unwrap(), delayed.error.unwrap())
    };
    let id = queue.push(&1).wait().unwrap();
    queue.take().wait().unwrap().retry_after(HOUR, "ä".repeat(1_000)).wait().unwrap();
    assert!(
        matches!(delay_of(id), (time, error) if time > HOUR / 2 && error.len() == MAX_ERROR_BYTES)
    );
    let id = queue.push(&2).wait().unwrap();
    (0..2).for_each(|_| queue.take().wait().unwrap().fail("no database").wait().unwrap());
    assert!(delay_of(id).0 > ms(1_000));
    queue.clear().wait().unwrap();

    let (queue, id) = (queue.delays([ms(1)]), queue.push(&3).wait().unwrap());
    (1..=3).for_each(|it| queue.take().wait().unwrap().fail(format!("down\n{it}")).wait().unwrap());
    let [job] = queue.set_aside().wait().unwrap().try_into().unwrap();
    assert_eq!((job.id, job.error.as_deref()), (id, Some("down\n3")));
    let line = format!(r#"job {id} of the queue "failing" is set aside after attempt 3"#);
    assert!(captured_log().iter().any(|(_, it)| it.contains(&line) && it.contains(r"down\n3")));
    assert_eq!((queue.retry(id).wait(), ids(&queue, JobState::Waiting)), (Ok(true), vec![id]));
}

#[test]
fn a_prefix_is_removed_or_required_to_be_empty() {
    let cluster = builder(1, json!({})).start();
    let (shared, other) = (remote(&cluster), member(&cluster, 0));
    let (map, group) = (shared.map::<u8>("map"), shared.map::<u8>("map").prefix("a/"));
    ["a/1", "a/2", "a0"].iter().for_each(|key| _ = map.put(key, &1).wait().unwrap());
    let held = other.map("map").hold("a/3", &1).wait().unwrap();
    // A new client does not know the feature level yet.
    let first =
        || remote(&cluster).transaction().if_empty(&group).put(&map, "a/9", &1).commit().wait();
    assert!(matches!(first(), Err(Error::Conflict { key, .. }) if key == "a/1"));
    let replace = shared.transaction().put(&map, "a/4", &1).remove_all(&group).put(&map, "a/5", &1);
    replace.commit().wait().unwrap();
    held.lost().wait().unwrap();
    assert!(map.changes_since(0).wait().unwrap().changed.keys().eq(["a/5", "a0"]));
    assert_eq!(group.remove_all().wait(), Ok(1));
    assert!(first().is_ok() && first().is_err());
}

#[test]
fn a_renewal_wakes_no_watcher() {
    let cluster = builder(1, json!({})).start();
    let map = remote(&cluster).map::<u8>("map");
    let version = map.expiring(HOUR).put("key", &1).wait().unwrap();
    let mut watch = map.changes_since(version);
    assert_eq!(["key", "other"].map(|key| map.renew(key, 3 * HOUR).wait()), [Ok(true), Ok(false)]);
    assert!(map.time_left("key").wait().unwrap() > Some(2 * HOUR));
    assert!(map.prefix("k").times_left().wait().unwrap().keys().eq(["key"]));
    assert!(is_pending(&mut watch));
    map.renew("key", ms(1)).wait().unwrap();
    assert!(watch.wait().unwrap().removed.contains("key"));
    assert_eq!(map.time_left("key").wait(), Ok(None));
}

#[test]
fn a_finished_job_needs_no_answer_and_is_done_after_an_outage() {
    let cluster = builder(2, json!({ "request_timeout_ms": 1_500 })).start();
    let shared = remote(&cluster).lease(HOUR);
    let (queue, patient) =
        (shared.queue::<u32>("queue"), shared.within(TIMEOUT).queue::<u32>("queue"));
    (0..2).for_each(|job| _ = patient.push(&job).wait().unwrap());
    let job = until_some("a job", || queue.take().wait().ok());
    cluster.node(1).stop();
    assert_eq!(job.finish(), Ok(()));
    assert!(shared.within(TIMEOUT).flush().wait().is_err_and(|error| error.is_outage()));
    cluster.node(1).start().unwrap();
    until("the report", || shared.flush().wait().is_ok());
    assert!(ids(&patient, JobState::Running).is_empty());
    assert_eq!(ids(&patient, JobState::Waiting).len(), 1);

    let (job, id) = (patient.take().wait().unwrap(), ids(&patient, JobState::Running)[0]);
    patient.cancel(id).wait().unwrap();
    job.lost().wait().unwrap();
    assert_eq!(job.finish(), Err(Error::Lost(Loss::Removed)));
}

#[test]
fn the_end_of_a_client_reports_a_finished_job_only_if_it_is_unconfirmed() {
    let cluster = builder(1, json!({})).start();
    for has_outage in [false, true] {
        let connection = Remote::connect(&cluster.configs[0]).unwrap();
        let queue = SharedClient::remote(&connection).lease(HOUR).queue::<u32>("queue");
        queue.push(&1).wait().unwrap();
        let job = queue.take().wait().unwrap();
        if has_outage {
            cluster.node(0).stop();
        }
        job.finish().unwrap();
        let closed = connection.close(if has_outage { ms(200) } else { TIMEOUT });
        assert_eq!(closed.is_err_and(|it| it.to_string().contains("finish")), has_outage);
    }
}

#[test]
fn a_finished_job_that_the_cluster_has_cancelled_is_logged_later() {
    captured_log();
    let cluster = builder(1, json!({})).start();
    let queue = remote(&cluster).queue::<u32>("queue");
    let warning = format!("an earlier job is unconfirmed, because {}", Loss::Removed);
    until("the warning", || {
        let (id, job) = (queue.push(&1).wait().unwrap(), queue.take().wait().unwrap());
        // The report usually leaves before the client learns of the cancellation.
        let (cancel, _) = (queue.cancel(id), job.finish());
        assert_eq!(cancel.wait(), Ok(true));
        captured_log().iter().any(|(_, line)| line.contains(&warning))
    });
}
