//! Nodes and requests.

use kontiki::client::END_LIMIT;
use kontiki::shared::Shared;
use kontiki::{Endpoint, bindings};
use kontiki::{Pending, RaftNode, RequestError, Status};
use pyo3::prelude::*;
use serde_json::{Value, json};

use crate::call::{Call, Output};
use crate::config::Config;
use crate::errors::{Failure, duration};
use crate::machine::PythonClass;
use crate::process::Local;

/// The fields of `kontiki_raft.Request`.
#[derive(FromPyObject)]
pub struct Request {
    #[pyo3(attribute("_kind"))]
    kind: String,
    #[pyo3(attribute("_text"))]
    text: String,
    #[pyo3(attribute("_id"))]
    id: Option<String>,
    #[pyo3(attribute("_timeout"))]
    timeout: Option<f64>,
    #[pyo3(attribute("_after_commands"))]
    after_commands: bool,
    #[pyo3(attribute("_is_urgent"))]
    is_urgent: bool,
}

impl Request {
    pub fn build(self) -> Result<kontiki::Request, Failure> {
        use kontiki::Request as Built;
        let Request { kind, text, id, timeout, after_commands, is_urgent } = self;
        let value = || serde_json::from_str::<Value>(&text);
        let member = || serde_json::from_str::<(String, String)>(&text);
        let mut request = match kind.as_str() {
            "command" => Built::command(&value()?),
            "query" => Built::query(&value()?),
            "local" => Built::local(&value()?),
            "lookup" => Built::lookup(text),
            "add_member" => member().map(|(name, address)| Built::add_member(name, address))?,
            "add_learner" => member().map(|(name, address)| Built::add_learner(name, address))?,
            "remove_member" => Built::remove_member(text),
            "transfer_leadership" => Built::transfer_leadership(text),
            "bootstrap" => Built::bootstrap(),
            "compare_states" => Built::compare_states(),
            "repair_member" => Built::repair_member(text),
            "repair_from" => Built::repair_from(text),
            "until_up" => Built::until_up(),
            "until_down" => Built::until_down(serde_json::from_str(&text)?),
            "until_ended" => Built::until_ended(),
            _ => return Err(Failure::new("invalid", format!("unknown kind of request: {kind}"))),
        };
        if let Some(id) = id {
            request = request.id(id);
        }
        if let Some(seconds) = timeout {
            request = request.within(duration(seconds)?);
        }
        if is_urgent {
            request = request.urgent();
        }
        Ok(if after_commands { request.after_commands() } else { request })
    }
}

pub fn call(pending: Result<Pending, RequestError>) -> Result<Call, Failure> {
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

/// The value of the entry is a string with its JSON, so that its numbers stay exact.
pub fn status_json(status: Status) -> Value {
    let mut json = json!(status);
    json["entry"] = json!(
        status.entry.map(|it| json!({"index": it.index, "term": it.term, "json": it.json()}))
    );
    json
}

#[pyclass(frozen)]
pub struct Node(Local<RaftNode>);

impl Node {
    pub fn node(&self) -> Result<&RaftNode, Failure> {
        self.0.get()
    }
}

/// The node waits for its state machine, which may wait for the GIL.
impl Drop for Node {
    fn drop(&mut self) {
        if let Ok(node) = self.node() {
            Python::try_attach(|py| py.detach(|| node.stop()));
        }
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
            Some(factory) => {
                let config = config.with(json!({"inline_apply_ms": 0}))?;
                let has_ticks = bindings::has_regular_ticks(&config);
                let node_dir = config.node_dir(name);
                let class = move |_: &str| PythonClass::new(&factory, has_ticks, node_dir.clone());
                match is_shared {
                    true => config.state_machine(move |name| class(name).map(Shared::with)),
                    false => config.state_machine(class),
                }
            }
            None if is_shared => config.state_machine(|_| Shared::default()),
            None => config,
        };
        Ok(Node(Local::new(py.detach(|| RaftNode::new(config, name))?)))
    }

    fn start(&self, py: Python<'_>) -> Result<(), Failure> {
        let node = self.node()?;
        Ok(py.detach(|| node.start())?)
    }

    fn stop(&self, py: Python<'_>) -> Result<(), Failure> {
        let node = self.node()?;
        Ok(py.detach(|| node.handle().end(END_LIMIT))?)
    }

    fn send(&self, request: Request) -> Result<Call, Failure> {
        call(self.node()?.client_request(request.build()?))
    }

    fn status(&self) -> Result<String, Failure> {
        Ok(status_json(self.node()?.check_committed_entry()).to_string())
    }
}

/// Stops the nodes at the exit. It leaves their failures to the log and the exit code.
#[pyfunction]
pub fn stop_all(py: Python<'_>, nodes: Vec<Py<Node>>) {
    let nodes = Vec::from_iter(nodes.iter().filter_map(|it| it.get().node().ok().cloned()));
    py.detach(|| bindings::stop_all(&nodes));
}
