//! Human-readable description of what a starting engine waits for. The protocol makes no decision based on
//! it.

use std::time::Duration;

use super::peer::{Link, Peer};
use super::{Engine, START_GRACE};
use crate::body::Payload;
use crate::ids::ReplicaId;
use crate::time::Time;

impl<P: Payload> Engine<P> {
    /// Describes which replicas the engine waits for before it can serve, and for how long at most. Returns
    /// `None` after startup, and when it waits for no replica.
    pub fn wait_reason(&self, now: Time) -> Option<String> {
        if !self.is_starting() {
            return None;
        }
        let offline: Vec<(ReplicaId, &Peer<P>)> = self
            .in_sync_peers()
            .filter(|(_, peer)| matches!(peer.link, Link::Down { .. } | Link::Connecting { .. }))
            .collect();
        let reasons = [
            (!offline.is_empty()).then(|| self.describe_offline_wait(now, &offline)),
            self.describe_wait(
                |peer| matches!(peer.link, Link::Opening { .. }),
                "which is still fencing the previous engine",
            ),
            self.describe_wait(
                |peer| peer.is_open() && !peer.is_ready(),
                "which is sending its dirty map after an unclean shutdown",
            ),
        ];
        let reasons: Vec<String> = reasons.into_iter().flatten().collect();
        (!reasons.is_empty()).then(|| format!("waiting {}", reasons.join("; ")))
    }

    fn describe_wait(&self, filter: impl Fn(&Peer<P>) -> bool, reason: &str) -> Option<String> {
        let nodes = self.nodes(
            self.in_sync_peers()
                .filter(|(_, peer)| filter(peer))
                .map(|(id, _)| id),
        );
        (!nodes.is_empty()).then(|| format!("for {nodes}, {reason}"))
    }

    fn describe_offline_wait(&self, now: Time, offline: &[(ReplicaId, &Peer<P>)]) -> String {
        let nodes = self.nodes(offline.iter().map(|(replica, _)| *replica));
        let (members, required) = (self.in_sync_peers().count(), self.row.effective_min_in_sync());
        let reachable = members - offline.len();
        if let Some((target, _)) = self.resync_at_start() {
            let target = self.nodes(std::iter::once(target));
            return format!(
                "for {nodes}: in sync but unreachable; the replica on {target} is resynced to replace it"
            );
        }
        if members == 1 {
            return format!("for {nodes}: the only in-sync replica is unreachable");
        }
        if reachable < required {
            return format!(
                "for {nodes}: in sync but unreachable; {reachable} of {members} in-sync replicas are reachable, \
                 {required} required"
            );
        }
        if self.row.clean_before || self.proposal.is_some() {
            return format!("for {nodes}: in sync but unreachable; removal from the in-sync set is pending");
        }
        let down = |peer: &Peer<P>| peer.down_since().map_or(Duration::ZERO, |since| now.since(since));
        let since_down = offline
            .iter()
            .map(|(_, peer)| down(peer))
            .min()
            .unwrap_or_default();
        // The last authoritative replica for divergent blocks gets a second grace period.
        let left = match self.removal_deferred_since {
            Some(since) => START_GRACE.saturating_sub(now.since(since)),
            None => self.grace().saturating_sub(since_down),
        };
        // Round up, so that the message does not show 0 s while time remains.
        let seconds = left.as_millis().div_ceil(1000);
        format!("up to {seconds} s for {nodes}: in sync but unreachable after an unclean shutdown")
    }

    fn nodes(&self, replicas: impl Iterator<Item = ReplicaId>) -> String {
        let node = |replica| {
            let member = self.row.replicas.get(&replica);
            member.map_or("?", |member| member.node.as_str())
        };
        replicas.map(node).collect::<Vec<_>>().join(" and ")
    }
}
