//! Human-readable rendering of volumes, replicas and attachments.

use std::time::Duration;

use stor_api::objects::{Attachment, AttachmentRole, Replica, ScrubState, Volume, VolumeState};
use stor_api::size;

use super::protection;
use crate::ceiling::limits;
use crate::duration::{seconds, short_time};
use crate::output::table::{Cell, Fields, Table, Tone};
use crate::output::width;

/// Formats a replica's state. A replica that is pending removal is shown as `leaving`, although it stays in
/// sync until it is removed.
fn displayed_state(replica: &Replica) -> Cell {
    if replica.leaving {
        return Cell::new("leaving", Tone::Warn);
    }
    Cell::state(&replica.state)
}

fn displayed_reason(replica: &Replica) -> String {
    let replacement = replica.replaces.map(|old| format!("replaces replica {old}"));
    match replacement {
        Some(replacement) if replica.reason.is_empty() => replacement,
        Some(replacement) => format!("{}; {replacement}", replica.reason),
        None => replica.reason.clone(),
    }
}

fn joined<'a>(items: impl Iterator<Item = &'a str>) -> String {
    items.collect::<Vec<_>>().join(" ")
}

pub(super) fn table(volumes: &[Volume]) -> Table {
    let shows_backups = volumes
        .iter()
        .any(|one| one.last_backup.is_some() || !one.schedules.is_empty());
    table! { volume in volumes;
        let in_sync = volume.replicas.iter().filter(|r| r.in_sync).count();
        let attached = joined(volume.attachments.iter().map(|a| a.node.as_str()));
        "NAME" left => volume.name.clone(),
        "SIZE" right => size::format(volume.size_bytes),
        "STATE" left => Cell::word(volume.state_name()),
        "IN SYNC" left => format!("{in_sync} of {}", volume.replicas.len()),
        "REPLICAS" left => joined(volume.replicas.iter().map(|r| r.node.as_str())),
        "ALLOCATED" right => size::format(volume.allocated_bytes()),
        "ATTACHED" left => if attached.is_empty() { "-" } else { &attached },
        "TENANT" optional => volume.tenant.clone().unwrap_or_default(),
        "CLAIM" optional => volume.claim().unwrap_or_default(),
        "CLASS" optional => volume.class.clone().unwrap_or_default(),
        "MODE" optional => protection::mode(volume),
        "LAST BACKUP" optional => if shows_backups { protection::backup_age(volume) } else { "".into() },
        "SCHEDULES" optional => volume.schedules.join(" "),
        "SCRUB" optional => scrub_cell(volume),
        "REASON" optional => volume.reason.clone(),
    }
}

/// The names under which the trash keeps what rollbacks have overwritten.
fn overwritten(volume: &Volume) -> String {
    let all = volume.overwritten.iter();
    let all: Vec<_> = all
        .map(|one| format!("{} (until {})", one.name, short_time(&one.expires)))
        .collect();
    all.join(", ")
}

fn properties(volume: &Volume) -> String {
    let each = volume
        .properties
        .iter()
        .map(|(key, value)| format!("{key}={value}"));
    each.collect::<Vec<_>>().join(" ")
}

