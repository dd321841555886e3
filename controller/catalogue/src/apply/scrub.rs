//! Scrubs: starting and ending them, and recording the engine's reports.

use stor_api::size;
use stor_replication::ids::{ReplicaId, VolumeId};
use stor_replication::scrub::{Finding, ScrubReport};
use stor_replication::volume_row::{Change, Rejection, SyncState};

use super::view_change::view_rejected;
use super::{Apply, ApplyResult, Severity};
use crate::feature_version::PERSISTENT_MISMATCHES;
use crate::outcome::{Kind, Object, Outcome, Rejected};
use crate::query::integer;
use crate::row::{Volume, VolumePhase};
use crate::scrub::{Scrub, ScrubPhase, format_extents};
use crate::sql;

impl Apply<'_> {
    /// Starts a scrub. A running scrub continues with the new rate and repair mode. A new preferred replica
    /// restarts it, because the preference also applies to mismatches that were already found.
    pub(super) async fn start_scrub(
        &mut self,
        name: &str,
        scheduled: bool,
        repair: bool,
        prefer: Option<&str>,
        rate: u64,
    ) -> ApplyResult {
        let object = Object::new(Kind::Volume, name);
        let Some(volume) = self.volume_named(name).await? else {
            return Err(Rejected::NotFound { object }.into());
        };
        let volume = self.require_verified(volume.row.volume).await?;
        if volume.phase != VolumePhase::Available {
            let state = match volume.phase {
                VolumePhase::Creating => "is still being created",
                VolumePhase::Available | VolumePhase::Deleting => "is being deleted",
            };
            let state = state.to_owned();
            return Err(Rejected::State { object, state }.into());
        }
        let prefer = prefer.map(|node| replica_on(&volume, node)).transpose()?;
        let running = volume.scrub.as_ref().filter(|scrub| scrub.is_running());
        if let Some(running) = running
            && (scheduled || (running.repair, running.prefer, running.rate) == (repair, prefer, rate))
        {
            return Ok(Outcome::Unchanged);
        }
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        let id = volume.row.volume.to_string();
        if running.is_some_and(|running| prefer.is_none() || running.prefer == prefer) {
            sqlx::query(sql::CHANGE_SCRUB)
                .bind(repair)
                .bind(prefer.map(|replica| replica.0))
                .bind(integer(rate))
                .bind(&id)
                .execute(&mut *self.conn)
                .await?;
        } else {
            let inherited = volume.scrub.as_ref().map_or(0, Scrub::mismatches);
            sqlx::query(sql::BEGIN_SCRUB)
                .bind(&id)
                .bind(scheduled)
                .bind(repair)
                .bind(prefer.map(|replica| replica.0))
                .bind(integer(rate))
                .bind(self.at)
                .bind((self.feature_version >= PERSISTENT_MISMATCHES).then_some(inherited))
                .execute(&mut *self.conn)
                .await?;
            let cause = if scheduled { " as scheduled" } else { "" };
            let message = format!("A scrub of volume {name} started{cause}.");
            self.event(Severity::Info, "scrub-started", &object, &message)
                .await?;
        }
        self.touch_owner(&volume).await?;
        Ok(Outcome::Changed)
    }

    /// Ends the running scrub, on request or because it is `overdue`.
    pub(super) async fn end_scrub(&mut self, name: &str, run: Option<u64>, overdue: bool) -> ApplyResult {
        let object = Object::new(Kind::Volume, name);
        let Some(volume) = self.volume_named(name).await? else {
            return Err(Rejected::NotFound { object }.into());
        };
        let running = volume.scrub.as_ref().filter(|scrub| scrub.is_running());
        let Some(scrub) = running.filter(|scrub| run.is_none_or(|run| scrub.run == run)) else {
            return Ok(Outcome::Unchanged);
        };
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        let (phase, severity, status) = if overdue {
            (ScrubPhase::Overdue, Severity::Warning, "timed out")
        } else {
            (ScrubPhase::Cancelled, Severity::Info, "was cancelled")
        };
        self.close_scrub(&volume, phase).await?;
        let message = format!(
            "The scrub of volume {name} {status} after comparing {} of {}.",
            size::format(scrub.cursor.min(volume.row.size)),
            size::format(volume.row.size)
        );
        self.event(severity, "scrub-ended", &object, &message).await?;
        self.touch_owner(&volume).await?;
        Ok(Outcome::Changed)
    }

    /// Marks the open findings as acknowledged.
    pub(super) async fn acknowledge_scrub(&mut self, name: &str) -> ApplyResult {
        let object = Object::new(Kind::Volume, name);
        let Some(volume) = self.volume_named(name).await? else {
            return Err(Rejected::NotFound { object }.into());
        };
        if volume.scrub.is_none_or(|scrub| scrub.open == 0) {
            return Ok(Outcome::Unchanged);
        }
        if !self.dry_run {
            sqlx::query(sql::CLOSE_FINDINGS)
                .bind(volume.row.volume.to_string())
                .execute(&mut *self.conn)
                .await?;
        }
        Ok(Outcome::Changed)
    }

    /// Validates an engine's scrub report before anything is changed. Each report is accepted only once.
    //= docs/dev/replication.md#C4
    pub(super) fn check_scrub(volume: &Volume, change: &Change) -> ApplyResult<()> {
        let Change::Scrubbed { report, .. } = change else {
            return Ok(());
        };
        let is_expected = volume.scrub.as_ref().is_some_and(|scrub| {
            scrub.is_running() && (scrub.run, scrub.reports) == (report.run.0, report.reports)
        });
        if is_expected && report.cursor <= volume.row.size {
            return Ok(());
        }
        let rejection = Rejection::NoSuchScrub {
            run: report.run,
            report: report.reports,
        };
        Err(view_rejected(volume, rejection).into())
    }

    /// Stores a scrub report and records events for it.
    pub(super) async fn record_scrub_report(
        &mut self,
        volume: &Volume,
        report: &ScrubReport,
    ) -> ApplyResult<()> {
        let Some(scrub) = &volume.scrub else { return Ok(()) };
        let object = Object::new(Kind::Volume, &volume.name);
        let request = scrub.request();
        let repairs = |finding: &Finding| request.is_some_and(|request| request.should_repair(finding));
        let without_quorum = |one: &&Finding| !one.has_majority() && repairs(one);
        let without_quorum = report.findings.iter().filter(without_quorum).count() as u64;
        let found = report.findings.len() as u64;
        let unreadable = report.findings.iter().filter(|one| one.mismatched.is_empty());
        sqlx::query(sql::SCRUB_REPORTED)
            .bind(integer(report.cursor))
            .bind(integer(found))
            .bind(integer(without_quorum))
            .bind(report.repaired)
            .bind(report.unrepaired)
            .bind(integer(unreadable.count() as u64))
            .bind(volume.row.volume.to_string())
            .execute(&mut *self.conn)
            .await?;
        for finding in &report.findings {
            let kind = if finding.mismatched.is_empty() {
                "scrub-unreadable"
            } else {
                "scrub-mismatch"
            };
            let message = describe_finding(volume, finding, repairs(finding), scrub.repair);
            self.event(Severity::Warning, kind, &object, &message).await?;
        }
        if report.unrepaired > 0 && scrub.repair {
            let message = format!(
                "The scrub of volume {} could not repair {}.",
                volume.name,
                format_extents(u64::from(report.unrepaired))
            );
            self.event(Severity::Warning, "scrub-not-mended", &object, &message)
                .await?;
        }
        let Some(end) = report.end else { return Ok(()) };
        let scrub = Scrub {
            found: scrub
                .found
                .saturating_add(u32::try_from(found).unwrap_or(u32::MAX)),
            repaired: scrub.repaired.saturating_add(report.repaired),
            remaining: scrub.remaining.saturating_add(report.unrepaired),
            ..scrub.clone()
        };
        self.close_scrub(volume, ScrubPhase::from_end(end)).await?;
        let (severity, message) = describe_end(volume, &scrub, ScrubPhase::from_end(end));
        self.event(severity, "scrub-ended", &object, &message).await
    }

    async fn close_scrub(&mut self, volume: &Volume, phase: ScrubPhase) -> ApplyResult<()> {
        sqlx::query(sql::END_SCRUB)
            .bind(phase.word())
            .bind(self.at)
            .bind(volume.row.volume.to_string())
            .execute(&mut *self.conn)
            .await?;
        Ok(())
    }

    /// Deletes the scrub record of a deleted volume.
    pub(super) async fn delete_scrub(&mut self, volume: VolumeId) -> ApplyResult<()> {
        sqlx::query(sql::DELETE_SCRUB)
            .bind(volume.to_string())
            .execute(&mut *self.conn)
            .await?;
        Ok(())
    }

    async fn touch_owner(&mut self, volume: &Volume) -> ApplyResult<()> {
        match &volume.row.owner {
            Some(owner) => self.touch(owner).await,
            None => Ok(()),
        }
    }
}

