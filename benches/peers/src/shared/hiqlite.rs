//! A table and the locks of hiqlite.

use std::io;
use std::net::TcpListener;
use std::path::Path;
use std::time::Instant;

use futures_util::future::try_join_all;
use hiqlite::{CacheVariants, LogSync, Node, NodeConfig};
use tokio::runtime::Runtime;

use super::load::{Call, Case, Client, Load, Result, Sample, System, check_length};
use crate::cluster::{Outcome, until};
use crate::key_value::Command;

const NODES: usize = 3;
const SECRET: &str = "the secret of the benchmark";

const CREATE: &str = "CREATE TABLE map (key TEXT PRIMARY KEY, value TEXT NOT NULL) WITHOUT ROWID";
const PUT: &str = "INSERT INTO map VALUES ($1, $2) ON CONFLICT (key) DO UPDATE SET value = $2";
const READ: &str = "SELECT value FROM map WHERE key = $1";

/// The Raft group of the locks needs at least one cache.
#[derive(Debug)]
struct UnusedCache;

impl CacheVariants for UnusedCache {
    fn hiqlite_cache_index(&self) -> usize {
        0
    }

    fn hiqlite_cache_variants() -> &'static [(usize, &'static str)] {
        &[(0, "Unused")]
    }
}

pub struct Hiqlite {
    /// The node with the id 1 is first.
    nodes: Vec<hiqlite::Client>,
    runtime: Runtime,
}

/// Returns nodes with free ports on loopback.
fn members() -> io::Result<Vec<Node>> {
    // Reserve all ports at once, so that they differ.
    let listeners = (0..2 * NODES).map(|_| TcpListener::bind("127.0.0.1:0"));
    let listeners = listeners.collect::<io::Result<Vec<_>>>()?;
    let address = |index: usize| listeners[index].local_addr().map(|it| it.to_string());
    let member = |index: usize| {
        let (addr_raft, addr_api) = (address(index)?, address(NODES + index)?);
        Ok(Node { id: index as u64 + 1, addr_raft, addr_api })
    };
    (0..NODES).map(member).collect()
}

impl Hiqlite {
    pub fn start(folder: &Path) -> Outcome<Hiqlite> {
        let (runtime, members) = (Runtime::new()?, members()?);
        let start = |member: &Node| {
            hiqlite::start_node_with_cache::<UnusedCache>(NodeConfig {
                node_id: member.id,
                nodes: members.clone(),
                listen_addr_api: "127.0.0.1".into(),
                listen_addr_raft: "127.0.0.1".into(),
                data_dir: folder.join(member.id.to_string()).display().to_string().into(),
                wal_sync: LogSync::Immediate,
                secret_raft: SECRET.into(),
                secret_api: SECRET.into(),
                ..NodeConfig::default()
            })
        };
        let nodes = runtime.block_on(try_join_all(members.iter().map(start)))?;
        let cluster = Hiqlite { nodes, runtime };
        cluster.runtime.block_on(cluster.leader(Case::Put).execute(CREATE, Vec::new()))?;
        Ok(cluster)
    }

    /// Returns the leader of the Raft group that serves this case. Waits until all nodes are voters,
    /// because the first node starts as a cluster of one.
    fn leader(&self, case: Case) -> &hiqlite::Client {
        until("timed out waiting for the voters and the leader of hiqlite", || {
            let metrics = match case {
                Case::Put | Case::Read => self.runtime.block_on(self.nodes[0].metrics_db()).ok()?,
                Case::Lock => self.runtime.block_on(self.nodes[0].metrics_cache()).ok()?,
            };
            let leader = &self.nodes[metrics.current_leader? as usize - 1];
            (metrics.membership_config.voter_ids().count() == NODES).then_some(leader)
        })
    }
}

impl System for Hiqlite {
    fn name(&self) -> &'static str {
        "hiqlite"
    }

    fn measure(&self, load: Load) -> Result<Sample> {
        let leader = self.leader(load.case);
        let mut sample = load.run(&self.runtime, leader.clone())?;
        if load.case == Case::Lock {
            // The last releases belong to this measurement. A further lock is queued behind them.
            let start = Instant::now();
            self.runtime.block_on(async { leader.lock("last").await.map(drop) })?;
            sample.duration += start.elapsed();
        }
        Ok(sample)
    }
}

impl Client for hiqlite::Client {
    async fn call(&self, case: Case, call: Call) -> Result {
        match case {
            Case::Put => {
                let Command::Put { key, value } = call.command();
                self.execute(PUT, vec![key.into(), value.into()]).await?;
            }
            Case::Read => {
                let mut rows = self.query_consistent(READ, vec![call.key().into()]).await?;
                check_length(rows.first_mut().map(|row| row.get::<String>("value").len()))?;
            }
            Case::Lock => drop(self.lock(call.lock()).await?),
        }
        Ok(())
    }
}
