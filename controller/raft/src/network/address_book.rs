//! The addresses at which this node dials the other members.
//!
//! The membership records each member's address, but changing it needs a majority, which members that have moved cannot
//! form at their old addresses. So an address at which a member was found overrides the recorded one, in memory, until
//! the record changes. An address is only a route: every Raft call names the id and incarnation of its addressee.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::PeerInfo;

/// The members by id.
#[derive(Debug, Clone, Default)]
pub(crate) struct AddressBook(Arc<Mutex<BTreeMap<u64, Entry>>>);

#[derive(Debug)]
struct Entry {
    recorded: PeerInfo,
    current: PeerInfo,
}

impl AddressBook {
    /// Takes the members of the newest membership. A changed record replaces an override.
    pub(crate) fn follow<'a>(&self, members: impl Iterator<Item = &'a PeerInfo>) {
        let mut all = self.lock();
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
        if let Some(entry) = self.lock().get_mut(&peer.id) {
            entry.current = peer;
        }
    }

    /// The member with the addresses to use now.
    pub(crate) fn current(&self, recorded: &PeerInfo) -> PeerInfo {
        let all = self.lock();
        all.get(&recorded.id)
            .map_or(recorded, |entry| &entry.current)
            .clone()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Entry>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
