//! Configs, and the events of their nodes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use crossbeam_channel::Receiver;
use kontiki::Event;
use pyo3::prelude::*;
use serde_json::{Value, json};

use crate::errors::{Failure, duration};

#[pyclass(frozen)]
pub struct Config(pub kontiki::Config);

#[pymethods]
impl Config {
    #[staticmethod]
    fn load(path: PathBuf) -> Result<Config, Failure> {
        Ok(Config(kontiki::Config::load(path)?))
    }

    #[staticmethod]
    fn parse(keys: &str) -> Result<Config, Failure> {
        Ok(Config(serde_json::from_str::<Value>(keys)?.try_into()?))
    }

    #[staticmethod]
    fn from_addresses(addresses: Vec<String>) -> Result<Config, Failure> {
        Ok(Config(kontiki::Config::from_addresses(addresses)?))
    }

    #[staticmethod]
    fn local(names: Vec<String>) -> Result<Config, Failure> {
        Ok(Config(kontiki::Config::local(names)?))
    }

    fn with_keys(&self, keys: &str) -> Result<Config, Failure> {
        Ok(Config(self.0.clone().with(serde_json::from_str(keys)?)?))
    }

    fn join_as(&self, name: &str, address: &str) -> Result<Config, Failure> {
        let invalid =
            |_| Failure::new("config", format!("{address:?} is not an IP address with a port"));
        Ok(Config(self.0.clone().join_as(name, address.parse::<SocketAddr>().map_err(invalid)?)?))
    }

    fn tags(&self, name: &str, tags: BTreeMap<String, String>) -> Result<Config, Failure> {
        Ok(Config(self.0.clone().tags(name, tags)?))
    }

    fn uses_only_loopback(&self) -> bool {
        self.0.uses_only_loopback()
    }

    fn events(&self) -> Events {
        Events(self.0.events())
    }

    fn faults(&self) -> Faults {
        Faults(self.0.faults().clone())
    }
}

#[pyclass(frozen)]
pub struct Faults(kontiki::FaultInjector);

#[pymethods]
impl Faults {
    fn crash(&self, py: Python<'_>, name: &str) -> Result<(), Failure> {
        Ok(py.detach(|| self.0.crash(name))?)
    }

    fn cut_one_way(&self, sender: &str, recipient: &str) -> Result<(), Failure> {
        Ok(self.0.cut_one_way(sender, recipient)?)
    }

    fn isolate(&self, name: &str) -> Result<(), Failure> {
        Ok(self.0.isolate(name)?)
    }

    fn heal(&self) {
        self.0.heal();
    }
}

#[pyclass(frozen)]
pub struct Events(Receiver<Event>);

#[pymethods]
impl Events {
    /// Waits for up to this time. Returns `None` if there is no event, and "" if none can follow.
    fn wait(&self, py: Python<'_>, seconds: f64) -> Result<Option<String>, Failure> {
        let limit = duration(seconds)?;
        Ok(match py.detach(|| self.0.recv_timeout(limit)) {
            Ok(event) => Some(event_json(event).to_string()),
            Err(error) => error.is_disconnected().then(String::new),
        })
    }
}

fn event_json(event: Event) -> Value {
    let node = event.node().to_string();
    let mut json = match event {
        Event::Role { term, role, .. } => {
            json!({"kind": "role", "term": term, "role": role.to_string()})
        }
        Event::Leader { term, leader, .. } => {
            json!({"kind": "leader", "term": term, "leader": leader})
        }
        Event::Members { index, voters, learners, .. } => {
            json!({"kind": "members", "index": index, "voters": voters, "learners": learners})
        }
        Event::MemberUp { member, index, token, tags, .. } => {
            json!({
                "kind": "member_up", "member": member, "index": index, "token": token, "tags": tags,
            })
        }
        Event::MemberTags { member, tags, .. } => {
            json!({"kind": "member_tags", "member": member, "tags": tags})
        }
        Event::MemberDown { member, index, token, .. } => {
            json!({"kind": "member_down", "member": member, "index": index, "token": token})
        }
        Event::Snapshot { index, received, .. } => {
            json!({"kind": "snapshot", "index": index, "received": received})
        }
        Event::Diverged { index, .. } => json!({"kind": "diverged", "index": index}),
        Event::Shortage { reason, .. } => json!({"kind": "shortage", "reason": reason}),
        Event::Missed { count, .. } => json!({"kind": "missed", "count": count}),
        other => json!({"kind": "other", "reason": format!("{other:?}")}),
    };
    json["node"] = json!(node);
    json
}