pub(super) fn describe(volume: &Volume) -> String {
    let mut fields = Fields::default();
    fields
        .optional("Claim", &volume.claim().unwrap_or_default())
        .field("Name", volume.name.as_str())
        .field("Id", volume.id.as_str())
        .field(
            "Size",
            format!(
                "{} ({} bytes)",
                size::format(volume.size_bytes),
                volume.size_bytes
            ),
        )
        .optional(
            "Growing to",
            &volume.growing_to_bytes.map_or_default(size::format),
        )
        .field("Sector size", volume.sector_size.to_string())
        .field("Checksums", volume.checksums.to_string())
        .optional("Encryption", if volume.encrypted { "AES-256-XTS" } else { "" })
        .optional("Key", volume.key_name.as_deref().unwrap_or_default())
        .optional(
            "Key since",
            &volume.key_since.as_deref().map_or_default(short_time),
        )
        .optional(
            "Protected",
            if volume.protected {
                "against deletion and rollback"
            } else {
                ""
            },
        )
        .field("State", Cell::word(volume.state_name()))
        .optional("Reason", &volume.reason)
        .optional("Tenant", volume.tenant.as_deref().unwrap_or_default())
        .optional(
            "Tenant's I/O total",
            &limits(volume.tenant_limits).unwrap_or_default(),
        )
        .optional("Class", volume.class.as_deref().unwrap_or_default())
        .optional("Differs from class in", &volume.outdated_rules.join(", "))
        .optional("Exported by target", volume.target.as_deref().unwrap_or_default())
        .optional("Overwritten content", &overwritten(volume))
        .optional("Former names", &volume.former_names.join(" "))
        .optional(
            "Locality",
            &volume.locality.as_ref().map_or_default(ToString::to_string),
        )
        .optional("Properties", &properties(volume))
        .field("Min in sync", volume.min_in_sync.to_string())
        .field(
            "Rate limits",
            limits(volume.limits).unwrap_or_else(|| "none".to_owned()),
        )
        .optional(
            "Effective limits",
            &volume.effective_limits.and_then(limits).unwrap_or_default(),
        )
        .field("Epoch", format!("{} (number of attaches)", volume.epoch))
        .field(
            "In-sync set",
            match volume.config {
                0 => "never changed".to_owned(),
                1 => "changed once".to_owned(),
                times => format!("changed {times} times"),
            },
        )
        .field("Created", short_time(&volume.created))
        .optional("Source", &protection::source(volume))
        .field("Last backup", protection::last_backup(volume))
        .optional("Schedules", &volume.schedules.join(", "))
        .optional("Scrub", &scrub_summary(volume));
    let mut text = fields.render();
    text.push_str(&damage(volume));
    text.extend([format!(
        "\nReplicas\n{}",
        replica_table(&volume.replicas, false).render(width())
    )]);
    if matches!(volume.state, VolumeState::Creating | VolumeState::Deleting) {
        return text;
    }
    if volume.attachments.is_empty() {
        text.extend(["\n", &protection::next_step(volume), "\n"]);
    } else {
        text.extend([format!(
            "\nAttachments\n{}",
            attachments(&volume.attachments).render(width())
        )]);
        for attachment in &volume.attachments {
            text.extend([format!(
                "\nI/O since the engine on {} started\n{}",
                attachment.node,
                counters(attachment)
            )]);
        }
    }
    text
}

/// Lists the lost sectors and the damaged snapshots.
fn damage(volume: &Volume) -> String {
    let (status, mut text) = (&volume.checksums, String::new());
    if !status.lost_offsets.is_empty() {
        text.push_str("\nLost sectors (offsets in bytes, 4096 bytes each)\n");
        for line in status.lost_offsets.chunks(6) {
            text.extend(line.iter().map(|offset| format!("  {offset}")));
            text.push('\n');
        }
        text.extend([format!(
            "Reads fail until you overwrite them, or run `storctl volume scrub {} --accept`.\n",
            volume.name
        )]);
    }
    if !status.damaged_snapshots.is_empty() {
        text.push_str("\nDamaged snapshots\n");
        text.extend(status.damaged_snapshots.iter().map(|one| format!("  {one}\n")));
    }
    text
}

/// Builds the scrub column of the volume list: the progress of a running scrub and the number of
/// unacknowledged mismatches.
fn scrub_cell(volume: &Volume) -> Cell {
    let Some(scrub) = &volume.scrub else {
        return "".into();
    };
    match (scrub.state, scrub.unacknowledged) {
        (ScrubState::Running, 0) => Cell::new(format!("{:.0} %", scrub.percent), Tone::Warn),
        (ScrubState::Running, found) => {
            Cell::new(format!("{:.0} %, {found} mismatched", scrub.percent), Tone::Bad)
        }
        (_, 0) => "".into(),
        (_, found) => Cell::new(format!("{found} mismatched"), Tone::Bad),
    }
}

