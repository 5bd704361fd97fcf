//! The runs that explore verification: nodes without logs form a cluster, and a node that loses its
//! log is replaced.
//!
//! Only the first node by name bootstraps a cluster. Nodes b and c are interchangeable unless a run
//! treats them differently, so it makes no difference which of them loses its log.

use super::bounds::Bounds;
use super::network::{bootstrap, commits, entries, votes};
use super::search::{explore, explore_partly};
use super::sometimes::{
    ADMITTED, BOOTSTRAPPED, BOOTSTRAPPED_AGAIN, COMMITTED, ELECTED, LEADS_AGAIN, LEARNER_LEADS,
    LEFT_CLUSTER, NEEDED, SURVIVES, TWO_LEADERS, TWO_RECORDS, VERIFIED_ENDED_INSTANCE, VOTES_AGAIN,
};

/// From the start of the nodes to the bootstrap. The bootstrap does not depend on messages between
/// b and c.
const BOOTSTRAP: Bounds = Bounds { delivers: bootstrap, ..Bounds::BOOTSTRAP };

/// From the start of the nodes to an election.
const ELECTION: Bounds = Bounds { delivers: votes, may_lose_log: &[0], ..Bounds::BOOTSTRAP };

/// From the start of the nodes to the admission of a node that has lost its log.
const FROM_START_TO_REPLACEMENT: Bounds = Bounds {
    delivers: entries,
    candidates: &[(0, 1)],
    may_lose_log: &[2],
    removes_late_replies: true,
    ..Bounds::BOOTSTRAP
};

/// Node a is the leader and has committed an entry. Node c loses its log, and a verifies the new
/// instance.
pub const REPLACEMENT: Bounds = Bounds {
    logs: Some([&[1], &[1], &[1]]),
    term: 1,
    elected: Some(0),
    challenges: Some([[0, 0, 2], [0, 0, 0], [1, 0, 0]]),
    may_lose_log: &[2],
    delivers: entries,
    ..Bounds::BOOTSTRAP
};

/// Nodes b and c also verify each other, and b may start an election.
const SECOND_ELECTION: Bounds = Bounds {
    challenges: Some([[0, 0, 2], [0, 0, 1], [1, 1, 0]]),
    candidates: &[(1, 3)],
    ..REPLACEMENT
};

/// Node a loses its log while it is the leader, and b succeeds it.
const SUCCESSION: Bounds = Bounds {
    challenges: Some([[0, 0, 0], [2, 0, 0], [1, 1, 0]]),
    candidates: &[(1, 3)],
    may_lose_log: &[0],
    ..REPLACEMENT
};

const TWO_VOTERS: Bounds = Bounds {
    voters: 2,
    challenges: Some([[0, 2, 0], [2, 0, 0], [0, 0, 0]]),
    candidates: &[(0, 1), (1, 1)],
    entries: 1,
    may_lose_log: &[0, 1],
    delivers: entries,
    ..Bounds::BOOTSTRAP
};

#[test]
#[ignore = "long test"]
fn a_bootstrap() {
    let bounds =
        Bounds { losses: 0, challenges: Some([[0, 3, 3], [1, 0, 1], [1, 1, 0]]), ..BOOTSTRAP };
    explore(bounds, &[BOOTSTRAPPED]);
}

#[test]
#[ignore = "long test"]
fn a_bootstrap_with_one_lost_log() {
    let challenges = Some([[0, 2, 2], [1, 0, 1], [1, 1, 0]]);
    let bounds = Bounds { may_lose_log: &[0, 1, 2], challenges, ..BOOTSTRAP };
    explore(bounds, &[BOOTSTRAPPED, BOOTSTRAPPED_AGAIN, TWO_RECORDS, VERIFIED_ENDED_INSTANCE]);
}

/// Node b accepts the first record. Then it learns that the bootstrap node has lost its log and
/// that c has accepted another record.
#[test]
#[ignore = "long test"]
fn a_node_leaves_a_cluster_that_never_has_a_leader() {
    let challenges = Some([[0, 2, 2], [2, 0, 1], [1, 0, 0]]);
    let bounds = Bounds { may_lose_log: &[0], challenges, ..BOOTSTRAP };
    explore(bounds, &[BOOTSTRAPPED, BOOTSTRAPPED_AGAIN, TWO_RECORDS, LEFT_CLUSTER]);
}

