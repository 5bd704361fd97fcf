//! Numbers that all modules of the protocol share, such as terms, log positions, times and ids.

use std::fmt;

macro_rules! number {
    ($(#[$meta:meta])* $name:ident) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u64);
    };
}

number!(
    /// A period with at most one leader (Raft §5.1). 0 is the term before the first election.
    Term
);
number!(
    /// A position in the log. The first entry has index 1; 0 is the position before it.
    Index
);
number!(
    /// A point in time, in microseconds. Each node has its own origin, and time never goes back.
    Time
);
number!(
    /// A node id: a random number that identifies one log. A node that loses its log gets a new
    /// one. Never 0.
    NodeId
);
number!(
    /// A boot id: a random number that a node draws at each start. Never 0.
    BootId
);
number!(
    /// A random number that identifies a cluster, drawn at its bootstrap. Never 0. A restore keeps
    /// the highest 24 bits, and increments the next 8, so that clients recognize the new cluster.
    ClusterId
);
number!(
    /// The number of a write to the log. Writes complete in this order.
    WriteNumber
);

impl Index {
    /// Returns the next index.
    pub fn next(self) -> Index {
        Index(self.0.saturating_add(1))
    }

    /// Returns the previous index. The one before 0 is 0.
    pub fn previous(self) -> Index {
        Index(self.0.saturating_sub(1))
    }
}

impl Term {
    /// Returns the next term.
    pub fn next(self) -> Term {
        Term(self.0.saturating_add(1))
    }
}

impl NodeInstance {
    /// The recipient of a message if its node instance is not known yet.
    pub const ANYONE: NodeInstance = NodeInstance { node_id: NodeId(0), boot_id: BootId(0) };
}

impl Time {
    /// Returns the time that is `micros` microseconds later.
    pub fn plus(self, micros: u64) -> Time {
        Time(self.0.saturating_add(micros))
    }

    /// Returns the microseconds since `earlier`, or 0 if `earlier` is after this time.
    pub fn since(self, earlier: Time) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for Index {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl ClusterId {
    /// Returns the id of a cluster that is restored from this one.
    pub fn restored(self, random: u64) -> ClusterId {
        let [a, b, c, generation, ..] = self.0.to_be_bytes();
        let upper = u32::from_be_bytes([a, b, c, generation.wrapping_add(1)]);
        ClusterId(u64::from(upper) << 32 | u64::from((random as u32).max(1)))
    }

    /// Returns whether this cluster goes back to the same bootstrap as the other one, and is not older.
    /// This includes a second restore of the same backup.
    pub fn continues(self, other: ClusterId) -> bool {
        let [own, other] = [self, other].map(|id| id.0.to_be_bytes());
        own[..3] == other[..3] && own[3].wrapping_sub(other[3]) < 128
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A node instance: a log, and one start of the node that owns it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeInstance {
    /// The node id, which identifies the log.
    pub node_id: NodeId,
    /// The boot id, which identifies the start.
    pub boot_id: BootId,
}
