//! The leader's scan for overdue operations.

use std::time::{Duration, Instant};

use stor_catalogue::load::{self, VolumeFilter};
use stor_catalogue::row::Volume;

use crate::cluster::{Cluster, ClusterError, ReadView};
use crate::status;
use crate::wait_clock::{Operation, WaitClock};

const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// A scan loads every volume. In a large cluster the interval grows to this many times the duration of a
/// scan, up to [`MAX_SCAN_INTERVAL`].
const SCAN_INTERVAL_FACTOR: u32 = 20;
const MAX_SCAN_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Scanner {
    clock: WaitClock,
    next: Option<Instant>,
}

impl Scanner {
    /// Runs a scan if one is due, and publishes the result with the observations.
    pub(super) async fn scan_if_due(&mut self, cluster: &Cluster) -> Result<(), ClusterError> {
        let start = Instant::now();
        if self.next.is_some_and(|next| start < next) {
            return Ok(());
        }
        let mut view = cluster.local_read_view().await?;
        let rows = load::volumes_matching(view.rows(), VolumeFilter::All).await?;
        let overdue = status::scan_waits(&mut self.clock, &rows, &view.observations, start);
        cluster.observed.set_overdue(overdue);
        self.next =
            Some(start + (start.elapsed() * SCAN_INTERVAL_FACTOR).clamp(SCAN_INTERVAL, MAX_SCAN_INTERVAL));
        Ok(())
    }
}

/// Detached volumes with a rolled-back replica and an up-to-date replica to rebuild it from.
pub(super) async fn rolled_back(view: &mut ReadView) -> Result<Vec<Volume>, ClusterError> {
    let overdue = view.observations.overdue.volumes.iter();
    let ids: Vec<String> = overdue
        .filter(|(_, operations)| operations.keys().any(|one| matches!(one, Operation::Replica(_))))
        .map(|(id, _)| id.to_string())
        .collect();
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    let mut volumes = load::volumes(view.rows(), &ids).await?;
    volumes.retain(|volume| {
        let old = volume
            .row
            .in_sync()
            .filter(|id| status::is_rolled_back(volume, *id, &view.observations))
            .count();
        volume.row.owner.is_none() && (1..volume.row.in_sync().count()).contains(&old)
    });
    Ok(volumes)
}