/// Describes the current or last scrub, and when the replicas were last compared.
fn scrub_summary(volume: &Volume) -> String {
    let Some(scrub) = &volume.scrub else {
        return String::new();
    };
    let when = match (&scrub.ended, &scrub.last_complete) {
        (Some(ended), _) => format!(", {}", short_time(ended)),
        (None, Some(last)) => format!("; last complete scrub: {}", short_time(last)),
        (None, None) => String::new(),
    };
    let acknowledgement = match scrub.unacknowledged {
        0 => String::new(),
        _ => format!(
            "; not acknowledged (storctl volume scrub {} --acknowledge)",
            volume.name
        ),
    };
    format!(
        "{}{when}{acknowledgement}",
        super::scrub::summary(scrub, &volume.checksums)
    )
}

/// Renders a one-line summary of a volume, followed by its replica table.
pub(crate) fn volume_and_replicas(volume: &Volume) -> String {
    let table = replica_table(&volume.replicas, false).render(width());
    format!(
        "volume {}: {}\n\n{table}",
        volume.label(),
        size::format(volume.size_bytes)
    )
}

/// Builds the replica table. `with_volume` adds a column with the volume name.
pub(crate) fn replica_table(replicas: &[Replica], with_volume: bool) -> Table {
    table! { replica in replicas;
        // An in-sync replica has no resync progress to show.
        let resync = replica
            .resync_percent
            .filter(|_| !replica.in_sync)
            .map(|percent| {
                let left = replica
                    .resync_left_bytes
                    .map_or_default(|b| format!(", {} left", size::format(b)));
                format!("{percent:.0} %{left}")
            });
        "VOLUME" optional => if with_volume { &replica.volume } else { "" },
        "ID" right => replica.id.to_string(),
        "NODE" left => replica.node.clone(),
        "POOL" left => replica.pool.clone(),
        "STATE" left => displayed_state(replica),
        "IN SYNC" left => if replica.in_sync { "yes" } else { "no" },
        "ALLOCATED" right => size::format(replica.allocated_bytes),
        "RESYNC" optional => resync.unwrap_or_default(),
        "CLAIM" optional => replica.claim.clone().filter(|_| with_volume).unwrap_or_default(),
        "REASON" optional => displayed_reason(replica),
    }
}

fn attachments(attachments: &[Attachment]) -> Table {
    table! { attachment in attachments;
        "NODE" left => attachment.node.clone(),
        "STATE" left => Cell::state(&attachment.state),
        "ACCESS" left => if attachment.read_only { "read-only" } else { "read-write" },
        "ROLE" optional => role(attachment),
        "TRANSPORT" left => attachment.transport.clone(),
        "EPOCH" right => attachment.epoch.to_string(),
        "DEVICE" optional => attachment.device.clone(),
        "REASON" optional => attachment.reason.clone(),
        "NBD" optional => attachment.nbd_uri.clone(),
    }
}

/// Returns the role of a shared attachment, or an empty string for an exclusive one.
fn role(attachment: &Attachment) -> &'static str {
    match attachment.role {
        AttachmentRole::Forwarding => "secondary",
        AttachmentRole::Serving if attachment.shared => "primary",
        AttachmentRole::Serving => "",
    }
}

