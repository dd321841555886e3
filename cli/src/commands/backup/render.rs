//! Tables and descriptions of backups and backup jobs.

use stor_api::objects::{Backup, BackupJob, BackupJobKind};
use stor_api::size;

use crate::duration::short_time;
use crate::output::table::{Cell, Fields, Table, Tone};

fn or_empty(value: Option<&String>) -> &str {
    value.map_or("", String::as_str)
}

pub(super) fn table(backups: &[Backup]) -> Table {
    let mut clusters = backups
        .iter()
        .map(|one| &one.cluster_id)
        .filter(|id| !id.is_empty());
    let shows_cluster = clusters
        .next()
        .is_some_and(|first| clusters.any(|id| id != first));
    table! { backup in backups;
        let known = |text: String| {
            Cell::from(if backup.error.is_some() {
                "-".to_owned()
            } else {
                text
            })
        };
        "NAME" left => format!("{}@{}", backup.volume, backup.name),
        "TENANT" optional => or_empty(backup.tenant.as_ref()),
        "SIZE" right => known(size::format(backup.size_bytes)),
        "DATA" right => known(size::format(backup.data_bytes)),
        "UPLOADED" right => known(size::format(backup.uploaded_bytes)),
        "CREATED" left => known(short_time(&backup.created)),
        "PURGED AFTER" optional => backup.expires.as_deref().map_or_default(short_time),
        "SCHEDULE" optional => or_empty(backup.schedule.as_ref()),
        "PINNED" optional => if backup.pinned { "yes" } else { "" },
        "CLUSTER" optional => or_empty(shows_cluster.then(|| backup.cluster_name.as_ref().unwrap_or(&backup.cluster_id))),
        "CLAIM" optional => stor_api::kubernetes::claim(&backup.properties).unwrap_or_default(),
        "ERROR" optional => Cell::new(
            backup
                .damage
                .as_ref()
                .map_or(or_empty(backup.error.as_ref()), |_| "damaged"),
            Tone::Bad,
        ),
    }
}

pub(super) fn describe(backup: &Backup) -> String {
    let mut fields = Fields::default();
    fields
        .field("Name", format!("{}@{}", backup.volume, backup.name))
        .field("Remote", backup.remote.as_str())
        .optional("Tenant", or_empty(backup.tenant.as_ref()));
    if let Some(error) = &backup.error {
        return fields.field("Error", Cell::new(error, Tone::Bad)).render();
    }
    if let Some(damage) = &backup.damage {
        fields.field("Damage", Cell::new(damage, Tone::Bad));
    }
    let properties: Vec<String> = backup
        .properties
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    fields
        .field("Size", size::format(backup.size_bytes))
        .field("Data", size::format(backup.data_bytes))
        .field("Read", size::format(backup.read_bytes))
        .field("Uploaded", size::format(backup.uploaded_bytes))
        .optional("Class", or_empty(backup.class.as_ref()))
        .field("Replicas", backup.replicas.to_string())
        .optional("Properties", &properties.join("\n"))
        .optional("Schedule", or_empty(backup.schedule.as_ref()))
        .optional("Group", or_empty(backup.group.as_ref()))
        .optional("Pinned", if backup.pinned { "yes" } else { "" })
        .field("Created", short_time(&backup.created))
        .field("Finished", short_time(&backup.finished))
        .field("Volume id", backup.volume_id.as_str())
        .optional("Cluster", or_empty(backup.cluster_name.as_ref()))
        .field("Cluster id", backup.cluster_id.as_str())
        .render()
}

/// The backup of a job, and the volume that it is restored to.
fn subject(job: &BackupJob) -> String {
    match &job.target {
        Some(target) if job.in_place => format!("{} into {target}", job.source()),
        Some(target) => format!("{} as {target}", job.source()),
        None => job.source(),
    }
}

/// The snapshot in which a restore in place keeps the previous content, as `VOLUME@NAME`.
pub(super) fn previous_content(job: &BackupJob) -> Option<String> {
    Some(format!("{}@{}", job.target.as_ref()?, job.snapshot.as_ref()?))
}

