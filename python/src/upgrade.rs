//! Runs the library's test of an upgrade with two Python classes.

use kontiki::bindings::{Program, check_encoded};
use pyo3::prelude::*;

use crate::machine::PythonClass;

/// Each program is its version and the factory of its driver. Returns the first problem.
#[pyfunction]
pub fn check_upgrade(
    old: (u32, Py<PyAny>),
    new: (u32, Py<PyAny>),
    calls: Vec<String>,
) -> Option<String> {
    let program = |(version, factory): (u32, Py<PyAny>)| {
        Program::fallible(version, move || PythonClass::new(&factory, false, None))
    };
    let calls = Vec::from_iter(calls.into_iter().map(String::into_bytes));
    check_encoded(&program(old), &program(new), &calls).err().map(|problem| problem.to_string())
}
