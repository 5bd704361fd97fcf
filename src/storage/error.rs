//! Errors of the storage, with messages for the operator of the node.

use std::{fmt, io};

use crate::api::error::Error;

/// The log cannot be opened or written. After any error but a `Shortage`, the node must stop,
/// because the contents of the disk are unknown until the log is opened again.
#[derive(Debug)]
pub(crate) enum StorageError {
    /// An operation of the file system failed.
    Io {
        /// The operation, with the path.
        doing: String,
        /// The error of the operating system.
        source: io::Error,
    },
    /// There is not enough disk space or memory, there are too many open files, or another program
    /// blocks a file. Nothing was lost, and the same call may succeed later.
    Shortage {
        /// The operation, with the path.
        doing: String,
        /// The error of the operating system.
        source: io::Error,
    },
    /// A file is damaged or missing.
    Damaged {
        /// The file, with its path.
        file: String,
        /// The position in bytes.
        offset: u64,
        problem: String,
        remedy: String,
    },
    /// The files may be valid, but this node or this version cannot use them.
    Unusable {
        /// The file, with its path.
        file: String,
        /// Why it cannot be used.
        problem: String,
        remedy: String,
    },
}

impl fmt::Display for StorageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StorageError::Io { doing, source } | StorageError::Shortage { doing, source } => {
                write!(f, "cannot {doing}: {source}{}", advice(source))
            }
            StorageError::Damaged { file, offset, problem, remedy } => {
                write!(f, "{file}, byte {offset}: {problem}; {remedy}")
            }
            StorageError::Unusable { file, problem, remedy } => {
                write!(f, "{file}: {problem}; {remedy}")
            }
        }
    }
}

impl std::error::Error for StorageError {}

impl From<StorageError> for Error {
    fn from(error: StorageError) -> Error {
        match error {
            StorageError::Io { doing, source } | StorageError::Shortage { doing, source } => {
                Error::Io { doing, source }
            }
            StorageError::Unusable { file, problem, remedy } => {
                Error::Storage { file, offset: 0, problem, remedy }
            }
            StorageError::Damaged { file, offset, problem, remedy } => {
                Error::Storage { file, offset, problem, remedy }
            }
        }
    }
}

impl StorageError {
    /// Returns whether the same call may succeed later.
    pub(crate) fn is_shortage(&self) -> bool {
        matches!(self, StorageError::Shortage { .. })
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Returns whether the error is a shortage of resources, which may end later.
pub(crate) fn is_shortage(error: &io::Error) -> bool {
    // The same numbers on all Unix systems.
    const ENFILE: i32 = 23;
    const EMFILE: i32 = 24;
    let too_many_files = cfg!(unix) && matches!(error.raw_os_error(), Some(ENFILE | EMFILE));
    // Windows returns this while another program blocks the file, such as a virus scanner.
    const SHARING_VIOLATION: i32 = 32;
    let is_in_use = cfg!(windows) && error.raw_os_error() == Some(SHARING_VIOLATION);
    let is_temporary =
        matches!(error.kind(), io::ErrorKind::OutOfMemory | io::ErrorKind::WouldBlock);
    // There is no memory for a new socket.
    let lacks_buffers = error.raw_os_error() == Some(rustix::io::Errno::NOBUFS.raw_os_error());
    is_full(error) || too_many_files || is_in_use || is_temporary || lacks_buffers
}

/// Returns advice for a full disk, which the error of the operating system does not contain.
fn advice(source: &io::Error) -> &'static str {
    if is_full(source) { "; free some disk space" } else { "" }
}

/// Adds a description of the operation to an I/O error.
pub(crate) trait IoContext<T> {
    fn doing(self, doing: impl FnOnce() -> String) -> Result<T, StorageError>;

    /// Like `doing`, but returns `StorageError::Shortage` after a shortage, so that the caller can
    /// repeat the operation. Must not be used for writes to existing files of the log: if one of
    /// them fails, a later success does not prove that the data is durable.
    fn retryable(self, doing: impl FnOnce() -> String) -> Result<T, StorageError>;
}

impl<T> IoContext<T> for io::Result<T> {
    fn doing(self, doing: impl FnOnce() -> String) -> Result<T, StorageError> {
        self.map_err(|source| StorageError::Io { doing: doing(), source })
    }

    fn retryable(self, doing: impl FnOnce() -> String) -> Result<T, StorageError> {
        self.map_err(|source| match is_shortage(&source) {
            true => StorageError::Shortage { doing: doing(), source },
            false => StorageError::Io { doing: doing(), source },
        })
    }
}
