//! Former names of the items of the simulator, as in `api::deprecated`.
#![allow(deprecated)]

use std::time::Duration;

use crate::sim::{
    FalsePositiveReport, FalsePositiveRun, MAX_NODES, MAX_VOTERS, SimRng, Simulation, WanReport,
    WanRun,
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
