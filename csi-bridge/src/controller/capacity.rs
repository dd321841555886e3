//! How much room there is for new volumes.

use stor_api::objects::{Pool, PoolState};
use stor_api::size;
use stor_proto::csi;
use tonic::Status;

use super::Controller;
use super::parameters::{Parameters, USUAL_REPLICAS};
use crate::fields::{ZONE, signed};
use crate::status_codes::status;

impl Controller {
    /// As much as fits into the pools that the parameters allow, by what is promised there, within what the tenant may have.
    pub(super) async fn capacity(
        &self,
        request: &csi::GetCapacityRequest,
    ) -> Result<csi::GetCapacityResponse, Status> {
        let wish = Parameters::of(&request.parameters)?;
        let class = self.class_of(&wish).await?;
        let wish = wish.filled(class);
        let mut pools = self.client.pools().await.map_err(|error| status(&error))?;
        pools.retain(|one| {
            one.state == PoolState::Ready
                && wish.pool.as_ref().is_none_or(|name| *name == one.name)
                && wish.tags.iter().all(|tag| one.tags.contains(tag))
        });
        let zone = request.accessible_topology.as_ref();
        // A volume is used from everywhere. Only what is kept together in a zone has one: that of its pod, where there is room.
        if let Some(zone) = zone.and_then(|topology| topology.segments.get(ZONE.0))
            && wish.together.as_deref() == Some(ZONE.1)
        {
            pools.retain(|one| one.node_properties.get(ZONE.1) == Some(zone));
        }
        let (total, largest) = room(&pools, usize::from(wish.replicas.unwrap_or(USUAL_REPLICAS)));
        let tenant = self
            .client
            .tenant(&self.tenant)
            .await
            .map_err(|error| status(&error))?;
        let left = tenant
            .quota_bytes
            .map_or(u64::MAX, |quota| quota.saturating_sub(tenant.bytes));
        let full = tenant.quota_volumes.is_some_and(|most| tenant.volumes >= most);
        let left = if full { 0 } else { left };
        Ok(csi::GetCapacityResponse {
            available_capacity: signed(total.min(left)),
            maximum_volume_size: Some(signed(largest.min(left))),
            minimum_volume_size: Some(signed(size::MIN_VOLUME)),
        })
    }
}

/// Bytes for volumes of so many replicas: of all together, and of one.
fn room(pools: &[Pool], replicas: usize) -> (u64, u64) {
    let mut nodes: std::collections::BTreeMap<&str, u64> = std::collections::BTreeMap::new();
    for pool in pools {
        let here = nodes.entry(&pool.node).or_default();
        // Each copy of a volume is on another node, in one pool of it.
        *here = (*here).max(pool.room_bytes);
    }
    let mut rooms: Vec<u64> = nodes.into_values().collect();
    rooms.sort_unstable_by(|a, b| b.cmp(a));
    let largest = replicas
        .checked_sub(1)
        .and_then(|last| rooms.get(last))
        .copied()
        .unwrap_or(0);
    if largest == 0 {
        return (0, 0);
    }
    let replicas = u64::try_from(replicas).unwrap_or(u64::MAX);
    let total = rooms.iter().fold(0_u64, |sum, room| sum.saturating_add(*room)) / replicas;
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
        }
    }

    #[test]
    fn each_copy_needs_a_node_of_its_own() {
        let gib = 1 << 30;
        let pools = [
            pool("a", "x", 20 * gib),
            pool("a", "y", 100 * gib),
            pool("b", "x", 15 * gib),
        ];
        assert_eq!(room(&pools, 2), (57 * gib + gib / 2, 15 * gib));
        assert_eq!(room(&pools, 1).1, 100 * gib);
        assert_eq!(room(&pools, 3), (0, 0));
    }
}
