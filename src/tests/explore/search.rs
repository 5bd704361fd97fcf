//! Runs the model checker and searches for planted bugs.

use std::collections::BTreeSet;
use std::env;
use std::num::NonZeroUsize;
use std::sync::atomic::Ordering;
use std::thread::{self, available_parallelism};
use std::time::Instant;

use stateright::{Checker, HasDiscoveries, Model};

use super::bounds::Bounds;
use super::bugs::Bug;
use super::model::{ALL_HOLD, ClusterModel};
use super::replay;
use crate::sim::checker::Property;

/// Maximum number of states to explore before a bug counts as not found.
const MAX_STATES: usize = 3_000_000;
/// Number of states after which a large run stops, unless `EXPLORE_STATES` is set.
const DEFAULT_PARTIAL_STATES: usize = 10_000;
/// The number of unique states of each run.
const STATES: &str = include_str!("states.txt");

/// Explores all states within `bounds`, and prints their number. Panics if a property is violated
/// or if an expected event does not occur. Only runs with a limit for sequence numbers may skip
/// states, and they must skip some. The number of unique states must equal that in `states.txt`.
pub fn explore(bounds: Bounds, expected: &[&str]) {
    explore_up_to(usize::MAX, bounds, expected);
}

/// Like `explore`, but stops after the number of states in the environment variable `EXPLORE_STATES`.
/// An incomplete run only checks the properties.
pub fn explore_partly(bounds: Bounds, expected: &[&str]) {
    let max_states = env::var("EXPLORE_STATES").map(|text| text.parse().expect("a number"));
    explore_up_to(max_states.unwrap_or(DEFAULT_PARTIAL_STATES), bounds, expected);
}

fn explore_up_to(max_states: usize, bounds: Bounds, expected: &[&str]) {
    let newest_seq = bounds.newest_seq;
    let test = thread::current();
    let name = test.name().unwrap_or_default();
    let start = Instant::now();
    let threads = available_parallelism().map_or(1, NonZeroUsize::get);
    let checker =
        ClusterModel::new(bounds).checker().threads(threads).target_state_count(max_states);
    let checker = checker.finish_when(HasDiscoveries::AnyFailures).spawn_dfs().join();
    let (cluster, found) = (checker.model(), checker.discoveries());
    let skipped_states = cluster.skipped_states.load(Ordering::Relaxed);
    println!(
        "{name}: {} states, {} of them unique, longest path {} actions, {:.1} s, \
         {} protocol steps; {skipped_states} states were skipped",
        checker.state_count(),
        checker.unique_state_count(),
        checker.max_depth(),
        start.elapsed().as_secs_f64(),
        cluster.steps.load(Ordering::Relaxed),
    );
    for (event, path) in &found {
        let path = path.clone().into_vec();
        if *event == ALL_HOLD {
            let steps = path.iter().map(|(state, action)| format!("{state:?}\n{action:?}\n"));
            panic!("{name}: a property is violated:\n{}", steps.collect::<String>());
        }
        // `ClusterHistory` must not find a violation on this path either.
        let broken = replay::check(cluster, &path);
        assert!(broken.is_none(), "{name}: `ClusterHistory` finds {broken:?}");
    }
    if checker.state_count() >= max_states {
        return;
    }
    let found: BTreeSet<&str> = found.keys().copied().collect();
    let expected: BTreeSet<&str> = expected.iter().copied().collect();
    assert!(checker.is_done(), "{name}: some states were not explored");
    assert!(found.is_superset(&expected), "{name}: only {found:?} occurred");
    assert_eq!(
        skipped_states > 0,
        newest_seq != u64::MAX,
        "{name}: {skipped_states} states were skipped"
    );
    let (_, run) = name.split_once("explore::").expect("the name of an exploration");
    let line = format!("{run} {}", checker.unique_state_count());
    assert!(STATES.lines().any(|known| known == line), "states.txt lacks the line {line}");
}

/// Checks that the exploration finds a planted bug, because it violates this property. Returns the
/// first property that `ClusterHistory` finds violated on the path to the bug.
pub fn find_bug(bug: Bug, property: &'static Property, bounds: Bounds) -> Option<&'static str> {
    let bounds = Bounds { bug, checked_property: Some(property), ..bounds };
    let checker = ClusterModel::new(bounds).checker().finish_when(HasDiscoveries::AnyFailures);
    let checker = checker.target_state_count(MAX_STATES).spawn_bfs().join();
    let states = checker.unique_state_count();
    let Some(path) = checker.discovery(ALL_HOLD) else {
        panic!("{bug:?} was not found: {} holds in {states} states", property.name);
    };
    let path = path.into_vec();
    let steps = path.len() - 1;
    let other = replay::check(checker.model(), &path).map(|broken| broken.property.name);
    println!(
        "{bug:?}: {} is violated after {steps} steps, found after {states} states; \
         `ClusterHistory` finds {} first",
        property.name,
        other.unwrap_or("nothing"),
    );
    other
}
