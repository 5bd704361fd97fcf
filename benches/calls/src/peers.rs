//! The same calls for etcd, and those of queues for Valkey. Values are JSON here, too.

use etcd_client::{Compare, CompareOp, DeleteOptions, GetOptions, PutOptions, Txn, TxnOp};
use etcd_client::{KvClient, LeaseKeepAliveStream, LeaseKeeper, WatchOptions, WatchStream};
use futures_util::future::try_join_all;
use redis::aio::MultiplexedConnection;
use redis::{AsyncCommands, Direction};
use serde_json::{Value, from_slice, to_vec};

use crate::{Client, Load, Outcome, check};

pub struct Peer {
    address: String,
    etcd: KvClient,
    lease: i64,
    renewals: Option<(LeaseKeeper, LeaseKeepAliveStream)>,
    watches: Option<WatchStream>,
    valkey: MultiplexedConnection,
}

impl Peer {
    /// The clients share one connection to each system, and one lease.
    pub async fn connect(address: &str, valkey: &str, load: &Load) -> Outcome<Vec<Peer>> {
        let mut etcd = etcd_client::Client::connect([address], None).await?;
        let valkey = redis::Client::open(valkey)?.get_multiplexed_async_connection().await?;
        let lease = etcd.lease_grant(3_600, None).await?.id();
        let mut peers = Vec::from_iter((0..load.clients).map(|_| Peer {
            address: address.to_string(),
            etcd: etcd.kv_client().max_decoding_message_size(usize::MAX),
            lease,
            renewals: None,
            watches: None,
            valkey: valkey.clone(),
        }));
        if load.call == "renew" {
            peers[0].renewals = Some(etcd.lease_keep_alive(lease).await?);
        } else if load.call == "watch" {
            let all = || Some(WatchOptions::new().with_prefix());
            let watches = peers[0].watches.insert(etcd.watch(&*load.name, all()).await?);
            for _ in 1..load.count {
                watches.watch(&*load.name, all()).await?;
            }
            for _ in 0..load.count {
                check(watches.message().await?.is_some_and(|it| it.created()))?;
            }
        }
        Ok(peers)
    }

    /// Creates a key with the lease, unless it exists.
    async fn claim(&self, key: String) -> Outcome {
        let put = TxnOp::put(&*key, "", Some(PutOptions::new().with_lease(self.lease)));
        let create = Txn::new().when([Compare::version(key, CompareOp::Equal, 0)]).and_then([put]);
        check(self.etcd.clone().txn(create).await?.succeeded())
    }
}

impl Client for Peer {
    async fn call(&mut self, load: &Load, key: &str) -> Outcome {
        let Load { call, name, value, count, .. } = load;
        let (key, key_of) = (format!("{name}/{key}"), |key: usize| format!("{name}/{key}"));
        let put = |key: String| to_vec(value).map(|json| TxnOp::put(key, json, None));
        let parse = |json: &[u8]| from_slice::<Value>(json);
        let prefix = || Some(DeleteOptions::new().with_prefix());
        match &**call {
            "put" => _ = self.etcd.put(key, to_vec(value)?, None).await?,
            "get" => _ = parse(self.etcd.get(key, None).await?.kvs()[0].value())?,
            "transaction" => {
                let missing = Compare::version(format!("{name}/missing"), CompareOp::Equal, 0);
                let both = [put(key)?, put(format!("{name}/last"))?];
                check(self.etcd.txn(Txn::new().when([missing]).and_then(both)).await?.succeeded())?;
            }
            "read" => {
                let all = self.etcd.get(&**name, Some(GetOptions::new().with_prefix())).await?;
                let all = all.kvs().iter().map(|it| parse(it.value()));
                check(all.collect::<Result<Vec<_>, _>>()?.len() == *count)?;
            }
            "watch" => {
                self.etcd.put(key, to_vec(value)?, None).await?;
                for _ in 0..*count {
                    let change = self.watches.as_mut().ok_or("no watches")?.message().await?;
                    parse(change.ok_or("no change")?.events()[0].kv().ok_or("no key")?.value())?;
                }
            }
            "renew" => {
                let (requests, replies) = self.renewals.as_mut().ok_or("no lease")?;
                requests.keep_alive().await?;
                check(replies.message().await?.is_some())?;
            }
            "remove_all" => {
                let puts = (0..*count).map(key_of).map(put).collect::<Result<Vec<_>, _>>()?;
                self.etcd.txn(Txn::new().and_then(puts)).await?;
                check(self.etcd.delete(&**name, prefix()).await?.deleted() == *count as i64)?;
            }
            "lock" => {
                self.claim(key.clone()).await?;
                self.etcd.delete(key, None).await?;
            }
            "hold" => {
                let lease = Some(PutOptions::new().with_lease(self.lease));
                self.etcd.put(&*key, to_vec(value)?, lease).await?;
                self.etcd.delete(key, None).await?;
            }
            "shards" => {
                self.claim(format!("{name}/process")).await?;
                self.etcd.get(&**name, Some(GetOptions::new().with_prefix())).await?;
                try_join_all((0..*count).map(|number| self.claim(key_of(number)))).await?;
                self.etcd.delete(&**name, prefix()).await?;
            }
            "push" => self.valkey.rpush(name, to_vec(value)?).await?,
            "take" => {
                let (from, to) = (Direction::Left, Direction::Right);
                let job: Vec<u8> = self.valkey.blmove(name, &key, from, to, 0.0).await?;
                parse(&job)?;
                check(self.valkey.lrem::<_, _, u8>(&key, 1, job).await? == 1)?;
            }
            "cancel" => {
                let job = to_vec(value)?;
                self.valkey.rpush::<_, _, ()>(name, &job).await?;
                check(self.valkey.lrem::<_, _, u8>(name, 1, job).await? == 1)?;
            }
            "jobs" => {
                let jobs: Vec<Vec<u8>> = self.valkey.lrange(name, 0, 999).await?;
                check(jobs.iter().filter(|job| parse(job).is_ok()).count() == *count)?;
            }
            "connect" => {
                let mut etcd = etcd_client::Client::connect([&self.address], None).await?;
                parse(etcd.get(key, None).await?.kvs()[0].value())?;
            }
            _ => return Err(format!("unknown call {call}").into()),
        }
        Ok(())
    }
}
