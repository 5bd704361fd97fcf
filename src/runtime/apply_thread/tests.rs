//! Tests of the reports of a job, and of the thread that performs it.

use super::*;
use crate::api::client::StateQuery;
use crate::api::config::Config;
use crate::runtime::tests::{NoState, mailbox};
use crate::types::encoding::command_buf::CommandBuf;
use crate::types::ids::{BootId, Index, NodeId, NodeInstance, Term};
use crate::types::log_entry::LogEntry;
use crate::types::operation;

const OWN: NodeInstance = NodeInstance { node_id: NodeId(1), boot_id: BootId(1) };
const INLINE_LIMIT: Duration = Duration::from_millis(200);

/// Returns a job that opens a session at entry 1, and has commands at the entries 2 and 3.
fn job() -> ApplyJob {
    let command = |seq| operation::command(CommandBuf::new(b"1"), None, Index(1), seq, 0);
    let operations = [operation::open(OWN), command(0), command(1)];
    let entries = operations.map(|it| LogEntry { term: Term(1), payload: Payload::Client(it) });
    ApplyJob {
        restore: None,
        entries: (1..).map(Index).zip(entries).collect(),
        liveness_changes: Vec::new(),
        queries: Vec::new(),
        needs_digest: false,
        snapshot: None,
    }
}

/// Performs these tasks. `on_commit` gets the number of tasks in the queue. Returns the applied
/// index of each intermediate report.
fn reports(tasks: Vec<Task>, on_commit: impl Fn(usize) + Send + Sync + 'static) -> Vec<u64> {
    let mailbox = mailbox();
    let (sender, queue) = crossbeam_channel::unbounded();
    tasks.into_iter().for_each(move |task| sender.send(task).unwrap());
    let hook_queue = queue.clone();
    let hook = move |_: &_, _: &_| on_commit(hook_queue.len());
    let hooks = Config::local(["a"]).unwrap().on_commit(hook).commit_hooks().to_vec();
    run(
        &mailbox,
        Worker::new(ReplicatedState::new("a", OWN, None, hooks), None, &Arc::default()),
        &queue,
    );
    let index = |input| match input {
        NodeInput::Done(result) => (!result.is_finished).then_some(result.state.index.0),
        _ => panic!("an unexpected input"),
    };
    mailbox.inputs().try_iter().filter_map(index).collect()
}

#[test]
fn a_job_that_is_stopped_counts_its_skipped_commands() {
    let (mailbox, should_stop) = (mailbox(), Arc::<AtomicBool>::default());
    let flag = should_stop.clone();
    // This state machine cannot decode the commands.
    let config = Config::local(["a"]).unwrap().state_machine(|_| NoState);
    let config = config.on_commit(move |_, _| flag.store(true, Ordering::Relaxed));
    let machine = config.make_state_machine("a").map(Result::unwrap);
    let rsm = ReplicatedState::new("a", OWN, machine, config.commit_hooks().to_vec());
    let (sender, queue) = crossbeam_channel::unbounded();
    sender.send(Task::Perform(job())).unwrap();
    drop(sender);
    run(&mailbox, Worker::new(rsm, None, &should_stop), &queue);
    assert_eq!(mailbox.recorder.codec_failures.load(Ordering::Relaxed), 1);
}

#[test]
fn a_slow_job_reports_each_command() {
    let reports = reports(vec![Task::Perform(job())], |_| std::thread::sleep(REPORT_INTERVAL));
    assert!(reports.contains(&2) && reports.contains(&3), "{reports:?}");
}

/// The clients of the commands do not wait for slow queries.
#[test]
fn commands_are_reported_before_queries_are_answered() {
    let job = ApplyJob { queries: vec![(1, StateQuery::Id("id".to_string()))], ..job() };
    assert_eq!(reports(vec![Task::Perform(job)], |_| {}).last(), Some(&3));
}

