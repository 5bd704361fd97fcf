//! The public node and its client, and everything that needs the operating system: threads, sockets
//! and the clock.
//!
//! May use: `types`, `threads`, `api`, `client`, `raft`, `transport`, `storage`, `cluster`, `rsm`,
//! `engine`, `remote`.
//!
//! The main thread of a node waits for the start and then runs the event loop. Disk writes, the
//! user's state machine and name lookups have their own threads.
//!
//! | module | topic |
//! |---|---|
//! | `node`, `typed_client`, `export` | `RaftNode`, `Client` and `export` |
//! | `migrate` | the conversion of a directory of the first release |
//! | `remote` | `Remote`, its thread, and the thread that serves it in a node |
//! | `access`, `mailbox` | the checks of a request, and the data that a node shares with its threads |
//! | `resources`, `open_storage`, `shortage_retry` | the start and the restart |
//! | `event_loop`, `batching`, `forwarded_check` | the main thread |
//! | `status_publisher`, `published`, `token_waits`, `logging`, `state_warnings` | the status, log lines and events |
//! | `apply_thread`, `slow_callbacks`, `stopwatch` | the thread of the state machine |
//! | `repair_files`, `temporary_file` | the snapshots of a repair, and of a backup |
//! | `disk_thread`, `resolver`, `task_queue` | the other threads, and the wait for a task |
//! | `udp`, `error_queue`, `clock`, `os_random` | the socket, the time and random numbers |
//! | `testing` | helpers for tests |

mod access;
mod apply_thread;
mod batching;
pub(crate) mod clock;
mod disk_thread;
mod error_queue;
mod event_loop;
pub(crate) mod export;
mod foreign_data;
mod forwarded_check;
mod logging;
pub(crate) mod mailbox;
pub(crate) mod migrate;
pub(crate) mod node;
mod open_storage;
mod os_random;
mod published;
pub(crate) mod remote;
mod repair_files;
mod resolver;
mod resources;
mod shortage_retry;
mod slow_callbacks;
mod state_warnings;
mod status_publisher;
mod stopwatch;
mod task_queue;
mod temporary_file;
#[cfg(test)]
pub(crate) mod testing;
mod token_waits;
pub(crate) mod typed_client;
pub(crate) mod udp;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use crossbeam_channel::Sender;
use mio::{Poll, Token};

use crate::api::config::Config;
use crate::api::error::{Error, RequestError};
use crate::cluster::summarize_lost_log;
use crate::cluster::wire::message::LogSummary;
use crate::raft::PersistedState;
use crate::runtime::mailbox::{Mailbox, NodeInput, RunState};
use crate::storage::Contradiction;
use crate::threads::callback_guard;
use crate::types::ids::NodeId;
use crate::types::keyring::Keyring;

pub(crate) use self::os_random::random_nonzero;
pub(crate) use self::resources::{NodeResources, open_resources};

use self::event_loop::{EventLoop, StopReason};
use self::shortage_retry::ShortageRetry;

/// Identifies the waker in `mio`. The waker ends the sleep of the event loop when an input arrives.
pub(crate) const WAKER: Token = Token(0);

/// The state that the thread of a node owns.
pub(crate) struct NodeThread {
    pub(crate) mailbox: Arc<Mailbox>,
    pub(crate) config: Config,
    pub(crate) resources: NodeResources,
    pub(crate) stopped_node: StoppedNode,
    pub(crate) run: u64,
}

/// The state that a stopped node keeps for the next start.
pub(crate) struct StoppedNode {
    pub(crate) poll: Poll,
    pub(crate) saved: PersistedState,
    /// Set if a leader has contradicted a committed entry, so that the node must not start again
    /// with `saved`. A node with a disk stores this on the disk instead.
    pub(crate) contradiction: Option<Contradiction>,
    /// The obsolete log that the node has given up, until it has another one (see
    /// `ClusterConfig::lost_log`). A node with a disk reads this from the disk instead.
    pub(crate) lost_log: Option<LogSummary>,
}

