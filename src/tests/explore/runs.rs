//! The runs of the exploration: their initial states, their limits, and the events that must occur.
//!
//! The runs named `large_*` need up to a minute each for all their states. So they stop early, unless
//! `EXPLORE_STATES` is raised.

use super::bounds::Bounds;
use super::network::{Packet, all, all_but_heartbeats, figure_8, votes};
use super::search::{explore, explore_partly};
use super::sometimes::{
    COMMITTED, CRASHED, ELECTED, INSTALLED, REFUSED, SURVIVED, TRUNCATED, TWO_LEADERS,
};

const TWO_IN_ONE_TERM: &[(usize, u64)] = &[(0, 1), (1, 1)];
const ALL_IN_ONE_TERM: &[(usize, u64)] = &[(0, 1), (1, 1), (2, 1)];
const ALL_IN_TWO_TERMS: &[(usize, u64)] = &[(0, 2), (1, 2), (2, 2)];

/// Only votes, with a crash.
const VOTES: Bounds = Bounds { crashes: 1, delivers: votes, ..Bounds::NARROW };

/// A leader in term 1 that all nodes follow, an entry, and another election.
const SUCCESSION: Bounds = Bounds { elected: Some(0), entries: 1, ..Bounds::NARROW };

/// The middle of Raft Figure 8 with three nodes: only a has an entry of term 1, and only c has one
/// of term 2. Node a may start an election first, and then c. Each append contains one entry, so
/// that the old entry of a can arrive without the new one after it.
pub const FIGURE_8: Bounds = Bounds {
    logs: Some([&[1], &[], &[2]]),
    term: 2,
    candidates: &[(0, 3), (2, 4)],
    delivers: figure_8,
    append_bytes: 1,
    ..Bounds::NARROW
};

/// A future leader, a follower with the same log, and a node whose log differs from entry 2 on.
/// This node receives the committed entries as a snapshot.
pub const LAGGARD: Bounds = Bounds {
    logs: Some([&[1], &[1], &[2, 2, 2]]),
    term: 2,
    candidates: &[(0, 3)],
    compactions: 1,
    ..Bounds::NARROW
};

#[test]
fn votes_of_one_term() {
    let bounds = Bounds { candidates: ALL_IN_ONE_TERM, slow_writes: true, ..VOTES };
    explore(bounds, &[ELECTED, CRASHED, REFUSED]);
}

#[test]
fn pre_votes_of_one_term() {
    let bounds = Bounds { pre_votes: true, leader_stickiness: true, crashes: 0, ..VOTES };
    explore(Bounds { candidates: TWO_IN_ONE_TERM, ..bounds }, &[ELECTED, REFUSED]);
}

#[test]
fn a_first_election() {
    let bounds = Bounds { candidates: TWO_IN_ONE_TERM, ..Bounds::NARROW };
    explore(bounds, &[ELECTED, REFUSED]);
}

#[test]
fn an_entry_and_a_crash() {
    let bounds = Bounds { slow_writes: true, crashes: 1, candidates: &[], ..SUCCESSION };
    explore(bounds, &[ELECTED, COMMITTED, CRASHED]);
}

#[test]
#[ignore = "long test"]
fn an_entry_and_a_second_election() {
    explore(SUCCESSION, &[ELECTED, TWO_LEADERS, COMMITTED, TRUNCATED, REFUSED]);
}

#[test]
#[ignore = "long test"]
fn a_leader_that_crashes_is_succeeded() {
    let bounds = Bounds { crashes: 1, removes_late_replies: true, ..SUCCESSION };
    explore(bounds, &[ELECTED, TWO_LEADERS, COMMITTED, TRUNCATED, CRASHED, SURVIVED]);
}

#[test]
fn the_two_leaders_of_figure_8() {
    explore(
        Bounds { removes_late_replies: true, ..FIGURE_8 },
        &[ELECTED, TWO_LEADERS, TRUNCATED, REFUSED],
    );
}

#[test]
fn a_snapshot_in_place_of_another_log() {
    explore(LAGGARD, &[ELECTED, INSTALLED]);
}

#[test]
#[ignore = "long test"]
fn a_snapshot_and_a_crash() {
    let bounds = Bounds { crashes: 1, slow_writes: true, removes_late_replies: true, ..LAGGARD };
    explore(bounds, &[ELECTED, INSTALLED, CRASHED]);
}

#[test]
#[ignore = "long test"]
fn a_snapshot_and_a_second_election() {
    let bounds = Bounds { candidates: &[(0, 3), (1, 4)], removes_late_replies: true, ..LAGGARD };
    explore(bounds, &[ELECTED, TWO_LEADERS, INSTALLED]);
}

#[test]
#[ignore = "long test"]
fn large_votes_of_two_terms() {
    let bounds = Bounds { candidates: ALL_IN_TWO_TERMS, slow_writes: true, ..VOTES };
    explore_partly(
        Bounds { removes_late_replies: true, ..bounds },
        &[ELECTED, TWO_LEADERS, CRASHED, REFUSED],
    );
}

#[test]
#[ignore = "long test"]
fn large_votes_of_two_terms_with_late_replies() {
    explore_partly(
        Bounds { slow_writes: true, ..VOTES },
        &[ELECTED, TWO_LEADERS, CRASHED, REFUSED],
    );
}

