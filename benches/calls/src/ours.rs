//! The calls of Kontiki.

use std::time::Duration;

use futures_util::future::try_join_all;
use kontiki::shared::{JobState, Shared, SharedClient};
use kontiki::{Config, RaftNode, Remote};
use serde_json::Value;

use crate::{Client, Load, Outcome, check};

const HOUR: Duration = Duration::from_secs(3_600);

#[derive(Clone)]
pub struct Kontiki {
    config: Config,
    shared: SharedClient,
    /// The version that the watchers know.
    version: Option<u64>,
}

impl Kontiki {
    pub fn connect(config: &str, node: Option<&String>) -> Outcome<Kontiki> {
        let config = Config::load(config)?;
        let shared = match node {
            None => SharedClient::remote(&Remote::connect(&config)?),
            Some(name) => {
                let node =
                    RaftNode::new(config.clone().state_machine(|_| Shared::default()), name)?;
                node.start()?;
                SharedClient::new(&node)
            }
        };
        Ok(Kontiki { config, shared, version: None })
    }
}

impl Client for Kontiki {
    async fn call(&mut self, load: &Load, key: &str) -> Outcome {
        let (Load { call, name, value, count, .. }, shared) = (load, &self.shared);
        let (map, queue) = (|| shared.map::<Value>(name), || shared.queue::<Value>(name));
        match &**call {
            "put" => _ = map().put(key, value).await?,
            "get" => check(map().get(key).await?.is_some())?,
            "transaction" => {
                let both = shared.transaction().if_version(&map(), "missing", None);
                both.put(&map(), key, value).put(&map(), "last", value).commit().await?;
            }
            "read" => check(map().changes_since(0).await?.changed.len() == *count)?,
            "watch" => {
                let version = match self.version {
                    Some(version) => version,
                    None => map().put(key, value).await?,
                };
                let watches = Vec::from_iter((0..*count).map(|_| map().changes_since(version)));
                self.version = Some(map().put(key, value).await?);
                for watch in watches {
                    check(watch.await?.changed.len() == 1)?;
                }
            }
            "renew" => check(map().renew(key, HOUR).await?)?,
            "remove_all" => {
                let put = |all: kontiki::shared::Transaction, key: usize| {
                    all.put(&map(), &key.to_string(), value)
                };
                (0..*count).fold(shared.transaction(), put).commit().await?;
                check(map().prefix("").remove_all().await? == *count)?;
            }
            "lock" => shared.lock(format!("{name}/{key}")).acquire().await?.release().await?,
            "hold" => map().hold(key, value).await?.release().await?,
            "shards" => {
                // A name that is in use has a pause after a drop.
                let number = self.version.insert(self.version.unwrap_or(0) + 1);
                let shards = shared.shards(format!("{name}/{number}"), *count as u32);
                drop((try_join_all((0..*count).map(|_| shards.acquire())).await?, shards));
                shared.flush().await?;
            }
            "push" => _ = queue().push(value).await?,
            "take" => queue().take().await?.finish()?,
            "cancel" => check(queue().cancel(queue().push(value).await?).await?)?,
            "jobs" => {
                let jobs = queue().jobs(JobState::Waiting, 0).await?;
                check(jobs.iter().filter(|job| job.value::<Value>().is_ok()).count() == *count)?;
            }
            "connect" => {
                let shared = SharedClient::remote(&Remote::connect(&self.config)?);
                check(shared.map::<Value>(name).get(key).await?.is_some())?;
            }
            _ => return Err(format!("unknown call {call}").into()),
        }
        Ok(())
    }
}
