//! The backup jobs of a node. They are sent apart from the desired state, which the node writes to disk, because
//! they contain credentials.

use sqlx::SqliteConnection;
use stor_backup::job::{Assignment, Task};
use stor_catalogue::node::data_addresses;
use stor_catalogue::{backup, remote, snapshot, volume};
use stor_proto::satellite::{BackupJobs, BackupSources, FillNode, FillPlan};
use stor_replication::ids::{SnapshotId, VolumeId};

use super::snapshot_sources::{addresses, others};
use crate::security::attach_tokens::Issuer;

/// Loads the jobs that a node must run now.
pub(super) async fn load(
    conn: &mut SqliteConnection,
    (node, issuer): (&str, Issuer<'_>),
) -> Result<BackupJobs, sqlx::Error> {
    let (mut jobs, mut sources, mut fills) = (Vec::new(), Vec::new(), Vec::new());
    for job in backup::jobs_on(conn, node).await? {
        let remote = match &job.task {
            Task::Import(_) => None,
            // A remote cannot be deleted while it has unfinished jobs.
            _ => Some(
                remote::remote(conn, &job.remote)
                    .await?
                    .ok_or(sqlx::Error::RowNotFound)?
                    .spec,
            ),
        };
        fills.extend(fill_plan(conn, &job).await?);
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
            max_bytes_per_second: remote.as_ref().and_then(|remote| remote.max_bytes_per_second),
            settings: remote.map_or_default(|remote| remote.settings),
            task: job.task,
        };
        jobs.push(serde_json::to_vec(&assignment).map_err(|error| sqlx::Error::Encode(error.into()))?);
    }
    Ok(BackupJobs { jobs, sources, fills })
}

async fn fill_plan(conn: &mut SqliteConnection, job: &backup::Job) -> sqlx::Result<Option<FillPlan>> {
    let Some(id) = job.task.filled_volume() else {
        return Ok(None);
    };
    let Some(volume) = volume::volume(conn, VolumeId(id)).await? else {
        return Ok(None);
    };
    let members = volume
        .row
        .replicas
        .iter()
        .filter(|(replica, _)| volume.is_filling(**replica));
    let names: Vec<String> = members.map(|(_, member)| member.node.clone()).collect();
    let addresses = data_addresses(conn, &names).await?;
    let node = |name: String| {
        Some(FillNode {
            address: addresses.get(&name)?.clone(),
            name,
        })
    };
    Ok(Some(FillPlan {
        job: job.id.to_string(),
        nodes: names.into_iter().filter_map(node).collect(),
        is_view: volume.view_ends.is_some(),
        accepts_damage: volume.fill.is_some_and(|fill| fill.gives_up),
    }))
}
