//! The progress of volumes that fill, and their health checks.

use stor_api::objects::{Check, Fill, Pace, Severity};
use stor_catalogue::volume::{Volume, VolumePhase};
use stor_proto::satellite::BackupJobStatus;

use super::check::check;
use crate::observed::Observations;

/// The pace of a job, which is that of its slowest replica.
pub(super) fn pace(reports: &[&BackupJobStatus]) -> Option<Pace> {
    let slowest = reports.iter().min_by_key(|status| status.done_bytes)?;
    let left = slowest.total_bytes.saturating_sub(slowest.done_bytes);
    Some(Pace {
        bytes_per_second: slowest.bytes_per_second,
        seconds_left: left.checked_div(slowest.bytes_per_second),
        stalled: reports.iter().any(|status| status.is_stalled),
    })
}

pub(super) fn status(row: &Volume, observed: &Observations) -> Option<Fill> {
    let fill = row.fill.as_ref()?;
    let reports: Vec<_> = observed.backup_job(fill.job).map(|(_, status)| status).collect();
    let slowest = reports.iter().min_by_key(|status| status.done_bytes);
    let mut errors = reports
        .iter()
        .map(|status| &status.error)
        .filter(|error| !error.is_empty());
    let offline = || {
        let mut nodes = fill
            .replicas
            .iter()
            .filter_map(|id| row.row.replicas.get(id))
            .map(|member| &member.node);
        nodes
            .any(|node| !observed.online(node))
            .then(|| "a replica that lacks data is offline".to_owned())
    };
    Some(Fill {
        job: fill.job.to_string(),
        source: fill.source.clone(),
        done_bytes: slowest.map_or(0, |status| status.done_bytes),
        total_bytes: slowest.map_or(0, |status| status.total_bytes),
        pace: pace(&reports).filter(|_| row.view_ends.is_none()),
        reason: errors.next().cloned().or_else(offline),
    })
}

/// The error that keeps a volume from filling. The wait for its turn is none.
pub(super) fn obstacle<'a>(row: &Volume, observed: &'a Observations) -> Option<&'a str> {
    let mut reports = observed
        .backup_job(row.fill.as_ref()?.job)
        .map(|(_, status)| status);
    let failed = reports.find(|status| !status.error.is_empty() && !status.awaits_turn)?;
    Some(&failed.error)
}

/// The IDs of the sources from which replicas fill although the volume has no job for that.
pub fn lost_sources<'a>(row: &'a Volume, observed: &'a Observations) -> impl Iterator<Item = &'a String> {
    let members = row
        .row
        .replicas
        .iter()
        .filter(|_| row.fill.is_none() && row.phase == VolumePhase::Available);
    let reports = members.filter_map(|(id, member)| observed.replica(&member.node, row.row.volume, *id));
    reports
        .map(|report| &report.fills_from)
        .filter(|source| !source.is_empty())
}

pub(super) fn health(row: &Volume, observed: &Observations) -> Option<Check> {
    let (name, object) = (&row.name, format!("volume/{}", row.name));
    if let Some(source) = lost_sources(row, observed).next() {
        let message = format!(
            "volume {name} lacks data of its source, and the catalogue has lost the job that fetched it"
        );
        let remedy = format!(
            "repeat the command that made the volume: storctl backup restore BACKUP --as {name} --if-exists keep, where the \
             backup has the snapshot ID {source}, or storctl volume import {name} URL --if-exists keep; reads of the missing \
             data wait meanwhile"
        );
        return Some(check(
            "VOLUME_FILL_LOST",
            Severity::Error,
            message,
            object,
            &remedy,
        ));
    }
    let fill = status(row, observed).filter(|_| row.phase == VolumePhase::Available && !row.is_hidden())?;
    match obstacle(row, observed) {
        Some(reason) => {
            let message = format!(
                "volume {name} cannot get all its data from {}: {reason}",
                fill.source
            );
            let mut remedy = "fix that cause, and the volume goes on filling; requests for missing data wait or fail meanwhile".to_owned();
            if row.fill.as_ref()?.damage.is_some() {
                remedy = format!(
                    "{remedy}; to give up the damaged data: storctl backup cancel {}",
                    fill.job
                );
            }
            Some(check(
                "VOLUME_FILL_BLOCKED",
                Severity::Warning,
                message,
                object,
                &remedy,
            ))
        }
        None if row.view_ends.is_some() => None,
        None => {
            let state = fill.reason.clone().unwrap_or_else(|| fill.to_string());
            let message = format!("volume {name} still depends on {}: {state}", fill.source);
            let remedy = format!(
                "keep that source until the job has ended: storctl backup jobs {} --watch",
                fill.job
            );
            Some(check("VOLUME_FILLING", Severity::Info, message, object, &remedy))
        }
    }
}
