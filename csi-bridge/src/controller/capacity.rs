//! The `GetCapacity` call: the capacity that is available for new volumes.

use stor_api::objects::{Pool, PoolState};
use stor_api::reads;
use stor_api::size;
use stor_proto::csi;
use tonic::Status;

use super::Controller;
use super::affinity::has_all;
use super::parameters::Parameters;
use crate::fields::{ZONE, signed};

impl Controller {
    /// Returns the capacity that can still be provisioned in the pools that match the parameters, limited by
    /// the tenant's quota.
    pub(super) async fn capacity(
        &self,
        request: &csi::GetCapacityRequest,
    ) -> Result<csi::GetCapacityResponse, Status> {
        let mut parameters = Parameters::of(&request.parameters)?;
        let class = self.resolve(&mut parameters).await?;
        let parameters = parameters.with_class_defaults(class);
        let mut pools = self.all(reads::pools()).await?;
        pools.retain(|pool| {
            pool.state == PoolState::Ready
                && parameters.allows(pool)
                && has_all(&pool.node_properties, &parameters.location)
        });
        let zone = request.accessible_topology.as_ref();
        // A volume is accessible from every zone. The zone matters only if the replicas must share one: they
        // are then placed in the pod's zone, if it has capacity.
        if let Some(zone) = zone.and_then(|topology| topology.segments.get(ZONE.0))
            && parameters.together.as_deref() == Some(ZONE.1)
            && parameters.location.is_empty()
        {
            pools.retain(|pool| pool.node_properties.get(ZONE.1) == Some(zone));
        }
        // Without a count, a volume gets two replicas where three do not fit.
        let replicas = usize::from(parameters.replicas.unwrap_or(2));
        // With a list of pools, each volume is in one of them.
        pools.sort_by(|a, b| a.name.cmp(&b.name));
        let groups = pools.chunk_by(|a, b| parameters.pools.is_empty() || a.name == b.name);
        let (total, largest) = groups
            .map(|group| available_capacity(group, replicas))
            .fold((0_u64, 0), |all, one| {
                (all.0.saturating_add(one.0), all.1.max(one.1))
            });
        let tenant = self.send(reads::tenant(&self.tenant)).await?;
        let remaining_quota = tenant
            .quota_bytes
            .map_or(u64::MAX, |quota| quota.saturating_sub(tenant.bytes));
        let full = tenant
            .quota_volumes
            .is_some_and(|max_volumes| tenant.volumes >= max_volumes);
        let remaining_quota = if full { 0 } else { remaining_quota };
        Ok(csi::GetCapacityResponse {
            available_capacity: signed(total.min(remaining_quota)),
            maximum_volume_size: Some(signed(largest.min(remaining_quota))),
            minimum_volume_size: Some(signed(size::MIN_VOLUME)),
        })
    }
}

/// Returns the total available capacity and the largest possible volume, in bytes, for volumes with
/// `replicas` replicas.
fn available_capacity(pools: &[Pool], replicas: usize) -> (u64, u64) {
    let mut nodes: std::collections::BTreeMap<&str, u64> = std::collections::BTreeMap::new();
    for pool in pools {
        let node_capacity = nodes.entry(&pool.node).or_default();
        // Each replica of a volume is on a different node and must fit into a single pool of that node.
        *node_capacity = (*node_capacity).max(pool.room_bytes);
    }
    let mut capacities: Vec<u64> = nodes.into_values().collect();
    capacities.sort_unstable_by(|a, b| b.cmp(a));
    let largest = replicas
        .checked_sub(1)
        .and_then(|last| capacities.get(last))
        .copied()
        .unwrap_or(0);
    if largest == 0 {
        return (0, 0);
    }
    let replicas = u64::try_from(replicas).unwrap_or(u64::MAX);
    let total = capacities
        .iter()
        .fold(0_u64, |sum, capacity| sum.saturating_add(*capacity))
        / replicas;
    (total.max(largest), largest.min(size::MAX_VOLUME))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool(node: &str, name: &str, room_bytes: u64) -> Pool {
        Pool {
            name: name.into(),
            node: node.into(),
            node_properties: std::collections::BTreeMap::new(),
            kind: "file".into(),
            dir: String::new(),
            devices: Vec::new(),
            tags: Vec::new(),
            state: PoolState::Ready,
            error: String::new(),
            filesystem: String::new(),
            capacity_bytes: 0,
            free_bytes: 0,
            metadata_capacity_bytes: 0,
            metadata_used_bytes: 0,
            promised_bytes: 0,
            overprovision: 2.0,
            room_bytes,
            snapshots: String::new(),
            replicas: 0,
            checked: true,
            revision: 1,
            checksum_errors: 0,
            checksum_repairs: 0,
            last_checksum_error: None,
            full_in_seconds: None,
            id: None,
            disks: Vec::new(),
            extension: None,
        }
    }

    #[test]
    fn each_replica_needs_a_separate_node() {
        let gib = 1 << 30;
        let pools = [
            pool("a", "x", 20 * gib),
            pool("a", "y", 100 * gib),
            pool("b", "x", 15 * gib),
        ];
        assert_eq!(available_capacity(&pools, 2), (57 * gib + gib / 2, 15 * gib));
        assert_eq!(available_capacity(&pools, 1).1, 100 * gib);
        assert_eq!(available_capacity(&pools, 3), (0, 0));
    }
}
