//! Converts the errors of the library to the exceptions in `kontiki_raft.errors`.

use kontiki::{CloseError, Error, RequestError, shared};
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::PyDict;

/// An error that can be created without the GIL.
#[derive(Clone)]
pub struct Failure {
    kind: String,
    message: String,
    details: Option<Box<Details>>,
}

/// The further attributes of an exception.
#[derive(Clone)]
enum Details {
    Conflict { map: String, key: String, version: Option<u64> },
    Close(CloseError),
    Lost(shared::Loss),
}

impl Failure {
    pub fn new(kind: &str, message: impl ToString) -> Failure {
        Failure { kind: kind.to_string(), message: message.to_string(), details: None }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let kind = if matches!(error, Error::Config { .. }) { "config" } else { "node" };
        Failure::new(kind, format!("{error:#}"))
    }
}

impl From<RequestError> for Failure {
    fn from(error: RequestError) -> Failure {
        Failure::new(serde_json::json!(error)["kind"].as_str().unwrap_or_default(), error)
    }
}

impl From<CloseError> for Failure {
    fn from(error: CloseError) -> Failure {
        let failure = Failure::new("close", &error);
        Failure { details: Some(Box::new(Details::Close(error))), ..failure }
    }
}

impl From<shared::Error> for Failure {
    fn from(error: shared::Error) -> Failure {
        match error {
            // The text of the inner error recommends a request id, which these calls do not take.
            shared::Error::Request(RequestError::Unknown) => Failure::new("unknown", error),
            shared::Error::Request(RequestError::Invalid { reason, .. })
                if reason.contains(std::any::type_name::<shared::Shared>()) =>
            {
                let remedy = "create each node with state=Shared, or with shared=True";
                Failure::new("invalid", format!("the node has no shared structures; {remedy}"))
            }
            shared::Error::Request(error) => error.into(),
            shared::Error::TimedOut => Failure::new("timed_out", error),
            shared::Error::Lost(cause) => Failure {
                details: Some(Box::new(Details::Lost(cause))),
                ..Failure::new("lost", error)
            },
            shared::Error::Limit(_) => Failure::new("too_large", error),
            shared::Error::Conflict { ref map, ref key, version, .. } => {
                let details = Details::Conflict { map: map.clone(), key: key.clone(), version };
                Failure { details: Some(Box::new(details)), ..Failure::new("conflict", &error) }
            }
            shared::Error::Unread(error) => error.into(),
            _ => Failure::new("invalid", error),
        }
    }
}

impl From<serde_json::Error> for Failure {
    fn from(error: serde_json::Error) -> Failure {
        Failure::new("invalid", error)
    }
}

/// Returns the class of each kind. The first call imports them, when the module is loaded.
pub fn classes(py: Python<'_>) -> PyResult<&Bound<'_, PyDict>> {
    static CLASSES: PyOnceLock<Py<PyDict>> = PyOnceLock::new();
    CLASSES.import(py, "kontiki_raft.errors", "CLASSES")
}

/// This must run no Python code. During the exit, the interpreter can end a daemon thread in any
/// such code, and unwinding through Rust crashes the process.
impl From<Failure> for PyErr {
    fn from(Failure { kind, message, details }: Failure) -> PyErr {
        let exception = |py: Python<'_>| {
            let classes = classes(py)?;
            let class =
                classes.get_item(&kind)?.map_or_else(|| classes.as_any().get_item(""), Ok)?;
            let exception = class.call1((message,))?;
            exception.setattr("kind", &kind)?;
            match details.as_deref() {
                Some(Details::Conflict { map, key, version }) => {
                    exception.setattr("map", map)?;
                    exception.setattr("key", key)?;
                    exception.setattr("version", version)?;
                }
                Some(Details::Close(error)) => {
                    exception.setattr("failed", error.failed)?;
                    exception.setattr("unknown", error.unknown)?;
                    exception.setattr("reason", &error.reason)?;
                }
                Some(Details::Lost(cause)) => exception.setattr("cause", name_of(*cause))?,
                None => {}
            }
            Ok(PyErr::from_value(exception))
        };
        Python::attach(exception).unwrap_or_else(|error| error)
    }
}

pub fn name_of(loss: shared::Loss) -> String {
    serde_json::json!(loss).as_str().unwrap_or_default().to_string()
}

/// Converts the time until a job is due, which may have passed already.
pub fn delay(seconds: f64) -> Result<std::time::Duration, Failure> {
    duration(if seconds < 0.0 { 0.0 } else { seconds })
}

/// Converts a time in seconds.
pub fn duration(seconds: f64) -> Result<std::time::Duration, Failure> {
    let invalid = |_| Failure::new("invalid", format!("{seconds} is not a time in seconds"));
    std::time::Duration::try_from_secs_f64(seconds).map_err(invalid)
}
