//! etcd, a separate service that programs can use instead of a library. It runs as several server
//! processes, and the client sends its requests over gRPC. Requires the program `etcd`.
//!
//! The servers have their default settings. With `--test`, each request overwrites the same key, as
//! in the benchmark of etcd. All requests go through one connection to the leader. The measured CPU
//! time is that of the client.
//!
//! The test `failover` mostly measures a timeout: a request that a follower has forwarded to a
//! stopped leader fails only after 7 s.

use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use bytes::Bytes;
use oneshot::Receiver;
use tokio::runtime::Runtime;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};
use tonic_prost::ProstCodec;

use crate::cluster::{Cluster, Outcome};
use crate::temp_dir::TempDir;

/// The messages contain only the fields that are used here. The numbers are from `rpc.proto` of
/// etcd.
#[derive(Clone, PartialEq, prost::Message)]
struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    member_id: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct PutResponse {}

/// Without further fields, it reads one key and is linearizable.
#[derive(Clone, PartialEq, prost::Message)]
struct RangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    kvs: Vec<KeyValue>,
}

/// The number is from `kv.proto`.
#[derive(Clone, PartialEq, prost::Message)]
struct KeyValue {
    #[prost(bytes = "bytes", tag = "5")]
    value: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct StatusRequest {}

#[derive(Clone, PartialEq, prost::Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(uint64, tag = "4")]
    leader: u64,
    #[prost(uint64, tag = "7")]
    applied_index: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct LeaseGrantRequest {
    /// In seconds.
    #[prost(int64, tag = "1")]
    ttl: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct LeaseGrantResponse {
    #[prost(int64, tag = "2")]
    id: i64,
}

/// The numbers of the messages for locks are from `v3lock.proto`.
#[derive(Clone, PartialEq, prost::Message)]
struct LockRequest {
    #[prost(bytes = "bytes", tag = "1")]
    name: Bytes,
    #[prost(int64, tag = "2")]
    lease: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct LockResponse {
    #[prost(bytes = "bytes", tag = "2")]
    key: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct UnlockRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct UnlockResponse {}

pub struct Servers {
    commands: Vec<Command>,
    processes: Vec<Child>,
    channels: Vec<Channel>,
    runtime: Runtime,
    _folder: TempDir,
}

impl Cluster for Servers {
    const NAME: &'static str = "etcd";
    /// The default limit of a request is 1.5 MiB.
    const MAX_VALUE_BYTES: usize = 1 << 20;

    fn start(nodes: usize, _: bool, folder: Option<&Path>) -> Outcome<Servers> {
        let folder = TempDir::below(folder.ok_or("etcd requires a folder")?)?;
        // Reserve all ports at once, so that they differ.
        let listeners: Result<Vec<_>, _> =
            (0..2 * nodes).map(|_| TcpListener::bind("127.0.0.1:0")).collect();
        let urls: Result<Vec<_>, _> = listeners?
            .iter()
            .map(|listener| listener.local_addr().map(|address| format!("http://{address}")))
            .collect();
        let urls = urls?;
        let (client_urls, peer_urls) = urls.split_at(nodes);
        let cluster: Vec<_> =
            peer_urls.iter().enumerate().map(|(node, url)| format!("{node}={url}")).collect();
        let command = |node: usize| {
            let mut command = Command::new("etcd");
            command
                .args(["--name", &node.to_string(), "--initial-cluster", &cluster.join(",")])
                .args(["--listen-client-urls", &client_urls[node]])
                .args(["--advertise-client-urls", &client_urls[node]])
                .args(["--listen-peer-urls", &peer_urls[node]])
                .args(["--initial-advertise-peer-urls", &peer_urls[node]])
                .arg("--data-dir")
                .arg(folder.path().join(node.to_string()))
                // The history of a long run must fit into the database.
                .args(["--quota-backend-bytes", &(8_u64 << 30).to_string()])
                .stdout(Stdio::null())
                .stderr(Stdio::null());
            command
        };
        let mut commands: Vec<Command> = (0..nodes).map(command).collect();
        let processes: Result<Vec<_>, _> = commands.iter_mut().map(Command::spawn).collect();
        let processes = processes.map_err(|error| format!("cannot start etcd: {error}"))?;
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
        let endpoints: Result<Vec<_>, _> =
            client_urls.iter().cloned().map(Endpoint::from_shared).collect();
        let channels = {
            let _guard = runtime.enter();
            endpoints?.iter().map(Endpoint::connect_lazy).collect()
        };
        Ok(Servers { commands, processes, channels, runtime, _folder: folder })
    }

    fn len(&self) -> usize {
        self.processes.len()
    }

    fn propose(&self, node: usize, value: Bytes) -> Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        let client = self.client(node);
        self.runtime.spawn(async move {
            if client.put(Bytes::from_static(b"key"), value).await.is_ok() {
                // The client may have ended.
                let _ = sender.send(());
            }
        });
        receiver
    }

    fn is_leader(&self, node: usize) -> bool {
        self.status(node).is_some_and(|status| {
            status.header.is_some_and(|header| header.member_id == status.leader)
        })
    }

    fn applied(&self, node: usize) -> u64 {
        self.status(node).map_or(0, |status| status.applied_index)
    }

    fn kill(&mut self, node: usize) {
        self.processes[node].kill().expect("the server runs");
        self.processes[node].wait().expect("the server has ended");
    }

    fn restart(&mut self, node: usize) {
        self.processes[node] = self.commands[node].spawn().expect("the server started before");
    }
}

impl Servers {
    pub fn runtime(&self) -> &Runtime {
        &self.runtime
    }

    pub fn client(&self, node: usize) -> Client {
        Client(self.channels[node].clone())
    }

    fn status(&self, node: usize) -> Option<StatusResponse> {
        let channel = self.channels[node].clone();
        self.runtime
            .block_on(call(channel, "/etcdserverpb.Maintenance/Status", StatusRequest {}))
            .ok()
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// A client of one server. Its clones share the connection.
#[derive(Clone)]
pub struct Client(Channel);

impl Client {
    pub async fn put(self, key: Bytes, value: Bytes) -> Result<(), Status> {
        let request = PutRequest { key, value };
        call(self.0, "/etcdserverpb.KV/Put", request).await.map(|PutResponse {}| ())
    }

    pub async fn get(self, key: Bytes) -> Result<Option<Bytes>, Status> {
        let RangeResponse { mut kvs } =
            call(self.0, "/etcdserverpb.KV/Range", RangeRequest { key }).await?;
        Ok(kvs.pop().map(|item| item.value))
    }

    /// Returns the id of a new lease. It lasts for a day, so it needs no renewal.
    pub async fn grant_lease(self) -> Result<i64, Status> {
        let request = LeaseGrantRequest { ttl: 24 * 60 * 60 };
        let LeaseGrantResponse { id } =
            call(self.0, "/etcdserverpb.Lease/LeaseGrant", request).await?;
        Ok(id)
    }

    pub async fn lock_and_unlock(self, name: Bytes, lease: i64) -> Result<(), Status> {
        let request = LockRequest { name, lease };
        let LockResponse { key } = call(self.0.clone(), "/v3lockpb.Lock/Lock", request).await?;
        let request = UnlockRequest { key };
        call(self.0, "/v3lockpb.Lock/Unlock", request).await.map(|UnlockResponse {}| ())
    }
}

async fn call<Q, R>(channel: Channel, method: &'static str, request: Q) -> Result<R, Status>
where
    Q: prost::Message + 'static,
    R: prost::Message + Default + 'static,
{
    let mut client = Grpc::new(channel);
    client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let codec = ProstCodec::<Q, R>::default();
    let method = PathAndQuery::from_static(method);
    Ok(client.unary(Request::new(request), method, codec).await?.into_inner())
}
