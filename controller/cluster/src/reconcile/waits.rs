//! The leader's scan for overdue operations.

use std::time::{Duration, Instant};

use stor_catalogue::load::{self, Which};
use stor_catalogue::row::Volume;

use crate::cluster::{Cluster, Look, Trouble};
use crate::status;
use crate::wait_clock::{Operation, WaitClock};

const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// A scan loads every volume. In a large cluster the pause grows to this many times what a scan takes, up to
/// [`LONGEST_INTERVAL`].
const PAUSE_FACTOR: u32 = 20;
const LONGEST_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Scanner {
    clock: WaitClock,
    next: Option<Instant>,
}

impl Scanner {
    /// Scans if it is time, and publishes the result with the observations.
    pub(super) async fn tend(&mut self, cluster: &Cluster) -> Result<(), Trouble> {
        let start = Instant::now();
        if self.next.is_some_and(|next| start < next) {
            return Ok(());
        }
        let mut look = cluster.look_local().await?;
        let rows = load::volumes_which(look.rows(), Which::All).await?;
        let overdue = status::scan_waits(&mut self.clock, &rows, &look.seen, start);
        cluster.observed.set_overdue(overdue);
        self.next = Some(start + (start.elapsed() * PAUSE_FACTOR).clamp(SCAN_INTERVAL, LONGEST_INTERVAL));
        Ok(())
    }
}

/// Detached volumes with a rolled-back replica and a current one to rebuild it from.
pub(super) async fn rolled_back(look: &mut Look) -> Result<Vec<Volume>, Trouble> {
    let overdue = look.seen.overdue.volumes.iter();
    let ids: Vec<String> = overdue
        .filter(|(_, operations)| operations.keys().any(|one| matches!(one, Operation::Replica(_))))
        .map(|(id, _)| id.to_string())
        .collect();
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    let mut volumes = load::volumes(look.rows(), &ids).await?;
    volumes.retain(|volume| {
        let old = volume
            .row
            .in_sync()
            .filter(|id| status::is_rolled_back(volume, *id, &look.seen))
            .count();
        volume.row.owner.is_none() && (1..volume.row.in_sync().count()).contains(&old)
    });
    Ok(volumes)
}
