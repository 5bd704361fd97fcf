//! The request "answer when my earlier commands have ended, or after this time".
//!
//! The thread that takes the requests from the queue knows their order. Each barrier ends a generation
//! of commands, and is answered when this one and all older ones are empty.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use crate::api::error::RequestError;
use crate::api::reply::{RawReply, RequestResult};
use crate::types::ids::Time;

use super::queue::Responder;

pub(crate) struct Barriers {
    generation: NonZeroU64,
    /// The number of pending commands in the current generation.
    current: usize,
    /// The same for each earlier generation that has any.
    commands: BTreeMap<NonZeroU64, usize>,
    /// Each barrier with its deadline, by the generation that it ends.
    waiting: BTreeMap<NonZeroU64, (Responder, Time)>,
    deadlines: BTreeSet<(Time, NonZeroU64)>,
    /// The number of barriers at which those are removed for which nobody waits.
    cleanup_len: usize,
}

impl Barriers {
    pub(crate) fn new() -> Barriers {
        let (commands, waiting, deadlines) = Default::default();
        let generation = NonZeroU64::MIN;
        Barriers { generation, current: 0, commands, waiting, deadlines, cleanup_len: 0 }
    }

    pub(crate) fn add(&mut self, mut responder: Responder, timeout_us: Option<u64>, now: Time) {
        if self.waiting.len() >= self.cleanup_len {
            self.waiting.retain(|_, (responder, _)| !responder.is_abandoned());
            self.deadlines.retain(|(_, generation)| self.waiting.contains_key(generation));
            self.cleanup_len = 2 * self.waiting.len();
        }
        let ends_at = timeout_us.map_or(Time(u64::MAX), |us| now.plus(us));
        responder.received_at = now;
        self.waiting.insert(self.generation, (responder, ends_at));
        self.deadlines.insert((ends_at, self.generation));
        if self.current > 0 {
            self.commands.insert(self.generation, std::mem::take(&mut self.current));
        }
        self.generation = self.generation.saturating_add(1);
    }

    /// Lets later barriers wait for this request if it is a command. It must end with `answer`.
    #[inline]
    pub(crate) fn on_request(&mut self, responder: &mut Responder) {
        if let Some(generation) = responder.generation() {
            *generation = self.generation;
            self.current += 1;
        }
    }

    /// Like `Responder::answer`.
    #[inline]
    pub(crate) fn answer(
        &mut self,
        mut responder: Responder,
        result: RequestResult,
    ) -> Result<(), RequestResult> {
        let generation = responder.generation().copied();
        if generation == Some(self.generation) {
            self.current = self.current.saturating_sub(1);
        } else if let Some(generation) = &generation
            && let Some(count) = self.commands.get_mut(generation)
        {
            *count -= 1;
            if *count == 0 {
                self.commands.remove(generation);
            }
        }
        responder.answer(result)
    }

    /// Returns when to call `release`, unless a request arrives or ends before.
    pub(crate) fn deadline(&self) -> Time {
        self.deadlines.first().map_or(Time(u64::MAX), |(at, _)| *at)
    }

    /// Answers the barriers that are reached, and those that have timed out.
    pub(crate) fn release(&mut self, now: Time) {
        while let Some((&generation, _)) = self.waiting.first_key_value()
            && self.commands.first_key_value().is_none_or(|(oldest, _)| *oldest > generation)
        {
            self.end(generation, |_| Ok(RawReply::new(0, 0, None)));
        }
        while let Some(&(_, generation)) = self.deadlines.first().filter(|(at, _)| *at <= now) {
            self.end(generation, |ms| {
                let reason =
                    format!("timed out after {ms} ms: an earlier command is still pending");
                Err(RequestError::Unavailable { reason })
            });
        }
    }

    /// `result` gets the timeout in milliseconds.
    fn end(&mut self, generation: NonZeroU64, result: impl FnOnce(u64) -> RequestResult) {
        let (responder, ends_at) = self.waiting.remove(&generation).expect("a waiting barrier");
        self.deadlines.remove(&(ends_at, generation));
        let timeout_ms = ends_at.since(responder.received_at).div_ceil(1000);
        let _ = responder.answer(result(timeout_ms));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use crate::client::Pending;
    use crate::client::ledger::{Caller, Ledger, Tracking};
    use crate::client::testing::new_slot;
    use crate::threads::callback_guard::Process;

    use super::*;

    fn command(barriers: &mut Barriers, tracking: Tracking) -> Responder {
        let mut responder = Responder::acquire(&Arc::default(), 0, new_slot().0).unwrap();
        responder.command = Some(Caller::new(&Ledger::new("node")).new_command(tracking).open());
        barriers.on_request(&mut responder);
        responder
    }

    fn barrier(barriers: &mut Barriers, timeout_us: Option<u64>) -> Pending {
        let (sender, receiver) = new_slot();
        barriers.add(Responder::acquire(&Arc::default(), 0, sender).unwrap(), timeout_us, Time(0));
        Pending::new(receiver, Process::current(), None)
    }

    fn end(barriers: &mut Barriers, command: Responder) {
        let _ = barriers.answer(command, Err(RequestError::Stopped));
        barriers.release(Time(0));
    }

    #[test]
    fn a_barrier_waits_for_all_earlier_commands_and_for_no_later_or_urgent_one() {
        let all = &mut Barriers::new();
        let _urgent = command(all, Tracking::Urgent);
        let (first, mut first_barrier) = (command(all, Tracking::Claim), barrier(all, None));
        let (second, mut second_barrier) = (command(all, Tracking::Claim), barrier(all, None));
        let _later = command(all, Tracking::Claim);
        end(all, second);
        assert_eq!([first_barrier.try_reply(), second_barrier.try_reply()], [Ok(None), Ok(None)]);
        end(all, first);
        assert!(
            first_barrier.try_reply().unwrap().and(second_barrier.try_reply().unwrap()).is_some()
        );
        assert_eq!(all.deadline(), Time(u64::MAX));
    }

    #[test]
    fn barriers_for_which_nobody_waits_do_not_add_up() {
        let all = &mut Barriers::new();
        let (command, mut kept) = (command(all, Tracking::Claim), barrier(all, None));
        (0..1_000).for_each(|_| drop(barrier(all, None)));
        assert!(all.waiting.len() <= 2 && all.deadlines.len() <= 2, "{}", all.waiting.len());
        end(all, command);
        assert!(kept.try_reply().unwrap().is_some());
    }

    #[test]
    fn a_barrier_times_out_without_an_effect_on_the_others() {
        let all = &mut Barriers::new();
        let command = command(all, Tracking::Claim);
        let [mut patient, mut short] = [None, Some(5_000)].map(|timeout| barrier(all, timeout));
        assert_eq!(all.deadline(), Time(5_000));
        all.release(Time(5_000));
        let error = short.try_reply().unwrap_err().to_string();
        assert!(error.contains("after 5 ms: an earlier command"), "{error}");
        assert_eq!(patient.try_reply(), Ok(None));
        end(all, command);
        assert!(patient.try_reply().unwrap().is_some());
    }
}
