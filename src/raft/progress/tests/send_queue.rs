//! Appends that wait in the queue of the transport.

use super::*;

/// Returns a follower with a probe in flight, and one with an append, both sent at 2 ms.
fn with_one_in_flight() -> [Progress; 2] {
    [Progress::new(Index(0), Time(0)), replicating()].map(|mut progress| {
        progress.on_sent(2, Index(5), 100, Time(2_000));
        progress
    })
}

#[test]
fn an_overtaken_append_is_repeated_only_if_it_is_not_queued() {
    for (queued_at, is_repeated) in [(Some(2_000), false), (Some(2_001), true), (None, true)] {
        for mut progress in with_one_in_flight() {
            progress.queue.update(queued_at.map(Time), Time(3_000));
            progress.on_heartbeat_reply(3, Index(0), Time(4_000));
            assert_eq!(progress.may_send(false), is_repeated, "{progress:?}");
        }
    }
}

#[test]
fn a_queued_append_times_out_only_if_the_follower_is_silent() {
    for mut progress in with_one_in_flight() {
        progress.queue.update(Some(Time(2_000)), Time(3_000));
        assert_eq!(progress.deadline(), Some(Time(2_000 + LONG_REPLY_TIMEOUT_US)));
        progress.on_heartbeat_reply(3, Index(0), Time(900_000));
        progress.queue.update(Some(Time(2_000)), Time(950_000));
        assert_eq!(progress.deadline(), Some(Time(900_000 + LONG_REPLY_TIMEOUT_US)));
    }
}

#[test]
fn the_usual_timeout_starts_when_the_queue_is_empty() {
    for mut progress in with_one_in_flight() {
        progress.queue.update(Some(Time(2_000)), Time(3_000));
        progress.queue.update(None, Time(900_000));
        assert_eq!(progress.deadline(), Some(Time(900_000 + progress.reply_timeout_us())));
    }
}
