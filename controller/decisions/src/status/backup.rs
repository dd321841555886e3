//! The API objects of remotes, backups and backup jobs, and the health check for damaged backups.

use stor_api::objects::{Backup, BackupJob, BackupJobState, Check, Remote, Severity};
use stor_backup::job::{Import, Summary, Task};
use stor_backup::{Credentials, Entry};
use stor_catalogue::backup::{Damage, Job};
use stor_catalogue::{backup as row, remote};

use super::check::check;
use crate::observed::Observations;

/// A job that has been queued for this long says what it waits for.
const EXPLAIN_AFTER: jiff::SignedDuration = jiff::SignedDuration::from_secs(5);

/// Builds the API object of a remote, without its secrets. A tenant sees neither its location nor other tenants.
pub fn remote(row: &remote::Remote, tenant: Option<&str>) -> Remote {
    let settings = &row.spec.settings;
    let mut remote = Remote {
        name: row.spec.name.clone(),
        encrypted: settings.passphrase.is_some(),
        max_bytes_per_second: row.spec.max_bytes_per_second,
        created: row.created.to_string(),
        revision: row.revision,
        ..Remote::default()
    };
    if let Some(tenant) = tenant {
        remote.tenants = vec![tenant.to_owned()];
        return remote;
    }
    remote.url = Some(settings.url.clone());
    remote.endpoint.clone_from(&settings.endpoint);
    remote.region.clone_from(&settings.region);
    (remote.proxy, remote.virtual_hosted) = (settings.public_proxy(), settings.virtual_hosted);
    remote.instance_credentials = settings.credentials == Some(Credentials::Instance);
    remote.tenants = row.spec.tenants.iter().cloned().collect();
    remote
}

/// Builds the API object of a backup. `damaged` belongs to its remote.
pub fn backup(remote: &str, entry: Entry, damaged: &[Damage]) -> Backup {
    let mut backup = Backup::default();
    remote.clone_into(&mut backup.remote);
    (backup.volume, backup.name, backup.tenant) =
        (entry.backup.volume, entry.backup.name, entry.backup.tenant);
    let record = match entry.record {
        Ok(record) => record,
        Err(reason) => {
            backup.error = Some(reason);
            return backup;
        }
    };
    let description = record.description;
    let is_same =
        |one: &&Damage| one.snapshot_id == description.snapshot_id && one.backup == description.backup;
    backup.damage = damaged.iter().find(is_same).map(|one| one.reason.clone());
    backup.volume_id = description.volume_id.to_string();
    backup.snapshot_id = description.snapshot_id.to_string();
    backup.cluster_id = description.cluster_id.to_string();
    (backup.size_bytes, backup.data_bytes) = (description.size_bytes, record.data_bytes);
    (backup.read_bytes, backup.uploaded_bytes) = (record.read_bytes, record.uploaded_bytes);
    (backup.class, backup.replicas) = (description.class, description.replicas);
    backup.sector_size = description
        .sector_size
        .unwrap_or(stor_api::objects::DEFAULT_SECTOR_SIZE);
    backup.wrapped_key = description.wrapped_key;
    backup.properties = description.properties;
    backup.pinned = entry.is_pinned;
    backup.group = description.group.map(|group| group.id.to_string());
    backup.schedule = description.run.map(|run| run.schedule);
    (backup.created, backup.finished) = (description.created, record.finished);
    backup
}

/// Builds the API object of a backup in the trash. `deleted` belongs to its remote.
pub fn deleted_backup(remote: &str, entry: Entry, deleted: &[row::DeletedBackup]) -> Backup {
    let record = entry.record.as_ref().ok();
    let row = record.and_then(|record| deleted.iter().find(|one| one.is(&record.description)));
    Backup {
        expires: row.and_then(|row| super::trash::expires(&row.time, row.keep_seconds)),
        ..backup(remote, entry, &[])
    }
}

