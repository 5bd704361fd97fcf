//! Tests of the progress of a single follower.

mod send_queue;
mod snapshots;

use super::*;

fn replicating() -> Progress {
    let mut progress = Progress::new(Index(0), Time(0));
    progress.on_sent(1, Index(0), 50, Time(0));
    progress.on_matched(1, Index(0), Time(1_000));
    progress
}

#[test]
fn a_follower_is_behind_only_if_a_larger_window_would_help_it() {
    let mut progress = replicating();
    progress.on_sent(2, Index(10), 50, Time(1_000));
    assert_eq!([10, 11].map(|commit| progress.is_behind(Index(commit))), [false, true]);
    progress.set_full(3, true);
    assert!(!progress.is_behind(Index(11)), "it rejects entries");
    assert!(!Progress::new(Index(0), Time(0)).is_behind(Index(11)), "it has not replied");
}

/// A follower accepts a probe, but has not written the entries before it yet. The leader sends them
/// again in appends of the usual size.
#[test]
fn entries_before_a_probe_are_sent_again_if_they_were_not_written() {
    let mut progress = Progress::new(Index(5_000), Time(0));
    progress.on_sent(1, Index(5_001), 50, Time(0));
    progress.on_matched(1, Index(100), Time(1_000));
    assert_eq!(progress.next_append(), (Index(101), None));
    progress.on_sent(2, Index(200), 50, Time(1_000));
    progress.on_heartbeat_reply(3, Index(0), Time(2_000));
    assert_eq!(progress.next_append(), (Index(101), Some(Index(200))));
}

/// Pitfalls reordered-append-replies and next-index-too-low: late, duplicate and reordered replies
/// never decrease `match_index`, and `next_index` stays above it. Tests every order of five
/// replies, each delivered twice.
#[test]
fn reordered_and_duplicate_replies_give_the_same_progress() {
    fn orders(rest: Vec<u64>) -> Vec<Vec<u64>> {
        if rest.is_empty() {
            return vec![vec![]];
        }
        let mut all = vec![];
        for (position, &first) in rest.iter().enumerate() {
            let mut others = rest.clone();
            others.remove(position);
            for mut order in orders(others) {
                order.insert(0, first);
                all.push(order);
            }
        }
        all
    }
    for order in orders(vec![2, 3, 4, 5, 6]) {
        let mut progress = replicating();
        for seq in 2..=6 {
            progress.on_sent(seq, Index(seq), 100, Time(2_000));
        }
        let mut highest = Index(0);
        for seq in order.iter().chain(order.iter().rev()) {
            progress.on_matched(*seq, Index(*seq), Time(3_000));
            highest = highest.max(Index(*seq));
            assert_eq!(progress.match_index(), highest);
        }
        assert_eq!(progress.next_index(), Index(7));
        assert_eq!(progress.deadline(), None, "an append is still in flight");
    }
}

