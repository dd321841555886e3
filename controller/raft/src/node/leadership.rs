//! Tracking of the current leader, as known to this node.

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::network::address_book::AddressBook;
use crate::type_config::TypeConfig;
use crate::{Application, Node, PeerInfo};

/// This node's view of the leadership. It may be stale: another leader may already exist. Call
/// [`crate::Node::linearize`] before acting on data that was read. Proposals of a deposed leader are rejected
/// by the other members.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The leader, if known.
    pub leader: Option<PeerInfo>,
    /// Whether this node is the leader.
    pub is_self: bool,
    /// The Raft term. It increases with every new leader.
    pub term: u64,
}

fn view(metrics: &RaftServerMetrics<TypeConfig>) -> Leadership {
    let leader = metrics
        .current_leader
        .and_then(|id| metrics.membership_config.membership().get_node(&id))
        .map(|record| record.peer.clone());
    Leadership {
        is_self: metrics.state == ServerState::Leader,
        leader,
        term: metrics.vote.leader_id.term,
    }
}

/// Updates the leadership view and the address book from openraft's metrics until the node stops.
pub(crate) async fn watch_metrics(
    mut metrics: WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    views: watch::Sender<Leadership>,
    addresses: AddressBook,
    stop: CancellationToken,
) {
    loop {
        let latest = metrics.borrow_watched().clone();
        let members = latest.membership_config.membership().nodes();
        addresses.update(members.map(|(_, record)| &record.peer));
        let now = view(&latest);
        views.send_if_modified(|last| {
            let changed = *last != now;
            if changed {
                tracing::info!(
                    leader = now.leader.as_ref().map(|peer| peer.name.as_str()),
                    term = now.term,
                    "leadership changed"
                );
                *last = now;
            }
            changed
        });
        let ended = tokio::select! {
            () = stop.cancelled() => true,
            changed = metrics.changed() => changed.is_err(),
        };
        if ended {
            break;
        }
    }
    // A stopped node must not appear to be the leader.
    views.send_modify(|last| {
        last.leader = None;
        last.is_self = false;
    });
}

impl<A: Application> Node<A> {
    /// Returns whether [`Node::reader`] includes everything that was acknowledged before the current leader
    /// was elected. Returns `false` until a leader has reported its commit index: the catalogue is not synced
    /// on every change, so after a power failure it may be older than actions that were already taken based
    /// on it.
    pub fn is_current(&self) -> bool {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.cluster_committed.is_some_and(|committed| {
            committed.leader_id.term == metrics.current_term && *self.applied().borrow() >= committed.index
        })
    }
}
