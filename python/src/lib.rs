//! The native part of the Python package. Values cross the boundary as JSON text, and the modules in
//! `kontiki_raft` add Python's idioms.
//!
//! Only the thread of a state machine takes the GIL. The other threads of a node reach Python through
//! the queue in `notices`, so a busy interpreter cannot delay a heartbeat.

mod call;
mod config;
mod errors;
mod json;
mod machine;
mod node;
mod notices;
mod remote;
mod signatures;
mod structures;

#[pyo3::pymodule]
mod _native {
    use pyo3::prelude::*;

    #[pymodule_export]
    use crate::call::Call;
    #[pymodule_export]
    use crate::config::{Config, Events};
    #[pymodule_export]
    use crate::json::{encode, encode_state};
    #[pymodule_export]
    use crate::node::Node;
    #[pymodule_export]
    use crate::notices::{notify, set_log_level, take_notices};
    #[pymodule_export]
    use crate::remote::{Remote, begin_exit, close_remotes};
    #[pymodule_export]
    use crate::structures::{Claim, Structures};

    #[pymodule_init]
    fn init(module: &Bound<'_, PyModule>) -> PyResult<()> {
        crate::errors::classes(module.py()).map(drop)
    }
}
