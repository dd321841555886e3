//! Address changes of members, one at a time or all at once.
//!
//! A member that runs at another address than the recorded one, or that has no leader, announces itself to the others
//! and to its seeds. The receiver dials the announced address, and uses it if the same member answers there with the same
//! log. Elections then work as usual, and the leader commits the new addresses. Neither ids nor votes change, so any two
//! majorities still overlap. An address is refused while another process of that member answers at the old one: a copy
//! of a member's directory must not get the member's vote.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver;
use openraft::{ChangeMembers, Precondition};
use stor_proto::peer as proto;
use tokio::time::timeout;

use crate::peer::Seat;
use crate::type_config::StoredMembership;
use crate::{Application, Node, PeerInfo, wire};

/// Between rounds of announcements.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(500);
/// For asking who listens at an address.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(2);
/// For an announcement, whose receiver asks at two addresses.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(5);
/// For committing new addresses.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

impl<A: Application> Node<A> {
    /// Announces this node's addresses when that is needed, and as the leader commits those that have changed. Never ends.
    pub(crate) async fn maintain_addresses(&self) {
        loop {
            tokio::time::sleep(ANNOUNCE_INTERVAL).await;
            let membership = self.membership();
            let Some(mine) = membership.membership().get_node(&self.me().id) else {
                continue;
            };
            let mut reachable = membership.membership().nodes().count() == 1;
            if mine.peer != *self.me() || !self.is_led() {
                reachable |= self.announce(&membership).await;
            }
            if self.require_leadership().is_ok() {
                self.commit_addresses(reachable).await;
            }
        }
    }

    /// Handles the announcement of a member.
    pub(crate) async fn announced(&self, peer: PeerInfo) -> proto::AnnounceReply {
        let accepted = self.learn(peer).await;
        let membership = self.membership();
        let members = membership.membership().nodes();
        proto::AnnounceReply {
            accepted,
            members: members
                .map(|(_, seat)| wire::put_member(&self.current(seat)))
                .collect(),
        }
    }

    fn membership(&self) -> Arc<StoredMembership> {
        Arc::clone(&self.inner.raft.metrics().borrow_watched().membership_config)
    }

    fn current(&self, seat: &Seat) -> PeerInfo {
        if seat.peer.id == self.me().id {
            self.me().clone()
        } else {
            self.inner.addresses.current(&seat.peer)
        }
    }

    /// Returns whether another member has reached this node at its address.
    async fn announce(&self, membership: &StoredMembership) -> bool {
        let members = membership.membership().nodes();
        // The recorded ones include this node's former address, which another member may have now.
        let known =
            members.flat_map(|(_, seat)| [self.current(seat).peer_address, seat.peer.peer_address.clone()]);
        let mut addresses: BTreeSet<String> = known.collect();
        addresses.extend(self.inner.options.seeds.iter().cloned());
        addresses.remove(&self.me().peer_address);
        let announcements = addresses.iter().map(|address| self.announce_to(address));
        join_all(announcements).await.contains(&Some(true))
    }

    async fn announce_to(&self, address: &str) -> Option<bool> {
        let mut client = self.inner.channels.client(address).ok()?;
        let call = client.announce(wire::put_member(self.me()));
        let reply = timeout(ANNOUNCE_TIMEOUT, call).await.ok()?.ok()?.into_inner();
        let members = reply.members.into_iter().map(wire::take_member);
        join_all(
            members
                .filter(|peer| peer.id != self.me().id)
                .map(|peer| self.learn(peer)),
        )
        .await;
        Some(reply.accepted)
    }

    /// Uses the addresses of `peer` from now on, if it is another member and is found there.
    async fn learn(&self, peer: PeerInfo) -> bool {
        let membership = self.membership();
        let seat = membership.membership().get_node(&peer.id);
        let Some(seat) = seat.filter(|seat| seat.peer.name == peer.name && peer.id != self.me().id) else {
            return false;
        };
        let known = self.current(seat);
        if known == peer {
            return true;
        }
        let (new, old) = tokio::join!(
            self.process_at(&peer.peer_address, seat),
            self.process_at(&known.peer_address, seat)
        );
        let Some(new) = new else {
            return false;
        };
        if old.is_some_and(|old| old != new) {
            if let Some(times) = self.inner.duplicates.admit(&peer.name) {
                tracing::error!(
                    member = %known, copy = peer.peer_address, times,
                    "a copy of a controller runs at another address and is ignored; stop it"
                );
            }
            return false;
        }
        tracing::info!(member = %peer, before = known.peer_address, "a controller was found at new addresses");
        self.inner.addresses.set(peer);
        true
    }

    /// The id of the process that answers at `address` as this member, with the member's log.
    async fn process_at(&self, address: &str, seat: &Seat) -> Option<String> {
        let mut client = self.inner.channels.client(address).ok()?;
        let answer = timeout(IDENTIFY_TIMEOUT, client.identify(proto::Empty {})).await;
        let found = answer.ok()?.ok()?.into_inner();
        (found.id == seat.peer.id && found.incarnation == seat.incarnation).then_some(found.process)
    }

    /// Commits the addresses that differ from the record; this node's own only if it is `reachable` there.
    async fn commit_addresses(&self, reachable: bool) {
        let membership = self.membership();
        let moved = membership.membership().nodes().filter_map(|(id, seat)| {
            let peer = self.current(seat);
            let incarnation = seat.incarnation.clone();
            (peer != seat.peer && (reachable || *id != self.me().id))
                .then_some((*id, Seat { peer, incarnation }))
        });
        let moved: BTreeMap<u64, Seat> = moved.collect();
        // Any change would complete a joint membership, which is for its proposer to do.
        if moved.is_empty() || membership.membership().get_joint_config().len() > 1 {
            return;
        }
        // Otherwise a member that was removed meanwhile would come back as a learner.
        let unchanged = Precondition::LastMembershipLogId {
            last_membership_log_id: *membership.log_id(),
        };
        let members: Vec<String> = moved.values().map(|seat| seat.peer.to_string()).collect();
        let change = ChangeMembers::SetNodes(moved);
        let committed = self.inner.raft.change_membership_if(change, false, [unchanged]);
        match timeout(COMMIT_TIMEOUT, committed).await {
            Ok(Ok(_)) => tracing::info!(members = members.join(", "), "new addresses were committed"),
            Ok(Err(error)) => tracing::debug!(%error, "new addresses are not committed yet"),
            Err(_) => tracing::debug!("new addresses were not committed in time"),
        }
    }
}