impl NodeThread {
    /// The main function of the thread. Waits for the start, runs the node, and finally answers all
    /// pending requests.
    pub(crate) fn run(self) -> StoppedNode {
        // User code that runs in this thread (wakers, a logger, `applied` and the destructor of the
        // state machine) must not wait for this node.
        let _guard = callback_guard::enter();
        let NodeThread { mailbox, config, mut resources, stopped_node, run } = self;
        let StoppedNode { mut poll, saved, mut lost_log, .. } = stopped_node;
        resources.lost_log = resources.lost_log.or(lost_log.clone());
        let (mut saved, mut contradiction, mut was_started) = (Some(saved), None, false);
        let has_disk = resources.disk.is_some();
        // Reports the result of the start to the caller of `RaftNode::start`.
        let mut start_reporter = None;
        let result = catch_unwind(AssertUnwindSafe(|| {
            start_reporter = wait_for_start(&mailbox, run);
            if start_reporter.is_none() {
                drop(resources);
                return Ok(());
            }
            was_started = true;
            let secrets = resources.secrets.clone();
            let mut event_loop = EventLoop::new(&mailbox, &config, resources, &mut saved, run)?;
            if let Some(reporter) = start_reporter.take() {
                let _ = reporter.send(Ok(()));
            }
            loop {
                let reason = event_loop.run(&mut poll);
                let log_is_obsolete = matches!(reason, StopReason::LogObsolete(_));
                let (persisted, found_contradiction) = event_loop.shut_down(reason);
                (saved, contradiction) = (Some(persisted), found_contradiction);
                drain_mailbox(&mailbox, run);
                if !log_is_obsolete || mailbox.run_state() == RunState::Failed {
                    return Ok::<(), Error>(());
                }
                // Without a disk, the log is in `saved`.
                lost_log = saved.as_ref().and_then(summarize_lost_log);
                let retry = ShortageRetry { mailbox: &mailbox, config: &config, run };
                match restart_with_empty_log(
                    &retry,
                    secrets.as_ref(),
                    &poll,
                    &mut saved,
                    lost_log.as_ref(),
                )? {
                    Some(restarted) => event_loop = restarted,
                    None => return Ok(()),
                }
            }
        }));
        let failure = match result {
            Ok(Ok(())) => None,
            Ok(Err(error)) => {
                if has_disk {
                    saved = saved.map(PersistedState::without_log);
                }
                let reason = format!("{error:#}");
                if let Some(reporter) = start_reporter.take() {
                    let _ = reporter.send(Err(error));
                }
                Some(reason)
            }
            Err(panic) => {
                Some(format!("the event loop panicked: {}", callback_guard::panic_message(&*panic)))
            }
        };
        if let Some(reason) = failure {
            logging::log_failure(&mailbox, &reason);
            mailbox.mark_failed(run, reason);
        }
        mailbox.mark_stopped(run);
        drain_mailbox(&mailbox, run);
        if was_started {
            logging::emit_stopped(&mailbox, &config);
        }
        // After a panic, the state in memory may be inconsistent. A node without a disk then starts
        // again with an empty log and a new node id, and a node with a disk recovers from it. The id
        // is 0 if there are no random numbers. 0 is not valid, so the next start generates another
        // one.
        let saved =
            saved.unwrap_or_else(|| PersistedState::empty(NodeId(random_nonzero().unwrap_or(0))));
        let lost_log = lost_log.filter(|_| !has_disk && saved.hard.cluster.is_none());
        StoppedNode { poll, saved, contradiction, lost_log }
    }
}

/// Rejects the queued requests, and reports what has failed since the end of the event loop. After
/// a panic or an error of the state machine, the state of the program may be inconsistent, so the
/// run counts as failed.
fn drain_mailbox(mailbox: &Mailbox, run: u64) {
    let failures = mailbox.reject_queued();
    if let Some(reason) = failures.disk {
        logging::log_late_disk_failure(mailbox, &reason);
    }
    if let Some(reason) = failures.machine {
        logging::log_failure(mailbox, &reason);
        mailbox.mark_failed(run, reason);
    }
}

/// Restarts a node that cannot continue with its log (see `ObsoleteLog`), with an empty log and a
/// new node id. All threads that used the old log must have ended. The secrets stay the same,
/// because their file is only read when the user starts the node. Returns `None` if the node is
/// stopped during a shortage.
fn restart_with_empty_log<'a>(
    retry: &ShortageRetry<'a>,
    secrets: Option<&Keyring>,
    poll: &Poll,
    saved: &mut Option<PersistedState>,
    lost_log: Option<&LogSummary>,
) -> Result<Option<EventLoop<'a>>, Error> {
    let ShortageRetry { mailbox, config, run } = *retry;
    // This must not be repeated when the new log exists, because it would rename the new log, too.
    let renamed = retry.repeat(|| open_storage::rename_obsolete_log(config, &mailbox.name))?;
    if renamed.is_none() {
        return Ok(None);
    }
    let empty = PersistedState::empty(NodeId(random_nonzero()?));
    mailbox.published.lock().reset_to(&empty);
    *saved = Some(empty);
    retry.repeat(|| {
        // Removes the results that the threads of a failed attempt have queued.
        mailbox.reject_queued();
        let mut resources =
            open_resources(config, &mailbox.name, secrets.cloned(), poll.registry())?;
        resources.lost_log = resources.lost_log.or(lost_log.cloned());
        let event_loop = EventLoop::new(mailbox, config, resources, saved, run)?;
        // Requests must be accepted before the end of a shortage is reported.
        mailbox.set_unavailable(None);
        Ok(event_loop)
    })
}

/// Waits for the start and rejects requests until then. Returns the channel for the result of the
/// start, or `None` if the node is stopped without having been started.
fn wait_for_start(mailbox: &Mailbox, run: u64) -> Option<Sender<Result<(), Error>>> {
    loop {
        match mailbox.inputs().recv() {
            Ok(NodeInput::Start(reporter)) => {
                mailbox.mark_running(run);
                return Some(reporter);
            }
            Ok(NodeInput::Stop(stopped)) if stopped == run => return None,
            Ok(NodeInput::Request(responder, _)) => {
                let _ = responder.answer(Err(RequestError::NotStarted));
            }
            Ok(_) => {}
            Err(_) => return None,
        }
    }
}
