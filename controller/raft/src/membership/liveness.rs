//! Whether this node has a leader and can reach a quorum, judged by its recent contacts.

use crate::{Application, Node, PeerInfo};

impl<A: Application> Node<A> {
    /// The voters this node has not heard for so long that an election would be over, when the rest is no majority
    /// and no leader is heard either: nothing can be decided until some of them are back. `None` while a leader is
    /// heard or may still be elected.
    pub fn cut_off(&self) -> Option<Vec<PeerInfo>> {
        let patience = self.inner.options.timing.patience();
        let view = self.inner.leadership.borrow().clone();
        let voters: Vec<PeerInfo> = self
            .members()
            .into_iter()
            .filter(|member| member.voter)
            .map(|member| self.inner.addresses.current(&member.peer))
            .collect();
        let heard = self.inner.contacts.lock();
        if !view.is_self && heard.led.elapsed() < patience {
            return None;
        }
        let all = voters.len();
        let silent: Vec<PeerInfo> = voters
            .into_iter()
            .filter(|peer| peer.id != self.me().id && heard.silent(peer.id, patience))
            .collect();
        // A former voter may be alone with others it does not count among itself.
        let reached = all - silent.len();
        (all > 0 && reached * 2 <= all).then_some(silent)
    }

    /// Whether this node knows a leader that it has heard lately, or leads with a majority itself.
    pub fn is_led(&self) -> bool {
        let view = self.inner.leadership.borrow().clone();
        if view.is_self {
            return self.cut_off().is_none();
        }
        let silence = self.inner.contacts.lock().led.elapsed();
        view.leader.is_some() && silence < self.inner.options.timing.patience()
    }
}
