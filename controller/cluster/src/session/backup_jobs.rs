//! The backup jobs of a node. They are sent apart from the desired state, which the node writes to disk, because
//! they contain credentials.

use sqlx::SqliteConnection;
use stor_backup::job::{Assignment, Task};
use stor_catalogue::{backup, remote, snapshot};
use stor_proto::satellite::{BackupJobs, BackupSources};
use stor_replication::ids::SnapshotId;

use super::snapshot_sources::{addresses, others};
use crate::security::attach_tokens::Issuer;

/// Maximum number of restores that a node runs at a time. They do not count against its other jobs.
const MAX_RESTORES_PER_NODE: u64 = 4;

/// Loads the jobs that a node must run now.
pub(super) async fn load(
    conn: &mut SqliteConnection,
    (node, issuer): (&str, Issuer<'_>),
) -> Result<BackupJobs, sqlx::Error> {
    let (mut jobs, mut sources) = (Vec::new(), Vec::new());
    for job in backup::jobs_on(conn, node, MAX_RESTORES_PER_NODE).await? {
        // A remote cannot be deleted while it has unfinished jobs.
        let remote = remote::remote(conn, &job.remote)
            .await?
            .ok_or(sqlx::Error::RowNotFound)?;
        if let Task::Backup(description) = &job.task
            && let Some(snapshot) = snapshot::snapshot(conn, SnapshotId(description.snapshot_id)).await?
            && let Some((own, _)) = snapshot.replicas.iter().find(|(_, copy)| copy.node == node)
        {
            sources.push(BackupSources {
                job: job.id.to_string(),
                others: Some(others(
                    &snapshot,
                    *own,
                    &addresses(conn, &snapshot).await?,
                    issuer,
                )),
            });
        }
        let assignment = Assignment {
            id: job.id,
            remote: job.remote,
            settings: remote.spec.settings,
            max_bytes_per_second: remote.spec.max_bytes_per_second,
            task: job.task,
        };
        jobs.push(serde_json::to_vec(&assignment).map_err(|error| sqlx::Error::Encode(error.into()))?);
    }
    Ok(BackupJobs { jobs, sources })
}
