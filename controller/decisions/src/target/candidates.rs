//! The nodes that could serve a target now.

use ipnet::IpNet;
use stor_api::name::TransportKind;
use stor_catalogue::node::{Node, NodeKind};
use stor_proto::satellite::ReplicaState;
use stor_replication::ids::Milestone;
use stor_replication::volume_row::SyncState;

use super::{Facts, reported};
use crate::observed::failures::is_unusable;

/// Maximum number of nodes whose obstacles a message lists.
const MAX_LISTED: usize = 4;

/// Whether a gateway can export a device of this transport. LIO ignores FUA on the loop device of `fuse`.
pub fn can_export(transport: &str) -> bool {
    matches!(
        TransportKind::from_name(transport),
        Some(TransportKind::Ublk | TransportKind::Nbd)
    )
}

impl<'a> Facts<'a> {
    /// Whether the target's settings allow `node` as its gateway.
    pub fn admits(&self, node: &Node) -> bool {
        let listed = &self.target.spec.nodes;
        listed.contains(&node.name) || listed.is_empty() && node.kind == NodeKind::Storage
    }

    fn addresses(&self, node: &Node) -> impl Iterator<Item = IpNet> {
        let status = self
            .observed
            .last(&node.name)
            .and_then(|report| report.node_state.gateway.as_ref());
        status
            .into_iter()
            .flat_map(|status| &status.addresses)
            .filter_map(|text| text.parse().ok())
    }

    /// A node that has the target's address as its own. A gateway's probe would miss one that is offline.
    pub fn address_owner(&self) -> Option<&'a Node> {
        let ip = self.target.spec.ip;
        let mut near = self
            .nodes
            .iter()
            .filter(|node| node.tenant.is_none() || self.admits(node));
        near.find(|node| node.address.parse() == Ok(ip) || self.addresses(node).any(|own| own.addr() == ip))
    }

    /// Why a node cannot serve the target, as a phrase that follows its name.
    fn inability(&self, node: &Node) -> Option<String> {
        let spec = &self.target.spec;
        if !self.admits(node) {
            return Some("is not one of the target's nodes".into());
        }
        let Some(report) = self.observed.node(&node.name) else {
            return Some("is offline".into());
        };
        let protocol = spec.protocol.word();
        let mut probes = report
            .node_state
            .gateway
            .iter()
            .flat_map(|status| &status.protocols);
        match probes.find(|probe| probe.name == protocol) {
            Some(probe) if probe.available => {}
            Some(probe) => return Some(format!("lacks {protocol}: {}", reported(&probe.remedy))),
            None => return Some(format!("has not reported support for {protocol}")),
        }
        if !node
            .transports
            .iter()
            .any(|probe| probe.available && can_export(&probe.name))
        {
            return Some("has neither the transport ublk nor nbd".into());
        }
        // A shorter prefix would add a route to the gateway.
        let is_local = |own: IpNet| own.contains(&spec.ip) && own.prefix_len() <= spec.prefix;
        (!self.addresses(node).any(is_local))
            .then(|| format!("is in no network that contains {}", spec.address()))
    }

    /// Why a target that is being served should not be on `node`.
    pub fn obstacle(&self, node: &Node) -> Option<String> {
        let phrase = self
            .inability(node)
            .or_else(|| node.evacuation.map(|_| "is being drained".into()))?;
        Some(format!("node {} {phrase}", node.name))
    }

    /// The nodes other than the gateway that could serve the target, best first.
    pub(super) fn candidates(&self) -> Vec<&'a Node> {
        let (spec, gateway) = (&self.target.spec, self.gateway());
        let is_able = |node: &&Node| Some(node.name.as_str()) != gateway && self.inability(node).is_none();
        let mut nodes: Vec<_> = self.nodes.iter().filter(is_able).collect();
        nodes.sort_by_cached_key(|node| {
            (
                node.evacuation.is_some(),
                spec.nodes.iter().position(|listed| *listed == node.name),
                // If a replica dies with the gateway, the next engine must first remove it (rule R5).
                self.volume
                    .row
                    .replicas
                    .values()
                    .any(|member| member.node == node.name),
                self.observed.node(&node.name).map(|report| report.engines.len()),
            )
        });
        nodes
    }

    /// The candidates to which a healthy gateway may hand over.
    pub fn standby(&self) -> impl Iterator<Item = &'a Node> {
        self.candidates()
            .into_iter()
            .filter(|node| node.evacuation.is_none())
    }

    /// Why the nodes other than the gateway are not standing by.
    pub(crate) fn obstacles(&self) -> String {
        let others = self
            .nodes
            .iter()
            .filter(|node| self.admits(node) && Some(node.name.as_str()) != self.gateway());
        let phrases: Vec<_> = others
            .filter_map(|node| self.obstacle(node))
            .take(MAX_LISTED)
            .collect();
        if phrases.is_empty() {
            "the target has no other node".into()
        } else {
            phrases.join("; ")
        }
    }

    /// Why no other node could start the volume and serve the target now.
    pub fn outage(&self) -> Option<String> {
        let (volume, observed) = (self.volume, self.observed);
        let row = &volume.row;
        if volume.maybe_stale || observed.ahead_of(row).is_some() {
            return Some("the catalogue may be older than the volume's data".into());
        }
        let is_usable = |id| {
            let report = row
                .replicas
                .get(&id)
                .and_then(|member| Some((observed.replica(&member.node, row.volume, id)?, member)));
            // An out-of-sync replica is behind in any case, and is resynced.
            report.is_some_and(|(report, member)| {
                report.state() == ReplicaState::Ready
                    && (member.state != SyncState::InSync
                        || !Milestone(report.milestone).is_older_than(row.milestone()))
            }) && !is_unusable(volume, id, observed)
        };
        if !row.can_start_with(is_usable) {
            return Some(format!(
                "volume {} has {} usable in-sync replicas and needs {}",
                volume.name,
                row.in_sync().filter(|id| is_usable(*id)).count(),
                row.effective_min_in_sync()
            ));
        }
        self.candidates().is_empty().then(|| self.obstacles())
    }
}
