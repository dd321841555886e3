//! The progress of the other controllers in a CA rotation, as last reported to the leader.

use std::collections::BTreeMap;
use std::sync::Mutex;

use stor_host::lock;
use stor_raft::MemberInfo;

/// A digest of each other controller's certificate and trust bundle, by Raft id.
#[derive(Debug, Default)]
pub struct Followers(Mutex<BTreeMap<u64, String>>);

impl Followers {
    pub(crate) fn get(&self, member: &MemberInfo) -> Option<String> {
        self.lock().get(&member.peer.id).cloned()
    }

    pub(crate) fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<u64, String>> {
        lock(&self.0)
    }
}