/// Tests random sends, replies, rejections and timeouts. The appends in flight must equal those in
/// a simple list, and must stay within the window.
#[test]
fn appends_in_flight_match_a_simple_model() {
    for seed in 0..500 {
        let mut rng = crate::types::rng::Rng::new(seed);
        let mut progress = Progress::new(Index(0), Time(0));
        let (mut seq, mut end, mut now) = (0, 0, 0);
        // `all_sent` has every append, and `model` those that are neither answered nor timed out.
        let mut all_sent: Vec<InflightAppend> = Vec::new();
        let mut model: Vec<InflightAppend> = Vec::new();
        for _ in 0..200 {
            now += rng.between(0, 40_000);
            let probing = matches!(progress.state, ProgressState::Probe { .. });
            match rng.between(0, 5) {
                0 | 1 => {
                    end += rng.between(0, 3);
                    if progress.may_send(progress.next_index() <= Index(end)) {
                        seq += 1;
                        let (first, again) = progress.next_append();
                        let last = again.unwrap_or(Index(end.max(first.previous().0)));
                        let position = model.iter().position(|sent| Some(sent.last) == again);
                        assert_eq!(
                            position.is_some(),
                            again.is_some(),
                            "seed {seed}: the lost append is not in flight"
                        );
                        let before = position.map(|position| {
                            position.checked_sub(1).map(|position| model[position])
                        });
                        if let Some(before) = before {
                            let before = before.map_or(progress.match_index(), |sent| sent.last);
                            assert_eq!(
                                first,
                                before.next(),
                                "seed {seed}: other entries are sent again"
                            );
                        }
                        let new = rng.between(1, 60_000) as usize;
                        let bytes = position.map_or(new, |position| model[position].bytes);
                        let sent = InflightAppend { seq, last, bytes, at: Time(now) };
                        progress.on_sent(seq, last, new, Time(now));
                        all_sent.push(sent);
                        match position {
                            Some(position) => model[position] = sent,
                            None => model.push(sent),
                        }
                    }
                }
                2 | 3 if !all_sent.is_empty() => {
                    let sent = all_sent[rng.between(0, all_sent.len() as u64 - 1) as usize];
                    let before = progress.match_index();
                    progress.on_matched(sent.seq, sent.last, Time(now));
                    assert_eq!(progress.match_index(), before.max(sent.last));
                    let replicates = matches!(progress.state, ProgressState::Replicate(_));
                    model.retain(|other| other.last > progress.match_index());
                    if probing && replicates {
                        model.clear();
                    }
                }
                4 if !all_sent.is_empty() => {
                    let sent = all_sent[rng.between(0, all_sent.len() as u64 - 1) as usize];
                    let agree = progress.match_index();
                    progress.on_mismatch(sent.seq, sent.last, agree, Time(now));
                    if matches!(progress.state, ProgressState::Probe { .. }) {
                        model.clear();
                    }
                }
                _ if progress.on_tick(Time(now)) => model.clear(),
                _ => {}
            }
            if let ProgressState::Replicate(inflights) = &progress.state {
                let bytes = inflights.bytes();
                assert_eq!(inflights.sent(), model, "seed {seed}");
                assert_eq!(
                    bytes,
                    model.iter().map(|sent| sent.bytes).sum::<usize>(),
                    "seed {seed}"
                );
                assert!(bytes < MIN_WINDOW + 60_000, "seed {seed}: {bytes} bytes in flight");
            }
            progress.check();
        }
    }
}

/// The probe does not move back towards the start of the log.
#[test]
fn an_unanswered_probe_is_repeated_at_the_same_index() {
    let mut progress = Progress::new(Index(1_000), Time(0));
    progress.on_sent(1, Index(1_001), 50, Time(0));
    assert!(progress.on_tick(progress.deadline().expect("an append is in flight")));
    assert_eq!(progress.next_index(), Index(1_001));
}

/// If late replies did not count, each append on this path would time out.
#[test]
fn late_replies_measure_a_path_that_became_slow() {
    let mut progress = Progress::new(Index(0), Time(0));
    progress.on_sent(1, Index(1), 50, Time(0));
    progress.on_matched(1, Index(1), Time(1_000));
    progress.on_sent(2, Index(2), 50, Time(10_000));
    assert!(progress.on_tick(Time(60_000)), "the timeout fits the previous round trip");
    progress.on_sent(3, Index(2), 50, Time(60_000));
    progress.on_matched(2, Index(2), Time(90_000));
    progress.on_sent(4, Index(3), 50, Time(100_000));
    let timeout_us = progress.deadline().expect("an append is in flight").since(Time(100_000));
    assert!(timeout_us > 80_000, "replies take 80 ms, but time out after {timeout_us} us");
}

#[test]
fn the_timeout_is_longer_than_a_very_long_round_trip() {
    let mut progress = Progress::new(Index(0), Time(0));
    progress.on_sent(1, Index(1), 50, Time(0));
    progress.on_matched(1, Index(1), Time(600_000));
    progress.on_sent(2, Index(2), 50, Time(1_000_000));
    assert!(!progress.on_tick(Time(1_700_000)));
}

/// Pitfall stale-rejection: a stale rejection does not reset the progress after a later success.
#[test]
fn stale_rejections_change_nothing() {
    let mut progress = replicating();
    progress.on_sent(2, Index(5), 100, Time(0));
    progress.on_sent(3, Index(9), 100, Time(0));
    progress.on_matched(3, Index(9), Time(1_000));
    assert!(!progress.on_mismatch(2, Index(0), Index(0), Time(2_000)));
    assert!(!progress.on_mismatch(7, Index(20), Index(3), Time(2_000)), "never sent");
    assert_eq!((progress.match_index(), progress.next_index()), (Index(9), Index(10)));
}

/// The follower has received the entries of the probe, but has not written them yet.
#[test]
fn entries_of_a_matching_probe_are_not_sent_again() {
    let mut progress = Progress::new(Index(5), Time(0));
    progress.on_sent(1, Index(8), 300, Time(0));
    progress.on_matched(1, Index(5), Time(1_000));
    assert_eq!((progress.match_index(), progress.next_index()), (Index(5), Index(9)));
    progress.on_matched(1, Index(8), Time(2_000));
    assert_eq!((progress.match_index(), progress.next_index()), (Index(8), Index(9)));
    assert_eq!(progress.deadline(), None);
}