fn counters(attachment: &Attachment) -> String {
    let c = &attachment.counters;
    let mut fields = Fields::default();
    fields
        .field(
            "  Read",
            format!("{} in {} requests", size::format(c.read_bytes), c.reads),
        )
        .field(
            "  Written",
            format!("{} in {} requests", size::format(c.written_bytes), c.writes),
        )
        .field("  Flushes", c.flushes.to_string())
        .field("  Resynced", size::format(c.resynced_bytes))
        .field("  Repaired", size::format(c.repaired_bytes));
    if c.held_last_us > 0 {
        let format_us = |us: u64| seconds(Duration::from_millis(us.div_ceil(1000)));
        let (last, longest) = (format_us(c.held_last_us), format_us(c.held_longest_us));
        let p99 = format_us(c.held_p99_us);
        fields.field(
            "  Snapshots",
            format!(
                "{}; write pause: last {last}, 99th percentile {p99}, maximum {longest}",
                c.snapshots
            ),
        );
    }
    fields.render()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;
    use stor_api::objects::{AttachmentState, Counters, ReplicaState};

    fn volume() -> Volume {
        let replica = |id, node: &str, state, in_sync| Replica {
            claim: None,
            volume: "db1".into(),
            id,
            node: node.into(),
            pool: "sp01".into(),
            state,
            in_sync,
            reason: String::new(),
            allocated_bytes: 3 << 30,
            resync_percent: None,
            resync_left_bytes: None,
            leaving: false,
            replaces: None,
        };
        let mut syncing = replica(2, "s2", ReplicaState::Syncing, false);
        syncing.resync_percent = Some(41.7);
        syncing.resync_left_bytes = Some(90 << 20);
        syncing.reason = "unreachable".into();
        Volume {
            name: "db1".into(),
            id: "0191d5b4-0000-7000-8000-000000000001".into(),
            size_bytes: 10 << 30,
            growing_to_bytes: None,
            fill: None,
            view_ends: None,
            scrub: None,
            class: Some("fast".into()),
            tenant: None,
            properties: BTreeMap::new(),
            limits: stor_api::objects::Limits::default(),
            blank: false,
            state: VolumeState::Degraded,
            reason: "replica 2 on s2 is not in sync: unreachable".into(),
            epoch: 3,
            config: 4,
            min_in_sync: 1,
            replicas: vec![replica(1, "s1", ReplicaState::InSync, true), syncing],
            attachments: vec![Attachment {
                claim: None,
                volume: "db1".into(),
                node: "k1".into(),
                transport: "fuse".into(),
                read_only: false,
                shared: false,
                role: AttachmentRole::Serving,
                device: "/dev/stor/db1".into(),
                nbd_uri: String::new(),
                epoch: 3,
                state: AttachmentState::Attached,
                reason: String::new(),
                counters: Counters {
                    reads: 10,
                    read_bytes: 40_960,
                    writes: 2000,
                    written_bytes: 8_192_000,
                    flushes: 3,
                    resynced_bytes: 1 << 20,
                    repaired_bytes: 0,
                    snapshots: 12,
                    held_last_us: 41_200,
                    held_longest_us: 1_800_000,
                    held_p99_us: 950_000,
                },
            }],
            created: "2026-01-01T00:00:00.5Z".into(),
            revision: 12,
            sector_size: 4096,
            encrypted: false,
            wrapped_key: None,
            key_name: None,
            key_since: None,
            tenant_limits: stor_api::objects::Limits::default(),
            open_on: Vec::new(),
            idle_on: Vec::new(),
            offline_running: Vec::new(),
            offline_writing: Vec::new(),
            offline_unused: Vec::new(),
            growing_on: Vec::new(),
            retired: false,
            protected: false,
            checksums: stor_api::objects::ChecksumStatus::default(),
            locality: None,
            last_backup: None,
            schedules: Vec::new(),
            standby: false,
            restore_incomplete: false,
            restore_snapshot: None,
            effective_limits: None,
            rules: None,
            outdated_rules: Vec::new(),
            target: None,
            deleted: None,
            overwritten: Vec::new(),
            former_names: Vec::new(),
        }
    }

    fn detached() -> Volume {
        let mut volume = volume();
        volume.name = "a-volume-nobody-uses".into();
        volume.size_bytes = 1 << 20;
        volume.class = None;
        volume.state = VolumeState::Healthy;
        volume.reason.clear();
        volume.attachments.clear();
        for replica in &mut volume.replicas {
            replica.state = ReplicaState::InSync;
            replica.in_sync = true;
            replica.reason.clear();
            replica.resync_percent = None;
        }
        volume
    }

    fn plain(text: &str) -> String {
        anstream::adapter::strip_str(text).to_string()
    }

    #[test]
    fn list_output() {
        let volumes = [detached(), volume()];
        insta::assert_snapshot!(plain(&table(&volumes).render(None)));
    }

    #[test]
    fn describe_output() {
        insta::assert_snapshot!(plain(&describe(&volume())));
    }

    #[test]
    fn describe_output_for_detached_volume() {
        insta::assert_snapshot!(plain(&describe(&detached())));
    }
}