fn describe_end(volume: &Volume, scrub: &Scrub, phase: ScrubPhase) -> (Severity, String) {
    let (name, found) = (&volume.name, u64::from(scrub.found));
    let size = size::format(volume.row.size);
    if phase == ScrubPhase::TooManyMismatches {
        let message = format!(
            "The scrub of volume {name} was aborted after finding mismatches in {}. One of its replicas is \
             on a failing disk or holds unrelated data.",
            format_extents(found)
        );
        return (Severity::Warning, message);
    }
    if found == 0 {
        let message =
            format!("The scrub of volume {name} finished: {size} compared, all replicas are consistent.");
        return (Severity::Info, message);
    }
    let message = format!(
        "The scrub of volume {name} finished: {size} compared, {} mismatched or unreadable, {} repaired, \
         {} not repaired.",
        format_extents(found),
        scrub.repaired,
        scrub.remaining
    );
    (Severity::Warning, message)
}

/// The in-sync replica on the node that the user named.
fn replica_on(volume: &Volume, node: &str) -> ApplyResult<ReplicaId> {
    let mut replicas = volume.row.replicas.iter();
    let found = replicas.find(|(_, member)| member.node == node && member.state == SyncState::InSync);
    let Some((replica, _)) = found else {
        let object = Object::new(Kind::Volume, &volume.name);
        let state = format!("has no in-sync replica on node {node:?}");
        return Err(Rejected::State { object, state }.into());
    };
    Ok(*replica)
}