/// Builds the API object of a job. A tenant does not see the storage nodes.
pub fn job(row: Job, observed: &Observations, tenant: Option<&str>) -> BackupJob {
    let mut job = BackupJob {
        id: row.id.to_string(),
        kind: row::kind_of(&row.task),
        schedule: row.task.run().map(|run| run.schedule.clone()),
        claim: row
            .task
            .description()
            .and_then(|one| stor_api::kubernetes::claim(&one.properties)),
        ..BackupJob::default()
    };
    match row.task {
        Task::Restore { target_name, .. } | Task::Import(Import { target_name, .. }) => {
            job.target = Some(target_name);
        }
        Task::Overwrite(task) => {
            (job.target, job.snapshot, job.in_place) = (Some(task.target_name), task.previous, true);
        }
        Task::Backup(_) | Task::Verify(_) | Task::Delete(_) => {}
    }
    let has_waited = row
        .created
        .timestamp()
        .is_some_and(|at| jiff::Timestamp::now().duration_since(at) >= EXPLAIN_AFTER);
    (job.remote, job.created) = (row.remote, row.created.to_string());
    (job.volume, job.name, job.tenant) = (row.backup.volume, row.backup.name, row.backup.tenant);
    job.nodes.extend(row.node.clone());
    if let Some(result) = row.result {
        job.state = result
            .error
            .as_ref()
            .map_or(BackupJobState::Done, |_| BackupJobState::Failed);
        (job.read_bytes, job.uploaded_bytes) = (result.read_bytes, result.uploaded_bytes);
        job.downloaded_bytes = result.downloaded_bytes.unwrap_or(0);
        job.unverified = result.unverified;
        (job.reason, job.finished) = (result.error, Some(result.finished.to_string()));
    } else {
        let is_current =
            |node: &String| job.target.is_some() && !job.in_place || row.node.as_ref() == Some(node);
        let reports: Vec<_> = observed
            .backup_job(row.id)
            .filter(|(node, _)| is_current(node))
            .collect();
        // A restore is as far as its slowest replica.
        if let Some((_, slowest)) = reports.iter().min_by_key(|(_, status)| status.done_bytes) {
            (job.done_bytes, job.total_bytes) = (slowest.done_bytes, slowest.total_bytes);
            let summary: Summary = serde_json::from_slice(&slowest.summary).unwrap_or_default();
            (job.read_bytes, job.uploaded_bytes) = (summary.read_bytes, summary.uploaded_bytes);
            let summaries = reports
                .iter()
                .flat_map(|(_, status)| serde_json::from_slice::<Summary>(&status.summary));
            job.downloaded_bytes = summaries.map(|summary| summary.downloaded_bytes).sum();
            let statuses: Vec<_> = reports.iter().map(|(_, status)| *status).collect();
            job.pace = super::fill::pace(&statuses).filter(|_| job.target.is_some() && !job.in_place);
            job.nodes = reports.iter().map(|(node, _)| (*node).clone()).collect();
        }
        job.reason = reports
            .iter()
            .map(|(_, status)| &status.error)
            .find(|error| !error.is_empty())
            .cloned();
        if !job.nodes.is_empty() {
            job.state = BackupJobState::Running;
        } else if job.target.is_some() && !job.in_place && has_waited {
            job.reason = Some("waiting for the nodes of the replicas that lack data".to_owned());
        } else if job.in_place && observed.job_waits.contains_key(&row.id) || has_waited {
            let earlier = || "waiting for other jobs of its volume or its schedule".to_owned();
            job.reason = Some(observed.job_waits.get(&row.id).map_or_else(earlier, Clone::clone));
        }
    }
    if tenant.is_some() {
        job.nodes.clear();
    }
    job
}

/// Returns one check for each remote with damaged backups.
pub(super) fn checks(damaged: &[Damage]) -> impl Iterator<Item = Check> {
    damaged.chunk_by(|a, b| a.remote == b.remote).filter_map(|all| {
        let (Damage { remote, backup, .. }, others) = all.split_first()?;
        let message = match others.len() {
            0 => format!("backup {backup} in remote {remote} is damaged"),
            more => format!("backup {backup} and {more} more in remote {remote} are damaged"),
        };
        let tenant = backup.tenant.as_ref().map(|tenant| format!(" --tenant {tenant}"));
        let arguments = format!("{backup} --remote {remote}{}", tenant.unwrap_or_default());
        let remedy = format!(
            "make a backup with a new name, which repairs what it can; storctl backup list --remote {remote} shows \
             those that stay damaged; check one with storctl backup verify {arguments}, or delete it: storctl \
             backup delete {arguments} --yes"
        );
        let object = format!("remote/{remote}");
        Some(check(
            "BACKUP_DAMAGED",
            Severity::Warning,
            message,
            object,
            &remedy,
        ))
    })
}
