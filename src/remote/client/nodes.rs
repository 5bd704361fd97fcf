//! The nodes that a client knows, and the cluster among them that it uses.
//!
//! The table has one entry for each address. A node whose addresses in the file and in the cluster
//! differ has two, so neither an outdated file nor a mapped port hides it. One connection is enough.

use crate::remote::link::Network;
use crate::remote::wire::{Pong, Standing};
use crate::types::ids::Time;
use crate::types::membership::address::NodeAddress;

use super::choice::{Choice, NodePong, Verdict};
use super::connection::NodeConnection;
use super::node::Node;

/// Time for which the connection to a node stays open after a call has named it, in microseconds.
const KEEP_CALLED_US: u64 = 2_000_000;
/// Time without any answer from which an error suggests a wrong secret, in microseconds.
const SUSPICIOUS_US: u64 = 300_000;

/// A node by its name and its address. If the name is not known, it is the text of the address.
pub(crate) type Target = (String, NodeAddress);

pub(super) struct Nodes<T> {
    pub(super) all: Vec<Node<T>>,
    /// The voters according to the cluster, or at first to the file.
    voters: Vec<Target>,
    choice: Choice,
}

impl<T> Nodes<T> {
    /// Creates the table from the nodes in the file, each with whether it is a voter.
    pub(super) fn new(configured: &[(Target, bool)]) -> Nodes<T> {
        let mut nodes = Nodes { all: Vec::new(), voters: Vec::new(), choice: Choice::default() };
        for (target, is_voter) in configured {
            let node = nodes.insert(target);
            (node.is_configured, node.is_configured_voter) = (true, *is_voter);
            nodes.voters.extend(is_voter.then(|| target.clone()));
        }
        nodes
    }

    /// Returns the entry with this address, and gives it the name.
    fn insert(&mut self, (name, address): &Target) -> &mut Node<T> {
        let position = self.all.iter().position(|node| node.address == *address);
        let position = position.unwrap_or_else(|| {
            self.all.push(Node::new(address.clone()));
            self.all.len() - 1
        });
        if *name != address.to_string() {
            self.all[position].expected_name = Some(name.clone());
        }
        &mut self.all[position]
    }

    pub(super) fn at(&self, address: &NodeAddress) -> Option<&Node<T>> {
        self.all.iter().find(|node| node.address == *address)
    }

    pub(super) fn at_mut(&mut self, address: &NodeAddress) -> Option<&mut Node<T>> {
        self.all.iter_mut().find(|node| node.address == *address)
    }

    /// Returns the entry for a call that names its node. It prefers one with a connection.
    pub(super) fn for_call(&mut self, target: &Target) -> &mut Node<T> {
        let (name, address) = target;
        let position = self.all.iter().position(|it| it.address == *address && it.pong().is_some());
        let is_named = |it: &Node<T>| self.accepts(it) && it.name() == Some(name);
        match position.or_else(|| self.all.iter().position(is_named)) {
            Some(position) => &mut self.all[position],
            None => self.insert(target),
        }
    }

    pub(super) fn connections(&self) -> impl Iterator<Item = &NodeConnection<T>> {
        self.all.iter().filter_map(|node| node.connection.as_ref())
    }

    /// Returns whether the node may get calls.
    pub(super) fn accepts(&self, node: &Node<T>) -> bool {
        node.pong().is_some_and(|pong| self.choice.accepts(pong))
    }

    /// Returns whether the node may get calls, and has a leader.
    pub(super) fn is_working(&self, node: &Node<T>) -> bool {
        self.accepts(node) && node.pong().is_some_and(Pong::has_leader)
    }

    /// Returns whether some nodes answer, and the choice of the cluster waits for the others.
    pub(super) fn is_choosing(&self) -> bool {
        self.choice.verdict() == Verdict::Open && self.all.iter().any(Node::is_connected)
    }

    /// Returns whether the cluster has had no majority, and most voters of the file are not its voters.
    pub(super) fn differs_from_file(&self) -> bool {
        let configured = self.all.iter().filter(|node| node.is_configured_voter);
        let members = configured.clone().filter(|node| self.is_voter(node)).count();
        !self.choice.has_had_majority() && 2 * members < configured.count()
    }

    pub(super) fn set_voters(&mut self, voters: Vec<Target>) {
        if voters != self.voters {
            voters.iter().for_each(|target| _ = self.insert(target));
            self.voters = voters;
        }
    }

    fn is_voter(&self, node: &Node<T>) -> bool {
        self.voters.iter().any(|(name, address)| {
            node.address == *address
                || node.is_configured && node.expected_name.as_ref() == Some(name)
        })
    }

    /// Returns whether the node at this position is reached through another entry.
    fn is_duplicate(&self, position: usize) -> bool {
        let node = &self.all[position];
        let replaces = |(other_position, other): (usize, &Node<T>)| {
            let is_first = node.pong().is_none() || other_position < position && self.accepts(node);
            is_first && other.name() == node.name() && self.accepts(other)
        };
        node.name().is_some() && self.all.iter().enumerate().any(replaces)
    }