#[test]
#[ignore = "long test"]
fn large_votes_and_two_crashes() {
    let bounds =
        Bounds { candidates: ALL_IN_TWO_TERMS, crashes: 2, removes_late_replies: true, ..VOTES };
    explore_partly(bounds, &[ELECTED, TWO_LEADERS, CRASHED, REFUSED]);
}

#[test]
#[ignore = "long test"]
fn large_pre_votes_under_a_leader() {
    let bounds =
        Bounds { pre_votes: true, leader_stickiness: true, steps_down: true, ..SUCCESSION };
    let bounds = Bounds { entries: 0, candidates: &[(1, 2), (2, 2)], ..bounds };
    explore_partly(
        Bounds { removes_late_replies: true, delivers: votes, ..bounds },
        &[ELECTED, TWO_LEADERS],
    );
}

#[test]
#[ignore = "long test"]
fn large_two_elections() {
    let bounds = Bounds { removes_late_replies: true, ..Bounds::NARROW };
    explore_partly(bounds, &[ELECTED, TWO_LEADERS, TRUNCATED, REFUSED]);
}

#[test]
#[ignore = "long test"]
fn large_succession_with_a_crash() {
    let bounds = Bounds { crashes: 1, ..SUCCESSION };
    explore_partly(
        bounds,
        &[ELECTED, TWO_LEADERS, COMMITTED, TRUNCATED, CRASHED, SURVIVED, REFUSED],
    );
}

#[test]
#[ignore = "long test"]
fn large_succession_with_a_crash_and_slow_disks() {
    let bounds = Bounds { crashes: 1, slow_writes: true, removes_late_replies: true, ..SUCCESSION };
    let bounds = Bounds { candidates: &[(1, 2)], ..bounds };
    explore_partly(bounds, &[ELECTED, TWO_LEADERS, COMMITTED, TRUNCATED, CRASHED, SURVIVED]);
}

#[test]
#[ignore = "long test"]
fn large_succession_with_two_entries() {
    let bounds = Bounds { entries: 2, removes_late_replies: true, ..SUCCESSION };
    explore_partly(bounds, &[ELECTED, TWO_LEADERS, COMMITTED, TRUNCATED]);
}

#[test]
#[ignore = "long test"]
fn large_heartbeats_and_appends_that_are_given_up() {
    let bounds = Bounds { candidates: &[], heartbeats: 1, given_up: 1, ..SUCCESSION };
    explore_partly(Bounds { newest_seq: 9, delivers: all, ..bounds }, &[ELECTED, COMMITTED]);
}

#[test]
#[ignore = "long test"]
fn large_figure_8() {
    let bounds = Bounds { crashes: 1, ..FIGURE_8 };
    explore_partly(bounds, &[ELECTED, TWO_LEADERS, TRUNCATED, CRASHED, REFUSED]);
}

#[test]
#[ignore = "long test"]
fn large_figure_8_among_three() {
    let delivers = |packet: &Packet| {
        let append = packet.envelope.message.append().is_some();
        all_but_heartbeats(packet) && !(append && (packet.from, packet.to) == (0, 2))
    };
    let bounds = Bounds { delivers, removes_late_replies: true, ..FIGURE_8 };
    explore_partly(bounds, &[ELECTED, TWO_LEADERS, TRUNCATED, REFUSED]);
}

#[test]
#[ignore = "long test"]
fn large_figure_8_with_an_entry_and_slow_disks() {
    let bounds = Bounds { entries: 1, slow_writes: true, removes_late_replies: true, ..FIGURE_8 };
    explore_partly(bounds, &[ELECTED, TWO_LEADERS, TRUNCATED, COMMITTED, REFUSED]);
}

#[test]
#[ignore = "long test"]
fn large_snapshots_and_a_second_election() {
    let bounds = Bounds { candidates: &[(0, 3), (1, 4)], ..LAGGARD };
    explore_partly(bounds, &[ELECTED, TWO_LEADERS, INSTALLED]);
}

#[test]
#[ignore = "long test"]
fn large_snapshots_of_two_leaders() {
    let bounds = Bounds { candidates: &[(0, 3), (1, 4)], compactions: 2, ..LAGGARD };
    explore_partly(
        Bounds { removes_late_replies: true, ..bounds },
        &[ELECTED, TWO_LEADERS, INSTALLED],
    );
}

#[test]
#[ignore = "long test"]
fn large_snapshots_and_an_election_of_the_laggard() {
    let bounds = Bounds { candidates: &[(0, 3), (2, 4)], crashes: 1, ..LAGGARD };
    explore_partly(
        Bounds { removes_late_replies: true, ..bounds },
        &[ELECTED, TWO_LEADERS, INSTALLED, CRASHED],
    );
}

#[test]
#[ignore = "long test"]
fn large_snapshots_with_an_entry_a_crash_and_slow_disks() {
    let bounds = Bounds { entries: 1, compactions: 2, crashes: 1, ..LAGGARD };
    let bounds = Bounds { slow_writes: true, removes_late_replies: true, ..bounds };
    explore_partly(bounds, &[ELECTED, COMMITTED, INSTALLED, CRASHED]);
}