#[test]
#[ignore = "long test"]
fn a_bootstrap_with_two_lost_logs() {
    let bounds = Bounds { losses: 2, may_lose_log: &[0, 2], ..BOOTSTRAP };
    explore(bounds, &[BOOTSTRAPPED, BOOTSTRAPPED_AGAIN, TWO_RECORDS, VERIFIED_ENDED_INSTANCE]);
}

#[test]
#[ignore = "long test"]
fn a_first_election_of_the_bootstrap_node() {
    let bounds = Bounds { candidates: &[(0, 1)], ..ELECTION };
    explore(bounds, &[BOOTSTRAPPED, BOOTSTRAPPED_AGAIN, TWO_RECORDS, ELECTED, LEADS_AGAIN]);
}

#[test]
#[ignore = "long test"]
fn a_first_election_of_another_node() {
    let challenges = Some([[0, 2, 2], [1, 0, 0], [1, 1, 0]]);
    let bounds = Bounds { candidates: &[(2, 1)], challenges, ..ELECTION };
    explore(bounds, &[BOOTSTRAPPED, BOOTSTRAPPED_AGAIN, TWO_RECORDS, ELECTED, VOTES_AGAIN]);
}

#[test]
#[ignore = "long test"]
fn from_the_start_to_the_replacement_of_a_node() {
    explore(
        FROM_START_TO_REPLACEMENT,
        &[BOOTSTRAPPED, BOOTSTRAPPED_AGAIN, ELECTED, ADMITTED, NEEDED, VOTES_AGAIN],
    );
}

#[test]
#[ignore = "long test"]
fn a_node_is_replaced_during_an_election() {
    let bounds = Bounds { candidates: &[(1, 3)], ..REPLACEMENT };
    explore(bounds, &[ELECTED, TWO_LEADERS, ADMITTED, NEEDED]);
}

#[test]
#[ignore = "long test"]
fn a_replaced_node_votes_in_the_next_election() {
    let bounds = Bounds { removes_late_replies: true, ..SECOND_ELECTION };
    explore(bounds, &[TWO_LEADERS, ADMITTED, NEEDED, VOTES_AGAIN, SURVIVES]);
}

/// Node c starts an election, although it is only a learner after its replacement.
#[test]
#[ignore = "long test"]
fn a_replaced_node_wins_an_election() {
    let candidates = &[(2, 3)];
    let bounds = Bounds { candidates, removes_late_replies: true, ..SECOND_ELECTION };
    explore(bounds, &[TWO_LEADERS, ADMITTED, NEEDED, LEARNER_LEADS]);
}

#[test]
#[ignore = "long test"]
fn a_leader_that_loses_its_log_is_replaced_by_its_successor() {
    let candidates = &[(1, 3), (2, 3)];
    let bounds = Bounds { candidates, removes_late_replies: true, ..SUCCESSION };
    explore(bounds, &[TWO_LEADERS, ADMITTED]);
}

#[test]
#[ignore = "long test"]
fn a_successor_whose_file_has_other_addresses() {
    let challenges = Some([[0, 0, 0], [3, 0, 0], [1, 1, 0]]);
    let bounds = Bounds {
        has_other_addresses: Some(1),
        challenges,
        removes_late_replies: true,
        ..SUCCESSION
    };
    explore(bounds, &[TWO_LEADERS, ADMITTED]);
}

#[test]
#[ignore = "long test"]
fn two_voters_from_the_start_to_a_replacement() {
    let bounds = Bounds { removes_late_replies: true, ..TWO_VOTERS };
    explore(
        bounds,
        &[BOOTSTRAPPED, BOOTSTRAPPED_AGAIN, ELECTED, COMMITTED, ADMITTED, LEADS_AGAIN, VOTES_AGAIN],
    );
}

