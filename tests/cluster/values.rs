//! Values that JSON writes, but does not read back unchanged.

use std::collections::{BTreeMap, HashSet};

use kontiki::shared::{Error, Shared, SharedClient};
use kontiki::{Client, Entry, Fatal, Health, RaftNode, Replicated, RequestError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::common::single::{single_node_config, start_node};
use crate::common::{ClusterBuilder, TIMEOUT, ask, until};
use crate::typed_checks::has_snapshot;

/// Serde buffers the fields of this enum, and then no longer converts the keys of JSON to numbers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Order {
    Items { counts: BTreeMap<u32, u32> },
}

fn order(items: u32) -> Order {
    Order::Items { counts: (0..items).map(|item| (item, 1)).collect() }
}

fn shared_node() -> RaftNode {
    start_node(&single_node_config().state_machine(|_| Shared::default()), "single")
}

#[track_caller]
fn assert_refused<V>(shared: &SharedClient, value: V, cause: &str)
where
    V: Serialize + DeserializeOwned + Send + 'static,
{
    let (map, queue) = (shared.map::<V>("refused"), shared.queue::<V>("refused"));
    for error in [
        map.put("key", &value).wait().err(),
        map.compare_and_set("key", None, &value).wait().err(),
        queue.push(&value).wait().err(),
    ] {
        assert!(matches!(&error, Some(Error::Value(text)) if text.contains(cause)), "{error:?}");
    }
    assert!(map.get("key").wait().unwrap().is_none());
    assert_eq!(queue.waiting().wait(), Ok(0));
}

#[test]
fn a_shared_value_that_would_not_be_read_back_unchanged_is_refused() {
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Number {
        Float(f64),
        Integer(i64),
    }
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Id {
        User(u32),
        Group(u32),
    }
    #[derive(Serialize, Deserialize)]
    struct Labeled {
        name: String,
        #[serde(flatten)]
        labels: BTreeMap<String, String>,
    }
    let node = shared_node();
    let shared = SharedClient::new(&node).within(TIMEOUT);
    assert_refused(&shared, order(1), "expected u32");
    assert_refused(&shared, Number::Integer(i64::MAX), "another value");
    assert_refused(&shared, Id::Group(1), "another value");
    let labels = [("name".to_string(), "b".to_string())].into();
    assert_refused(&shared, Labeled { name: "a".into(), labels }, "duplicate field");
    assert_refused(&shared, BTreeMap::from([((1, 2), 3)]), "key must be a string");
    assert_refused(&shared, Some(None::<u8>), "become `None`");
    assert_refused(&shared, (0..128).fold(json!(1), |inner, _| json!([inner])), "too deeply");
}

#[test]
fn a_shared_value_may_contain_hash_sets_and_numbers_as_keys() {
    let node = shared_node();
    let queue = SharedClient::new(&node).within(TIMEOUT).queue("jobs");
    let value = (HashSet::<u32>::from_iter(0..100), BTreeMap::from([(1, 0.1_f32)]), order(0));
    queue.push(&value).wait().unwrap();
    assert_eq!(*queue.take().wait().unwrap(), value);
}

/// Stores an order with the given number of items, and returns it.
#[derive(Default, Serialize, Deserialize)]
struct Orders(Vec<Order>);

impl Replicated for Orders {
    type Command = (u32, Option<Order>);
    type Reply = Order;
    fn apply(&mut self, (items, _): Self::Command, _: &Entry) -> Result<Order, Fatal> {
        self.0.push(order(items));
        Ok(order(items))
    }
}

#[test]
fn such_a_command_is_refused_and_such_a_reply_is_an_error() {
    let node = start_node(&single_node_config().state_machine(|_| Orders::default()), "single");
    let client = Client::<Orders>::new(&node);
    let refused = client.command((0, Some(order(1)))).wait();
    assert!(matches!(refused, Err(RequestError::Invalid { .. })), "{refused:?}");
    let unread = client.command((1, None)).wait();
    assert!(matches!(unread, Err(RequestError::NoReply { .. })), "{unread:?}");
    assert_eq!(client.query(|orders| orders.0.clone()).wait(), Ok(vec![order(1)]));
}

#[test]
fn such_a_state_is_saved_and_restored() {
    let builder = ClusterBuilder::voters(1).durable().keys(json!({"snapshot_every": 10}));
    let mut cluster = builder.configure(|it| it.state_machine(|_| Orders::default())).start();
    (0..30).for_each(|_| drop(ask(cluster.node(0), json!([2, null]))));
    until("a snapshot", || {
        let health = cluster.status_of(0).health();
        assert!(!matches!(health, Health::SnapshotFailed { .. }), "{health}");
        has_snapshot(&cluster, 0)
    });
    cluster.drop_node(0);
    cluster.restart(0);
    let orders = Client::<Orders>::new(cluster.node(0)).query(|orders| orders.0.clone()).wait();
    assert_eq!(orders, Ok(vec![order(2); 30]));
}
