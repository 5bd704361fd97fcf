//! Sends the calls of one command or query of a Python class.

use std::sync::Arc;
use std::time::Duration;

use kontiki::Request;
use pyo3::prelude::*;

use crate::call::Call;
use crate::errors::{Failure, duration};
use crate::json::encode_call;
use crate::node::{Node, call};
use crate::remote::Remote;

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
    name: Arc<str>,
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
        Ok(Method { cluster, name: name.into(), kind, timeout: timeout.map(duration).transpose()? })
    }

    fn send(&self, args: &Bound<'_, PyAny>, kwargs: &Bound<'_, PyAny>) -> PyResult<Call> {
        let text = encode_call(&self.name, args, kwargs)?;
        let mut request = match &self.kind {
            Kind::Command { id: None } => Request::bytes(&text),
            Kind::Command { id: Some(id) } => Request::bytes(&text).id(id.clone()),
            Kind::Query => Request::query(&text).after_commands(),
            Kind::Local => Request::local(&text),
        };
        if let Some(timeout) = self.timeout {
            request = request.within(timeout);
        }
        let call = match &self.cluster {
            Cluster::Node(node) => call(node.get().node()?.client_request(request))?,
            Cluster::Remote(remote) => remote.get().request(request)?,
        };
        Ok(match self.kind {
            Kind::Command { .. } => call.of_method(&self.name),
            _ => call,
        })
    }
}
