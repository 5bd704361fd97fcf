//! Sends the calls of one command or query of a Python class.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki::client::{Output, Tracking, WriteKind};
use kontiki::{Endpoint, Request};
use parking_lot::Mutex;
use pyo3::prelude::*;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use crate::call::Call;
use crate::errors::{Failure, duration};
use crate::json::encode_call;
use crate::node::{Node, call};
use crate::process::PerProcess;
use crate::remote::Remote;

/// Maximum number of characters that a warning quotes from an exception.
const MAX_QUOTED: usize = 500;

/// Returns the description of a method for the library. Each name is stored once, and never freed.
fn write_kind(name: &str) -> &'static WriteKind {
    static KINDS: PerProcess<Mutex<BTreeMap<String, &WriteKind>>> = PerProcess::new(Mutex::default);
    let create = || &*Box::leak(Box::new(WriteKind { name: name.to_string().leak(), refusal }));
    KINDS.get().lock().entry(name.to_string()).or_insert_with(create)
}

/// Describes the exception in a reply, which has the format of `kontiki_raft._outcome`.
fn refusal(reply: &Output) -> Option<String> {
    let Output::Bytes(outcome) = reply else { return None };
    outcome.starts_with(b"[\"").then_some(())?;
    let (_, class, arguments, _): (IgnoredAny, String, &RawValue, IgnoredAny) =
        serde_json::from_slice(outcome).ok()?;
    let arguments = String::from_iter(arguments.get().chars().take(MAX_QUOTED));
    Some(format!("it has raised {class} with the arguments {arguments}"))
}

#[derive(FromPyObject)]
enum Cluster {
    Node(Py<Node>),
    Remote(Py<Remote>),
}

enum Kind {
    Command { id: Option<String> },
    Query,
    Local,
}

#[pyclass(frozen)]
pub struct Method {
    cluster: Cluster,
    write_kind: &'static WriteKind,
    kind: Kind,
    timeout: Option<Duration>,
}

#[pymethods]
impl Method {
    #[new]
    fn new(
        cluster: Cluster,
        name: &str,
        kind: &str,
        id: Option<String>,
        timeout: Option<f64>,
    ) -> Result<Method, Failure> {
        let kind = match kind {
            "command" => Kind::Command { id },
            "local" => Kind::Local,
            _ => Kind::Query,
        };
        let timeout = timeout.map(duration).transpose()?;
        Ok(Method { cluster, write_kind: write_kind(name), kind, timeout })
    }

    fn send(&self, args: &Bound<'_, PyAny>, kwargs: &Bound<'_, PyAny>) -> PyResult<Call> {
        let text = encode_call(self.write_kind.name, args, kwargs)?;
        let mut request = match &self.kind {
            Kind::Command { id: None } => Request::bytes(&text),
            Kind::Command { id: Some(id) } => Request::bytes(&text).id(id.clone()),
            Kind::Query => Request::query(&text),
            Kind::Local => Request::local(&text),
        };
        if let Some(timeout) = self.timeout {
            request = request.within(timeout);
        }
        let tracking = Tracking::Write(self.write_kind);
        Ok(match &self.cluster {
            Cluster::Node(node) => call(node.get().node()?.handle().send(request, tracking))?,
            Cluster::Remote(remote) => {
                let remote = remote.get();
                let pending = remote.client()?.handle().send(request, tracking);
                call(pending)?.keeping(&remote.keep_open)
            }
        })
    }
}
