//! Sets the exit code of a process that has lost writes.

use std::sync::OnceLock;
use std::thread::{self, ThreadId};

use kontiki::bindings::finish_process;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;

use crate::notices::explain_exit;
use crate::process::PerProcess;

/// Python uses the same code if it cannot flush its output.
const EXIT_CODE: i32 = 120;

struct Exit {
    thread: ThreadId,
    /// Whether an exception has ended the program, which then has its own exit code.
    has_failed: bool,
}

static EXIT: PerProcess<OnceLock<Exit>> = PerProcess::new(OnceLock::new);

/// Lets the interpreter check for lost writes as its last step, when it has dropped all results.
pub fn register() -> PyResult<()> {
    extern "C" fn on_finalized() {
        exit_if_writes_failed();
    }
    // SAFETY: The function calls nothing in Python, and Python never unloads it.
    match unsafe { pyo3::ffi::Py_AtExit(Some(on_finalized)) } {
        0 => Ok(()),
        _ => Err(PyRuntimeError::new_err("the interpreter has no room for an exit function")),
    }
}

#[pyfunction]
pub fn begin_exit(has_failed: bool) {
    EXIT.get().get_or_init(|| Exit { thread: thread::current().id(), has_failed });
}

/// Returns whether this is a daemon thread that the exit is about to end.
pub fn is_ended_by_exit() -> bool {
    EXIT.get().get().is_some_and(|exit| exit.thread != thread::current().id())
}

/// Ends the process if a write has failed, and no call has raised this.
#[pyfunction]
pub fn exit_if_writes_failed() {
    if finish_process() && !EXIT.get().get().is_some_and(|exit| exit.has_failed) {
        explain_exit(&format!("exit code {EXIT_CODE}, because commands have failed; see the log"));
        std::process::exit(EXIT_CODE);
    }
}
