//! The keys and locks of etcd.

use std::path::Path;

use super::load::{Call, Case, Client, Load, Result, Sample, System, check_length};
use crate::cluster::{Cluster, Outcome};
use crate::etcd::{self, Servers};
use crate::key_value::Command;

pub struct Etcd {
    servers: Servers,
    lease: i64,
}

impl Etcd {
    pub fn start(folder: &Path) -> Outcome<Etcd> {
        let servers = Servers::begin(3, true, Some(folder))?;
        let lease = servers.runtime().block_on(servers.client(servers.leader()).grant_lease())?;
        Ok(Etcd { servers, lease })
    }
}

impl System for Etcd {
    fn name(&self) -> &'static str {
        "etcd"
    }

    fn measure(&self, load: Load) -> Result<Sample> {
        let leader = self.servers.client(self.servers.leader());
        load.run(self.servers.runtime(), EtcdClient { leader, lease: self.lease })
    }
}

#[derive(Clone)]
struct EtcdClient {
    leader: etcd::Client,
    lease: i64,
}

impl Client for EtcdClient {
    async fn call(&self, case: Case, call: Call) -> Result {
        let leader = self.leader.clone();
        match case {
            Case::Put => {
                let Command::Put { key, value } = call.command();
                Ok(leader.put(key.into(), value.into()).await?)
            }
            Case::Read => check_length(leader.get(call.key().into()).await?.map(|it| it.len())),
            Case::Lock => Ok(leader.lock_and_unlock(call.lock().into(), self.lease).await?),
        }
    }
}