#[test]
fn the_window_limits_the_bytes_in_flight() {
    let mut progress = replicating();
    let mut sent = 0;
    while progress.may_send(true) {
        sent += 1;
        progress.on_sent(1 + sent, Index(sent), 60_000, Time(0));
    }
    assert!(sent as usize * 60_000 <= MIN_WINDOW + 60_000, "{sent} datagrams");
    assert!(!progress.may_send(false));
    progress.on_matched(2, Index(1), Time(500));
    assert!(progress.may_send(true), "a reply makes room");
    progress.set_window(0);
    assert!(!progress.may_send(true), "the transport has no room");
}

#[test]
fn a_dead_follower_gets_no_entries_after_two_timeouts() {
    let mut progress = replicating();
    progress.on_sent(2, Index(1), 100, Time(0));
    assert!(progress.on_tick(Time(1_000_000)));
    assert!(progress.may_send(true));
    progress.on_sent(3, Index(1), 100, Time(1_000_000));
    assert!(progress.on_tick(Time(2_000_000)));
    assert!(!progress.may_send(true), "two appends are unanswered");
    assert_eq!(progress.deadline(), None);
    progress.on_heartbeat_reply(9, Index(0), Time(0));
    assert!(progress.may_send(true), "it has answered a heartbeat");
}

#[test]
fn a_heartbeat_reply_reveals_lost_appends() {
    let mut progress = replicating();
    progress.on_sent(2, Index(4), 100, Time(0));
    assert!(!progress.on_heartbeat_reply(3, Index(4), Time(0)), "the entries arrived");
    assert!(progress.on_heartbeat_reply(4, Index(2), Time(0)));
    assert_eq!(progress.next_append(), (Index(1), Some(Index(4))));
}

#[test]
fn a_follower_that_has_to_verify_its_log_again_is_probed() {
    let mut progress = replicating();
    progress.on_sent(2, Index(4), 100, Time(0));
    progress.on_matched(2, Index(4), Time(1_000));
    assert!(!progress.may_send(false), "there is nothing to send");
    assert!(!progress.on_heartbeat_reply(3, Index(0), Time(0)), "nothing was lost");
    assert!(progress.may_send(false), "the logs are compared again");
    assert_eq!((progress.match_index(), progress.next_index()), (Index(4), Index(5)));
}

/// Returns a progress with one append in flight for each of the entries 2 to `last - 1`. The append
/// of entry `n` has the number `n + 1`. Entry 1 matches.
fn replicating_through(last: u64) -> Progress {
    let mut progress = replicating();
    progress.on_sent(2, Index(1), 100, Time(1_000));
    progress.on_matched(2, Index(1), Time(2_000));
    for seq in 3..=last {
        progress.on_sent(seq, Index(seq - 1), 100, Time(2_000));
    }
    progress
}

/// Sends all lost appends again and returns the first and last entry of each.
fn resend_lost(progress: &mut Progress, mut seq: u64, now: Time) -> Vec<(u64, u64)> {
    let mut resent = Vec::new();
    while let (first, Some(last)) = progress.next_append() {
        assert!(progress.may_send(false), "{first} to {last} are lost");
        progress.on_sent(seq, last, 100, now);
        resent.push((first.0, last.0));
        seq += 1;
    }
    assert!(!progress.may_send(false), "another append is lost");
    resent
}

/// The follower has buffered the appends that it rejected, so they are not sent again.
#[test]
fn only_lost_appends_are_sent_again() {
    let mut progress = replicating_through(8);
    // The appends 4 and 7 are lost. Append 3 arrived, and its reply is late.
    assert!(progress.on_mismatch(5, Index(3), Index(2), Time(3_000)));
    assert_eq!(resend_lost(&mut progress, 9, Time(3_000)), [(3, 3)]);
    progress.on_mismatch(6, Index(4), Index(2), Time(3_000));
    progress.on_mismatch(8, Index(6), Index(2), Time(3_000));
    assert_eq!(resend_lost(&mut progress, 10, Time(3_000)), [(6, 6)]);
    assert_eq!(progress.next_index(), Index(8), "new entries continue after the last append");
    progress.on_matched(10, Index(7), Time(4_000));
    assert_eq!((progress.match_index(), progress.deadline()), (Index(7), None));
}

