//! Leader and quorum liveness, derived from this node's recent contacts with other members.

use crate::{Application, DiskHangs, Node, PeerInfo};

impl<A: Application> Node<A> {
    /// Fails while this node can store nothing.
    pub fn check_disk(&self) -> Result<(), DiskHangs> {
        self.inner.disk.check()
    }

    /// Detects loss of quorum. Returns the voters that have been silent for longer than an election takes, if
    /// the remaining voters are not a majority and no leader is in contact. Nothing can be committed until
    /// some of them reconnect. Returns `None` while a leader is in contact or can still be elected.
    pub fn quorum_lost(&self) -> Option<Vec<PeerInfo>> {
        let window = self.inner.options.timing.max_failover_time();
        let view = self.inner.leadership.borrow().clone();
        let voters: Vec<PeerInfo> = self
            .members()
            .into_iter()
            .filter(|member| member.voter)
            .map(|member| self.inner.addresses.current(&member.peer))
            .collect();
        let contacts = self.inner.contacts.lock();
        if !view.is_self && contacts.leader.elapsed() < window {
            return None;
        }
        let all = voters.len();
        let silent: Vec<PeerInfo> = voters
            .into_iter()
            .filter(|peer| peer.id != self.me().id && contacts.is_silent(peer.id, window))
            .collect();
        // A node that is no longer a voter is not counted here, so it may reach no voter at all.
        let reached = all - silent.len();
        (all > 0 && reached * 2 <= all).then_some(silent)
    }

    /// Returns whether this node has had recent contact with a known leader, or is itself the leader and
    /// reaches a majority.
    pub fn has_live_leader(&self) -> bool {
        let view = self.inner.leadership.borrow().clone();
        if view.is_self {
            return self.quorum_lost().is_none();
        }
        let silence = self.inner.contacts.lock().leader.elapsed();
        view.leader.is_some() && silence < self.inner.options.timing.max_failover_time()
    }
}
