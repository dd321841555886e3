//! Volumes, their replicas and attachments.

use stor_api::objects::{
    Attachment, AttachmentRole, AttachmentState, Counters, Limits, Replica, ReplicaState, Scrub, ScrubState,
    Volume, VolumeState,
};
use stor_catalogue::command::Purpose;
use stor_catalogue::{row, scrub as row_scrub};
use stor_proto::satellite::{EngineState, EngineStatus, ReplicaState as Reported, ReplicaStatus};
use stor_replication::ids::ReplicaId;
use stor_replication::volume_row::MemberState;

use crate::observed::{LOST_AFTER, Observations};
use crate::recovery;

/// A volume with all that belongs to it.
pub fn volume(row: &row::Volume, seen: &Observations) -> Volume {
    let replicas = replicas(row, seen);
    let (state, mut reason) = volume_health(row, &replicas, seen);
    let attachments = user_attachments(row, seen);
    // Seen from outside all may be well, and yet nobody gets at it. One that failed or is in doubt has a reason of its
    // own, which the attachment would only repeat.
    if let Some(attachment) = attachments.first()
        && attachment.state == AttachmentState::Attaching
        && !attachment.reason.is_empty()
        && !matches!(state, VolumeState::Failed | VolumeState::CatalogueBehind)
    {
        let waits = format!("being attached on {}: {}", attachment.node, attachment.reason);
        reason = if reason.is_empty() {
            waits
        } else {
            format!("{waits}; {reason}")
        };
    }
    Volume {
        name: row.name.clone(),
        id: row.row.volume.to_string(),
        size_bytes: row.row.size,
        growing_to_bytes: row.grow_to,
        class: row.wish.class.clone(),
        tenant: row.wish.tenant.clone(),
        properties: row.properties.clone(),
        limits: Limits {
            iops: row.limits.requests,
            bytes_per_second: row.limits.bytes,
        },
        blank: row.blank,
        state,
        reason,
        epoch: row.row.view.epoch.0,
        config: row.row.view.config.0,
        min_in_sync: row.row.min_in_sync,
        replicas,
        attachments,
        scrub: row.scrub.as_ref().map(|is| scrub(row, is, seen)),
        created: row.created.clone(),
        revision: row.row.revision,
    }
}

/// The scrub of a volume: what is kept of it, and how far its engine says it is.
fn scrub(row: &row::Volume, is: &row_scrub::Scrub, seen: &Observations) -> Scrub {
    use row_scrub::ScrubPhase;
    let state = match is.phase {
        ScrubPhase::Running => ScrubState::Running,
        ScrubPhase::Complete => ScrubState::Complete,
        ScrubPhase::TooMuch => ScrubState::TooMuch,
        ScrubPhase::Cancelled => ScrubState::Cancelled,
        ScrubPhase::Overdue => ScrubState::Overdue,
    };
    let told = engine(row, seen).and_then(|engine| engine.scrub.as_ref());
    let told = told.filter(|told| told.run == is.run && is.is_running());
    let compared = told
        .map_or(is.cursor, |told| told.cursor.max(is.cursor))
        .min(row.row.size);
    let reason = match told {
        _ if !is.is_running() => String::new(),
        Some(told) => told.waits.clone(),
        None if row.row.owner.is_none() => {
            "an engine is started for it as soon as all replicas in sync are there".to_owned()
        }
        None => "its engine has not taken it up yet".to_owned(),
    };
    Scrub {
        run: is.run,
        state,
        reason,
        scheduled: is.scheduled,
        check_only: !is.mend,
        prefer: is
            .prefer
            .and_then(|replica| row.row.replicas.get(&replica))
            .map(|member| member.node.clone()),
        percent: percent(compared, row.row.size),
        compared_bytes: compared,
        bytes_per_second: is.rate,
        found: is.found,
        chosen: is.chosen,
        mended: is.mended,
        remaining: is.remaining,
        begun: is.begun.clone(),
        ended: is.ended.clone(),
        last_complete: is.completed.clone(),
        unacknowledged: is.open,
    }
}

