//! A node whose system calls fail.

use std::path::Path;
use std::time::Duration;

use kontiki::{BoxError, Config, RaftNode, RequestError};
use serde_json::json;

use crate::common::machine::Tally;
use crate::common::single::single_node_config;

pub fn config(data_dir: &Path) -> Config {
    let keys = json!({"data_dir": data_dir, "snapshot_every": 5, "busy_poll_us": 0});
    single_node_config().with(keys).expect("valid keys").state_machine(|_| Tally::default())
}

/// Runs a node several times with the same address and directory. Prints the acknowledged values and
/// the errors.
pub fn run_node(data_dir: &Path) {
    let config = config(data_dir);
    let run = |first_value: u64| -> Result<(), BoxError> {
        let node = RaftNode::new(&config, "single")?;
        node.start()?;
        for value in first_value..first_value + 8 {
            let reply = node.client_request(json!(value))?.wait_timeout(Duration::from_secs(60));
            if let Err(RequestError::Unknown) = reply {
                continue; // The next request returns the reason.
            }
            reply?.expect("the request ends");
            println!("acknowledged {value}");
        }
        Ok(())
    };
    for first_value in [0, 100, 200] {
        if let Err(error) = run(first_value) {
            println!("error: {error:#}");
        }
    }
}
