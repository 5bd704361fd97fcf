//! The key-value store on the bare openraft.

use std::path::Path;
use std::sync::Arc;

use super::load::{Call, Case, Client, Load, Result, Sample, System, VALUE_BYTES};
use crate::cluster::{Cluster, Outcome};
use crate::openraft::{Nodes, Tcp};

pub struct Openraft(Arc<Nodes<Tcp>>);

impl Openraft {
    pub fn start(folder: &Path) -> Outcome<Openraft> {
        Ok(Openraft(Arc::new(Nodes::begin(3, true, Some(folder))?)))
    }
}

impl System for Openraft {
    fn name(&self) -> &'static str {
        "openraft"
    }

    fn cases(&self) -> &'static [Case] {
        &[Case::Put]
    }

    fn measure(&self, load: Load) -> Result<Sample> {
        let client = OpenraftClient { nodes: self.0.clone(), leader: self.0.leader() };
        load.run(self.0.runtime(), client)
    }
}

#[derive(Clone)]
struct OpenraftClient {
    nodes: Arc<Nodes<Tcp>>,
    leader: usize,
}

impl Client for OpenraftClient {
    async fn call(&self, _: Case, call: Call) -> Result {
        let reply = self.nodes.propose(self.leader, self.nodes.command(call.number, VALUE_BYTES));
        reply.await.map_err(|_| "the node rejected a command".into())
    }
}
