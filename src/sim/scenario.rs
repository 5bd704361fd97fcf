//! The parameters of a simulated cluster.

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;

use serde_json::Value;

use crate::api::request::Request;
use crate::api::state_machine::StateMachine;
use crate::cluster::BacklogLimit;
use crate::cluster::peers::PeerConfig;
use crate::engine::requests::COMPARISON_DELAY_US;
use crate::raft::log::LOG_MEMORY_BYTES;
use crate::rsm::ReplyLimits;
use crate::types::keyring::Keyring;
use crate::types::membership::versions::MIN_FEATURE_LEVEL;

use super::SimRng;

/// Creates the state machine of the node with this name.
pub(super) type SimMachineFactory = Arc<dyn Fn(&str) -> Box<dyn StateMachine>>;
/// Generates the next command.
pub(super) type CommandGenerator = Arc<dyn Fn(&mut SimRng) -> Request>;
/// Generates the next query.
pub(super) type QueryGenerator = Arc<dyn Fn(&mut SimRng) -> Value>;

/// Workload of the clients.
#[derive(Clone)]
pub(crate) enum Load {
    /// Clients write and read the newest value. There is no state machine.
    Newest,
    /// Clients use a key-value store: writes, swaps, queries, commands with ids, and lookups.
    Cells,
    /// Clients use the state machine of the caller.
    Own { make: SimMachineFactory, commands: CommandGenerator, queries: Option<QueryGenerator> },
}

/// Number of an address in the simulated network. A node that gets a new address moves to another
/// site.
pub(super) type Site = u16;

/// Returns the site with this address.
pub(super) fn site_of(address: SocketAddr) -> Site {
    address.port() - 7000
}

pub(super) fn node_name(node_index: usize) -> String {
    format!("node{node_index}")
}

/// Parameters of a run. Only `clients` changes during the run, when the clients stop.
#[derive(Clone)]
pub(crate) struct Scenario {
    pub(crate) seed: u64,
    pub(crate) voters: usize,
    pub(crate) learners: usize,
    /// Number of nodes that are not in the config files of the others. They wait until a client
    /// adds them to the cluster.
    pub(crate) spares: usize,
    /// Number of nodes that are in no config file, and join by themselves. They follow the spares.
    pub(crate) workers: usize,
    /// Whether clients also request to add workers.
    pub(crate) promotes_workers: bool,
    /// Whether one voter more than a minority can lose its log, once per run.
    pub(crate) allows_majority_memory_loss: bool,
    /// Whether the cluster must first recover while some nodes stay down.
    pub(crate) keeps_minority_down: bool,
    /// Whether a majority of the voters can bootstrap the cluster. If so, some links are missing at
    /// the first start.
    pub(crate) bootstrap_by_majority: bool,
    /// Whether nodes have disks. Otherwise they keep their state in memory.
    pub(crate) disks: bool,
    /// Whether all nodes are on one host. Datagrams then have up to 60,000 bytes, otherwise 8,900.
    pub(crate) loopback: bool,
    /// Whether datagrams are encrypted. If so, the keys are rotated during the run.
    pub(crate) sealed: bool,
    pub(crate) fault_phase_us: u64,
    /// Whether the cluster is bootstrapped before the first fault.
    pub(crate) starts_without_faults: bool,
    pub(crate) request_timeout_us: u64,
    /// Number of entries after which a node takes a snapshot.
    pub(crate) snapshot_every: u64,
    /// Minimum time before this number of entries causes the next snapshot, in microseconds.
    pub(crate) snapshot_pause_us: u64,
    /// Number of client entries after which an unused session expires. Nodes do not renew their
    /// sessions earlier because of a short span.
    pub(crate) session_span: u64,
    /// Interval between ticks, if there are any.
    pub(crate) tick_us: Option<u64>,
    /// Length of the constant text in the state of the default state machine.
    pub(crate) constant_bytes: usize,
    /// Whether state machines store their state themselves.
    pub(crate) persistent_machines: bool,
    /// Maximum rate at which a leader sends snapshots. With a low rate, transfers are often
    /// interrupted.
    pub(crate) snapshot_bytes_per_second: Option<u64>,
    /// Whether disks take time to report that they have read or stored a part of a snapshot.
    pub(crate) delays_snapshot_parts: bool,
    /// Maximum length of the leader's log after the last applied entry.
    pub(crate) unapplied: BacklogLimit,
    pub(crate) clients: usize,
    /// How many of the clients are remote ones. `None`: the seed decides.
    pub(crate) remote_clients: Option<usize>,
    /// Maximum pause of a client between two requests.
    pub(crate) max_client_pause_us: u64,
    pub(crate) load: Load,
    /// Whether clients also send local queries. They send none to the state machine of the caller.
    pub(crate) has_local_queries: bool,
    /// Whether some of the local queries are conditions. These time out if they are not met.
    pub(crate) has_conditions: bool,
}

impl Scenario {
    /// Returns the default comparisons of the states, or frequent ones for some seeds. They are
    /// never binding for a user's state machine, because equal states may have different snapshots.
    pub(super) fn comparison_delay_us(&self) -> u64 {
        match (&self.load, self.seed % 5) {
            (Load::Cells, 3) => 300_000,
            _ => COMPARISON_DELAY_US,
        }
    }

    /// Returns the size of the applied entries that a log on disk keeps in memory, in bytes.
    pub(super) fn log_memory_bytes(&self) -> usize {
        *SimRng::new(self.seed ^ 0x106_b17e).pick(&[0, 500, 5_000, LOG_MEMORY_BYTES])
    }

