//! The claims that another client has ended, until their owners know of it.
//!
//! The owner learns the cause by a watch, and then releases the claim. An entry also ends with the lease
//! or the session of its claim. A member does not notice a break in its confirmations, so its broken
//! lock stays *blocked* as long as the entry exists.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::Topic;
use crate::shared::format::{ClaimId, Revocation, Text};

use super::delays;
use super::journal::Journal;
use super::timers::{Timer, Timers};

/// Maximum number of claims in the answer to one watch.
const MAX_ANSWERED: usize = 4096;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevokedClaim {
    /// The revision at which it was added.
    pub number: u64,
    pub cause: Revocation,
    /// `None` if the claim had a lease.
    pub member: Option<Text>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Block {
    pub lock: Text,
    /// The token of the broken claim.
    pub token: u64,
    /// The lock delay that follows if the member is marked down, in milliseconds.
    pub delay_ms: u64,
}

pub type SavedRevoked = Vec<(ClaimId, RevokedClaim, Option<Timer>, Option<Block>)>;

#[derive(Clone, Default)]
pub(super) struct Revoked {
    /// By the client and the clock of their ids.
    by_client: BTreeMap<(u64, u64), RevokedClaim>,
    leases: Timers<ClaimId>,
    blocks: BTreeMap<ClaimId, Block>,
}

pub(super) fn topic(client: u64) -> Topic {
    Topic::new(("revoked", client))
}

impl Revoked {
    pub fn len(&self) -> usize {
        self.by_client.len()
    }

    pub fn cause(&self, (clock, client): ClaimId) -> Option<Revocation> {
        self.by_client.get(&(client, clock)).map(|entry| entry.cause)
    }

    pub fn block_of(&self, lock: &str) -> Option<&Block> {
        self.blocks.values().find(|block| *block.lock == *lock)
    }

    pub fn blocked_locks(&self) -> impl Iterator<Item = &Text> {
        self.blocks.values().map(|block| &block.lock)
    }

    /// Returns the first entries of a client after this number.
    pub fn of_client(&self, client: u64, after: u64) -> Vec<(u64, ClaimId, Revocation)> {
        let entries = self.by_client.range((client, 0)..=(client, u64::MAX));
        let new = entries.filter(|(_, entry)| entry.number > after);
        let mut new =
            Vec::from_iter(new.map(|((_, clock), it)| (it.number, (*clock, client), it.cause)));
        new.sort_unstable_by_key(|(number, ..)| *number);
        new.truncate(MAX_ANSWERED);
        new
    }

    pub fn insert(
        &mut self,
        id: ClaimId,
        entry: RevokedClaim,
        lease: Option<Timer>,
        block: Option<Block>,
    ) {
        self.by_client.insert((id.1, id.0), entry);
        self.leases.set(&id, lease);
        self.blocks.extend(block.map(|block| (id, block)));
    }

    /// Removes an entry, and returns the lock that it has blocked.
    pub fn remove(&mut self, id: ClaimId, journal: &mut Journal) -> Option<Text> {
        self.by_client.remove(&(id.1, id.0))?;
        self.leases.set(&id, None);
        self.unblock(id, journal)
    }

    fn unblock(&mut self, id: ClaimId, journal: &mut Journal) -> Option<Text> {
        let Block { lock, .. } = self.blocks.remove(&id)?;
        journal.changes.push(delays::topic(&lock));
        Some(lock)
    }

    /// Ends the block with this token. Returns whether there was one.
    pub fn cancel(&mut self, lock: &Text, token: u64, journal: &mut Journal) -> bool {
        let found = self.blocks.iter().find(|(_, it)| it.lock == *lock && it.token == token);
        found.map(|(id, _)| *id).and_then(|id| self.unblock(id, journal)).is_some()
    }

    /// Removes the entries of a member, and returns the locks that they have blocked.
    pub fn end_session(&mut self, member: &str, journal: &mut Journal) -> Vec<Text> {
        let own = self.by_client.iter().filter(|(_, it)| it.member.as_deref() == Some(member));
        let ids = Vec::from_iter(own.map(|((client, clock), _)| (*clock, *client)));
        ids.into_iter().filter_map(|id| self.remove(id, journal)).collect()
    }

    pub fn next_tick_ms(&self) -> Option<u64> {
        self.leases.next_tick_ms()
    }

    pub fn tick(&mut self, now_ms: u64, journal: &mut Journal) {
        self.leases.tick(now_ms, true).into_iter().for_each(|id| _ = self.remove(id, journal));
    }

    pub fn save(&self) -> SavedRevoked {
        let entries =
            self.by_client.iter().map(|((client, clock), it)| ((*clock, *client), it.clone()));
        entries
            .map(|(id, it)| (id, it, self.leases.get(&id), self.blocks.get(&id).cloned()))
            .collect()
    }

    pub fn load(saved: SavedRevoked) -> Revoked {
        let mut revoked = Revoked::default();
        saved
            .into_iter()
            .for_each(|(id, entry, lease, block)| revoked.insert(id, entry, lease, block));
        revoked
    }
}
