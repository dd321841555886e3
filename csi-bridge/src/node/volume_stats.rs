//! The `NodeGetVolumeStats` call: usage and health of a published volume.

use std::path::Path;

use rustix::fs::StatVfs;
use stor_proto::csi;
use stor_proto::csi::volume_usage::Unit;
use tokio::time::Instant;
use tonic::Status;

use super::health::{Condition, dead_message, unresponsive_message};
use super::publish::is_block_volume;
use super::stage::mount_table_error;
use super::{Node, mounts, nfs_client};
use crate::fields::signed;

impl Node {
    pub(super) async fn usage(
        &self,
        volume: &str,
        at: &Path,
        until: Instant,
    ) -> Result<csi::NodeGetVolumeStatsResponse, Status> {
        if let Some(device) = nfs_client::device(volume, at)? {
            return Ok(self.share_usage(volume, device, at, until).await);
        }
        let absent = || Status::not_found(format!("volume {volume} not found at {}", at.display()));
        let reply = self.satellite.condition(volume).await?.ok_or_else(absent)?;
        let volume_condition = Some(csi::VolumeCondition {
            abnormal: !reply.serves,
            message: if reply.reason.is_empty() {
                "the volume is serving I/O".to_owned()
            } else {
                reply.reason
            },
        });
        let number = (reply.major, reply.minor);
        let mounted = mounts::at(at).map_err(|error| mount_table_error(&error))?;
        // The kubelet ignores a response without usage.
        let only_size = |volume_condition| csi::NodeGetVolumeStatsResponse {
            usage: vec![csi::VolumeUsage {
                total: signed(reply.size_bytes),
                unit: Unit::Bytes.into(),
                ..csi::VolumeUsage::default()
            }],
            volume_condition,
        };
        if mounted.is_none_or(|existing| existing.device != number) {
            return is_block_volume(at, number)?
                .then(|| only_size(volume_condition))
                .ok_or_else(absent);
        }
        let abnormal = |message| {
            only_size(Some(csi::VolumeCondition {
                abnormal: true,
                message,
            }))
        };
        let found = match self.probe(number, at, until).await? {
            Condition::Alive(found) => found,
            _ if !reply.serves => return Ok(only_size(volume_condition)),
            Condition::Dead => return Ok(abnormal(dead_message(volume))),
            Condition::Unresponsive => return Ok(abnormal(unresponsive_message(volume))),
        };
        // The kubelet's periodic call finds the volumes that were staged while trimming was off.
        self.schedule_trim(volume);
        Ok(csi::NodeGetVolumeStatsResponse {
            usage: usage(&found),
            volume_condition,
        })
    }

    async fn share_usage(
        &self,
        volume: &str,
        device: (u32, u32),
        at: &Path,
        until: Instant,
    ) -> csi::NodeGetVolumeStatsResponse {
        let unknown = vec![csi::VolumeUsage {
            unit: Unit::Bytes.into(),
            ..csi::VolumeUsage::default()
        }];
        let (usage, abnormal, message) = match self.probe(device, at, until).await {
            Ok(Condition::Alive(found)) => (usage(&found), false, "the NFS server responds".to_owned()),
            Ok(Condition::Dead | Condition::Unresponsive) => {
                (unknown, true, nfs_client::silent_message(volume))
            }
            Err(failure) => (unknown, true, failure.message().to_owned()),
        };
        csi::NodeGetVolumeStatsResponse {
            usage,
            volume_condition: Some(csi::VolumeCondition { abnormal, message }),
        }
    }
}

fn usage(found: &StatVfs) -> Vec<csi::VolumeUsage> {
    let usage = |unit: Unit, (total, free, available): (u64, u64, u64)| csi::VolumeUsage {
        available: signed(available),
        total: signed(total),
        used: signed(total.saturating_sub(free)),
        unit: unit.into(),
    };
    let block = found.f_frsize;
    let bytes = (
        found.f_blocks * block,
        found.f_bfree * block,
        found.f_bavail * block,
    );
    let inodes = (found.f_files, found.f_ffree, found.f_favail);
    vec![usage(Unit::Bytes, bytes), usage(Unit::Inodes, inodes)]
}
