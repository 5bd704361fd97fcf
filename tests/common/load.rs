//! Clients that send requests through all nodes while a test changes the cluster. Afterwards, the
//! outcome of each request is verified.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use kontiki::{Entry, Pending, RaftNode, Reply, Request, RequestError};
use serde_json::{Value, json};

use super::machine::Tally;
use super::{Cluster, ClusterBuilder, SetOnDrop, ask, until, wait_reply};

/// Number of clients.
const CLIENTS: usize = 4;
/// Number of pending requests of each client.
const OUTSTANDING: usize = 8;

/// A cluster of [`Tally`] state machines under load.
pub struct Load {
    committed: Arc<Mutex<CommittedEntries>>,
    cluster: RwLock<Cluster>,
    /// Last result of each request, by request number.
    outcomes: Mutex<BTreeMap<u64, Result<Reply, RequestError>>>,
    sent: AtomicU64,
    /// Number of successful results.
    acknowledged: AtomicUsize,
    over: AtomicBool,
}

/// The committed entries of all nodes, which must agree at each index (Raft: State Machine Safety).
#[derive(Default)]
struct CommittedEntries {
    entries: BTreeMap<u64, Entry>,
    /// Descriptions of the entries that differed between two nodes.
    mismatches: Vec<String>,
}

impl CommittedEntries {
    fn record(&mut self, node: &str, entry: &Entry) {
        let first = self.entries.entry(entry.index).or_insert_with(|| entry.clone());
        if first != entry {
            self.mismatches.push(format!("{node} has {entry:?}, but another node has {first:?}"));
        }
    }
}

/// A pending request.
struct OpenRequest {
    number: u64,
    pending: Pending,
}

/// Returns whether the request with this number has a request id. An accepted request that ends
/// with an error is sent again only if it has an id.
fn has_id(number: u64) -> bool {
    number.is_multiple_of(2)
}

fn request(number: u64) -> Request {
    let request = Request::command(&json!({ "n": number }));
    if has_id(number) { request.id(format!("order-{number}")) } else { request }
}

impl Load {
    /// Starts a cluster of `Tally`s and runs `body` while the clients send requests. Then verifies
    /// that all members have the same state, no acknowledged request was lost and no request was
    /// applied twice. Returns the number of acknowledged requests and of all requests.
    pub fn run(builder: ClusterBuilder, body: impl FnOnce(&Load)) -> (u64, u64) {
        let committed: Arc<Mutex<CommittedEntries>> = Arc::default();
        let recorded = Arc::clone(&committed);
        let configure = move |config: kontiki::Config| {
            let committed = Arc::clone(&recorded);
            let record = move |node: &str, entry: &Entry| {
                committed.lock().unwrap_or_else(PoisonError::into_inner).record(node, entry);
            };
            config.state_machine(|_| Tally::default()).on_commit(record)
        };
        let cluster = builder.configure(configure).start();
        ask(cluster.node(0), json!({"n": "before"}));
        let load = Load {
            committed,
            cluster: RwLock::new(cluster),
            outcomes: Mutex::default(),
            sent: AtomicU64::new(0),
            acknowledged: AtomicUsize::new(0),
            over: AtomicBool::new(false),
        };
        std::thread::scope(|scope| {
            for client in 0..CLIENTS {
                let load = &load;
                scope.spawn(move || load.client(client));
            }
            let _end = SetOnDrop(&load.over);
            body(&load);
        });
        load.check()
    }

