//! Counts received datagrams, and the rejected datagrams and dropped messages by reason.

use std::collections::BTreeMap;

use crate::cluster::InputError;
use crate::types::encoding::DecodeError;

/// Numbers of received datagrams, and of rejected datagrams and messages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DatagramCounters {
    /// Number of received datagrams.
    pub(crate) received: u64,
    /// Number of datagrams or parts that could not be decoded.
    refused: BTreeMap<DecodeError, u64>,
    /// Number of messages that `Cluster` dropped.
    dropped: BTreeMap<InputError, u64>,
}

impl DatagramCounters {
    /// Counts a datagram or a part that could not be decoded.
    pub(crate) fn refuse(&mut self, error: DecodeError) {
        *self.refused.entry(error).or_default() += 1;
    }

    /// Counts a message that `Cluster` dropped.
    pub(crate) fn drop_message(&mut self, error: InputError) {
        *self.dropped.entry(error).or_default() += 1;
    }

    /// Returns the number of datagrams or parts that could not be decoded for this reason.
    pub(crate) fn refused(&self, error: DecodeError) -> u64 {
        self.refused.get(&error).copied().unwrap_or(0)
    }

    /// Returns the total number of rejected datagrams and messages.
    pub(crate) fn lost(&self) -> u64 {
        self.refused.values().chain(self.dropped.values()).sum()
    }

    /// Returns the number of datagrams and messages from nodes that use another protocol version.
    pub(crate) fn other_version(&self) -> u64 {
        self.refused(DecodeError::Version) + self.dropped_hellos()
    }

    /// Returns the number of `Hello` messages from nodes that use another protocol version. All
    /// versions can decode them.
    fn dropped_hellos(&self) -> u64 {
        self.dropped.get(&InputError::OtherVersion).copied().unwrap_or(0)
    }

    /// Returns the number of datagrams that are encrypted with another secret, or not encrypted
    /// although this node has a secret, or the other way round.
    pub(crate) fn other_secret(&self) -> u64 {
        let errors = [DecodeError::Secret, DecodeError::Integrity, DecodeError::Forged];
        errors.into_iter().map(|error| self.refused(error)).sum()
    }

    /// Returns the number of datagrams or parts that could not be decoded for any other reason than
    /// the protocol version or the secret.
    pub(crate) fn damaged(&self) -> u64 {
        let other_versions = self.refused(DecodeError::Version);
        self.refused.values().sum::<u64>() - other_versions - self.other_secret()
    }

    /// Returns the number of messages that `Cluster` dropped for any other reason than the
    /// protocol version.
    pub(crate) fn ignored(&self) -> u64 {
        self.dropped.values().sum::<u64>() - self.dropped_hellos()
    }

    /// Returns the text to append to a warning. It is empty unless datagrams with another version
    /// or another secret have arrived after the counts were `before`.
    pub(crate) fn describe_strangers(&self, before: &DatagramCounters) -> String {
        let version = (self.other_version() > before.other_version()).then_some(
            ". Received datagrams of another cluster version: do all nodes run the same version?",
        );
        let secret = (self.other_secret() > before.other_secret()).then_some(
            ". Received datagrams with another secret or none: do all nodes have the same \
             secret_file?",
        );
        version.into_iter().chain(secret).collect()
    }

    /// Lists the reasons that have occurred, with their counts.
    pub(crate) fn describe(&self) -> String {
        let refused = self.refused.iter().map(|(error, count)| format!("{} {count}", error.name()));
        let dropped = self.dropped.iter().map(|(error, count)| format!("{error} {count}"));
        Vec::from_iter(refused.chain(dropped)).join(", ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::StepError;

    #[test]
    fn the_description_contains_each_reason_that_has_occurred() {
        let mut counts = DatagramCounters::default();
        assert_eq!(counts.describe(), "");
        counts.drop_message(StepError::NotLeader.into());
        counts.refuse(DecodeError::Kind);
        counts.refuse(DecodeError::Kind);
        assert_eq!((counts.describe().as_str(), counts.lost()), ("kind 2, NotLeader 1", 3));
    }

    /// A single foreign datagram months ago does not explain why there is no majority now.
    #[test]
    fn only_recent_datagrams_explain_a_warning() {
        let mut counts = DatagramCounters::default();
        counts.refuse(DecodeError::Version);
        assert!(counts.describe_strangers(&DatagramCounters::default()).contains("version"));
        assert_eq!(counts.describe_strangers(&counts), "");
    }

    /// Nodes of other versions send datagrams that cannot be decoded, and `Hello` messages.
    #[test]
    fn all_datagrams_of_other_versions_are_counted_together() {
        let mut counts = DatagramCounters::default();
        counts.refuse(DecodeError::Version);
        counts.drop_message(InputError::OtherVersion);
        counts.drop_message(StepError::Outdated.into());
        assert_eq!((counts.other_version(), counts.ignored(), counts.damaged()), (2, 1, 0));
    }
}
