//! The response to the leader's request for what the tenants use of a pool.

use std::time::Duration;

use stor_proto::satellite::{self as proto, UsageRequest, UsageResponse, VolumeIo, from_satellite::Kind};
use stor_replication::ids::{ReplicaId, SnapshotId, VolumeId};
use stor_satellite_storage::pool::usage::Holder;
use tokio::sync::mpsc;

use super::Storage;

/// Time after which the response has the previous measurement. The protocol promises 5 s.
const SCAN_TIMEOUT: Duration = Duration::from_secs(4);

fn holder(key: &proto::StatusKey) -> Holder {
    let volume = VolumeId(key.volume_id.parse().unwrap_or_default());
    (
        volume,
        ReplicaId(key.replica),
        key.snapshot_id.parse().ok().map(SnapshotId),
    )
}

impl Storage {
    /// Measures a pool in the background and sends the response, unless the session has closed.
    pub(in crate::agent) fn report_usage(
        &self,
        request: UsageRequest,
        responses: mpsc::Sender<proto::FromSatellite>,
    ) {
        let report = self
            .pools
            .get(&request.pool)
            .and_then(|slot| slot.last.as_ref()?.as_ref().ok());
        let pool = report.map(|report| {
            (
                report.store.clone(),
                report.usage.capacity.saturating_sub(report.usage.free),
            )
        });
        tokio::spawn(async move {
            let mut response = UsageResponse {
                id: request.id,
                ..UsageResponse::default()
            };
            if let Some((store, used)) = pool {
                let holders: Vec<_> = request.holders.iter().map(holder).collect();
                let (scanned, listed) = (store.clone(), holders.clone());
                let scan = tokio::task::spawn_blocking(move || scanned.scan_space(&listed, used));
                drop(tokio::time::timeout(SCAN_TIMEOUT, scan).await);
                let space = store.scanned_space();
                let measured = (0..)
                    .zip(holders)
                    .filter_map(|(index, one)| Some((index, *space.get(&one)?)));
                response.bytes = measured.collect();
                let (batch, counts) = store.io_batch(request.recorded_batch.parse().ok());
                response.batch = batch.to_string();
                for ((volume, tenant), [[reads, read_bytes], [writes, written_bytes]]) in counts {
                    let (volume_id, tenant) = (volume.to_string(), tenant.to_string());
                    response.io.push(VolumeIo {
                        volume_id,
                        tenant,
                        reads,
                        read_bytes,
                        writes,
                        written_bytes,
                    });
                }
            }
            let kind = Some(Kind::UsageResponse(response));
            drop(responses.send(proto::FromSatellite { kind }).await);
        });
    }
}
