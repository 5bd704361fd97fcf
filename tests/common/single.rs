//! Helpers for tests with a single node: its config, a state machine that calls a function of the
//! test, access to a node from its own callbacks, and the detection of deadlocks.

use std::sync::{Arc, Mutex};
use std::thread;

use kontiki::{BoxError, Config, Entry, RaftNode, StateMachine};
use serde_json::{Value, json};

use super::{address, memory_config, until};

/// Returns the config of a single node.
pub fn single_node_config() -> Config {
    memory_config([("single", address())]).expect("valid config")
}

/// Creates and starts a node.
pub fn start_node(config: &Config, name: &str) -> RaftNode {
    let node = RaftNode::new(config, name).expect("the node can be made");
    node.start().expect("the node starts");
    node
}

/// A state machine that calls a function for each entry. A query returns its argument, but the
/// query `"panic"` panics.
pub struct FnStateMachine<F>(pub F);

impl<F: FnMut(&Entry) -> Value + Send + 'static> StateMachine for FnStateMachine<F> {
    fn apply(&mut self, entry: &Entry) -> Value {
        (self.0)(entry)
    }
    fn query(&self, query: &Value) -> Value {
        assert_ne!(*query, json!("panic"), "the test requested a panic");
        query.clone()
    }
    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(Vec::new())
    }
    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
}

/// A node that its own callbacks can access.
pub type Handle = Arc<Mutex<Option<RaftNode>>>;

/// Runs `body` in a separate thread, so that a deadlock fails the test instead of blocking it.
#[track_caller]
pub fn without_deadlock<T: Send + 'static>(
    what: &str,
    body: impl FnOnce() -> T + Send + 'static,
) -> T {
    let thread = thread::spawn(body);
    until(what, || thread.is_finished());
    thread.join().expect("the thread did not panic")
}
