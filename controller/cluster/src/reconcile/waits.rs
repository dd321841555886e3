//! The consequences of overdue operations.

use stor_catalogue::volume::{self, Volume};
use stor_decisions::verdict::is_rolled_back;
use stor_decisions::wait_clock::Operation;

use crate::cluster::{ClusterError, ReadView};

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
    let mut volumes = volume::volumes(view.rows(), &ids).await?;
    volumes.retain(|volume| {
        let old = volume
            .row
            .in_sync()
            .filter(|id| is_rolled_back(volume, *id, &view.observations))
            .count();
        volume.row.owner.is_none() && (1..volume.row.in_sync().count()).contains(&old)
    });
    Ok(volumes)
}
