//! Formats the trace events of a node for log messages.

use crate::cluster::diagnostics::trace::TraceEvent;
use crate::types::membership::MemberRole;

use super::Engine;

impl<T> Engine<T> {
    /// Formats a trace event without its index, with names instead of node ids.
    pub(crate) fn in_words(&self, event: &TraceEvent) -> String {
        match event {
            TraceEvent::Leader(Some(leader)) => {
                format!("follows {}", self.cluster.name_of(*leader))
            }
            TraceEvent::Members(index) => {
                // If the entry is already compacted, only later members are known.
                let members = self.cluster.memberships().at(*index).map(|(_, members)| members);
                let members = members.or(self.cluster.members());
                let members = members.into_iter().flat_map(|members| &members.members);
                let names: Vec<String> = members
                    .map(|member| match (member.role, member.node_id) {
                        (MemberRole::Voter, Some(_)) => member.name.clone(),
                        (_, None) => format!("{} (no contact yet)", member.name),
                        (MemberRole::PromotingLearner, _) => format!("{} (joining)", member.name),
                        (MemberRole::Learner, _) => format!("{} (learner)", member.name),
                    })
                    .collect();
                format!("the members are {}", names.join(", "))
            }
            TraceEvent::NoFirstStart(_) | TraceEvent::NoMajority(_) => {
                format!("{event}{}", self.counts.describe_strangers(&self.counts_at_leader_change))
            }
            event => event.to_string(),
        }
    }
}
