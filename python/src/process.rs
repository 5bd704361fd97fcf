//! Separates a forked child from its parent. `fork` copies the memory, but no other thread, so the
//! child can find any queue or lock of its parent in the middle of a change.

use std::ptr::null_mut;
use std::sync::atomic::{AtomicPtr, AtomicU32, Ordering};

use pyo3::exceptions::PyImportError;
use pyo3::{PyResult, Python, ffi};

use crate::errors::Failure;

/// The id of this process. A system call for each use would take a twentieth of a command's time.
static PROCESS_ID: AtomicU32 = AtomicU32::new(0);

fn process_id() -> u32 {
    PROCESS_ID.load(Ordering::Relaxed)
}

/// The threads of a node would run a state machine in the main interpreter, and the exit would abort.
pub fn refuse_subinterpreter(_: Python<'_>) -> PyResult<()> {
    // SAFETY: This thread is attached, so it has an interpreter.
    match unsafe { ffi::PyInterpreterState_GetID(ffi::PyInterpreterState_Get()) } {
        0 => Ok(()),
        _ => Err(PyImportError::new_err(
            "kontiki_raft cannot run in a subinterpreter. Import it in the main interpreter; with \
             mod_wsgi, set `WSGIApplicationGroup %{GLOBAL}`",
        )),
    }
}

/// Keeps `PROCESS_ID` current, also if a server forks without telling Python.
pub fn follow_forks() -> std::io::Result<()> {
    extern "C" fn update() {
        PROCESS_ID.store(std::process::id(), Ordering::Relaxed);
    }
    update();
    #[cfg(unix)]
    // SAFETY: `update` calls only `getpid`, which a forked child may do. Python never unloads it.
    if let code @ 1.. = unsafe { libc::pthread_atfork(None, None, Some(update)) } {
        return Err(std::io::Error::from_raw_os_error(code));
    }
    Ok(())
}

/// A value that only the process which has created it can use. A child does not even drop it.
pub struct Local<T> {
    process_id: u32,
    /// `None` only during the drop.
    value: Option<T>,
}

impl<T> Local<T> {
    pub fn new(value: T) -> Local<T> {
        Local { process_id: process_id(), value: Some(value) }
    }

    pub fn get(&self) -> Result<&T, Failure> {
        self.value.as_ref().filter(|_| self.process_id == process_id()).ok_or_else(|| {
            let text = "this object belongs to the process from which this one was forked; create \
                        a new node or Remote after the fork, or use the start method 'spawn'";
            Failure::new("forked", text)
        })
    }
}

impl<T> Drop for Local<T> {
    fn drop(&mut self) {
        if self.process_id != process_id() {
            std::mem::forget(self.value.take());
        }
    }
}

/// A static value that each process creates for itself. It has no lock, which a child could inherit.
pub struct PerProcess<T> {
    current: AtomicPtr<(u32, T)>,
    create: fn() -> T,
}

impl<T: Sync> PerProcess<T> {
    pub const fn new(create: fn() -> T) -> PerProcess<T> {
        PerProcess { current: AtomicPtr::new(null_mut()), create }
    }

    pub fn get(&'static self) -> &'static T {
        let id = process_id();
        loop {
            let known = self.current.load(Ordering::SeqCst);
            // SAFETY: The pointer is null, or comes from a box that is never freed or changed.
            if let Some((_, value)) = unsafe { known.as_ref() }.filter(|it| it.0 == id) {
                return value;
            }
            let new = Box::into_raw(Box::new((id, (self.create)())));
            let _ = self.current.compare_exchange(known, new, Ordering::SeqCst, Ordering::SeqCst);
        }
    }
}
