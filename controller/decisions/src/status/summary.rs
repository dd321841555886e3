//! The summary in the cluster status: object counts and operations in progress.

use std::collections::{BTreeMap, BTreeSet};

use stor_api::objects::{
    AttachmentState, Node, NodeKind, NodeState, Pool, StatusNodes, StatusPool, Volume, VolumeState,
};
use stor_api::size;
use stor_catalogue::attachment::Purpose;
use stor_catalogue::volume;

use super::scrubs;

pub(super) fn count_nodes(nodes: &[Node]) -> StatusNodes {
    let mut counts = StatusNodes::default();
    for node in nodes {
        let online = u64::from(node.state == NodeState::Online);
        match node.kind {
            NodeKind::Storage => {
                counts.storage += 1;
                counts.storage_online += online;
            }
            NodeKind::Diskless => {
                counts.diskless += 1;
                counts.diskless_online += online;
            }
        }
    }
    counts
}

/// Sums the pools of each name over their nodes.
pub fn sum_pools(pools: &[Pool]) -> Vec<StatusPool> {
    let mut sums: BTreeMap<&str, StatusPool> = BTreeMap::new();
    // Several pools, on one node or on several, may share a file system. Count its space only once.
    let mut counted = BTreeSet::new();
    for pool in pools {
        let sum = sums.entry(&pool.name).or_insert_with(|| StatusPool {
            name: pool.name.clone(),
            nodes: 0,
            filesystems: 0,
            capacity_bytes: 0,
            free_bytes: 0,
        });
        sum.nodes += 1;
        if !pool.filesystem.is_empty() && !counted.insert((pool.name.as_str(), pool.filesystem.as_str())) {
            continue;
        }
        sum.filesystems += 1;
        sum.capacity_bytes = sum.capacity_bytes.saturating_add(pool.capacity_bytes);
        sum.free_bytes = sum.free_bytes.saturating_add(pool.free_bytes);
    }
    sums.into_values().collect()
}

/// The name of a volume state in JSON.
pub fn volume_state_name(state: VolumeState) -> &'static str {
    match state {
        VolumeState::Creating => "creating",
        VolumeState::Healthy => "healthy",
        VolumeState::Degraded => "degraded",
        VolumeState::Unknown => "unknown",
        VolumeState::Suspended => "suspended",
        VolumeState::Failed => "failed",
        VolumeState::CatalogueBehind => "catalogue-behind",
        VolumeState::Deleting => "deleting",
    }
}

pub(super) fn count_volumes(
    rows: &[volume::Volume],
    volumes: &[Volume],
    quiet: u64,
) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    if quiet > 0 {
        counts.insert(volume_state_name(VolumeState::Healthy).to_owned(), quiet);
    }
    for (_, volume) in rows.iter().zip(volumes).filter(|(row, _)| !row.is_hidden()) {
        let word = volume_state_name(volume.state);
        *counts.entry(word.to_owned()).or_insert(0) += 1;
    }
    counts
}

/// A progress line for a pending attach or detach, with the reason why it waits.
fn attaching(row: &volume::Volume, volume: &Volume) -> Option<String> {
    let attachment = volume.attachments.first()?;
    let detaching = row.attachment.as_ref().is_some_and(|current| current.detaching);
    let activity = match attachment.state {
        _ if detaching => "being detached from",
        AttachmentState::Detaching => "being detached from",
        AttachmentState::Attaching => "being attached on",
        AttachmentState::Attached
        | AttachmentState::Suspended
        | AttachmentState::Failed
        | AttachmentState::Unknown => return None,
    };
    let reason = if attachment.reason.is_empty() {
        String::new()
    } else {
        format!(": {}", attachment.reason)
    };
    Some(format!(
        "volume {}: {activity} {}{reason}",
        row.name, attachment.node
    ))
}

fn reason_suffix(volume: &Volume) -> String {
    if volume.reason.is_empty() {
        String::new()
    } else {
        format!(", {}", volume.reason)
    }
}

pub(super) fn work(rows: &[volume::Volume], volumes: &[Volume]) -> Vec<String> {
    let mut lines = Vec::new();
    for (row, volume) in rows.iter().zip(volumes) {
        let scrubbed = scrubs::work(volume);
        let resyncing = row
            .attachment
            .as_ref()
            .is_some_and(|a| a.purpose == Purpose::Maintenance);
        let resyncing = resyncing && scrubbed.is_none();
        lines.extend(scrubbed);
        if let (true, Some(node)) = (resyncing, &row.row.owner) {
            lines.push(format!(
                "volume {}: node {node} is resyncing its replicas",
                row.name
            ));
        }
        for replica in &volume.replicas {
            if let (Some(percent), Some(left)) = (replica.resync_percent, replica.resync_left_bytes) {
                lines.push(format!(
                    "volume {}: replica on {} {percent:.1} % in sync, {} left",
                    row.name,
                    replica.node,
                    size::format(left)
                ));
            }
        }
        lines.extend(attaching(row, volume));
        match volume.state {
            VolumeState::Creating => {
                lines.push(format!(
                    "volume {}: being created{}",
                    row.name,
                    reason_suffix(volume)
                ));
            }
            VolumeState::Deleting if !row.deletion_deferred => {
                lines.push(format!(
                    "volume {}: being deleted{}",
                    row.name,
                    reason_suffix(volume)
                ));
            }
            _ => {}
        }
    }
    lines.extend(super::trash::work(rows));
    lines
}