    /// Returns whether the client has changed from one cluster to another.
    ///
    /// The voters in the file decide, until a cluster has had their majority. Then its own voters do,
    /// so that an outdated file cannot lead a running client astray.
    pub(super) fn choose_cluster(&mut self, patience_us: u64, now: Time) -> bool {
        let mut pongs = self.all.iter().filter_map(Node::pong);
        if pongs.any(|pong| self.choice.is_confirmed_by(pong)) {
            return false;
        }
        let is_learned = self.choice.has_had_majority();
        let counts = |(position, node): (usize, &Node<T>)| match is_learned {
            true => self.is_voter(node) && !self.is_duplicate(position),
            false => node.is_configured_voter,
        };
        let counts = Vec::from_iter(self.all.iter().enumerate().map(counts));
        let nodes = || self.all.iter().zip(counts.iter().copied());
        // After an outage, the first node that returns must not decide alone.
        let known = self.all.iter().filter(|node| node.is_configured || self.is_voter(node));
        let last_opened_at = known.filter_map(|it| Some(it.connection.as_ref()?.opened_at)).max();
        let has_waited = last_opened_at.is_none_or(|at| now.since(at) > patience_us);
        let is_complete = nodes().all(|(node, counts)| {
            !counts || node.pong().is_some() || has_waited && node.is_unreachable(patience_us, now)
        });
        let voters =
            if is_learned { self.voters.len() } else { counts.iter().filter(|it| **it).count() };
        let answers =
            nodes().filter_map(|(node, counts)| Some(NodePong { pong: node.pong()?, counts }));
        self.choice.update(answers, voters, is_complete)
    }

    /// Starts the lookups that are due, and closes the connections that are not needed. `current` gets
    /// the calls. Returns when to call it next.
    pub(super) fn connect(
        &mut self,
        current: Option<&NodeAddress>,
        network: &mut impl Network,
        lookups: &mut Vec<NodeAddress>,
        now: Time,
    ) -> Time {
        let mut pongs = self.all.iter().filter_map(Node::pong);
        let is_confirmed = pongs.any(|pong| self.choice.is_confirmed_by(pong));
        let has_leader = current.and_then(|it| self.at(it)).is_some_and(|it| self.is_working(it));
        let mut next_at = Time(u64::MAX);
        for position in (0..self.all.len()).rev() {
            let is_voter = self.is_voter(&self.all[position]);
            let is_only_way = is_voter && !self.is_duplicate(position);
            let node = &mut self.all[position];
            node.called_at.take_if(|at| now.since(*at) > KEEP_CALLED_US && node.calls.is_empty());
            let is_needed = is_only_way
                || node.is_configured && (!has_leader || node.expected_name.is_none())
                || node.is_configured_voter && !is_confirmed
                || node.called_at.is_some()
                || node.connection.as_ref().is_some_and(|it| it.calls.iter().next().is_some())
                || current == Some(&node.address);
            if is_needed {
                if node.lookup_at().is_some_and(|at| now >= at) {
                    lookups.push(node.start_lookup(now));
                }
                next_at = node.lookup_at().map_or(next_at, |at| at.min(next_at));
                continue;
            }
            node.connection.take().map(|connection| connection.close(network, now));
            node.stop_search();
            if !node.is_configured && !is_voter {
                self.all.remove(position);
            }
        }
        next_at
    }

    /// Explains why no node may get calls.
    pub(super) fn problem(&self, now: Time) -> String {
        let nodes = || self.all.iter().filter(|node| node.is_configured || self.is_voter(node));
        let problems = nodes().take(9).map(|node| match node.pong() {
            None => node.problem(),
            Some(pong) if pong.standing == Standing::Removed => format!("{node} is not a member"),
            Some(pong) if pong.is_split => format!("{node} reports a split"),
            Some(pong) if self.choice.is_foreign(pong) => {
                format!("{node} belongs to another cluster")
            }
            Some(pong) if pong.cluster.is_none() => format!("{node} has no log"),
            Some(_) => format!("{node} answers"),
        });
        let problems = Vec::from_iter(problems).join(", ");
        match self.choice.verdict() {
            Verdict::Split => format!(
                "the cluster is split, and no part has most of the voters: {problems}. Stop the \
                 nodes of the wrong cluster, or give a new client only the nodes of the right one"
            ),
            Verdict::Lost => format!(
                "the nodes no longer have the cluster of this client: {problems}. Check that \
                 their volumes are mounted and that data_dir is right. To use a new cluster, \
                 create a new client"
            ),
            _ if nodes().all(|it| it.is_silent() && it.is_unreachable(SUSPICIOUS_US, now)) => {
                format!(
                    "{problems}. Check that the nodes run, and that their configs have the same \
                     secret and allow remote_clients from this address. On loopback, the default is \
                     the secret of this user in ~/.kontiki.key, and \"secret\": false turns it off"
                )
            }
            Verdict::Open => format!("too few nodes have answered: {problems}"),
            Verdict::Use(_) => problems,
        }
    }
}
