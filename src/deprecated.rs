//! Former names of public items, so that programs for earlier releases still compile. They are
//! hidden in the documentation. `CHANGELOG.md` lists the changes that no alias can cover.

use std::net::SocketAddr;
use std::panic::{RefUnwindSafe, UnwindSafe};

use crate::client::Request;
use crate::membership::address::NodeAddress;
use crate::status::{Liveness, MemberStatus, Role, Status};

#[doc(hidden)]
#[deprecated(note = "use `Status`")]
pub type Committed = Status;

#[doc(hidden)]
#[deprecated(note = "use `MemberStatus`")]
pub type Member = MemberStatus;

#[doc(hidden)]
#[deprecated(note = "use `Liveness`")]
pub type Verdict = Liveness;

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

#[cfg(feature = "sim")]
mod simulator {
    use std::time::Duration;

    use crate::sim::{FalsePositiveRun, Simulation, WanRun};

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
