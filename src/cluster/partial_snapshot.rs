//! The part of a large snapshot that a follower has received from an earlier leader.

use crate::types::snapshot::SnapshotMeta;

/// Number of attempts without progress after which the leader stops fetching another member's
/// snapshot. It is low, because the leader can send its own snapshot instead.
const MAX_FETCH_ATTEMPTS: u32 = 3;

/// The part of a snapshot that a follower has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub(super) struct PartialSnapshot {
    pub(super) id: SnapshotMeta,
    /// The follower has all bytes below this offset.
    pub(super) received: u64,
}

/// Remembers which part of a snapshot a follower has reported, and how often.
#[derive(Clone, Debug, Default)]
#[cfg_attr(test, derive(Hash))]
pub(super) struct PartialSnapshotReports {
    /// The last report, until the leader has considered it.
    new: Option<PartialSnapshot>,
    /// The longest part that the leader has considered, and the attempts since it has grown.
    longest: Option<(PartialSnapshot, u32)>,
}

impl PartialSnapshotReports {
    pub(super) fn add(&mut self, partial: PartialSnapshot) {
        self.new = Some(partial);
    }

    /// Takes the last report. Returns `None` if several transfers have added nothing to this part.
    pub(super) fn take(&mut self) -> Option<PartialSnapshot> {
        let new = self.new.take()?;
        let same = self.longest.filter(|(old, _)| old.id == new.id && old.received >= new.received);
        let (longest, attempts) = same.unwrap_or((new, 0));
        self.longest = Some((longest, attempts.saturating_add(1)));
        (attempts < MAX_FETCH_ATTEMPTS).then_some(new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_attempts_without_progress_count_for_a_partial_snapshot() {
        let mut reports = PartialSnapshotReports::default();
        for (length, received) in [(1_000, 100), (1_000, 200), (2_000, 200)] {
            for attempt in 0..=MAX_FETCH_ATTEMPTS {
                reports.add(PartialSnapshot {
                    id: SnapshotMeta { length, ..SnapshotMeta::default() },
                    received,
                });
                assert_eq!(reports.take().is_some(), attempt < MAX_FETCH_ATTEMPTS);
            }
        }
    }
}
