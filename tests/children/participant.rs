//! Starts a member or a remote client of the shared structures.

use std::time::Duration;

use kontiki::shared::{Shared, SharedClient};
use kontiki::{Config, RaftNode, Remote};

const LEASE: Duration = Duration::from_millis(800);

/// Starts a remote client if the name starts with `remote`, and otherwise the member with this name.
pub fn join(name: &str, file: &str, data_dir: &str) -> SharedClient {
    let config = Config::load(file).unwrap();
    if name.starts_with("remote") {
        return SharedClient::remote(&Remote::connect(config).unwrap()).lease(LEASE);
    }
    let config = config.data_dir(data_dir).unwrap().state_machine(|_| Shared::default());
    let node = RaftNode::new(config, name).unwrap();
    node.start().unwrap();
    SharedClient::new(&node)
}
