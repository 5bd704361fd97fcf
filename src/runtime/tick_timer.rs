//! Measures how long the state machine needs for a tick, so that a leader can adapt the interval
//! (`engine::ticks`). A step of a job counts as a tick if it changes the cluster time.

use std::time::Instant;

/// Each tick determines a quarter of the average.
const SMOOTHING: u64 = 4;

#[derive(Debug, Default)]
pub(super) struct TickTimer {
    average_us: u64,
    /// The cluster time before the current step in microseconds, and when this step began.
    step: Option<(u64, Instant)>,
}

impl TickTimer {
    /// Records the start of a job at this cluster time. With `None`, its first step is ignored.
    pub(super) fn begin_job(&mut self, time_us: Option<u64>, now: Instant) {
        self.step = time_us.map(|time_us| (time_us, now));
    }

    /// Records the end of a step, and the cluster time after it.
    pub(super) fn on_step(&mut self, time_us: u64, now: Instant) {
        if let Some((before_us, started_at)) = self.step.replace((time_us, now))
            && time_us != before_us
        {
            let duration_us = (now - started_at).as_micros() as u64;
            self.average_us = ((SMOOTHING - 1) * self.average_us + duration_us) / SMOOTHING;
        }
    }

    /// Returns the moving average of the durations, in microseconds.
    pub(super) fn average_us(&self) -> u64 {
        self.average_us
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_ticks_are_measured() {
        let (mut timer, start) = (TickTimer::default(), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        timer.begin_job(None, at(0));
        timer.on_step(70, at(1_000));
        timer.on_step(70, at(2_000));
        assert_eq!(timer.average_us(), 0, "a restore and a command");
        timer.on_step(80, at(2_016));
        assert_eq!(timer.average_us(), 4_000);
        timer.begin_job(Some(80), at(5_000));
        timer.on_step(90, at(5_000));
        assert_eq!(timer.average_us(), 3_000, "the time between jobs does not count");
    }
}