/// The engine of the present epoch, as its node reports it.
fn engine<'a>(row: &row::Volume, seen: &'a Observations) -> Option<&'a EngineStatus> {
    seen.engine(row.row.owner.as_deref()?, row.row.volume, row.row.view.epoch.0)
}

/// The replicas of a volume.
pub fn replicas(row: &row::Volume, seen: &Observations) -> Vec<Replica> {
    row.row
        .replicas
        .keys()
        .filter_map(|id| replica(row, *id, seen))
        .collect()
}

fn replica(row: &row::Volume, id: ReplicaId, seen: &Observations) -> Option<Replica> {
    let (member, place) = (row.row.replicas.get(&id)?, row.places.get(&id)?);
    let in_sync = member.state == MemberState::InSync;
    let report = seen.replica(&member.node, row.row.volume, id);
    let progress = engine(row, seen).and_then(|engine| engine.syncing.iter().find(|p| p.replica == id.0));
    let (state, reason) = if place.phase == row::ReplicaPhase::Deleting {
        let reason = if seen.online(&member.node) {
            report.and_then(failure).unwrap_or_default()
        } else {
            format!("node {} is not connected", member.node)
        };
        (ReplicaState::Deleting, reason)
    } else if !seen.online(&member.node) {
        (
            ReplicaState::Offline,
            if seen.unheard(&member.node) {
                format!("nothing was heard yet of node {}", member.node)
            } else {
                format!("node {} is not connected", member.node)
            },
        )
    } else if let Some(error) = report.and_then(failure) {
        let beyond_help = report.is_some_and(|report| report.beyond_help);
        let reason = if beyond_help {
            format!("{error}; {}", replace(row, id))
        } else {
            error
        };
        (ReplicaState::Failed, reason)
    } else if place.phase == row::ReplicaPhase::Creating {
        (ReplicaState::Creating, String::new())
    } else {
        match member.state {
            MemberState::InSync => (ReplicaState::InSync, String::new()),
            MemberState::Stale { reason, .. } if progress.is_some() => {
                (ReplicaState::Syncing, reason.to_string())
            }
            MemberState::Stale { reason, .. } => (ReplicaState::Stale, reason.to_string()),
        }
    };
    let syncing = progress.filter(|_| state == ReplicaState::Syncing);
    let syncing = syncing.map(|progress| (progress.done_bytes, progress.total_bytes));
    // A replica that is made of a snapshot where blocks can't be shared.
    let making = report.filter(|report| state == ReplicaState::Creating && report.total_bytes > 0);
    let moving = syncing.or(making.map(|report| (report.done_bytes, report.total_bytes)));
    Some(Replica {
        volume: row.name.clone(),
        id: id.0,
        node: member.node.clone(),
        pool: place.pool.clone(),
        state,
        in_sync,
        reason,
        allocated_bytes: seen
            .last(&member.node)
            .and_then(|heard| heard.replicas.get(&(row.row.volume, id)))
            .map_or(0, |report| report.allocated_bytes),
        resync_percent: match moving {
            None if in_sync => Some(100.0),
            moving => moving.map(|(done, total)| percent(done, total)),
        },
        resync_left_bytes: moving.map(|(done, total)| total.saturating_sub(done)),
        leaving: member.leaving,
        replaces: place.replaces.map(|old| old.0),
    })
}

/// One decimal, as people read it.
#[expect(clippy::cast_precision_loss, reason = "at most 1000 tenths")]
fn percent(done: u64, total: u64) -> f64 {
    if total == 0 {
        return 100.0;
    }
    let tenths = u128::from(done.min(total)) * 1000 / u128::from(total);
    tenths as f64 / 10.0
}

/// Why a replica can't be used, when its node says so.
pub(super) fn failure(report: &ReplicaStatus) -> Option<String> {
    match report.state() {
        Reported::Failed if report.error.is_empty() => Some("its node reports a failure".into()),
        Reported::Failed => Some(report.error.clone()),
        Reported::Missing => Some("its files are missing".into()),
        Reported::Unspecified | Reported::Ready | Reported::Deleted | Reported::Found => None,
    }
}

