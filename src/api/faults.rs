//! The public type `FaultInjector`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::api::error::Error;

/// Crashes nodes of this program and cuts their links, for tests. [`Config::faults`](crate::Config::faults)
/// returns it.
///
/// Unlike [`stop`](crate::RaftNode::stop), a crash releases no lock, hands nothing over, and informs no
/// other node. Each function with a name fails if this config has created no such node.
///
/// ```
/// use kontiki::{Config, RaftNode, Request};
///
/// let config = Config::local(["a", "b", "c"])?;
/// let [a, b, c] = ["a", "b", "c"].map(|name| RaftNode::new(&config, name).unwrap());
/// [&a, &b, &c].into_iter().try_for_each(RaftNode::start)?;
/// let token = a.client_request(Request::until_up())?.wait()?.value.as_u64().unwrap();
///
/// config.faults().isolate("a")?;
/// a.client_request(Request::until_down(token))?.wait()?;
/// config.faults().heal();
///
/// config.faults().crash("b")?;
/// assert!(!b.check_committed_entry().health().is_alive());
/// b.start()?; // It continues with its log.
/// # Ok::<(), kontiki::BoxError>(())
/// ```
#[derive(Clone, Default)]
pub struct FaultInjector(Arc<Faults>);

type Crash = Arc<dyn Fn() + Send + Sync>;

#[derive(Default)]
struct Faults {
    /// The latest node of each name.
    nodes: Mutex<BTreeMap<String, Crash>>,
    /// The directions that are cut. `None` stands for all nodes and remote clients.
    cuts: Mutex<BTreeSet<(Option<String>, Option<String>)>>,
    /// Spares the nodes the lock outside of tests.
    has_cuts: AtomicBool,
}

impl FaultInjector {
    /// Ends a running node like a kill of its process, and blocks until its port is closed. The node
    /// counts as [failed](crate::Health::Failed) until its next [`start`](crate::RaftNode::start).
    ///
    /// # Errors
    ///
    /// [`Error::Config`] for an unknown name.
    pub fn crash(&self, name: &str) -> Result<(), Error> {
        self.node(name).map(|crash| crash())
    }

    /// Drops all datagrams between two nodes.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] for an unknown name.
    pub fn cut(&self, one: &str, other: &str) -> Result<(), Error> {
        self.cut_one_way(one, other).and_then(|()| self.cut_one_way(other, one))
    }

    /// Drops the datagrams in one direction.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] for an unknown name.
    pub fn cut_one_way(&self, from: &str, to: &str) -> Result<(), Error> {
        self.node(from).and(self.node(to)).map(|_| self.add_cuts([(Some(from), Some(to))]))
    }

    /// Drops all datagrams between a node and all other nodes and remote clients.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] for an unknown name.
    pub fn isolate(&self, name: &str) -> Result<(), Error> {
        self.node(name).map(|_| self.add_cuts([(Some(name), None), (None, Some(name))]))
    }

    /// Restores all links.
    pub fn heal(&self) {
        let mut cuts = self.0.cuts.lock();
        cuts.clear();
        self.0.has_cuts.store(false, Ordering::SeqCst);
    }

    fn add_cuts<const N: usize>(&self, new: [(Option<&str>, Option<&str>); N]) {
        let mut cuts = self.0.cuts.lock();
        cuts.extend(new.map(|(from, to)| (from.map(str::to_string), to.map(str::to_string))));
        self.0.has_cuts.store(true, Ordering::SeqCst);
    }

    fn node(&self, name: &str) -> Result<Crash, Error> {
        let problem = || format!("this config has created no node {name:?}");
        let node = self.0.nodes.lock().get(name).cloned();
        node.ok_or_else(|| Error::config("nodes", problem(), "call RaftNode::new with it first"))
    }

    pub(crate) fn add_node(&self, name: &str, crash: impl Fn() + Send + Sync + 'static) {
        self.0.nodes.lock().insert(name.to_string(), Arc::new(crash));
    }

    #[inline]
    pub(crate) fn has_cuts(&self) -> bool {
        self.0.has_cuts.load(Ordering::Relaxed)
    }

    /// Returns whether datagrams in this direction are dropped. `None` asks for those of any sender.
    pub(crate) fn is_cut(&self, from: Option<&str>, to: &str) -> bool {
        let covers = |it: &Option<String>, name| it.is_none() || it.as_deref() == name;
        self.0.cuts.lock().iter().any(|cut| covers(&cut.0, from) && covers(&cut.1, Some(to)))
    }
}

impl fmt::Debug for FaultInjector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FaultInjector").finish_non_exhaustive()
    }
}
