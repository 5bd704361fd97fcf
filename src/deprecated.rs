//! Former names of public items, so that programs for earlier releases still compile. They are
//! hidden in the documentation. `CHANGELOG.md` lists the changes that no alias can cover.
//!
//! Rust requires former fields and trait functions to be declared in their types: `Status`,
//! `MemberStatus` and `StateMachine`.
#![allow(deprecated)]

use std::net::SocketAddr;
use std::panic::{RefUnwindSafe, UnwindSafe};

use crate::client::Request;
use crate::membership::address::NodeAddress;
use crate::status::{Liveness, MemberRole, MemberStatus, Role, Status};

#[doc(hidden)]
#[deprecated(note = "use `Status`")]
pub type Committed = Status;

#[doc(hidden)]
#[deprecated(note = "use `MemberStatus`")]
pub type Member = MemberStatus;

#[doc(hidden)]
#[deprecated(note = "use `Liveness`")]
pub type Verdict = Liveness;

impl Status {
    /// Copies the fields of this status and its members to their former names.
    pub(crate) fn with_deprecated_fields(mut self) -> Status {
        self.incarnation = self.node_id;
        self.up_since = self.fencing_token;
        self.campaigns_in = self.election_in;
        for member in &mut self.members {
            member.voter = member.is_voter();
            member.joining = member.role == MemberRole::PromotingLearner;
            member.incarnation = member.node_id;
            member.verdict = member.liveness;
        }
        self
    }
}

impl Role {
    #[doc(hidden)]
    #[deprecated(note = "use `Role::Uninitialized`")]
    #[allow(non_upper_case_globals)] // the name of a variant
    pub const Fresh: Role = Role::Uninitialized;
}

/// Addresses were `Into<SocketAddr>`, which includes this type.
#[doc(hidden)]
impl From<([u8; 16], u16)> for NodeAddress {
    fn from(address: ([u8; 16], u16)) -> NodeAddress {
        SocketAddr::from(address).into()
    }
}

// Only the requests of a typed client contain a function, and a program never holds those.
#[doc(hidden)]
impl UnwindSafe for Request {}
#[doc(hidden)]
impl RefUnwindSafe for Request {}

/// Exported by `guide`.
pub(crate) mod chapters {
    #[doc(hidden)]
    #[deprecated(note = "see `getting_started`")]
    pub mod one_program {}
    #[doc(hidden)]
    #[deprecated(note = "see `getting_started`")]
    pub mod processes {}
    #[doc(hidden)]
    #[deprecated(note = "see `security`")]
    pub mod secrets {}
    #[doc(hidden)]
    #[deprecated(note = "see `configuration`")]
    pub mod timeouts {}
    #[doc(hidden)]
    #[deprecated(note = "see `troubleshooting`")]
    pub mod no_start {}
    #[doc(hidden)]
    #[deprecated(note = "see `operations`")]
    pub mod upgrading {}
    #[doc(hidden)]
    #[deprecated(note = "see `performance`")]
    pub mod sizing {}
}

/// Exported by `sim`.
#[cfg(any(test, feature = "sim"))]
pub(crate) mod simulator {
    use std::time::Duration;

    use crate::sim::{
        FalsePositiveReport, FalsePositiveRun, MAX_NODES, MAX_VOTERS, SimRng, Simulation,
        WanReport, WanRun,
    };

    #[doc(hidden)]
    #[deprecated(note = "use `SimRng`")]
    pub type Chance = SimRng;

    #[doc(hidden)]
    #[deprecated(note = "use `FalsePositiveRun`")]
    pub type Vigil = FalsePositiveRun;

    #[doc(hidden)]
    #[deprecated(note = "use `FalsePositiveReport`")]
    pub type Watched = FalsePositiveReport;

    #[doc(hidden)]
    #[deprecated(note = "use `WanRun`")]
    pub type WideArea = WanRun;

    #[doc(hidden)]
    #[deprecated(note = "use `WanReport`")]
    pub type Crossed = WanReport;

    #[doc(hidden)]
    #[deprecated(note = "use `MAX_VOTERS`")]
    pub const VOTERS_LIMIT: usize = MAX_VOTERS;

    #[doc(hidden)]
    #[deprecated(note = "use `MAX_NODES`")]
    pub const NODES_LIMIT: usize = MAX_NODES;

    #[doc(hidden)]
    #[deprecated(note = "use `linearizability`")]
    pub mod linear {
        pub use crate::sim::linearizability::{
            Call, Cell, CellAnswer, CellOperation, CellState, CheckResult as Verdict, First,
            MAX_WORK as WORK_LIMIT, Model, check, check_cell, check_cell_within, check_cells,
            check_within,
        };
    }

    impl Simulation {
        #[doc(hidden)]
        #[deprecated(note = "use `allow_majority_memory_loss`")]
        pub fn beyond_a_minority(self) -> Simulation {
            self.allow_majority_memory_loss()
        }

        #[doc(hidden)]
        #[deprecated(note = "use `fault_phase`")]
        pub fn storm(self, duration: Duration) -> Simulation {
            self.fault_phase(duration)
        }
    }

    impl FalsePositiveRun {
        #[doc(hidden)]
        #[deprecated(note = "use `loss_permille`")]
        pub fn lost(self, permille: u32) -> FalsePositiveRun {
            self.loss_permille(permille)
        }
    }

    impl WanRun {
        #[doc(hidden)]
        #[deprecated(note = "use `loss_permille`")]
        pub fn lost(self, permille: u32) -> WanRun {
            self.loss_permille(permille)
        }
    }
}
