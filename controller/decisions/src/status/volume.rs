//! Status of volumes, their replicas and their attachments.

use stor_api::objects::{
    Attachment, AttachmentRole, AttachmentState, Counters, PlacementRules, Replica, ReplicaState, Scrub,
    ScrubState, Volume, VolumeState,
};
use stor_catalogue::attachment::{self, Purpose};
use stor_catalogue::replica::ReplicaPhase;
use stor_catalogue::scrub as row_scrub;
use stor_catalogue::volume::{self, VolumePhase};
use stor_proto::satellite::{DeviceUse, EngineState, EngineStatus, ReplicaState as Reported, ReplicaStatus};
use stor_replication::ids::ReplicaId;
use stor_replication::volume_row::SyncState;

use crate::observed::failures;
use crate::observed::{LOST_AFTER, Observations};
use crate::offline_use::{self, OfflineUse};
use crate::placement::rebalance::locality;
use crate::placement::slow_replicas;
use crate::{drbd_device, recovery};

/// Builds the API object for a volume, including its replicas, attachments and scrub. The fields that depend on
/// backups, schedules or its class are left empty.
pub fn volume(row: &volume::Volume, observed: &Observations) -> Volume {
    let replicas = replicas(row, observed);
    let (state, mut reason) = volume_health(row, &replicas, observed);
    let attachments = user_attachments(row, observed);
    // A volume can look healthy while its attach is blocked, so add the attachment's reason. A failed or
    // possibly stale volume already has its own reason, which the attachment would only repeat.
    if let Some(attachment) = attachments.first()
        && attachment.state == AttachmentState::Attaching
        && !attachment.reason.is_empty()
        && !matches!(state, VolumeState::Failed | VolumeState::CatalogueBehind)
    {
        let attach_reason = format!("being attached on {}: {}", attachment.node, attachment.reason);
        reason = if reason.is_empty() {
            attach_reason
        } else {
            format!("{attach_reason}; {reason}")
        };
    }
    let is_growing = |node: &&String| {
        let engine = observed
            .node(node)
            .and_then(|report| report.engines.get(&row.row.volume));
        engine
            .and_then(|engine| engine.device_size)
            .is_some_and(|size| size < row.row.size)
    };
    let attached = row.row.owner.iter().chain(row.secondaries.keys());
    let offline = |uses: &[OfflineUse]| offline_use::nodes(row, uses, observed);
    Volume {
        name: row.name.clone(),
        id: row.row.volume.to_string(),
        size_bytes: row.row.size,
        growing_to_bytes: row.grow_to,
        class: row.spec.class.clone(),
        tenant: row.spec.tenant.clone(),
        properties: row.properties.clone(),
        limits: row.limits.into(),
        blank: row.unformatted,
        state,
        reason,
        epoch: row.row.view.epoch.0,
        config: row.row.view.config.0,
        min_in_sync: row.row.min_in_sync,
        replicas,
        attachments,
        scrub: row.scrub.as_ref().map(|stored| scrub(row, stored, observed)),
        created: row.created.to_string(),
        revision: row.row.revision,
        sector_size: row.format.sector_bytes(),
        encrypted: row.format.wrapped_key.is_some(),
        wrapped_key: row.format.wrapped_key.clone(),
        key_name: row.format.key_name.clone(),
        key_since: row.format.key_since.as_ref().map(ToString::to_string),
        tenant_limits: row.tenant_total.into(),
        open_on: drbd_device::nodes_with_use(row, DeviceUse::Open, observed),
        idle_on: drbd_device::nodes_with_use(row, DeviceUse::Idle, observed),
        offline_running: offline(&[OfflineUse::Idle, OfflineUse::Running, OfflineUse::Writing]),
        offline_writing: offline(&[OfflineUse::Writing]),
        offline_unused: offline(&[OfflineUse::Unused, OfflineUse::Idle]),
        growing_on: attached.filter(is_growing).cloned().collect(),
        retired: row.deletion_deferred,
        protected: row.protected,
        checksums: super::checksums::status(row, observed),
        locality: locality::status(row, observed),
        last_backup: None,
        schedules: Vec::new(),
        standby: row.standby,
        restore_incomplete: is_restore_incomplete(row),
        restore_snapshot: row
            .restore
            .as_ref()
            .filter(|_| !row.standby)
            .and_then(|restore| Some(restore.previous.as_ref()?.1.clone())),
        fill: super::fill::status(row, observed),
        view_ends: row.view_ends.as_ref().map(ToString::to_string),
        effective_limits: row.ceiling.is_limited().then(|| row.effective_limits().into()),
        rules: Some(PlacementRules {
            pool: row.spec.pool.clone(),
            tags: row.spec.tags.clone(),
            spread: row.spec.anti_affinity.clone(),
            together: row.spec.affinity.clone(),
        }),
        outdated_rules: Vec::new(),
        target: row.target.clone(),
        deleted: row.trash.as_deref().map(super::trash::deleted),
        former_names: row.former_names.clone(),
        overwritten: row.overwritten.iter().map(super::trash::overwritten).collect(),
    }
}