    /// Returns whether the nodes sometimes hold new commands, as they do after a burst.
    pub(super) fn holds_commands(&self) -> bool {
        self.seed % 7 == 5
    }

    /// Returns the free space that a disk reports, in bytes. `None` if the user has limited the log.
    pub(super) fn free_disk_bytes(&self) -> Option<u64> {
        let bytes = *SimRng::new(self.seed ^ 0xf4ee_d15c).pick(&[0, 0, 0, 0, 40_000, 1 << 40]);
        (self.disks && bytes > 0).then_some(bytes)
    }

    /// Returns whether the state machines have a `digest`, so that a difference causes a repair.
    pub(crate) fn has_exact_digests(&self) -> bool {
        matches!(self.load, Load::Cells) && self.seed % 2 == 1
    }

    /// Returns whether the states survive a restart, although the state machines report no index.
    pub(super) fn has_external_states(&self) -> bool {
        !self.persistent_machines && self.disks && self.seed.is_multiple_of(3)
    }

    /// Returns whether a node starts with the data from before the cluster. Only the first voters do.
    pub(super) fn has_initial_data(&self, node_index: usize) -> bool {
        node_index < self.voters
    }

    /// Returns the feature level to which each node limits the cluster until its first restart.
    pub(super) fn first_level_limit(&self) -> Option<u32> {
        (self.seed % 8 == 7).then_some(MIN_FEATURE_LEVEL)
    }

    /// Returns how many of the clients are remote ones.
    pub(crate) fn remote_client_count(&self) -> usize {
        let of_seed = *SimRng::new(self.seed ^ 0x4e30_7e00).pick(&[0, 0, 0, 0, 0, 0, 1, 2, 3, 4]);
        let default = if matches!(self.load, Load::Own { .. }) { 0 } else { of_seed };
        self.remote_clients.unwrap_or(default).min(self.clients)
    }

    /// Returns the limits of the replies that the nodes remember. With some seeds, they soon forget
    /// remote clients and their replies.
    pub(super) fn reply_limits(&self) -> ReplyLimits {
        let usual = ReplyLimits { session_span: self.session_span, ..Default::default() };
        let mut rng = SimRng::new(self.seed ^ 0x7ab1_e000);
        let mut choose = |usual: usize, low: usize| *rng.pick(&[usual, usual, usual, low]);
        ReplyLimits {
            max_clients: choose(usual.max_clients, 3),
            max_replies_per_client: choose(usual.max_replies_per_client, 4),
            max_client_replies: choose(usual.max_client_replies, 8),
            ..usual
        }
    }

    /// Lets sessions expire while commands are pending, both in the log and in snapshots.
    pub(super) fn with_expiring_sessions(self) -> Scenario {
        Scenario {
            session_span: 40,
            snapshot_every: 4,
            snapshot_pause_us: 0,
            request_timeout_us: 10_000_000,
            clients: 24,
            max_client_pause_us: 100_000,
            ..self
        }
    }

    /// Returns the number of nodes.
    pub(super) fn size(&self) -> usize {
        self.voters
            .saturating_add(self.learners)
            .saturating_add(self.spares)
            .saturating_add(self.workers)
    }

    /// Returns the indexes of the workers.
    pub(super) fn workers(&self) -> Range<usize> {
        self.size() - self.workers..self.size()
    }

    /// Returns the time after which the leader removes a worker that is down, in microseconds.
    pub(super) fn remove_after_us(&self) -> Option<u64> {
        [None, Some(100_000), Some(1_000_000)][(self.seed / 3 % 3) as usize]
            .filter(|_| self.workers > 0)
    }

    /// Returns the index of the first node that is not in the first config file.
    pub(super) fn first_spare(&self) -> usize {
        self.voters + self.learners
    }

    /// Returns the other nodes in the config file with which a node starts. If `with_spares` is
    /// false, the file does not contain the spares. The file of a spare or a worker always does.
    pub(super) fn peers_in_config(
        &self,
        node_index: usize,
        with_spares: bool,
    ) -> impl Iterator<Item = usize> {
        let first_spare = self.first_spare();
        let count = if node_index < first_spare && !with_spares {
            first_spare
        } else {
            self.workers().start
        };
        (0..count).filter(move |other| *other != node_index)
    }

    /// Returns the keys for a node that has been started `starts` times, or `None` if datagrams are
    /// not encrypted. The key for sending alternates between two keys from one start to the next,
    /// as during a key rotation.
    pub(super) fn secrets(&self, starts: u64) -> Option<Keyring> {
        let keys = ["01".repeat(31) + "00", "02".repeat(31) + "00"];
        let first = (starts % 2) as usize;
        let order = [first, 1 - first].map(|key| keys[key].as_str());
        self.sealed.then(|| Keyring::parse(order).expect("two secrets"))
    }

    /// Returns the entry of a node in the config file, with the address of `site`. Spares are
    /// listed as voters.
    pub(crate) fn peer_config(&self, node_index: usize, site: Site) -> PeerConfig {
        let [high, low] = (1 + site).to_be_bytes();
        let ip = match self.loopback {
            true => Ipv4Addr::LOCALHOST,
            false => Ipv4Addr::new(10, 0, high, low),
        };
        let address = (ip, 7000 + site).into();
        let learner = (self.voters..self.voters + self.learners).contains(&node_index)
            || self.workers().contains(&node_index);
        PeerConfig { name: node_name(node_index), address, voter: !learner }
    }
}
