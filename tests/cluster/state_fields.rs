//! Versions of a program whose states have different fields.

use std::collections::BTreeMap;
use std::fs;

use kontiki::{Entry, Fatal, Health, Replicated, Request};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::common::{Cluster, ClusterBuilder, ask, until, until_some};
use crate::typed_checks::has_snapshot;

const ORDERS: u32 = 50;

/// Its reply is the sum of the amounts.
#[derive(Serialize, Deserialize)]
struct Shop<O> {
    orders: BTreeMap<String, O>,
}

trait Order: Default + Serialize + DeserializeOwned + Send + 'static {
    fn amount(&mut self) -> &mut u32;
}

impl<O: Order> Replicated for Shop<O> {
    type Command = u32;
    type Reply = u32;
    fn apply(&mut self, amount: u32, entry: &Entry) -> Result<u32, Fatal> {
        *self.orders.entry(format!("secret{}", entry.index)).or_default().amount() = amount;
        Ok(self.orders.values_mut().map(|order| *order.amount()).sum())
    }
}

macro_rules! version {
    ($name:ident, $amount:ident, $fields:tt) => {
        #[derive(Default, Serialize, Deserialize)]
        #[serde(default)]
        struct $name $fields

        impl Order for $name {
            fn amount(&mut self) -> &mut u32 {
                &mut self.$amount
            }
        }
    };
}

version!(First, amount, { amount: u32 });
version!(Renamed, total, { total: u32 });
version!(WithAlias, total, { #[serde(alias = "amount")] total: u32 });
version!(WithNotes, amount, { notes: Vec<String>, amount: u32, is_paid: bool });

fn start(voters: usize) -> Cluster {
    let keys = json!({"snapshot_every": 10, "failure_timeout_ms": 5000});
    let builder = ClusterBuilder::voters(voters).durable().keys(keys);
    let cluster = builder.configure(|config| config.state_machine(shop::<First>)).start();
    add_orders(&cluster);
    cluster
}

fn shop<O>(_: &str) -> Shop<O> {
    Shop { orders: BTreeMap::new() }
}

fn add_orders(cluster: &Cluster) {
    for _ in 0..ORDERS {
        cluster.commit_everywhere(0, json!(1));
    }
    until("a snapshot on each node", || (0..cluster.count()).all(|at| has_snapshot(cluster, at)));
}

fn install<O: Order>(cluster: &mut Cluster, node: usize) {
    cluster.drop_node(node);
    cluster.configs[node] = cluster.configs[node].clone().state_machine(shop::<O>);
}

/// Returns the index and the content. Each start deletes the older snapshots.
fn newest_snapshot(cluster: &Cluster) -> Option<(u64, Vec<u8>)> {
    let files = fs::read_dir(cluster.folder(0)).expect("the directory exists").flatten();
    let read = |file: fs::DirEntry| {
        let name = file.file_name().into_string().ok()?;
        let index = name.strip_prefix("snapshot-")?.split_once('-')?.0.parse().ok()?;
        Some((index, fs::read(file.path()).expect("a readable file")))
    };
    files.filter_map(read).max()
}

#[test]
fn a_renamed_field_stops_the_node_until_it_has_an_alias() {
    let mut cluster = start(1);
    install::<Renamed>(&mut cluster, 0);
    let before = newest_snapshot(&cluster);
    let node = cluster.try_new(0).expect("a node");
    let reason = match node.start() {
        Err(error) => error.to_string(),
        Ok(()) => until_some("the node to fail", || match node.check_committed_entry().health() {
            Health::Failed { reason, .. } => Some(reason),
            _ => None,
        }),
    };
    assert!(reason.contains(r#"#[serde(rename = "amount")]"#), "{reason}");
    assert!(reason.contains("no field `amount`") && !reason.contains("secret"), "{reason}");
    drop(node);
    assert_eq!(newest_snapshot(&cluster), before);

    install::<WithAlias>(&mut cluster, 0);
    cluster.restart(0);
    assert_eq!(ask(cluster.node(0), json!(0)).value, ORDERS);
}

#[test]
fn the_states_stay_equal_while_a_field_is_added_and_removed_again() {
    let mut cluster = start(3);
    let upgrades: [fn(&mut Cluster, usize); 2] = [install::<WithNotes>, install::<First>];
    for (node, upgrade) in upgrades.iter().flat_map(|it| (0..3).map(move |node| (node, it))) {
        upgrade(&mut cluster, node);
        cluster.restart(node);
        add_orders(&cluster);
        until("a comparison of all nodes", || {
            let result = ask(cluster.node(node), Request::compare_states()).value;
            assert_eq!(result["different"], json!([]));
            result["unchecked"] == json!([])
        });
    }
    assert_eq!(ask(cluster.node(2), json!(0)).value, 7 * ORDERS);
}