/// A standby is restored into with each update, and has its snapshot meanwhile.
fn is_restore_incomplete(row: &volume::Volume) -> bool {
    !row.standby && row.restore.is_some()
}

/// Builds the scrub status from the catalogue's record and the progress that the engine reports.
fn scrub(row: &volume::Volume, stored: &row_scrub::Scrub, observed: &Observations) -> Scrub {
    use row_scrub::ScrubPhase;
    let state = match stored.phase {
        ScrubPhase::Running => ScrubState::Running,
        ScrubPhase::Complete => ScrubState::Complete,
        ScrubPhase::TooManyMismatches => ScrubState::TooMuch,
        ScrubPhase::Cancelled => ScrubState::Cancelled,
        ScrubPhase::Overdue => ScrubState::Overdue,
    };
    let progress = engine(row, observed).and_then(|engine| engine.scrub.as_ref());
    let progress = progress.filter(|progress| progress.run == stored.run && stored.is_running());
    let compared = progress
        .map_or(stored.cursor, |progress| progress.cursor.max(stored.cursor))
        .min(row.row.size);
    let reason = match progress {
        _ if !stored.is_running() => String::new(),
        Some(progress) => progress.waits.clone(),
        None if row.row.owner.is_none() => {
            "waiting for an engine, which starts when all in-sync replicas are online".to_owned()
        }
        None => "the engine has not started the scrub yet".to_owned(),
    };
    Scrub {
        run: stored.run,
        state,
        reason,
        scheduled: stored.scheduled,
        check_only: !stored.repair,
        prefer: stored
            .prefer
            .and_then(|replica| row.row.replicas.get(&replica))
            .map(|member| member.node.clone()),
        percent: percent(compared, row.row.size),
        compared_bytes: compared,
        bytes_per_second: stored.rate,
        found: stored.found,
        chosen: stored.resolved_without_quorum,
        mended: stored.repaired,
        remaining: stored.remaining,
        begun: stored.started.to_string(),
        ended: stored.ended.as_ref().map(ToString::to_string),
        last_complete: stored.completed.as_ref().map(ToString::to_string),
        unacknowledged: stored.open,
    }
}

/// Returns the reported status of the engine of the current epoch.
pub(super) fn engine<'a>(row: &volume::Volume, observed: &'a Observations) -> Option<&'a EngineStatus> {
    observed.engine(row.row.owner.as_deref()?, row.row.volume, row.row.view.epoch.0)
}

/// Builds the API objects for the replicas of a volume.
pub fn replicas(row: &volume::Volume, observed: &Observations) -> Vec<Replica> {
    row.row
        .replicas
        .keys()
        .filter_map(|id| replica(row, *id, observed))
        .collect()
}

