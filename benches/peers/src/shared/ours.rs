//! Kontiki with the shared structures, and with a typed key-value store.

use std::path::Path;

use kontiki::shared::{Map, Shared, SharedClient};
use kontiki::{Config, RaftNode};
use serde_json::json;
use tokio::runtime::Runtime;

use super::load::{Call, Case, Client, Load, Result, Sample, System, check_length};
use crate::cluster::{Outcome, until};
use crate::key_value::{Command, Store};

const NAMES: [&str; 3] = ["a", "b", "c"];
const SECRET: &str = "5f10c3a94e77b2d806f1aa3c9be4d265708192a3b4c5d6e7f8091a2b3c4d5e6f";

struct Nodes {
    /// Runs the clients.
    runtime: Runtime,
    nodes: Vec<RaftNode>,
}

impl Nodes {
    fn start(folder: &Path, add_state_machine: fn(Config) -> Config) -> Outcome<Nodes> {
        let config = Config::local(NAMES)?.with(json!({"data_dir": folder, "secret": SECRET}))?;
        let config = add_state_machine(config);
        let nodes = NAMES.iter().map(|name| Ok(RaftNode::new(&config, name)?));
        let nodes = nodes.collect::<Outcome<Vec<_>>>()?;
        nodes.iter().try_for_each(RaftNode::start)?;
        Ok(Nodes { runtime: Runtime::new()?, nodes })
    }

    fn leader(&self) -> &RaftNode {
        until("timed out waiting for a leader of kontiki", || {
            let leader = self.nodes[0].check_committed_entry().leader?;
            Some(&self.nodes[NAMES.iter().position(|name| *name == leader)?])
        })
    }
}

pub struct Structures(Nodes);

impl Structures {
    pub fn start(folder: &Path) -> Outcome<Structures> {
        Nodes::start(folder, |config| config.state_machine(|_| Shared::default())).map(Structures)
    }
}

impl System for Structures {
    fn name(&self) -> &'static str {
        "kontiki"
    }

    fn measure(&self, load: Load) -> Result<Sample> {
        let shared = SharedClient::new(self.0.leader());
        load.run(&self.0.runtime, StructuresClient { map: shared.map("map"), shared })
    }
}

#[derive(Clone)]
struct StructuresClient {
    shared: SharedClient,
    map: Map<String>,
}

impl Client for StructuresClient {
    async fn call(&self, case: Case, call: Call) -> Result {
        match case {
            Case::Put => {
                let Command::Put { key, value } = call.command();
                self.map.put(&key, &value).await?;
            }
            Case::Read => check_length(self.map.get(&call.key()).await?.map(|it| it.value.len()))?,
            Case::Lock => self.shared.lock(call.lock()).acquire().await?.release().await?,
        }
        Ok(())
    }
}

pub struct Typed(Nodes);

impl Typed {
    pub fn start(folder: &Path) -> Outcome<Typed> {
        Nodes::start(folder, |config| config.state_machine(|_| Store::default())).map(Typed)
    }
}

impl System for Typed {
    fn name(&self) -> &'static str {
        "kontiki typed"
    }

    fn cases(&self) -> &'static [Case] {
        &[Case::Put]
    }

    fn measure(&self, load: Load) -> Result<Sample> {
        load.run(&self.0.runtime, kontiki::Client::<Store>::new(self.0.leader()))
    }
}

impl Client for kontiki::Client<Store> {
    async fn call(&self, _: Case, call: Call) -> Result {
        self.command(call.command()).await?;
        Ok(())
    }
}
