//! The faults that a simulation can inject.

use std::time::Duration;

use super::SimRng;

/// The faults to inject, and how often.
///
/// The first fields apply to every datagram, request, step, write or batch. The fields after
/// [`interval`](Faults::interval) are weights: about once per `interval`, the simulation injects
/// one fault, and chooses it with a probability proportional to its weight. A weight of 0 disables
/// the fault. All rates are in permille. A duration of more than a year ends the run with a
/// [`Violation`](super::Violation).
///
/// [`Faults::NONE`] injects no faults. [`Faults::of_seed`] selects a random combination, which is
/// the default of a simulation.
///
/// ```
/// use kontiki::sim::{Faults, Simulation};
///
/// // The network loses 10 % of all datagrams. There are no other faults.
/// let faults = Faults { loss_permille: 100, ..Faults::NONE };
/// let report = Simulation::new(7).faults(faults).run()?;
/// assert!(report.faults > 0);
/// // A random combination of faults, but the disks never fail.
/// let faults = Faults { disk_failures: 0, full_disks: 0, ..Faults::of_seed(7) };
/// Simulation::new(7).faults(faults).run()?;
/// # Ok::<(), kontiki::sim::Violation>(())
/// ```
///
/// Future versions can add fields. Therefore end the expression with `..Faults::NONE` or
/// `..Faults::of_seed(seed)`, as in the example.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Faults {
    /// Minimum and maximum network delay. A larger range reorders more datagrams.
    pub delay: (Duration, Duration),
    /// Rate of datagrams that are delayed further, by up to `max_extra_delay`. Most of these delays
    /// are much shorter.
    pub delay_permille: u32,
    /// Maximum additional delay of a datagram.
    pub max_extra_delay: Duration,
    /// Rate of datagrams that are lost.
    pub loss_permille: u32,
    /// Rate of datagrams that are delivered twice.
    pub duplicate_permille: u32,
    /// Rate of datagrams that are corrupted: bits are flipped, or bytes are removed or added.
    pub corrupt_permille: u32,
    /// Rate of datagrams to a stopped node that its host answers with "port unreachable".
    pub closed_port_permille: u32,
    /// Rate of all other datagrams with this answer, as from a firewall. They may arrive nevertheless.
    /// Unless this is 0, some links that are cut also give it for each datagram.
    pub false_closed_port_permille: u32,
    /// Rate of requests with a [timeout](crate::Request::within) of their own, of up to a second.
    pub short_timeout_permille: u32,
    /// Maximum pause between two steps of a node. Datagrams queue up during the pause.
    pub max_pause: Duration,
    /// Maximum duration of a disk write.
    pub max_write: Duration,
    /// Maximum time in which a state machine applies a batch of entries.
    pub max_apply: Duration,

    /// Average time between two of the following faults.
    pub interval: Duration,
    /// Partitions the network: into two sides, into a chain in which each node reaches only its
    /// neighbors, or into two sides that are connected by one node.
    pub partitions: u32,
    /// Disconnects one node, often the leader, from all others.
    pub isolations: u32,
    /// Breaks links in one direction: a node can send but not receive, or receive but not send.
    pub one_way: u32,
    /// Breaks and restores a link repeatedly.
    pub flaps: u32,
    /// Restores all links.
    pub link_repairs: u32,
    /// Stops a node cleanly and restarts it with its state.
    pub stops: u32,
    /// Crashes a node during a step. Only some of its datagrams and writes are completed, and the
    /// last write can be torn. If the nodes have no disks, this is a memory loss.
    pub crashes: u32,
    /// Crashes a node and deletes its memory or disk. At any time, only a minority of the voters
    /// can be lost, unless the simulation
    /// [allows more](super::Simulation::allow_majority_memory_loss). A voter counts as lost until
    /// it can vote again.
    pub memory_losses: u32,
    /// Pauses a node for up to a second. It then receives everything that has arrived in the
    /// meantime.
    pub pauses: u32,
    /// Advances the clock of a node by up to an hour.
    pub clock_jumps: u32,
    /// Changes the speed of a node's clock to a value between half and double.
    pub clock_rates: u32,
    /// Blocks a disk for up to two seconds.
    pub disk_hangs: u32,
    /// Lets a write or sync fail, which stops the node. It is restarted later.
    pub disk_failures: u32,
    /// Fills a disk. The node waits when it needs more space, and cannot start until there is some.
    pub full_disks: u32,
    /// Requests to add a node to the cluster, sometimes as a learner.
    pub additions: u32,
    /// Requests to remove a member.
    pub removals: u32,
    /// Requests to transfer the leadership.
    pub transfers: u32,
    /// Crashes a node and restores an older state of its disk, as if the last writes were lost or a
    /// backup had been restored. This happens only while a majority of the voters, without this
    /// node, still has all lost entries, because otherwise no cluster could recover.
    pub disk_rollbacks: u32,
    /// Makes a link drop all datagrams above some length, like a path whose MTU is smaller than
    /// that of the interface. The limit remains when all other faults end.
    pub mtu_changes: u32,
    /// Blocks a state machine for up to five seconds.
    pub slow_machines: u32,
    /// Restarts one, several or all nodes at other addresses. The addresses are new, or the nodes
    /// exchange theirs. Some nodes receive the new config file later than others.
    pub address_changes: u32,
    /// Limits all links to or from a node to between 30 KB/s and 1 MB/s in total, for up to eight
    /// seconds. Datagrams wait in a queue, and are dropped while it is full.
    pub slow_links: u32,
    /// Makes the saved snapshots of a node unreadable until it restarts, even if all other faults
    /// end. The node replaces a snapshot that it cannot send. If it cannot restore one, it fails and
    /// is restarted.
    pub unreadable_snapshots: u32,
    /// Makes a state machine fail up to three times when it saves or restores its state. Your own
    /// code does not see these errors. A node that cannot restore its state fails and is restarted.
    pub snapshot_errors: u32,
    /// Restarts a node with a newer or an older [program version](crate::Config::program_version),
    /// or all nodes with a new one. The latter happens at most twice. It restores all links, and
    /// extends the fault phase by about ten seconds. If you test your own state machine, the version
    /// is always 0.
    pub upgrades: u32,
    /// Makes the name service of one or all nodes slow, failing or outdated, for up to eight
    /// seconds. Unless this is 0, the config files contain host names. They then stay the same when
    /// [addresses change](Faults::address_changes), and only the nodes that move are restarted.
    pub name_service_faults: u32,
    /// Replaces a [worker](crate::Config::join_as). Unless this is 0, the cluster has up to three
    /// workers in addition to its other nodes, and all nodes have tags.
    pub joins: u32,
    /// Restarts a node with another priority. Unless this is 0, all nodes have random priorities.
    pub priorities: u32,
    /// Cuts off, delays, suspends or kills a [remote client](super::Simulation::remote_clients), or
    /// makes a node too busy for them. A suspension can last 13 s, even if all other faults end. Unless
    /// this is 0, remote clients also abandon some reads.
    pub remote_client_faults: u32,
}

