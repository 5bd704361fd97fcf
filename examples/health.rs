//! Runs three nodes, and serves the health of the first one and the metrics of all to a load
//! balancer, to Kubernetes and to Prometheus: `cargo run --example health`, then
//! `curl http://127.0.0.1:8018/metrics`. In a container, listen at all addresses of IPv4 and IPv6:
//! `cargo run --example health -- '[::]:8018'`. The routes are in `words/probes.rs`.

use std::net::TcpListener;

use kontiki::{BoxError, Config, RaftNode};

#[path = "words/probes.rs"]
mod probes;

fn main() -> Result<(), BoxError> {
    env_logger::init(); // RUST_LOG=info shows the elections
    let address = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:8018".to_string());
    let names = ["node0", "node1", "node2"];
    let config = Config::local(names)?;
    let nodes: Vec<RaftNode> =
        names.iter().map(|name| RaftNode::new(&config, name)).collect::<Result<_, _>>()?;
    for node in &nodes {
        node.start()?;
    }
    let listener = TcpListener::bind(address)?;
    println!("http://{}/readyz", listener.local_addr()?);
    probes::serve(&listener, &nodes);
    Ok(())
}