fn replica(row: &volume::Volume, id: ReplicaId, observed: &Observations) -> Option<Replica> {
    let (member, location) = (row.row.replicas.get(&id)?, row.locations.get(&id)?);
    let in_sync = member.state == SyncState::InSync;
    let report = observed.replica(&member.node, row.row.volume, id);
    let progress = engine(row, observed).and_then(|engine| engine.syncing.iter().find(|p| p.replica == id.0));
    let (state, reason) = if location.phase == ReplicaPhase::Deleting {
        let reason = if observed.online(&member.node) {
            report.and_then(failure).unwrap_or_default()
        } else {
            format!("node {} is not connected", member.node)
        };
        (ReplicaState::Deleting, reason)
    } else if !observed.online(&member.node) {
        (
            ReplicaState::Offline,
            if observed.is_unreported(&member.node) {
                format!("node {} has not reported yet", member.node)
            } else {
                format!("node {} is not connected", member.node)
            },
        )
    } else if let Some(error) = report.and_then(failure) {
        let unrecoverable = report.is_some_and(|report| report.unrecoverable);
        let reason = if unrecoverable {
            let hint = replacement(row, id);
            format!(
                "{error}; {}",
                hint.as_deref().unwrap_or("no other replica has every write")
            )
        } else {
            error
        };
        (ReplicaState::Failed, reason)
    } else if let Some(pool) = failures::failure(observed, &member.node, &location.pool) {
        (
            ReplicaState::Failed,
            format!("pool {} has failed: {}", pool.name, pool.error),
        )
    } else if location.phase == ReplicaPhase::Creating {
        (ReplicaState::Creating, String::new())
    } else {
        let slow = slow_replicas::report(row, id, observed).map(|_| "slow".to_owned());
        match member.state {
            SyncState::InSync => (ReplicaState::InSync, slow.unwrap_or_default()),
            SyncState::Stale { reason, .. } => (
                progress.map_or(ReplicaState::Stale, |_| ReplicaState::Syncing),
                slow.unwrap_or_else(|| reason.to_string()),
            ),
        }
    };
    let syncing = progress.filter(|_| state == ReplicaState::Syncing);
    let syncing = syncing.map(|progress| (progress.done_bytes, progress.total_bytes));
    // Progress of a replica that is copied from a snapshot because the pool cannot share blocks.
    let creating = report.filter(|report| state == ReplicaState::Creating && report.total_bytes > 0);
    let copy_progress = syncing.or(creating.map(|report| (report.done_bytes, report.total_bytes)));
    Some(Replica {
        volume: row.name.clone(),
        claim: row.claim(),
        id: id.0,
        node: member.node.clone(),
        pool: location.pool.clone(),
        state,
        in_sync,
        reason,
        allocated_bytes: observed
            .last(&member.node)
            .and_then(|node_report| node_report.replicas.get(&(row.row.volume, id)))
            .map_or(0, |report| report.allocated_bytes),
        resync_percent: match copy_progress {
            None if in_sync => Some(100.0),
            copy_progress => copy_progress.map(|(done, total)| percent(done, total)),
        },
        resync_left_bytes: copy_progress.map(|(done, total)| total.saturating_sub(done)),
        leaving: member.pending_removal,
        replaces: location.replaces.map(|old| old.0),
    })
}

/// Returns `done` as a percentage of `total`, rounded down to one decimal place.
#[expect(clippy::cast_precision_loss, reason = "at most 1000 tenths")]
pub(super) fn percent(done: u64, total: u64) -> f64 {
    if total == 0 {
        return 100.0;
    }
    let tenths = u128::from(done.min(total)) * 1000 / u128::from(total);
    tenths as f64 / 10.0
}

/// Returns the reason why a replica is unusable, if its node reports a failure.
pub(super) fn failure(report: &ReplicaStatus) -> Option<String> {
    match report.state() {
        Reported::Failed if report.error.is_empty() => Some("its node reports a failure".into()),
        Reported::Failed => Some(report.error.clone()),
        Reported::Missing => Some("its files are missing".into()),
        Reported::Unspecified | Reported::Ready | Reported::Deleted | Reported::Found => None,
    }
}

/// Says how an unrecoverable replica is replaced, or `None` if no other replica is in sync.
pub(super) fn replacement(row: &volume::Volume, id: ReplicaId) -> Option<String> {
    let name = &row.name;
    row.row.in_sync().any(|other| other != id).then(|| {
        if row.locations.values().any(|one| one.replaces == Some(id)) {
            return "its replacement is being rebuilt".to_owned();
        }
        format!(
            "replace it: storctl replica remove {name} --id {}, then storctl replica add {name}",
            id.0
        )
    })
}

/// Returns the state of a volume and, if it is not healthy, the reason.
pub fn volume_health(
    row: &volume::Volume,
    replicas: &[Replica],
    observed: &Observations,
) -> (VolumeState, String) {
    super::waits::adjust(row, observed, replica_health(row, replicas, observed))
}