/// The kinds of faults that have a weight in [`Faults`].
#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    Partition,
    Isolation,
    OneWay,
    Flap,
    RestoreLinks,
    Stop,
    Crash,
    MemoryLoss,
    Pause,
    ClockJump,
    ClockRate,
    DiskHang,
    DiskFailure,
    DiskFull,
    AddMember,
    RemoveMember,
    TransferLeadership,
    DiskRollback,
    MtuChange,
    SlowMachine,
    AddressChange,
    SlowLink,
    UnreadableSnapshots,
    SnapshotErrors,
    Upgrade,
    NameService,
    Join,
    Priority,
    RemoteClient,
}

impl Faults {
    /// No faults. The network delay is about 0.1 ms.
    pub const NONE: Faults = Faults {
        delay: (Duration::from_micros(100), Duration::from_micros(120)),
        delay_permille: 0,
        max_extra_delay: Duration::ZERO,
        loss_permille: 0,
        duplicate_permille: 0,
        corrupt_permille: 0,
        closed_port_permille: 0,
        false_closed_port_permille: 0,
        short_timeout_permille: 0,
        max_pause: Duration::ZERO,
        max_write: Duration::ZERO,
        max_apply: Duration::ZERO,
        interval: Duration::from_millis(500),
        partitions: 0,
        isolations: 0,
        one_way: 0,
        flaps: 0,
        link_repairs: 0,
        stops: 0,
        crashes: 0,
        memory_losses: 0,
        pauses: 0,
        clock_jumps: 0,
        clock_rates: 0,
        disk_hangs: 0,
        disk_failures: 0,
        full_disks: 0,
        additions: 0,
        removals: 0,
        transfers: 0,
        disk_rollbacks: 0,
        mtu_changes: 0,
        slow_machines: 0,
        address_changes: 0,
        slow_links: 0,
        unreadable_snapshots: 0,
        snapshot_errors: 0,
        upgrades: 0,
        name_service_faults: 0,
        joins: 0,
        priorities: 0,
        remote_client_faults: 0,
    };

