//! Remote clients.

use std::time::Duration;

use pyo3::prelude::*;
use serde_json::Value;

use crate::call::{Call, Output};
use crate::config::Config;
use crate::errors::{Failure, duration};
use crate::keep_open::KeepOpen;
use crate::node::{Request, call, status_json};
use crate::process::Local;

/// Converts a timeout, which may be infinite.
fn limit(seconds: f64) -> Result<Duration, Failure> {
    duration(seconds.clamp(f64::MIN, u32::MAX.into()))
}

#[pyclass(frozen)]
pub struct Remote {
    /// A weak handle.
    client: Local<kontiki::Remote>,
    pub keep_open: KeepOpen,
}

impl Remote {
    pub fn client(&self) -> Result<&kontiki::Remote, Failure> {
        self.client.get()
    }

    fn in_thread(
        &self,
        function: impl FnOnce(kontiki::Remote) -> Result<Value, Failure> + Send + 'static,
    ) -> Result<Call, Failure> {
        let client = self.client.get()?.clone();
        let call = Call::in_thread(|| Ok(Output::Json(function(client)?.to_string())))?;
        Ok(call.keeping(&self.keep_open))
    }
}

#[pymethods]
impl Remote {
    #[new]
    fn new(py: Python<'_>, config: &Config) -> Result<Remote, Failure> {
        let remote = py.detach(|| kontiki::Remote::connect(&config.0))?;
        Ok(Remote { client: Local::new(remote.weak()), keep_open: KeepOpen::new(remote) })
    }

    fn send(&self, request: Request) -> Result<Call, Failure> {
        Ok(call(self.client()?.client_request(request.build()?))?.keeping(&self.keep_open))
    }

    /// The result has the status of each node, or `null` if it does not answer.
    fn statuses(&self) -> Result<Call, Failure> {
        self.in_thread(|client| {
            let statuses = client.statuses().into_iter();
            Ok(statuses.map(|(name, it)| (name, it.ok().map(status_json))).collect())
        })
    }

    fn cluster_changes(&self) -> Result<u64, Failure> {
        Ok(self.client()?.cluster_changes())
    }

    fn feature_level(&self) -> Result<u32, Failure> {
        Ok(self.client()?.feature_level())
    }

    fn ready(&self, seconds: f64) -> Result<Call, Failure> {
        let limit = limit(seconds)?;
        self.in_thread(move |client| Ok(client.wait_ready(limit).map(Value::from)?))
    }

    fn close(&self, seconds: f64) -> Result<Call, Failure> {
        let limit = limit(seconds)?;
        self.in_thread(move |client| Ok(client.close(limit).map(Value::from)?))
    }
}