/// In the reason of a replica whose files are of no use any more, before the command that replaces it.
pub(super) const REPLACE: &str = "replace it: ";
/// The same where there is nothing to copy from.
pub(super) const LAST: &str = "no other replica has every write";

/// What to do about a replica whose files are of no use any more.
fn replace(row: &row::Volume, id: ReplicaId) -> String {
    let others = row.row.in_sync().filter(|other| *other != id).count();
    if others == 0 {
        return LAST.to_owned();
    }
    let name = &row.name;
    format!(
        "{REPLACE}storctl replica remove {name} --id {}, then storctl replica add {name}",
        id.0
    )
}

/// State of a volume and why it is not healthy.
pub fn volume_health(row: &row::Volume, replicas: &[Replica], seen: &Observations) -> (VolumeState, String) {
    super::waits::adjust(row, seen, replica_health(row, replicas, seen))
}

/// The same as far as its replicas and its engine's state tell.
fn replica_health(row: &row::Volume, replicas: &[Replica], seen: &Observations) -> (VolumeState, String) {
    let waiting = |state: ReplicaState| -> String {
        let nodes: Vec<String> = replicas
            .iter()
            .filter(|replica| replica.state != state)
            .map(|replica| match replica.reason.as_str() {
                reason if replica.state == ReplicaState::Stale => {
                    format!("replica on {} is stale (left the set: {reason})", replica.node)
                }
                "" => format!("replica on {} is {}", replica.node, word(replica.state)),
                reason => format!(
                    "replica on {} is {} ({reason})",
                    replica.node,
                    word(replica.state)
                ),
            })
            .collect();
        nodes.join("; ")
    };
    match row.phase {
        row::VolumePhase::Creating if row.doubt => {}
        row::VolumePhase::Creating => {
            return (VolumeState::Creating, held_up(replicas));
        }
        row::VolumePhase::Deleting => {
            return (VolumeState::Deleting, held_up(replicas));
        }
        row::VolumePhase::Available if row.retired && !row.doubt => {
            return (VolumeState::Deleting, "it goes with its last snapshot".to_owned());
        }
        row::VolumePhase::Available => {}
    }
    let behind = recovery::in_short(row, seen);
    if let Some(reason) = behind.clone().filter(|_| row.doubt) {
        return (VolumeState::CatalogueBehind, reason);
    }
    if let Some(engine) = engine(row, seen) {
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
    let served = engine(row, seen).is_some_and(|engine| engine.state() == EngineState::Serving);
    if let Some(reason) = behind {
        return (VolumeState::CatalogueBehind, reason);
    }
    if !replicas
        .iter()
        .any(|replica| replica.state == ReplicaState::InSync)
    {
        let why = waiting(ReplicaState::InSync);
        // It goes on; that no controller hears the nodes of its replicas is another matter.
        if served {
            return (VolumeState::Degraded, why);
        }
        let unheard = |replica: &Replica| replica.in_sync && seen.unheard(&replica.node);
        if replicas.iter().any(unheard) {
            return (VolumeState::Unknown, why);
        }
        let reason = format!("no replica with all writes can be reached: {why}");
        return (VolumeState::Failed, reason);
    }
    if replicas
        .iter()
        .all(|replica| replica.state == ReplicaState::InSync)
    {
        return (VolumeState::Healthy, String::new());
    }
    (VolumeState::Degraded, waiting(ReplicaState::InSync))
}

/// For whom a volume that is being made or deleted waits, and why.
fn held_up(replicas: &[Replica]) -> String {
    let each: Vec<String> = replicas
        .iter()
        .filter(|replica| !replica.reason.is_empty())
        .map(|replica| {
            let prefix = format!("node {}", replica.node);
            if replica.reason.starts_with(&prefix) {
                replica.reason.clone()
            } else {
                format!("{prefix}: {}", replica.reason)
            }
        })
        .collect();
    if each.is_empty() {
        return String::new();
    }
    format!("waits: {}", each.join("; "))
}

fn word(state: ReplicaState) -> &'static str {
    match state {
        ReplicaState::Creating => "being created",
        ReplicaState::InSync => "in sync",
        ReplicaState::Stale => "stale",
        ReplicaState::Syncing => "syncing",
        ReplicaState::Offline => "offline",
        ReplicaState::Failed => "failed",
        ReplicaState::Deleting => "being deleted",
    }
}