    /// Selects a random combination for this seed. Some seeds have a bad network, some have bad
    /// disks or clocks, and some have everything.
    pub fn of_seed(seed: u64) -> Faults {
        let mut rng = SimRng::new(seed ^ 0xfa17);
        let mut some = |choices: &[u32]| *rng.pick(choices);
        let mut faults = Faults {
            delay_permille: some(&[0, 0, 5, 50]),
            loss_permille: some(&[0, 0, 10, 50, 100, 300]),
            duplicate_permille: some(&[0, 10, 100]),
            corrupt_permille: some(&[0, 0, 10]),
            partitions: some(&[0, 2, 6]),
            isolations: some(&[0, 2, 6]),
            one_way: some(&[0, 0, 4]),
            flaps: some(&[0, 0, 4]),
            link_repairs: 8,
            stops: some(&[0, 2, 4]),
            crashes: some(&[0, 3, 8]),
            memory_losses: some(&[0, 0, 1]),
            pauses: some(&[0, 2, 6]),
            clock_jumps: some(&[0, 0, 2]),
            clock_rates: some(&[0, 0, 2]),
            disk_hangs: some(&[0, 2, 4]),
            disk_failures: some(&[0, 0, 2]),
            full_disks: some(&[0, 0, 2]),
            additions: some(&[0, 0, 3, 6]),
            removals: some(&[0, 0, 3]),
            transfers: some(&[0, 0, 4]),
            ..Faults::NONE
        };
        let mut some_us = |choices: &[u64]| Duration::from_micros(*rng.pick(choices));
        faults.delay = (some_us(&[50, 200]), some_us(&[200, 1_000, 5_000, 20_000]));
        faults.max_extra_delay = some_us(&[50_000, 400_000, 3_000_000]);
        faults.max_pause = some_us(&[0, 0, 200, 5_000]);
        faults.max_write = some_us(&[0, 500, 5_000, 40_000]);
        faults.max_apply = some_us(&[0, 0, 1_000, 50_000]);
        faults.interval = some_us(&[50_000, 150_000, 400_000]);
        faults.disk_rollbacks = *rng.pick(&[0, 4, 12]);
        faults.mtu_changes = *rng.pick(&[0, 0, 3, 8]);
        faults.slow_machines = *rng.pick(&[0, 2, 6]);
        faults.address_changes = *rng.pick(&[0, 0, 4]);
        faults.slow_links = *rng.pick(&[0, 0, 4]);
        faults.short_timeout_permille = *rng.pick(&[0, 0, 50, 500]);
        faults.unreadable_snapshots = *rng.pick(&[0, 0, 0, 8]);
        faults.snapshot_errors = *rng.pick(&[0, 0, 0, 8]);
        faults.upgrades = *rng.pick(&[0, 0, 0, 6]);
        // Host names matter most if addresses change.
        let has_host_names = rng.permille(if faults.address_changes > 0 { 500 } else { 125 });
        faults.name_service_faults = if has_host_names { 4 } else { 0 };
        faults.joins = *rng.pick(&[0, 0, 0, 4]);
        faults.priorities = *rng.pick(&[0, 0, 0, 3]);
        faults.remote_client_faults = *rng.pick(&[0, 6, 12, 24]);
        faults.closed_port_permille = *rng.pick(&[0, 100, 1_000]);
        faults.false_closed_port_permille = *rng.pick(&[0, 0, 5, 200, 1_000]);
        faults
    }

    /// Sets `delay`, in microseconds.
    #[cfg(test)]
    pub(crate) fn set_delay(&mut self, shortest: u64, longest: u64) {
        self.delay = (Duration::from_micros(shortest), Duration::from_micros(longest));
    }

    /// Returns the weight of each fault that can be injected.
    pub(super) fn weights(&self) -> [(Fault, u32); 29] {
        [
            (Fault::Partition, self.partitions),
            (Fault::Isolation, self.isolations),
            (Fault::OneWay, self.one_way),
            (Fault::Flap, self.flaps),
            (Fault::RestoreLinks, self.link_repairs),
            (Fault::Stop, self.stops),
            (Fault::Crash, self.crashes),
            (Fault::MemoryLoss, self.memory_losses),
            (Fault::Pause, self.pauses),
            (Fault::ClockJump, self.clock_jumps),
            (Fault::ClockRate, self.clock_rates),
            (Fault::DiskHang, self.disk_hangs),
            (Fault::DiskFailure, self.disk_failures),
            (Fault::DiskFull, self.full_disks),
            (Fault::AddMember, self.additions),
            (Fault::RemoveMember, self.removals),
            (Fault::TransferLeadership, self.transfers),
            (Fault::DiskRollback, self.disk_rollbacks),
            (Fault::MtuChange, self.mtu_changes),
            (Fault::SlowMachine, self.slow_machines),
            (Fault::AddressChange, self.address_changes),
            (Fault::SlowLink, self.slow_links),
            (Fault::UnreadableSnapshots, self.unreadable_snapshots),
            (Fault::SnapshotErrors, self.snapshot_errors),
            (Fault::Upgrade, self.upgrades),
            (Fault::NameService, self.name_service_faults),
            (Fault::Join, self.joins),
            (Fault::Priority, self.priorities),
            (Fault::RemoteClient, self.remote_client_faults),
        ]
    }
}
