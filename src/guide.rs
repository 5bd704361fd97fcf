//! How to use the library, operate a cluster, and test your program.
//!
//! | question | chapter |
//! |---|---|
//! | How do I start a cluster? What is the bootstrap? | [`getting_started`] |
//! | How do I read and write? How do I avoid stale reads, retry a request, or compare and set? | [`requests`] |
//! | How do I replicate my own data structures? | [`state_machines`] |
//! | How do I use a node with tokio or axum? | [`async_runtimes`] |
//! | How do I shut down a node without losing requests? | [`shutdown`] |
//! | How do I run nodes in Docker or Kubernetes? | [`containers`] |
//! | Which settings are there, and which timeouts do I need? | [`configuration`] |
//! | How do I add, remove or replace a node? | [`membership`] |
//! | How do I protect the communication between the nodes? | [`security`] |
//! | How do I find out which nodes are up? | [`failure_detector`] |
//! | How do I test my state machine? | [`testing`] |
//! | How do I monitor, back up, recover and upgrade a cluster? | [`operations`] |
//! | Why does a node not start, or not work? | [`troubleshooting`] |
//! | How fast is a cluster, and which resources does a node need? | [`performance`] |
//! | How does the library work? | [`architecture`] |
//! | How does the library differ from others? | [`comparison`] |

// Each chapter defines its links for a git host. The first definition of a link counts, so
// `rustdoc_links.txt` replaces them here.

#[allow(deprecated)]
pub use crate::deprecated::chapters::{
    no_start, one_program, processes, secrets, sizing, timeouts, upgrading,
};

#[doc = include_str!("../docs/rustdoc_links.txt")]
#[doc = include_str!("../docs/getting_started.md")]
pub mod getting_started {}

#[doc = include_str!("../docs/rustdoc_links.txt")]
#[doc = include_str!("../docs/requests.md")]
pub mod requests {}

#[doc = include_str!("../docs/rustdoc_links.txt")]
#[doc = include_str!("../docs/state_machines.md")]
pub mod state_machines {}

#[doc = include_str!("../docs/rustdoc_links.txt")]
#[doc = include_str!("../docs/async_runtimes.md")]
pub mod async_runtimes {}

#[doc = include_str!("../docs/rustdoc_links.txt")]
#[doc = include_str!("../docs/shutdown.md")]
pub mod shutdown {}

#[doc = include_str!("../docs/rustdoc_links.txt")]
#[doc = include_str!("../docs/containers.md")]
pub mod containers {}

#[doc = include_str!("../docs/rustdoc_links.txt")]
#[doc = include_str!("../docs/configuration.md")]
#[doc = include_str!("../docs/config_keys.md")]
pub mod configuration {}

#[doc = include_str!("../docs/rustdoc_links.txt")]
#[doc = include_str!("../docs/membership.md")]
pub mod membership {}

#[doc = include_str!("../docs/rustdoc_links.txt")]
#[doc = include_str!("../docs/security.md")]
pub mod security {}

#[doc = include_str!("../docs/rustdoc_links.txt")]
#[doc = include_str!("../docs/failure_detector.md")]
pub mod failure_detector {}

#[doc = include_str!("../docs/rustdoc_links.txt")]
#[doc = include_str!("../docs/testing.md")]
pub mod testing {}

#[doc = include_str!("../docs/rustdoc_links.txt")]
#[doc = include_str!("../docs/operations.md")]
pub mod operations {}

#[doc = include_str!("../docs/rustdoc_links.txt")]
#[doc = include_str!("../docs/troubleshooting.md")]
pub mod troubleshooting {}

#[doc = include_str!("../docs/rustdoc_links.txt")]
#[doc = include_str!("../docs/performance.md")]
pub mod performance {}

#[doc = include_str!("../docs/rustdoc_links.txt")]
#[doc = include_str!("../docs/architecture.md")]
pub mod architecture {}

#[doc = include_str!("../docs/rustdoc_links.txt")]
#[doc = include_str!("../docs/comparison.md")]
pub mod comparison {}
