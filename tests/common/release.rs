//! The latest release, from which a cluster can be upgraded one node at a time.

use std::env;
use std::path::PathBuf;
use std::sync::LazyLock;

use kontiki::{Config, RaftNode, Request};

/// The highest feature level of the release.
pub const RELEASE_LEVEL: u32 = 4;

/// The highest feature level of this build, at which a new cluster starts.
pub static HIGHEST_LEVEL: LazyLock<u32> = LazyLock::new(|| {
    let config = Config::local(["node0"]).expect("a valid config");
    let node = RaftNode::new(config, "node0").expect("a node");
    node.start().expect("the node starts");
    super::ask(&node, Request::command(&0));
    super::until("a feature level", || node.check_committed_entry().feature_level >= RELEASE_LEVEL);
    node.check_committed_entry().feature_level
});

/// Returns the path of a result of `.ci/build-release`, if `KONTIKI_RELEASES` names its folder.
pub fn released(name: &str) -> Option<PathBuf> {
    env::var_os("KONTIKI_RELEASES").map(|folder| PathBuf::from(folder).join("c8accdd7").join(name))
}
