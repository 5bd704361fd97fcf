//! Measures how often the failure detector declares a running member down, and how stable the
//! leadership is, in a cluster in which no node fails.

use std::time::Duration;

use crate::types::internal_entry::InternalEntry;
use crate::types::log_entry::Payload;

use super::faults::Faults;
use super::harness::SECOND;
use super::rng::micros;
use super::trace::Trace;
use super::world::{SimWorld, StepResult};
use super::{Simulation, Violation};

/// Runs a cluster without failures, in which adverse conditions make the members hard to reach.
///
/// ```
/// use kontiki::sim::{OneWay, FalsePositiveRun};
/// use std::time::Duration;
///
/// let report = FalsePositiveRun::new(7).loss_permille(100).run(Duration::from_secs(60))?;
/// assert_eq!(report.false_positives, 0);
///
/// // Five voters. One is overloaded, and the leader receives nothing from it.
/// let run = FalsePositiveRun::new(7).members(5, 0).overload(8).one_way(OneWay::ToTheLeader);
/// assert_eq!(run.run(Duration::from_secs(10))?.false_positives, 1);
/// # Ok::<(), kontiki::sim::Violation>(())
/// ```
#[derive(Clone, Debug)]
pub struct FalsePositiveRun {
    seed: u64,
    voters: usize,
    learners: usize,
    loss_permille: u32,
    overload: u32,
    one_way: Option<OneWay>,
}

/// Links that carry datagrams in only one direction. See [`FalsePositiveRun`] for an example.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OneWay {
    /// One follower receives nothing from one other follower.
    BetweenFollowers,
    /// The leader receives nothing from one follower. No other node can know that this follower is
    /// up, so it is correct to declare it down once.
    ToTheLeader,
}

/// The results of a run. See [`FalsePositiveRun`] for an example.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FalsePositiveReport {
    /// Number of times that a member was declared down although it was running.
    pub false_positives: u64,
    /// Number of terms with a leader.
    pub leaders: u64,
    /// Average time for which a node remained the leader.
    pub leadership: Duration,
    /// Number of steps of all nodes.
    pub steps: u64,
}

impl FalsePositiveRun {
    /// Creates a run with three voters, one learner and a network without loss.
    pub fn new(seed: u64) -> FalsePositiveRun {
        FalsePositiveRun {
            seed,
            voters: 3,
            learners: 1,
            loss_permille: 0,
            overload: 0,
            one_way: None,
        }
    }

    /// Sets the number of voters and learners.
    pub fn members(self, voters: usize, learners: usize) -> FalsePositiveRun {
        FalsePositiveRun { voters, learners, ..self }
    }

    /// Sets the rate of lost datagrams, in permille.
    pub fn loss_permille(self, loss_permille: u32) -> FalsePositiveRun {
        FalsePositiveRun { loss_permille, ..self }
    }

    /// Overloads the processor of one follower, as if `processes` processes shared it. After each
    /// step, the follower waits for up to 4 ms for each of the other processes.
    pub fn overload(self, processes: u32) -> FalsePositiveRun {
        FalsePositiveRun { overload: processes, ..self }
    }

    /// Lets some links carry datagrams in one direction only.
    pub fn one_way(self, links: OneWay) -> FalsePositiveRun {
        FalsePositiveRun { one_way: Some(links), ..self }
    }

    /// Runs the cluster for this virtual time.
    ///
    /// # Errors
    ///
    /// If a property of Raft does not hold.
    ///
    /// # Panics
    ///
    /// If there are no voters or too many nodes, or if the duration is longer than a year.
    pub fn run(self, duration: Duration) -> Result<FalsePositiveReport, Violation> {
        let simulation = Simulation::new(self.seed).voters(self.voters).learners(self.learners);
        let mut scenario = simulation.scenario;
        (scenario.clients, scenario.spares, scenario.disks) = (0, 0, false);
        let mut world = SimWorld::new(scenario, Faults::NONE, Trace::new(None));
        self.run_in(&mut world, micros(duration)).map_err(|violation| *violation)?;
        let leaders = world.history.leaders() as u64;
        Ok(FalsePositiveReport {
            false_positives: count_down_entries(&world),
            leaders,
            leadership: duration / u32::try_from(leaders).unwrap_or(u32::MAX).max(1),
            steps: world.steps,
        })
    }

    fn run_in(&self, world: &mut SimWorld, duration_us: u64) -> StepResult {
        world.start_all()?;
        world.run_to(2 * SECOND)?;
        world.faults = Faults { loss_permille: self.loss_permille, ..Faults::NONE };
        let leader = world.leader().unwrap_or(0);
        let [one, other] = [1, 2].map(|offset| (leader + offset) % self.voters);
        if self.overload > 1 {
            world.nodes[one].max_overload_us = u64::from(self.overload - 1) * 4_000;
        }
        match self.one_way {
            Some(OneWay::BetweenFollowers) => world.network.cut(one, other),
            Some(OneWay::ToTheLeader) => world.network.cut(one, leader),
            None => {}
        }
        world.run_to(world.now + duration_us)
    }
}

fn count_down_entries(world: &SimWorld) -> u64 {
    let entries = world.history.committed_entries().iter();
    let is_down = |payload: &Payload| matches!(payload, Payload::Internal(InternalEntry::Liveness(liveness)) if !liveness.up);
    entries.filter(|(entry, _)| is_down(&entry.payload)).count() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIVE_MINUTES: Duration = Duration::from_secs(300);

    #[test]
    #[ignore = "long test"]
    fn loss_overload_and_one_way_links_cause_no_false_positives() {
        for run in [
            FalsePositiveRun::new(1),
            FalsePositiveRun::new(2).loss_permille(100),
            FalsePositiveRun::new(3).loss_permille(300),
            FalsePositiveRun::new(4).overload(8),
            FalsePositiveRun::new(5).one_way(OneWay::BetweenFollowers),
        ] {
            let report = run.clone().run(FIVE_MINUTES).expect("no property is violated");
            assert_eq!((report.false_positives, report.leaders), (0, 1), "{run:?}");
        }
    }

    /// No other node can tell whether this follower is up, so it is declared down once. All others
    /// stay up.
    #[test]
    #[ignore = "long test"]
    fn follower_that_the_leader_cannot_hear_is_declared_down_once() {
        let run = FalsePositiveRun::new(6).one_way(OneWay::ToTheLeader);
        let report = run.run(FIVE_MINUTES).expect("no property is violated");
        assert_eq!((report.false_positives, report.leaders), (1, 1));
    }
}