#[test]
fn unwanted_results_are_freed_during_a_slow_job() {
    let (sender, queue_lengths) = crossbeam_channel::unbounded();
    reports(vec![Task::Perform(job()), Task::Free(Vec::new())], move |queue_length| {
        sender.send(queue_length).unwrap();
        std::thread::sleep(REPORT_INTERVAL);
    });
    assert_eq!(queue_lengths.try_iter().last(), Some(0));
}

/// Starts an apply thread whose commands take twice as long as `INLINE_LIMIT`. The channel receives
/// for each command whether it ran inline.
fn spawn_slow(mailbox: &Arc<Mailbox>) -> (ApplyThread, Receiver<bool>) {
    let ((sender, was_inline), caller) =
        (crossbeam_channel::unbounded(), std::thread::current().id());
    let config = Config::local(["a"]).unwrap().on_commit(move |_, _| {
        sender.send(std::thread::current().id() == caller).unwrap();
        std::thread::sleep(2 * INLINE_LIMIT);
    });
    let rsm = ReplicatedState::new("a", OWN, None, config.commit_hooks().to_vec());
    (ApplyThread::spawn(mailbox, rsm, None, INLINE_LIMIT).unwrap(), was_inline)
}

#[test]
fn the_thread_finishes_a_slow_inline_job_and_performs_the_next_ones() {
    let mailbox = mailbox();
    let (mut thread, was_inline) = spawn_slow(&mailbox);
    let blocked_us = thread.perform_inline(&mailbox, job(), Time(0)).unwrap().expect("too slow");
    let mut outcomes = 0;
    loop {
        let input = mailbox.inputs().recv_timeout(Duration::from_secs(30));
        let Ok(NodeInput::Done(result)) = input else { panic!("the job has not ended") };
        outcomes += result.outcomes.len();
        if result.is_finished {
            break;
        }
    }
    assert_eq!((outcomes, Vec::from_iter(was_inline.try_iter())), (3, vec![true, false]));
    // The pause starts when the event loop continues.
    let is_inline = [20, 21].map(|factor| thread.is_inline(&job(), Time(factor * blocked_us)));
    assert_eq!(is_inline, [false, true]);
}

#[test]
fn a_panic_in_the_remaining_work_of_an_inline_job_names_its_entry() {
    let config = Config::local(["a"]).unwrap().on_commit(|_, entry| match entry.index {
        2 => std::thread::sleep(2 * INLINE_LIMIT),
        _ => panic!("in {}", std::thread::current().name().unwrap()),
    });
    let rsm = ReplicatedState::new("a", OWN, None, config.commit_hooks().to_vec());
    let mailbox = mailbox();
    let mut thread = ApplyThread::spawn(&mailbox, rsm, None, INLINE_LIMIT).unwrap();
    thread.perform_inline(&mailbox, job(), Time(0)).unwrap().expect("too slow");
    let reason = loop {
        let input = mailbox.inputs().recv_timeout(Duration::from_secs(30)).expect("a report");
        if let NodeInput::MachinePanicked(reason) = input {
            break reason;
        }
    };
    assert!(reason.ends_with("panicked at entry 3, 1: in a-machine"), "{reason}");
}

#[test]
fn a_time_limit_can_be_shorter_than_the_interval_between_reports() {
    let rsm = ReplicatedState::new("a", OWN, None, Vec::new());
    let (worker, mut job) = (Worker::new(rsm, None, &Arc::default()), job());
    let mailbox = mailbox();
    let end = worker.lock().perform(&mailbox, &mut job, Duration::ZERO, || {});
    assert!(matches!(end, JobEnd::Interrupted { .. }));
    assert_eq!(job.entries.len(), 2);
    assert_eq!(mailbox.inputs().len(), 1, "the first entry was not reported");
}

#[test]
fn a_suspended_process_pauses_inline_jobs_for_at_most_a_minute() {
    assert_eq!([5_000, 3_600_000_000].map(inline_pause_us), [100_000, 60_000_000]);
}
