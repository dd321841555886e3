//! Address changes of members, one at a time or all at once.
//!
//! A member announces itself to the other members and to its seeds if it has no leader, or if it runs at an
//! address other than the recorded one. The receiver connects to the announced address, and uses it if the
//! same member with the same log responds there. Elections then work as usual, and the leader commits the new
//! addresses. Ids and votes do not change, so any two majorities still overlap. A new address is rejected
//! while another process of that member responds at the old address, because a copy of a member's directory
//! must not get that member's vote.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver;
use openraft::{ChangeMembers, Precondition};
use stor_proto::peer as proto;
use tokio::time::timeout;

use crate::peer::MemberRecord;
use crate::type_config::StoredMembership;
use crate::{Application, Node, PeerInfo, wire};

/// Interval between rounds of announcements.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for querying the identity of the process at an address.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for an announcement. It allows for the receiver's identity queries at two addresses.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for committing new addresses.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

impl<A: Application> Node<A> {
    /// Announces this node's addresses when necessary and, on the leader, commits changed addresses. Never
    /// returns.
    pub(crate) async fn maintain_addresses(&self) {
        loop {
            tokio::time::sleep(ANNOUNCE_INTERVAL).await;
            let membership = self.membership();
            let Some(mine) = membership.membership().get_node(&self.me().id) else {
                continue;
            };
            let mut reachable = membership.membership().nodes().count() == 1;
            if mine.peer != *self.me() || !self.has_live_leader() {
                reachable |= self.announce(&membership).await;
            }
            if self.require_leadership().is_ok() {
                self.commit_addresses(reachable).await;
            }
        }
    }

    /// Handles the announcement of a member.
    pub(crate) async fn handle_announcement(&self, peer: PeerInfo) -> proto::AnnounceReply {
        let accepted = self.learn(peer).await;
        let membership = self.membership();
        let members = membership.membership().nodes();
        proto::AnnounceReply {
            accepted,
            members: members
                .map(|(_, record)| wire::encode_member(&self.current(record)))
                .collect(),
        }
    }

    fn membership(&self) -> Arc<StoredMembership> {
        Arc::clone(&self.inner.raft.metrics().borrow_watched().membership_config)
    }

    fn current(&self, record: &MemberRecord) -> PeerInfo {
        if record.peer.id == self.me().id {
            self.me().clone()
        } else {
            self.inner.addresses.current(&record.peer)
        }
    }

    /// Announces this node at all known addresses. Returns whether another member has reached this node at
    /// its address.
    async fn announce(&self, membership: &StoredMembership) -> bool {
        let members = membership.membership().nodes();
        // The recorded addresses include this node's previous address, which another member may now be using.
        let known = members.flat_map(|(_, record)| {
            [
                self.current(record).peer_address,
                record.peer.peer_address.clone(),
            ]
        });
        let mut addresses: BTreeSet<String> = known.collect();
        addresses.extend(self.inner.options.seeds.iter().cloned());
        addresses.remove(&self.me().peer_address);
        let announcements = addresses.iter().map(|address| self.announce_to(address));
        join_all(announcements).await.contains(&Some(true))
    }

    async fn announce_to(&self, address: &str) -> Option<bool> {
        let mut client = self.inner.channels.client(address).ok()?;
        let call = client.announce(wire::encode_member(self.me()));
        let reply = timeout(ANNOUNCE_TIMEOUT, call).await.ok()?.ok()?.into_inner();
        let members = reply.members.into_iter().map(wire::decode_member);
        join_all(
            members
                .filter(|peer| peer.id != self.me().id)
                .map(|peer| self.learn(peer)),
        )
        .await;
        Some(reply.accepted)
    }

    /// Switches to the addresses in `peer` if it is another member and responds there. Returns whether they
    /// were accepted.
    async fn learn(&self, peer: PeerInfo) -> bool {
        let membership = self.membership();
        let record = membership.membership().get_node(&peer.id);
        let Some(record) = record.filter(|record| record.peer.name == peer.name && peer.id != self.me().id)
        else {
            return false;
        };
        let known = self.current(record);
        if known == peer {
            return true;
        }
        let (new, old) = tokio::join!(
            self.process_at(&peer.peer_address, record),
            self.process_at(&known.peer_address, record)
        );
        let Some(new) = new else {
            return false;
        };
        if old.is_some_and(|old| old != new) {
            if let Some(times) = self.inner.duplicates.admit(&peer.name) {
                tracing::error!(
                    member = %known, copy = peer.peer_address, times,
                    "ignoring a duplicate of a controller that runs at another address; stop the duplicate"
                );
            }
            return false;
        }
        tracing::info!(member = %peer, before = known.peer_address, "controller found at new addresses");
        self.inner.addresses.set(peer);
        true
    }

    /// Returns the process id at `address`, if that process responds with this member's id and log
    /// incarnation.
    async fn process_at(&self, address: &str, record: &MemberRecord) -> Option<String> {
        let mut client = self.inner.channels.client(address).ok()?;
        let response = timeout(IDENTIFY_TIMEOUT, client.identify(proto::Empty {})).await;
        let found = response.ok()?.ok()?.into_inner();
        (found.id == record.peer.id && found.incarnation == record.incarnation).then_some(found.process)
    }

    /// Commits the addresses that differ from the recorded ones. Includes this node's own only if it is
    /// `reachable` there.
    async fn commit_addresses(&self, reachable: bool) {
        let membership = self.membership();
        let moved = membership.membership().nodes().filter_map(|(id, record)| {
            let peer = self.current(record);
            let incarnation = record.incarnation.clone();
            (peer != record.peer && (reachable || *id != self.me().id))
                .then_some((*id, MemberRecord { peer, incarnation }))
        });
        let moved: BTreeMap<u64, MemberRecord> = moved.collect();
        // Any change would complete a joint membership, which must be left to its proposer.
        if moved.is_empty() || membership.membership().get_joint_config().len() > 1 {
            return;
        }
        // Without this precondition, a concurrently removed member would be added back as a learner.
        let unchanged = Precondition::LastMembershipLogId {
            last_membership_log_id: *membership.log_id(),
        };
        let members: Vec<String> = moved.values().map(|record| record.peer.to_string()).collect();
        let change = ChangeMembers::SetNodes(moved);
        let committed = self.inner.raft.change_membership_if(change, false, [unchanged]);
        match timeout(COMMIT_TIMEOUT, committed).await {
            Ok(Ok(_)) => tracing::info!(members = members.join(", "), "new addresses were committed"),
            Ok(Err(error)) => tracing::debug!(%error, "cannot commit the new addresses yet"),
            Err(_) => tracing::debug!("timed out committing the new addresses"),
        }
    }
}