/// Like [`volume_health`], but based only on the states of the replicas and the engine. Ignores overdue
/// operations.
fn replica_health(
    row: &volume::Volume,
    replicas: &[Replica],
    observed: &Observations,
) -> (VolumeState, String) {
    let describe_not_in = |state: ReplicaState| -> String {
        let nodes: Vec<String> = replicas
            .iter()
            .filter(|replica| replica.state != state)
            .map(|replica| match replica.reason.as_str() {
                reason if replica.state == ReplicaState::Stale => {
                    format!(
                        "replica on {} is stale (removed from the in-sync set: {reason})",
                        replica.node
                    )
                }
                "" => format!("replica on {} {}", replica.node, state_phrase(replica.state)),
                reason => format!(
                    "replica on {} {} ({reason})",
                    replica.node,
                    state_phrase(replica.state)
                ),
            })
            .collect();
        nodes.join("; ")
    };
    match row.phase {
        VolumePhase::Creating if row.maybe_stale => {}
        VolumePhase::Creating if row.is_importing() => {
            let reason = blocking_reason(replicas, observed);
            let separator = if reason.is_empty() { "" } else { "; " };
            return (
                VolumeState::Creating,
                format!("being imported{separator}{reason}"),
            );
        }
        VolumePhase::Creating => {
            return (VolumeState::Creating, blocking_reason(replicas, observed));
        }
        VolumePhase::Deleting => {
            return (VolumeState::Deleting, blocking_reason(replicas, observed));
        }
        VolumePhase::Available if row.deletion_deferred && !row.maybe_stale => {
            let reason = match row.trash.as_deref().filter(|_| row.is_hidden()) {
                Some(trash) => super::trash::reason(trash),
                None => "the volume is deleted with its last snapshot".to_owned(),
            };
            return (VolumeState::Deleting, reason);
        }
        VolumePhase::Available => {}
    }
    let stale_catalogue = recovery::stale_reason(row, observed);
    if let Some(reason) = stale_catalogue.clone().filter(|_| row.maybe_stale) {
        return (VolumeState::CatalogueBehind, reason);
    }
    if let Some(engine) = engine(row, observed) {
        match engine.state() {
            EngineState::Failed => return (VolumeState::Failed, engine.reason.clone()),
            EngineState::Suspended => return (VolumeState::Suspended, engine.reason.clone()),
            EngineState::Unspecified
            | EngineState::Starting
            | EngineState::Serving
            | EngineState::Fenced
            | EngineState::Stopping => {}
        }
    }
    let served = engine(row, observed).is_some_and(|engine| engine.state() == EngineState::Serving);
    if let Some(reason) = stale_catalogue {
        return (VolumeState::CatalogueBehind, reason);
    }
    if !replicas
        .iter()
        .any(|replica| replica.state == ReplicaState::InSync)
    {
        let details = describe_not_in(ReplicaState::InSync);
        // The engine is still serving I/O. The replicas' nodes have only lost contact with the controllers.
        if served {
            return (VolumeState::Degraded, details);
        }
        let unreported = |replica: &Replica| replica.in_sync && observed.is_unreported(&replica.node);
        if replicas.iter().any(unreported) {
            return (VolumeState::Unknown, details);
        }
        let reason = format!("no in-sync replica is reachable: {details}");
        return (VolumeState::Failed, reason);
    }
    if replicas
        .iter()
        .all(|replica| replica.state == ReplicaState::InSync)
    {
        // Replicas that agree can still lack the data.
        return match super::fill::obstacle(row, observed) {
            Some(reason) => (
                VolumeState::Degraded,
                format!("it cannot get all its data: {reason}"),
            ),
            None if is_restore_incomplete(row) => {
                (VolumeState::Degraded, "it is only partly restored".to_owned())
            }
            None => (VolumeState::Healthy, String::new()),
        };
    }
    (VolumeState::Degraded, describe_not_in(ReplicaState::InSync))
}

/// Describes which nodes block the creation or deletion of a volume, and why.
fn blocking_reason(replicas: &[Replica], observed: &Observations) -> String {
    let reasons: Vec<String> = replicas
        .iter()
        .filter(|replica| !replica.reason.is_empty())
        .map(|replica| {
            if observed.online(&replica.node) {
                format!("node {}: {}", replica.node, replica.reason)
            } else {
                // The reason is about the node, and names it.
                replica.reason.clone()
            }
        })
        .collect();
    if reasons.is_empty() {
        return String::new();
    }
    format!("waiting: {}", reasons.join("; "))
}

fn state_phrase(state: ReplicaState) -> &'static str {
    match state {
        ReplicaState::Creating => "is being created",
        ReplicaState::InSync => "is in sync",
        ReplicaState::Stale => "is stale",
        ReplicaState::Syncing => "is being resynced",
        ReplicaState::Offline => "is offline",
        ReplicaState::Failed => "has failed",
        ReplicaState::Deleting => "is being deleted",
    }
}