/// What a job does, such as "verification of db1@monday".
pub(super) fn operation(job: &BackupJob) -> String {
    let noun = match job.kind {
        BackupJobKind::Verify => "verification",
        BackupJobKind::Delete => "deletion",
        other => other.word(),
    };
    format!("{noun} of {}", subject(job))
}

/// The output of `--no-wait`.
pub(super) fn started(job: &BackupJob) -> String {
    format!("{} started as job {}\n", operation(job), job.id)
}

fn progress(job: &BackupJob) -> String {
    if job.state.is_finished() || job.total_bytes == 0 {
        return String::new();
    }
    let percent = u128::from(job.done_bytes) * 100 / u128::from(job.total_bytes);
    let pace = job.pace.map_or_default(|pace| format!(", {pace}"));
    format!("{percent} % of {}{pace}", size::format(job.total_bytes))
}

pub(super) fn job_table(jobs: &[BackupJob]) -> Table {
    table! { job in jobs;
        "ID" left => job.id.clone(),
        "KIND" left => job.kind.word(),
        "BACKUP" left => subject(job),
        "REMOTE" left => job.remote.clone(),
        "STATE" left => Cell::word(job.state_name()),
        "PROGRESS" optional => progress(job),
        "CREATED" left => short_time(&job.created),
        "CLAIM" optional => or_empty(job.claim.as_ref()),
        "REASON" optional => or_empty(job.reason.as_ref()),
    }
}

pub(super) fn describe_job(job: &BackupJob) -> String {
    let mut fields = Fields::default();
    fields
        .field("Job", job.id.as_str())
        .field("Operation", operation(job))
        .optional("Remote", job.remote.as_str())
        .optional("Tenant", or_empty(job.tenant.as_ref()))
        .optional("Schedule", or_empty(job.schedule.as_ref()))
        .field("State", Cell::word(job.state_name()))
        .optional("Reason", or_empty(job.reason.as_ref()))
        .optional(
            "Warning",
            if job.unverified {
                crate::output::UNVERIFIED_DATA
            } else {
                ""
            },
        )
        .optional("Progress", &progress(job))
        .optional("Nodes", &job.nodes.join(", "));
    if job.kind == BackupJobKind::Backup {
        fields
            .field("Read", size::format(job.read_bytes))
            .field("Uploaded", size::format(job.uploaded_bytes));
    }
    if job.downloaded_bytes > 0 {
        fields.field("Downloaded", size::format(job.downloaded_bytes));
    }
    fields
        .optional("Previous content", &previous_content(job).unwrap_or_default())
        .field("Created", short_time(&job.created))
        .optional("Finished", &job.finished.as_deref().map_or_default(short_time))
        .render()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_and_job_output() {
        let backup: Backup = serde_json::from_str(
            r#"{"remote": "offsite", "volume": "db1", "name": "monday", "volume_id": "v", "snapshot_id": "s",
            "cluster_id": "c", "size_bytes": 10737418240, "data_bytes": 2147483648, "read_bytes": 1048576,
            "uploaded_bytes": 524288, "replicas": 2, "properties": {"app": "db"}, "schedule": "nightly",
            "created": "2026-03-02T02:00:00Z", "finished": "2026-03-02T02:00:09Z"}"#,
        )
        .unwrap();
        let mut unreadable = Backup::default();
        (unreadable.volume, unreadable.name) = ("db1".to_owned(), "sunday".to_owned());
        unreadable.error = Some("the record is damaged".to_owned());
        let job: BackupJob = serde_json::from_str(
            r#"{"id": "7", "kind": "restore", "state": "running", "remote": "offsite", "volume": "db1",
            "name": "monday", "target": "db2", "nodes": ["s1", "s2"], "done_bytes": 1024, "total_bytes": 4096,
            "read_bytes": 0, "uploaded_bytes": 0, "reason": "retrying", "created": "2026-03-02T08:00:00Z"}"#,
        )
        .unwrap();
        let text = [
            describe(&backup),
            table(&[backup, unreadable]).render(None),
            describe_job(&job),
            job_table(&[job]).render(None),
        ];
        insta::assert_snapshot!(anstream::adapter::strip_str(&text.join("\n")).to_string());
    }
}
