//! Scrubs: starting and ending them, and recording the engine's reports.

use stor_api::objects::Severity;
use stor_api::size;
use stor_replication::ids::{ReplicaId, VolumeId};
use stor_replication::scrub::{Finding, ScrubReport};
use stor_replication::volume_row::{Change, Rejection, SyncState};

use super::{Scrub, ScrubPhase, StartScrub, format_extents};
use crate::context::{Apply, ApplyResult};
use crate::db::statements;
use crate::feature_version::ORDERED_SCRUBS;
use crate::objects::checksums::ChecksumPhase;
use crate::objects::replica::view_rejected;
use crate::objects::volume::{Intent, Volume};
use crate::outcome::Outcome;

/// Maximum number of findings of one scrub that get an event. A failing disk must not displace all other events.
const MAX_LISTED_FINDINGS: usize = 256;

statements! {
    BEGIN_SCRUB = "INSERT INTO scrubs (volume, run, phase, scheduled, mend, prefer, rate, cursor, reports, found, chosen, \
        mended, remaining, begun, open, open_bad, inherited, accept) \
        VALUES (?, 1, 'running', ?, ?, ?, ?, 0, 0, 0, 0, 0, 0, ?, 0, 0, ?, ?) \
        ON CONFLICT (volume) DO UPDATE SET run = run + 1, phase = 'running', scheduled = excluded.scheduled, \
        mend = excluded.mend, prefer = excluded.prefer, rate = excluded.rate, cursor = 0, reports = 0, found = 0, chosen = 0, mended = 0, \
        accept = excluded.accept, last_copy = 0, repaired_snapshots = 0, unverified_snapshots = 0, \
        remaining = 0, unreadable = 0, inherited = excluded.inherited, begun = excluded.begun, ended = NULL";
    /// Gives the runs of each timeline numbers of their own. An engine outlives a restore of the catalogue, and ignores
    /// a run that it has already ended or advanced.
    pub(crate) RENUMBER_SCRUBS = "UPDATE scrubs SET run = lowest FROM (SELECT generation * 1000000 AS lowest FROM cluster) \
        WHERE phase = 'running' AND run < lowest";
    CHANGE_SCRUB = "UPDATE scrubs SET mend = ?, prefer = ?, rate = ?, accept = ?, scheduled = 0 WHERE volume = ?";
    /// Adds a scrub report. The parameters are the cursor, six extent counts (found, resolved without a
    /// majority, repaired, not repaired, only unreadable, with one good copy) and the volume.
    SCRUB_REPORTED = "UPDATE scrubs SET cursor = ?1, reports = reports + 1, found = found + ?2, chosen = chosen + ?3, \
        mended = mended + ?4, remaining = remaining + ?5, open = open + ?2, open_bad = MIN(open + ?2, open_bad + ?3 + ?5), \
        unreadable = CASE WHEN inherited IS NULL THEN 0 ELSE unreadable + ?6 END, last_copy = last_copy + ?7 \
        WHERE volume = ?8";
    /// Ends a scrub. If it completed without findings, earlier findings no longer need an acknowledgement.
    END_SCRUB = "UPDATE scrubs SET phase = ?1, ended = ?2, \
        completed = CASE ?1 WHEN 'complete' THEN ?2 ELSE completed END, \
        open = CASE WHEN ?1 = 'complete' AND found = 0 THEN 0 ELSE open END, \
        open_bad = CASE WHEN ?1 = 'complete' AND found = 0 THEN 0 ELSE open_bad END WHERE volume = ?3";
    SET_SNAPSHOT_RUN = "UPDATE scrubs SET snapshot_run = ? WHERE volume = ?";
    CLOSE_FINDINGS = "UPDATE scrubs SET open = 0, open_bad = 0 WHERE volume = ?";
    pub(crate) DELETE_SCRUB = "DELETE FROM scrubs WHERE volume = ?";
    SUSPECT_SNAPSHOTS = "UPDATE snapshots SET mismatches = 0 WHERE volume = ? AND mismatches IS NULL";
}

