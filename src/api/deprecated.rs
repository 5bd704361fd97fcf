//! Former names of public items, so that programs for earlier releases still compile. They are
//! hidden in the documentation. `CHANGELOG.md` lists the changes that no alias can cover.
//!
//! Rust requires former fields and trait functions to be declared in their types: `Status`,
//! `MemberStatus` and `StateMachine`.
#![allow(deprecated)]

use std::net::SocketAddr;
use std::panic::{RefUnwindSafe, UnwindSafe};

use crate::api::client::Request;
use crate::api::status::{Liveness, MemberRole, MemberStatus, Role, Status};
use crate::types::membership::address::NodeAddress;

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