/// The attachments as a user sees them, the serving one first: one that only heals is the cluster's own affair.
pub fn user_attachments(row: &row::Volume, seen: &Observations) -> Vec<Attachment> {
    let owner = row.row.owner.as_deref().zip(row.attachment.as_ref());
    let owner = owner.filter(|(_, is)| is.purpose == Purpose::User);
    let owner = owner.map(|(node, is)| attachment(row, (node, is), AttachmentRole::Serving, seen));
    let guests = row.guests.iter();
    let guests =
        guests.map(|(node, is)| attachment(row, (node.as_str(), is), AttachmentRole::Forwarding, seen));
    let cut_off = row.cut_off.iter().map(|(node, cut)| Attachment {
        state: AttachmentState::Detaching,
        reason: match &row.row.owner {
            Some(owner) => {
                format!("waits until node {owner}, which serves the volume, takes nothing from it any more")
            }
            None if row.guests.is_empty() => {
                "waits for a node with a replica in sync, which fences its engine".to_owned()
            }
            None => "waits for a node that takes over from the one that served the volume".to_owned(),
        },
        ..attachment(row, (node, &cut.was), AttachmentRole::Forwarding, seen)
    });
    owner.into_iter().chain(guests).chain(cut_off).collect()
}

/// An attachment.
fn attachment(
    row: &row::Volume,
    (node, is): (&str, &row::Attachment),
    role: AttachmentRole,
    seen: &Observations,
) -> Attachment {
    let engine = match role {
        AttachmentRole::Serving => engine(row, seen),
        AttachmentRole::Forwarding => seen.guest(node, row.row.volume, is.number),
    };
    let (state, reason) = attachment_state(node, is, engine, seen);
    Attachment {
        volume: row.name.clone(),
        node: node.to_owned(),
        transport: is.transport.clone(),
        read_only: is.read_only,
        shared: is.shared,
        role,
        device: engine.map_or_else(String::new, |e| e.device.clone()),
        nbd_uri: engine.map_or_else(String::new, |e| e.nbd_uri.clone()),
        epoch: row.row.view.epoch.0,
        state,
        reason,
        counters: engine
            .and_then(|e| e.counters)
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
    node: &str,
    is: &row::Attachment,
    engine: Option<&EngineStatus>,
    seen: &Observations,
) -> (AttachmentState, String) {
    if !seen.online(node) {
        let wait = if is.detaching {
            format!(
                "; its engine is taken for lost after {} s, with force at once",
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
    if seen.node(node).is_none() {
        // A new leader that has not heard it yet.
        return (
            AttachmentState::Unknown,
            format!("node {node} has not reported yet"),
        );
    }
    if is.detaching {
        let reason = engine.map_or_else(String::new, |e| e.reason.clone());
        return (AttachmentState::Detaching, reason);
    }
    engine.map_or((AttachmentState::Attaching, String::new()), |engine| {
        let state = match engine.state() {
            // What is left on the node of before it was cut off is in the way, and does not go by itself.
            EngineState::Starting if engine.cut_off => AttachmentState::Failed,
            EngineState::Unspecified | EngineState::Starting => AttachmentState::Attaching,
            EngineState::Serving => AttachmentState::Attached,
            EngineState::Suspended => AttachmentState::Suspended,
            EngineState::Fenced | EngineState::Failed => AttachmentState::Failed,
            EngineState::Stopping => AttachmentState::Detaching,
        };
        (state, engine.reason.clone())
    })
}
