//! How full a published volume is, and how it is.

use std::path::Path;

use stor_proto::csi;
use stor_proto::csi::volume_usage::Unit;
use tokio::time::Instant;
use tonic::Status;

use super::publish::is_device;
use super::stage::unreadable;
use super::{Node, mounts};
use crate::fields::signed;

impl Node {
    pub(super) async fn usage(
        &self,
        volume: &str,
        at: &Path,
        until: Instant,
    ) -> Result<csi::NodeGetVolumeStatsResponse, Status> {
        let absent = || Status::not_found(format!("volume {volume} is not at {}", at.display()));
        let told = self.satellite.condition(volume).await?.ok_or_else(absent)?;
        let volume_condition = Some(csi::VolumeCondition {
            abnormal: !told.serves,
            message: if told.reason.is_empty() {
                "it serves".to_owned()
            } else {
                told.reason
            },
        });
        let number = (told.major, told.minor);
        let mounted = mounts::at(at).map_err(|error| unreadable(&error))?;
        if is_device(at, number) {
            let usage = csi::VolumeUsage {
                total: signed(told.size_bytes),
                unit: Unit::Bytes.into(),
                ..csi::VolumeUsage::default()
            };
            return Ok(csi::NodeGetVolumeStatsResponse {
                usage: vec![usage],
                volume_condition,
            });
        }
        if mounted.is_none_or(|is| is.device != number) {
            return Err(absent());
        }
        // A file system whose volume does not answer may not either.
        let path = at.to_owned();
        let look = tokio::task::spawn_blocking(move || rustix::fs::statvfs(&path));
        let found = match tokio::time::timeout_at(until, look).await {
            Ok(Ok(Ok(found))) => found,
            Ok(Ok(Err(error))) => return Err(Status::unavailable(format!("{}: {error}", at.display()))),
            Ok(Err(error)) => return Err(Status::unavailable(error.to_string())),
            Err(_) => {
                return Err(Status::deadline_exceeded(format!(
                    "{} does not answer",
                    at.display()
                )));
            }
        };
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
        Ok(csi::NodeGetVolumeStatsResponse {
            usage: vec![usage(Unit::Bytes, bytes), usage(Unit::Inodes, inodes)],
            volume_condition,
        })
    }
}
