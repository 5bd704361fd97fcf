//! The latest release, from which a cluster can be upgraded one node at a time.

use std::path::PathBuf;
use std::sync::LazyLock;
use std::{env, thread};

use kontiki::{Config, RaftNode, Request};

use super::skipped::skipped;

/// The highest feature level of the release.
pub const RELEASE_LEVEL: u32 = 5;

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
/// Otherwise reports that the current test skips the release.
pub fn released(name: &str) -> Option<PathBuf> {
    let Some(folder) = env::var_os("KONTIKI_RELEASES") else {
        let test = thread::current().name().unwrap_or("a test").to_string();
        skipped(&format!("{test} with the latest release, because KONTIKI_RELEASES is not set"));
        return None;
    };
    Some(PathBuf::from(folder).join("911939c0").join(name))
}
