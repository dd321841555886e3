//! The scan of the node's disks and mounted file systems, periodically and at the leader's request.

use std::time::Duration;

use stor_proto::satellite::{self as proto, from_satellite::Kind};
use stor_satellite_storage::pool::disk::lsblk::{Disk, ScanOptions};
use stor_satellite_storage::pool::disk::scan_cache::DiskScanCache;
use stor_satellite_storage::pool::mounts::{self, Mount};
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;

const SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// Further requests get no response, and the leader then uses the node's last status.
pub(super) const MAX_REQUESTS: usize = 16;

/// A request for a scan, and the channel for its response.
pub(super) type Request = (proto::ScanRequest, mpsc::Sender<proto::FromSatellite>);

/// The result of a scan.
#[derive(Debug, Default)]
pub(super) struct Scan {
    pub(super) disks: Vec<proto::Disk>,
    pub(super) mounts: Vec<proto::Mount>,
}

/// Scans until `scans` is closed. Cancel-safe.
pub(super) async fn watch(
    options: ScanOptions,
    mut requests: mpsc::Receiver<Request>,
    scans: mpsc::Sender<Scan>,
) {
    let (cache, mut last_logged_error) = (DiskScanCache::default(), String::new());
    let mut interval = tokio::time::interval(SCAN_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let request = tokio::select! {
            _ = interval.tick() => None,
            Some(request) = requests.recv() => Some(request),
        };
        let disks: Vec<_> = match cache.list(options).await {
            Ok(found) => found.into_iter().map(disk_message).collect(),
            Err(error) => {
                let text = error.to_string();
                if text != last_logged_error {
                    tracing::warn!(%error, "cannot list the node's disks");
                    last_logged_error = text;
                }
                continue;
            }
        };
        last_logged_error.clear();
        if let Some((proto::ScanRequest { id }, responses)) = request {
            let disks = disks.clone();
            let kind = Some(Kind::ScanResponse(proto::ScanResponse { id, disks }));
            // The session may have closed.
            drop(responses.send(proto::FromSatellite { kind }).await);
        }
        let mounts = mounts().await.into_iter().map(mount_message).collect();
        if scans.send(Scan { disks, mounts }).await.is_err() {
            return;
        }
    }
}

/// Lists the mounted file systems that could hold pools. Returns an empty list while one of them hangs.
async fn mounts() -> Vec<Mount> {
    let listed = tokio::task::spawn_blocking(mounts::list);
    match tokio::time::timeout(SCAN_INTERVAL, listed).await {
        Ok(Ok(Ok(mounts))) => mounts,
        other => {
            tracing::debug!(?other, "cannot list the mounted file systems");
            Vec::new()
        }
    }
}

fn mount_message(mount: Mount) -> proto::Mount {
    proto::Mount {
        path: mount.path,
        filesystem: mount.filesystem,
        capacity_bytes: mount.capacity,
        free_bytes: mount.free,
    }
}

fn disk_message(disk: Disk) -> proto::Disk {
    let owners = disk.owners.into_iter().map(|owner| proto::DiskOwner {
        id: owner.id,
        pool: owner.pool,
        node: owner.node,
        cluster: owner.cluster,
    });
    proto::Disk {
        path: disk.path,
        size_bytes: disk.size,
        model: disk.model,
        serial: disk.serial,
        rotational: disk.rotational,
        in_use: disk.in_use.unwrap_or_default(),
        wipeable: disk.leftover.is_some(),
        identity: Some(proto::DiskIdentity {
            wwid: disk.identity.wwid,
            boot_id: disk.identity.boot,
            number: disk.identity.number,
        }),
        fingerprint: match (&disk.leftover, &disk.fingerprint) {
            (Some(_), Some(content)) => content.text().to_owned(),
            _ => String::new(),
        },
        kind: disk.kind,
        links: disk.links,
        parent: disk.parent.unwrap_or_default(),
        uuids: disk.uuids,
        owners: owners.collect(),
    }
}