/// Only a reply to an append that was sent later shows that the second attempt was lost as well.
#[test]
fn an_append_that_is_lost_twice_is_sent_three_times() {
    let mut progress = replicating_through(5);
    progress.on_mismatch(4, Index(2), Index(1), Time(3_000));
    assert_eq!(resend_lost(&mut progress, 6, Time(3_000)), [(2, 2)]);
    progress.on_mismatch(5, Index(3), Index(1), Time(3_000));
    assert!(
        resend_lost(&mut progress, 7, Time(3_000)).is_empty(),
        "append 5 was sent before the second attempt"
    );
    progress.on_sent(7, Index(5), 100, Time(3_000));
    progress.on_mismatch(7, Index(4), Index(1), Time(4_000));
    assert_eq!(resend_lost(&mut progress, 8, Time(4_000)), [(2, 2)]);
}

/// The follower may have dropped the appends that it rejected. A heartbeat reply shows this.
#[test]
fn rejected_appends_that_are_not_buffered_are_sent_again() {
    let mut progress = replicating_through(5);
    progress.on_mismatch(4, Index(2), Index(1), Time(3_000));
    progress.on_mismatch(5, Index(3), Index(1), Time(3_000));
    assert_eq!(resend_lost(&mut progress, 6, Time(3_000)), [(2, 2)]);
    progress.on_heartbeat_reply(7, Index(1), Time(3_500));
    assert_eq!(
        resend_lost(&mut progress, 8, Time(3_500)),
        [(2, 2)],
        "the other appends may be buffered"
    );
    progress.on_matched(8, Index(2), Time(4_000));
    assert!(progress.on_heartbeat_reply(9, Index(2), Time(5_000)));
    assert_eq!(resend_lost(&mut progress, 10, Time(5_000)), [(3, 3), (4, 4)]);
}

/// A follower rejects an append because an earlier one is missing or because the logs differ. For
/// the first append in flight, only the second reason is possible.
#[test]
fn a_rejection_of_the_first_append_in_flight_is_not_a_loss() {
    let mut progress = Progress::new(Index(5), Time(0));
    progress.on_sent(1, Index(5), 50, Time(0));
    progress.on_matched(1, Index(5), Time(1_000));
    progress.match_index = Index(2);
    progress.on_sent(2, Index(6), 100, Time(1_000));
    progress.on_sent(3, Index(7), 100, Time(1_000));
    assert!(progress.on_mismatch(2, Index(5), Index(3), Time(2_000)));
    assert!(matches!(progress.state, ProgressState::Probe { .. }));
    assert_eq!(progress.next_index(), Index(4));
}

/// A rejected append is acknowledged only after the missing one has arrived, so this time is not
/// the round trip time. The rejection itself measures it.
#[test]
fn buffered_appends_do_not_measure_the_round_trip() {
    let mut progress = replicating_through(4);
    progress.on_mismatch(4, Index(2), Index(1), Time(4_000));
    resend_lost(&mut progress, 5, Time(4_000));
    let measured = progress.round_trip;
    assert_eq!(measured.expect("the rejection measures it").smoothed_us, (7 * 1_000 + 2_000) / 8);
    progress.on_matched(4, Index(3), Time(90_000));
    assert_eq!(progress.round_trip, measured);
}

/// The round trip time is published, and limits how long the leader waits for a reply.
#[test]
fn a_suspension_does_not_change_the_round_trip_time() {
    let mut progress = replicating_through(4);
    progress.on_matched(3, Index(2), Time(2_000));
    let measured = progress.round_trip;
    assert!(measured.is_some());
    progress.on_matched(4, Index(3), Time(3_600_000_000));
    assert_eq!(progress.round_trip, measured);
}

/// Returns a follower that has received, but not synced, a whole window in the appends 2 and 3.
fn waiting_for_its_disk() -> Progress {
    let mut progress = replicating();
    progress.on_sent(2, Index(1), MIN_WINDOW / 2, Time(2_000));
    progress.on_sent(3, Index(2), MIN_WINDOW / 2, Time(2_000));
    assert!(!progress.may_send(true), "the window is full");
    progress.on_heartbeat_reply(4, Index(2), Time(3_000));
    assert!(progress.may_send(true), "the window is empty");
    progress
}

/// The follower was a candidate in the meantime, so it has to verify the entries again.
#[test]
fn received_appends_fill_the_window_if_they_are_sent_again() {
    let mut progress = waiting_for_its_disk();
    progress.on_heartbeat_reply(5, Index(0), Time(4_000));
    assert_eq!(resend_lost(&mut progress, 6, Time(4_000)), [(1, 1), (2, 2)]);
    assert!(!progress.may_send(true));
}

