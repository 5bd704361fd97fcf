//! A node whose state machine fails.

use kontiki::{Client, Config, Entry, Fatal, Replicated};
use serde::{Deserialize, Serialize};

use crate::common::address;
use crate::common::single::start_node;
use crate::common::temp_dir::TempDir;

#[derive(Serialize, Deserialize)]
struct Failing;

impl Replicated for Failing {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, (): (), _: &Entry) -> Result<(), Fatal> {
        Err(Fatal::new("an unknown command"))
    }
}

/// Runs a node until it fails. `filter` is the filter of the logger, or `none` for no logger.
pub fn run_node(filter: &str) {
    if filter != "none" {
        env_logger::Builder::new().parse_filters(filter).init();
    }
    let folder = TempDir::new();
    let config = Config::new([("a", address())]).and_then(|it| it.data_dir(folder.path()));
    let node = start_node(&config.expect("a valid config").state_machine(|_| Failing), "a");
    Client::<Failing>::new(&node).command(()).wait().expect_err("a failure");
}