    /// Gives read access to the cluster. Blocks while the cluster is changed.
    pub fn with_cluster<T>(&self, read: impl FnOnce(&Cluster) -> T) -> T {
        read(&self.cluster.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Changes the cluster. The clients cannot send new requests in the meantime.
    pub fn change_cluster<T>(&self, change: impl FnOnce(&mut Cluster) -> T) -> T {
        change(&mut self.cluster.write().unwrap_or_else(PoisonError::into_inner))
    }

    /// Waits until `more` additional requests are acknowledged.
    #[track_caller]
    pub fn wait_acknowledged(&self, more: usize) {
        let acknowledged = || self.acknowledged.load(Ordering::SeqCst);
        let enough = acknowledged() + more;
        until(&format!("{more} more acknowledged requests"), || acknowledged() >= enough);
    }

    /// Sends a request to the next node that accepts it. Returns `None` when the test is over.
    fn send(&self, number: u64, at: &mut usize) -> Option<Pending> {
        while !self.over.load(Ordering::SeqCst) {
            *at += 1;
            let taken = self.with_cluster(|cluster| {
                let nodes: Vec<&RaftNode> = cluster.all().collect();
                nodes[*at % nodes.len()].client_request(request(number))
            });
            match taken {
                Ok(pending) => return Some(pending),
                Err(_) => std::thread::sleep(Duration::from_millis(1)),
            }
        }
        None
    }

    fn client(&self, client: usize) {
        let (mut at, mut open) = (client, Vec::new());
        while !self.over.load(Ordering::SeqCst) {
            while open.len() < OUTSTANDING {
                let number = self.sent.fetch_add(1, Ordering::SeqCst);
                let Some(pending) = self.send(number, &mut at) else { break };
                open.push(OpenRequest { number, pending });
            }
            if !open.is_empty() {
                let oldest = open.remove(0);
                open.extend(self.wait_for_result(oldest, &mut at));
            }
        }
        for last in open {
            self.wait_for_result(last, &mut at);
        }
    }

    /// Waits for the result of a request. After an error, repeats the request if it has an id.
    fn wait_for_result(
        &self,
        OpenRequest { number, mut pending }: OpenRequest,
        at: &mut usize,
    ) -> Option<OpenRequest> {
        let outcome = wait_reply(&format!("request {number}"), &mut pending);
        let again = outcome.is_err() && has_id(number);
        self.acknowledged.fetch_add(usize::from(outcome.is_ok()), Ordering::SeqCst);
        let mut outcomes = self.outcomes.lock().unwrap_or_else(PoisonError::into_inner);
        outcomes.insert(number, outcome);
        drop(outcomes);
        let pending = again.then(|| self.send(number, at)).flatten()?;
        Some(OpenRequest { number, pending })
    }

    fn check(self) -> (u64, u64) {
        let cluster = self.cluster.into_inner().unwrap_or_else(PoisonError::into_inner);
        let outcomes = self.outcomes.into_inner().unwrap_or_else(PoisonError::into_inner);
        let reported = cluster.status_of(cluster.wait_leader()).members;
        let is_member = |node_index: &usize| {
            reported.iter().any(|member| member.name == cluster.names[*node_index])
                && cluster.has_node(*node_index)
        };
        let members: Vec<usize> = (0..cluster.count()).filter(is_member).collect();
        let committed =
            std::mem::take(&mut *self.committed.lock().unwrap_or_else(PoisonError::into_inner));
        assert!(committed.mismatches.is_empty(), "{}", committed.mismatches.join("\n"));
        let state = |node_index: usize| ask(cluster.node(node_index), Request::query(&())).value;
        let first = members[0];
        assert_eq!(state(first)["twice"], json!([]));
        for &node_index in &members {
            assert_eq!(state(node_index), state(first), "on {}", cluster.names[node_index]);
        }
        let queries: Vec<(u64, Pending)> = outcomes
            .keys()
            .map(|number| {
                let query = Request::query(&json!({ "n": number }));
                (*number, cluster.node(first).client_request(query).expect("the query is accepted"))
            })
            .collect();
        let mut acknowledged = 0;
        for (number, mut pending) in queries {
            let found =
                wait_reply("a query of a number", &mut pending).expect("the query succeeds").value;
            match &outcomes[&number] {
                Ok(reply) => {
                    let shown = committed.entries.get(&reply.index).map(Entry::value);
                    assert_eq!(shown, Some(json!({ "n": number })), "at {}", reply.index);
                    let once = (&reply.value, found);
                    assert_eq!(once, (&json!(1), json!(1)), "request {number}: {reply:?}");
                    acknowledged += 1;
                }
                Err(RequestError::Unknown) => assert!(found == json!(0) || found == json!(1)),
                // This is the result of the last attempt only. An earlier attempt may have
                // succeeded.
                Err(_) if has_id(number) => assert!(found == json!(0) || found == json!(1)),
                Err(error) => assert_eq!(found, Value::from(0), "request {number}: {error}"),
            }
        }
        println!("{acknowledged} of {} requests acknowledged", outcomes.len());
        (acknowledged, outcomes.len() as u64)
    }
}