#[test]
#[ignore = "long test"]
fn large_bootstrap() {
    let bounds =
        Bounds { losses: 0, challenges: Some([[0, 3, 3], [2, 0, 1], [2, 1, 0]]), ..BOOTSTRAP };
    explore_partly(bounds, &[BOOTSTRAPPED]);
}

#[test]
#[ignore = "long test"]
fn large_bootstrap_with_one_lost_log() {
    let challenges = Some([[0, 3, 3], [1, 0, 1], [1, 1, 0]]);
    let bounds = Bounds { may_lose_log: &[0, 1, 2], challenges, ..BOOTSTRAP };
    explore_partly(
        bounds,
        &[BOOTSTRAPPED, BOOTSTRAPPED_AGAIN, TWO_RECORDS, VERIFIED_ENDED_INSTANCE],
    );
}

#[test]
#[ignore = "long test"]
fn large_first_election() {
    let challenges = Some([[0, 2, 2], [1, 0, 0], [1, 1, 0]]);
    let bounds = Bounds { candidates: &[(0, 1), (2, 1)], challenges, ..ELECTION };
    explore_partly(
        bounds,
        &[BOOTSTRAPPED, BOOTSTRAPPED_AGAIN, TWO_RECORDS, ELECTED, VOTES_AGAIN, LEADS_AGAIN],
    );
}

#[test]
#[ignore = "long test"]
fn large_from_the_start_to_the_replacement_of_a_node() {
    let bounds = Bounds { removes_late_replies: false, ..FROM_START_TO_REPLACEMENT };
    explore_partly(
        bounds,
        &[BOOTSTRAPPED, BOOTSTRAPPED_AGAIN, ELECTED, ADMITTED, NEEDED, VOTES_AGAIN],
    );
}

#[test]
#[ignore = "long test"]
fn large_second_election() {
    explore_partly(SECOND_ELECTION, &[TWO_LEADERS, ADMITTED, NEEDED, VOTES_AGAIN, SURVIVES]);
}

#[test]
#[ignore = "long test"]
fn large_elections_of_a_replaced_node_and_another() {
    let candidates = &[(1, 3), (2, 3)];
    let bounds = Bounds { candidates, removes_late_replies: true, ..SECOND_ELECTION };
    explore_partly(bounds, &[TWO_LEADERS, ADMITTED, NEEDED, VOTES_AGAIN, SURVIVES]);
}

#[test]
#[ignore = "long test"]
fn large_second_election_with_an_entry() {
    let bounds = Bounds { entries: 1, removes_late_replies: true, ..SECOND_ELECTION };
    explore_partly(bounds, &[COMMITTED, TWO_LEADERS, ADMITTED, NEEDED, VOTES_AGAIN, SURVIVES]);
}

#[test]
#[ignore = "long test"]
fn large_replacement_with_an_entry_and_commits() {
    let bounds =
        Bounds { entries: 1, removes_late_replies: true, delivers: commits, ..REPLACEMENT };
    explore_partly(bounds, &[COMMITTED, ADMITTED, NEEDED]);
}

#[test]
#[ignore = "long test"]
fn large_two_losses_of_one() {
    let challenges = Some([[0, 0, 3], [0, 0, 0], [1, 0, 0]]);
    let bounds = Bounds { losses: 2, challenges, removes_late_replies: true, ..REPLACEMENT };
    explore_partly(Bounds { candidates: &[(1, 3)], ..bounds }, &[TWO_LEADERS, ADMITTED, NEEDED]);
}

#[test]
#[ignore = "long test"]
fn large_succession_with_an_entry() {
    let bounds = Bounds { entries: 1, removes_late_replies: true, ..SUCCESSION };
    explore_partly(bounds, &[COMMITTED, TWO_LEADERS, ADMITTED]);
}

#[test]
#[ignore = "long test"]
fn large_two_voters() {
    explore_partly(
        TWO_VOTERS,
        &[BOOTSTRAPPED, BOOTSTRAPPED_AGAIN, ELECTED, COMMITTED, ADMITTED, LEADS_AGAIN, VOTES_AGAIN],
    );
}