#[test]
fn a_received_append_makes_no_more_room_when_it_is_synced() {
    let mut progress = waiting_for_its_disk();
    progress.on_sent(5, Index(3), MIN_WINDOW - 1, Time(3_000));
    progress.on_matched(2, Index(1), Time(4_000));
    assert!(progress.may_send(true));
    progress.on_sent(6, Index(4), 1, Time(4_000));
    assert!(!progress.may_send(true));
}

#[test]
fn the_largest_window_can_be_filled() {
    let mut progress = replicating();
    progress.set_window(MAX_WINDOW);
    progress.on_sent(2, Index(1), MAX_WINDOW - 1, Time(2_000));
    assert!(progress.may_send(true));
}

#[test]
fn only_replies_that_confirm_the_first_append_restart_the_timeout() {
    let mut progress = waiting_for_its_disk();
    progress.on_heartbeat_reply(5, Index(1), Time(9_000));
    assert_eq!(progress.deadline(), Some(Time(9_000 + MIN_REPLY_TIMEOUT_US)));
    // This heartbeat is older than the appends.
    progress.on_heartbeat_reply(1, Index(0), Time(10_000));
    assert_eq!(progress.deadline(), Some(Time(9_000 + MIN_REPLY_TIMEOUT_US)));
}

/// Append 4 overtakes append 3, and its rejection arrives after the reply to append 3.
#[test]
fn a_rejection_at_an_entry_that_matches_by_now_is_ignored() {
    let mut progress = replicating_through(4);
    progress.on_matched(3, Index(2), Time(3_000));
    assert!(!progress.on_mismatch(4, Index(2), Index(1), Time(3_000)));
    assert_eq!(progress.next_append(), (Index(4), None));
}

#[test]
fn only_the_reply_to_a_later_message_shows_a_loss_or_ends_a_probe() {
    let mut progress = replicating_through(4);
    assert!(!progress.on_heartbeat_reply(2, Index(0), Time(3_000)));
    assert_eq!(progress.next_append(), (Index(4), None));

    let mut progress = Progress::new(Index(5), Time(0));
    progress.on_sent(2, Index(8), 100, Time(0));
    progress.on_matched(1, Index(3), Time(1_000));
    progress.on_heartbeat_reply(1, Index(3), Time(1_000));
    progress.on_heartbeat_reply(3, Index(8), Time(1_000));
    assert!(!progress.may_send(true), "the probe has arrived, and waits for the disk");
}

#[test]
fn a_late_heartbeat_reply_does_not_mark_the_follower_as_full() {
    let mut progress = replicating();
    for (seq, is_behind) in [(3, false), (2, true)] {
        progress.on_reply(seq, None);
        progress.set_full(seq, is_behind);
    }
    assert!(!progress.is_full());
}

/// The log of the leader ends at 20. A probe before its start would lead to a snapshot, and one at
/// index 0 would send the whole log.
#[test]
fn a_restarted_follower_is_probed_at_its_last_match_or_at_the_end() {
    for (matched, base, next) in [(5, 5, 6), (5, 6, 21), (0, 0, 21)] {
        let mut progress = replicating();
        progress.on_matched(1, Index(matched), Time(1_000));
        progress.set_full(2, true);
        progress.unanswered = MAX_TIMEOUTS;
        progress.on_restart(Index(base), Index(20));
        assert_eq!(progress.next_index(), Index(next));
        assert!(progress.may_send(false) && !progress.is_full());
    }
}

/// The follower rejected the probe before it wrote the entries up to 3, and its replies are
/// reordered.
#[test]
fn a_rejection_never_moves_the_probe_before_an_entry_that_matches() {
    let mut progress = Progress::new(Index(5), Time(0));
    progress.on_sent(2, Index(8), 100, Time(0));
    progress.on_matched(1, Index(3), Time(1_000));
    assert!(progress.on_mismatch(2, Index(5), Index(1), Time(1_000)));
    assert_eq!(progress.next_index(), Index(4));
}

#[test]
fn neither_a_restart_nor_an_acknowledgement_ends_a_pause() {
    let mut progress = replicating();
    progress.on_sent(2, Index(5), 100, Time(2_000));
    progress.on_matched(2, Index(5), Time(3_000));
    progress.pause();
    progress.on_restart(Index(0), Index(7));
    progress.on_matched(4, Index(7), Time(5_000));
    assert_eq!((progress.match_index(), progress.may_send(true)), (Index(0), false));
    progress.resume(Index(7));
    assert_eq!((progress.next_index(), progress.may_send(false)), (Index(8), true));
}