impl Apply<'_> {
    /// Starts a scrub. A running scrub continues with the new rate and repair mode. A new preferred replica
    /// or `accept` restarts it, because they also apply to extents that were already found.
    pub(crate) async fn start_scrub(&mut self, args: &StartScrub, accept: bool) -> ApplyResult {
        let (name, repair, rate) = (&args.volume, args.repair, args.rate);
        let (volume, _) = self.volume_to_change(name, None).await?;
        volume.ensure_may(Intent::Scrub)?;
        let prefer = args
            .prefer
            .as_ref()
            .map(|node| replica_on(&volume, node))
            .transpose()?;
        let running = volume.scrub.as_ref().filter(|scrub| scrub.is_running());
        if let Some(running) = running
            && (args.scheduled
                || (running.repair, running.prefer, running.rate, running.accept)
                    == (repair, prefer, rate, accept))
        {
            return Ok(Outcome::Unchanged);
        }
        if running.is_some_and(|running| {
            (prefer.is_none() || running.prefer == prefer) && (running.accept || !accept)
        }) {
            self.run(CHANGE_SCRUB, (repair, prefer, rate, accept, volume.row.volume))
                .await?;
        } else {
            self.begin_scrub(&volume, args, accept, 0).await?;
            if volume.has_checksums() {
                self.begin_snapshot_checks(&volume, rate).await?;
                if self.feature_version >= ORDERED_SCRUBS {
                    self.run(SET_SNAPSHOT_RUN, (self.index, volume.row.volume))
                        .await?;
                }
            }
        }
        self.touch_owner(&volume).await?;
        Ok(Outcome::Changed)
    }

    /// Starts the next run. At least `mismatches` extents count as mismatched until it completes.
    pub(crate) async fn begin_scrub(
        &mut self,
        volume: &Volume,
        args: &StartScrub,
        accept: bool,
        mismatches: u32,
    ) -> ApplyResult<()> {
        let prefer = args
            .prefer
            .as_ref()
            .map(|node| replica_on(volume, node))
            .transpose()?;
        let inherited = volume.scrub.as_ref().map_or(0, Scrub::mismatches).max(mismatches);
        let values = (
            volume.row.volume,
            args.scheduled,
            args.repair,
            prefer,
            args.rate,
            self.at,
            inherited,
            accept,
        );
        self.run(BEGIN_SCRUB, values).await?;
        self.run(RENUMBER_SCRUBS, ()).await?;
        let cause = if args.scheduled { " as scheduled" } else { "" };
        let message = format!("A scrub of volume {} started{cause}.", volume.name);
        let object = volume.object();
        self.info("scrub-started", &object, &message).await
    }

    /// Ends the running scrub, on request or because it is `overdue`.
    pub(crate) async fn end_scrub(&mut self, name: &str, run: Option<u64>, overdue: bool) -> ApplyResult {
        let (volume, object) = self.volume_to_change(name, None).await?;
        let running = volume.scrub.as_ref().filter(|scrub| scrub.is_running());
        // The snapshots may take longer than the replicas.
        let snapshots = if run.is_none() {
            self.cancel_snapshot_checks(&volume).await?
        } else {
            Outcome::Unchanged
        };
        let Some(scrub) = running.filter(|scrub| run.is_none_or(|run| scrub.run == run)) else {
            return Ok(snapshots);
        };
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
    pub(crate) async fn acknowledge_scrub(&mut self, name: &str) -> ApplyResult {
        let (volume, _) = self.volume_to_change(name, None).await?;
        if volume.scrub.as_ref().is_none_or(|scrub| scrub.open == 0) && volume.damage.inherited_from.is_none()
        {
            return Ok(Outcome::Unchanged);
        }
        self.change_damage(&volume, |damage| damage.inherited_from = None)
            .await?;
        self.run(CLOSE_FINDINGS, volume.row.volume).await?;
        Ok(Outcome::Changed)
    }

    /// Validates an engine's scrub report before anything is changed. Each report is accepted only once.
    //= docs/dev/replication.md#C4
    pub(crate) fn check_scrub(volume: &Volume, change: &Change) -> ApplyResult<()> {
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
    pub(crate) async fn record_scrub_report(
        &mut self,
        volume: &Volume,
        report: &ScrubReport,
    ) -> ApplyResult<()> {
        let Some(scrub) = &volume.scrub else { return Ok(()) };
        let object = volume.object();
        let request = scrub.request();
        let repairs = |finding: &Finding| request.is_some_and(|request| request.should_repair(finding));
        let minority = || {
            report
                .findings
                .iter()
                .filter(|one| !one.has_majority() && repairs(one))
        };
        let last_copy = minority()
            .filter(|one| is_decided_by_checksums(volume, one))
            .count() as u64;
        let without_quorum = minority().count() as u64 - last_copy;
        let found = report.findings.len() as u64;
        let unreadable = report.findings.iter().filter(|one| one.mismatched.is_empty());
        let values = (
            report.cursor,
            found,
            without_quorum,
            report.repaired,
            report.unrepaired,
            unreadable.count() as u64,
            last_copy,
            volume.row.volume,
        );
        self.run(SCRUB_REPORTED, values).await?;
        self.record_scrub_damage(volume, report).await?;
        let room = MAX_LISTED_FINDINGS.saturating_sub(scrub.found as usize);
        for finding in report.findings.iter().take(room) {
            let kind = if finding.mismatched.is_empty() {
                "scrub-unreadable"
            } else {
                "scrub-mismatch"
            };
            let message = describe_finding(volume, finding, repairs(finding), scrub.repair);
            self.warn(kind, &object, &message).await?;
        }
        if report.unrepaired > 0 && scrub.repair && room > 0 {
            let message = format!(
                "The scrub of volume {} could not repair {}.",
                volume.name,
                format_extents(u64::from(report.unrepaired))
            );
            self.warn("scrub-not-mended", &object, &message).await?;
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

    async fn record_scrub_damage(&mut self, volume: &Volume, report: &ScrubReport) -> ApplyResult<()> {
        let task = volume
            .scrub
            .as_ref()
            .and_then(Scrub::request)
            .filter(|_| volume.has_checksums());
        self.change_damage(volume, |damage| {
            if let Some(task) = task {
                damage.apply_scrub_report(task, report);
            }
            damage.track_unchecked(report);
        })
        .await?;
        if report.findings.iter().any(|one| !one.mismatched.is_empty()) {
            self.run(SUSPECT_SNAPSHOTS, volume.row.volume).await?;
        }
        Ok(())
    }

    async fn close_scrub(&mut self, volume: &Volume, phase: ScrubPhase) -> ApplyResult<()> {
        if self.feature_version >= ORDERED_SCRUBS {
            self.touch_checking_nodes(volume).await?;
        }
        self.run(END_SCRUB, (phase.word(), self.at, volume.row.volume))
            .await
    }

    /// Deletes the scrub record of a deleted volume.
    pub(crate) async fn delete_scrub(&mut self, volume: VolumeId) -> ApplyResult<()> {
        self.run(DELETE_SCRUB, volume).await
    }

    async fn touch_owner(&mut self, volume: &Volume) -> ApplyResult<()> {
        match &volume.row.owner {
            Some(owner) => self.touch(owner).await,
            None => Ok(()),
        }
    }
}

/// Whether one replica matches its checksums and all others are damaged.
fn is_decided_by_checksums(volume: &Volume, finding: &Finding) -> bool {
    volume.checksums == Some(ChecksumPhase::On) && finding.readable == 1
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
    let fault = if volume.has_checksums() {
        "damaged"
    } else {
        "unreadable"
    };
    let message = format!(
        "The scrub of volume {name} finished: {size} compared, {} mismatched or {fault}, {} repaired, \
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
        let object = volume.object();
        return Err(object.wrong_state(format!("has no in-sync replica on node {node:?}")));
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
    let fault = if volume.has_checksums() {
        "damaged"
    } else {
        "unreadable"
    };
    let Some(authoritative) = &finding.authoritative else {
        if repairs {
            return format!("{extent} {fault} on every replica; accepting its content.");
        }
        return format!(
            "{extent} {fault} on {}, and no replica can read the extent; it stays unreadable until it is \
             overwritten.",
            all(&finding.unreadable)
        );
    };
    let mut faults = Vec::new();
    if !finding.mismatched.is_empty() {
        faults.push(format!("mismatch on {}", all(&finding.mismatched)));
    }
    if !finding.unreadable.is_empty() {
        faults.push(format!("{fault} on {}", all(&finding.unreadable)));
    }
    let reason = if finding.has_majority() {
        format!(
            "{} of {} readable replicas agree",
            finding.agreeing, finding.readable
        )
    } else if is_decided_by_checksums(volume, finding) {
        "it matches its checksums".to_owned()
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