/// Describes a finding for an event: the extent, the affected replicas, and the action taken. The extent is
/// not repaired if the scrub only reports, or if the correct data is unknown.
fn describe_finding(volume: &Volume, finding: &Finding, repairs: bool, repair_requested: bool) -> String {
    let node = |replica: &ReplicaId| {
        let member = volume.row.replicas.get(replica);
        let node = member.map_or("?", |member| member.node.as_str());
        format!("replica {replica} on node {node}")
    };
    let all = |replicas: &[ReplicaId]| replicas.iter().map(node).collect::<Vec<_>>().join(" and ");
    let (name, length, offset) = (&volume.name, finding.length, finding.offset);
    let extent = format!("Volume {name}, {length} bytes at offset {offset}:");
    let Some(authoritative) = &finding.authoritative else {
        return format!(
            "{extent} unreadable on {}, and no replica can read the extent; it stays unreadable until it is \
             overwritten.",
            all(&finding.unreadable)
        );
    };
    let mut faults = Vec::new();
    if !finding.mismatched.is_empty() {
        faults.push(format!("mismatch on {}", all(&finding.mismatched)));
    }
    if !finding.unreadable.is_empty() {
        faults.push(format!("unreadable on {}", all(&finding.unreadable)));
    }
    let reason = if finding.has_majority() {
        format!(
            "{} of {} readable replicas agree",
            finding.agreeing, finding.readable
        )
    } else if finding.readable == 1 {
        "it is the only readable replica, so its data cannot be verified".to_owned()
    } else {
        "no majority shows which replica is correct".to_owned()
    };
    let (faults, node) = (faults.join(", "), node(authoritative));
    if repair_requested && !repairs {
        return format!("{extent} {faults}; {node} holds different data; not repaired ({reason}).");
    }
    let action = if repairs {
        "repairing from"
    } else {
        "repair is disabled; the repair source would be"
    };
    format!("{extent} {faults}; {action} {node} ({reason}).")
}