/// Returns the attachments that users see, the serving one first. Maintenance attachments are internal and
/// omitted.
pub fn user_attachments(row: &volume::Volume, observed: &Observations) -> Vec<Attachment> {
    let primary = row.row.owner.as_deref().zip(row.attachment.as_ref());
    let primary = primary.filter(|(_, stored)| stored.purpose == Purpose::User);
    let primary =
        primary.map(|(node, stored)| attachment(row, (node, stored), AttachmentRole::Serving, observed));
    let secondaries = row.secondaries.iter();
    let secondaries = secondaries
        .map(|(node, stored)| attachment(row, (node.as_str(), stored), AttachmentRole::Forwarding, observed));
    let fenced = row.fenced.iter().map(|(node, entry)| Attachment {
        state: AttachmentState::Detaching,
        reason: match &row.row.owner {
            Some(primary) => {
                format!("waiting for node {primary}, which serves the volume, to stop accepting I/O from this node")
            }
            None if row.secondaries.is_empty() => {
                "waiting for a node with an in-sync replica to fence the engine of this node".to_owned()
            }
            None => "waiting for another node to take over serving the volume".to_owned(),
        },
        ..attachment(row, (node, &entry.attachment), AttachmentRole::Forwarding, observed)
    });
    primary.into_iter().chain(secondaries).chain(fenced).collect()
}

/// Builds the API object for one attachment.
fn attachment(
    row: &volume::Volume,
    (node, stored): (&str, &attachment::Attachment),
    role: AttachmentRole,
    observed: &Observations,
) -> Attachment {
    let engine = match role {
        AttachmentRole::Serving => engine(row, observed),
        AttachmentRole::Forwarding => observed.secondary(node, row.row.volume, stored.number),
    };
    let (state, reason) = attachment_state(row, node, stored, engine, observed);
    Attachment {
        volume: row.name.clone(),
        claim: row.claim(),
        node: node.to_owned(),
        transport: stored.transport.clone(),
        read_only: stored.read_only,
        shared: stored.shared,
        role,
        device: engine.map_or_else(String::new, |e| e.device.clone()),
        nbd_uri: engine.map_or_else(String::new, |e| e.nbd_uri.clone()),
        epoch: row.row.view.epoch.0,
        state,
        reason,
        counters: engine
            .and_then(|e| e.counters.as_ref())
            .map_or_else(Counters::default, |c| Counters {
                reads: c.reads,
                read_bytes: c.read_bytes,
                writes: c.writes,
                written_bytes: c.written_bytes,
                flushes: c.flushes,
                resynced_bytes: c.resynced_bytes,
                repaired_bytes: c.repaired_bytes,
                snapshots: c.snapshots,
                held_last_us: c.held_last_us,
                held_longest_us: c.held_longest_us,
                held_p99_us: c.held_p99_us,
            }),
    }
}

fn attachment_state(
    row: &volume::Volume,
    node: &str,
    stored: &attachment::Attachment,
    engine: Option<&EngineStatus>,
    observed: &Observations,
) -> (AttachmentState, String) {
    if !observed.online(node) {
        let wait = if stored.detaching && offline_use::may_be_in_use(row, node, observed) {
            "; its device was in use, so the detach waits for the node, for --cancel or for --force"
                .to_owned()
        } else if stored.detaching {
            format!(
                "; its engine is declared lost after {} s, or immediately with --force",
                LOST_AFTER.as_secs()
            )
        } else {
            String::new()
        };
        return (
            AttachmentState::Unknown,
            format!("node {node} is not connected{wait}"),
        );
    }
    if observed.node(node).is_none() {
        // The leader is new and has not received a report from the node yet.
        return (
            AttachmentState::Unknown,
            format!("node {node} has not reported yet"),
        );
    }
    if stored.detaching || observed.is_detach_in_transit(node, row.row.volume) {
        let reason = engine.map_or_else(String::new, |e| e.reason.clone());
        return (AttachmentState::Detaching, reason);
    }
    engine.map_or((AttachmentState::Attaching, String::new()), |engine| {
        let state = match engine.state() {
            // Leftovers of the node's earlier, fenced attachment block this attach, and they are not removed
            // automatically.
            EngineState::Starting if engine.fenced => AttachmentState::Failed,
            // The volume itself is intact, and the attach continues as soon as the node has the key.
            EngineState::Starting if engine.locked => AttachmentState::Failed,
            EngineState::Unspecified | EngineState::Starting => AttachmentState::Attaching,
            EngineState::Serving => AttachmentState::Attached,
            EngineState::Suspended => AttachmentState::Suspended,
            EngineState::Fenced | EngineState::Failed => AttachmentState::Failed,
            EngineState::Stopping => AttachmentState::Detaching,
        };
        (state, engine.reason.clone())
    })
}
