//! The addresses at which this node connects to the other members.
//!
//! The membership records each member's address. Changing it requires a majority, which members that have
//! moved cannot form at their old addresses. An address at which a member was found therefore overrides the
//! recorded one, in memory, until the record changes. An address is used only for routing: every Raft RPC
//! carries the id and incarnation of its recipient.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use stor_host::lock;

use crate::PeerInfo;

/// The recorded and current addresses of each member, by member id.
#[derive(Debug, Clone, Default)]
pub(crate) struct AddressBook(Arc<Mutex<BTreeMap<u64, Entry>>>);

#[derive(Debug)]
struct Entry {
    recorded: PeerInfo,
    current: PeerInfo,
}

impl AddressBook {
    /// Updates the address book from the latest membership. A changed record replaces an override.
    pub(crate) fn update<'a>(&self, members: impl Iterator<Item = &'a PeerInfo>) {
        let mut all = lock(&self.0);
        let mut before = std::mem::take(&mut *all);
        for peer in members {
            let same = before.remove(&peer.id).filter(|entry| entry.recorded == *peer);
            let entry = same.unwrap_or_else(|| Entry {
                recorded: peer.clone(),
                current: peer.clone(),
            });
            all.insert(peer.id, entry);
        }
    }

    /// Overrides the addresses of a member.
    pub(crate) fn set(&self, peer: PeerInfo) {
        if let Some(entry) = lock(&self.0).get_mut(&peer.id) {
            entry.current = peer;
        }
    }

    /// Returns the member with its current addresses.
    pub(crate) fn current(&self, recorded: &PeerInfo) -> PeerInfo {
        let all = lock(&self.0);
        all.get(&recorded.id)
            .map_or(recorded, |entry| &entry.current)
            .clone()
    }
}
