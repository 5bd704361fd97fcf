//! Nodes, remote clients and their requests.

use std::collections::BTreeMap;

use kontiki::shared::Shared;
use kontiki::{Pending, RaftNode, RequestError, Status};
use pyo3::prelude::*;
use serde_json::{Value, json};

use crate::call::{Call, Output};
use crate::config::Config;
use crate::errors::{Failure, duration};
use crate::machine::PythonClass;

/// The fields of `kontiki_raft.Request`.
#[derive(FromPyObject)]
pub struct Request(String, String, Option<String>, Option<f64>, bool);

impl Request {
    fn build(self) -> Result<kontiki::Request, Failure> {
        use kontiki::Request as Built;
        let Request(kind, text, id, timeout, after_commands) = self;
        let value = || serde_json::from_str::<Value>(&text);
        let member = || serde_json::from_str::<(String, String)>(&text);
        let mut request = match kind.as_str() {
            "call_command" => Built::bytes(&text),
            "call_query" => Built::query(&text),
            "call_local" => Built::local(&text),
            "command" => Built::command(&value()?),
            "query" => Built::query(&value()?),
            "local" => Built::local(&value()?),
            "lookup" => Built::lookup(text),
            "add_member" => member().map(|(name, address)| Built::add_member(name, address))?,
            "add_learner" => member().map(|(name, address)| Built::add_learner(name, address))?,
            "remove_member" => Built::remove_member(text),
            "transfer_leadership" => Built::transfer_leadership(text),
            "compare_states" => Built::compare_states(),
            _ => return Err(Failure::new("invalid", format!("unknown kind of request: {kind}"))),
        };
        if let Some(id) = id {
            request = request.id(id);
        }
        if let Some(seconds) = timeout {
            request = request.within(duration(seconds)?);
        }
        Ok(if after_commands { request.after_commands() } else { request })
    }
}

fn call(pending: Result<Pending, RequestError>) -> Result<Call, Failure> {
    let pending = pending?;
    Ok(Call::new(async move {
        let reply = pending.await?;
        let text = match reply.bytes() {
            _ if !reply.value_kept => {
                let problem = "the command was applied, but its reply is no longer stored";
                return Err(Failure::new("no_reply", problem));
            }
            [] => reply.value.to_string(),
            bytes => String::from_utf8_lossy(bytes).into_owned(),
        };
        Ok(Output::Reply(reply.index, reply.term, text))
    }))
}

fn status_json(status: Status) -> Value {
    let mut json = json!(status);
    json["entry"] = json!(
        status.entry.map(|it| json!({"index": it.index, "term": it.term, "value": it.value()}))
    );
    json
}

#[pyclass(frozen)]
pub struct Node(pub RaftNode);

/// The node waits for its state machine, which may wait for the GIL.
impl Drop for Node {
    fn drop(&mut self) {
        Python::try_attach(|py| py.detach(|| self.0.stop()));
    }
}

#[pymethods]
impl Node {
    /// `factory` returns the driver of a Python class.
    #[new]
    fn new(
        py: Python<'_>,
        config: &Config,
        name: &str,
        factory: Option<Py<PyAny>>,
        is_shared: bool,
    ) -> Result<Node, Failure> {
        let config = config.0.clone();
        let config = match factory {
            // The main thread of the node must never wait for the GIL.
            Some(factory) => config
                .with(json!({"inline_apply_ms": 0}))?
                .state_machine(move |_| PythonClass::new(&factory)),
            None if is_shared => config.state_machine(|_| Shared::default()),
            None => config,
        };
        Ok(Node(py.detach(|| RaftNode::new(config, name))?))
    }

    fn start(&self, py: Python<'_>) -> Result<(), Failure> {
        Ok(py.detach(|| self.0.start())?)
    }

    fn stop(&self, py: Python<'_>) {
        py.detach(|| self.0.stop());
    }

    fn send(&self, request: Request) -> Result<Call, Failure> {
        call(self.0.client_request(request.build()?))
    }

    fn status(&self) -> String {
        status_json(self.0.check_committed_entry()).to_string()
    }
}

#[pyclass(frozen)]
pub struct Remote(pub kontiki::Remote);

#[pymethods]
impl Remote {
    #[new]
    fn new(py: Python<'_>, config: &Config) -> Result<Remote, Failure> {
        Ok(Remote(py.detach(|| kontiki::Remote::connect(&config.0))?))
    }

    fn send(&self, request: Request) -> Result<Call, Failure> {
        call(self.0.client_request(request.build()?))
    }

    /// Returns the status of each node, or `null` if it does not answer.
    fn statuses(&self, py: Python<'_>) -> String {
        let statuses = py.detach(|| self.0.statuses()).into_iter();
        json!(BTreeMap::from_iter(statuses.map(|(name, it)| (name, it.ok().map(status_json)))))
            .to_string()
    }
}
