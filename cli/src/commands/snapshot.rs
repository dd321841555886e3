//! The `storctl snapshot` commands.

mod images;
mod rollback;

use clap::Subcommand;
use stor_api::client::Filter;
use stor_api::objects::{
    Snapshot, SnapshotCopy, SnapshotCopyState, SnapshotFreeze, SnapshotSpec, SnapshotState, SnapshotsSpec,
    word,
};
use stor_api::{calls, size};
use stor_client::snapshot::{creation_progress, percent};

use crate::commands::{completion, volume};
use crate::context::Context;
use crate::duration::short_time;
use crate::error::Failure;
use crate::existing::{IfExists, found};
use crate::output::table::{Fields, Table};
use crate::output::{Done, width};
use crate::parse;
use crate::snapshot_name::{self, Name};
use crate::wait::snapshot::{wait_until_deleted, wait_until_ready, warn_of_copying};

/// Subcommands of `storctl snapshot`.
#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotVerb {
    /// Create a snapshot of a volume, or of several volumes at the same instant
    Create {
        /// Snapshots to create, named after the time unless @NAME is given; either all or none are created
        #[arg(required = true, value_name = "VOLUME[@NAME]", add = completion::volumes(), value_parser = snapshot_name::new_snapshot)]
        snapshots: Vec<Name>,
        /// Freeze each mounted file system, so that the snapshot also has the data that was not synced
        #[arg(long)]
        freeze: bool,
        #[command(flatten)]
        if_exists: IfExists,
    },
    /// List snapshots
    List {
        /// Show only the snapshots of this volume
        #[arg(long, add = completion::volumes(), value_parser = parse::existing)]
        volume: Option<String>,
        /// The same as --volume
        #[arg(value_name = "VOLUME", add = completion::volumes(), value_parser = parse::existing, conflicts_with = "volume")]
        of: Option<String>,
        /// Show the snapshots that are granted to tenants; with a tenant's token, those that it may use
        #[arg(long, conflicts_with_all = ["volume", "of"])]
        granted: bool,
    },
    /// Allow tenants to create volumes from a snapshot, such as a golden image
    Grant(images::TenantArgs),
    /// Stop tenants from creating volumes from a snapshot; those that they have created stay
    Revoke(images::TenantArgs),
    /// Create a new volume from a snapshot; `volume create --from-snapshot` has more options
    Restore {
        /// Snapshot to restore
        #[arg(value_name = "VOLUME@NAME", add = completion::snapshots(), value_parser = snapshot_name::existing)]
        snapshot: Name,
        /// Name of the new volume
        #[arg(value_parser = parse::volume_name)]
        name: String,
        /// Restore all snapshots of that instant; their volumes get the suffix that the new name adds
        #[arg(long, conflicts_with = "size")]
        group: bool,
        #[command(flatten)]
        copy: volume::CopyArgs,
    },
    /// Show the details of a snapshot, including its replicas and their space usage
    Describe {
        /// Snapshot to show
        #[arg(value_name = "VOLUME@NAME", add = completion::snapshots(), value_parser = snapshot_name::existing)]
        snapshot: Name,
    },
    /// Delete a snapshot; volumes created from it are not affected
    Delete {
        /// Snapshots to delete
        #[arg(required = true, value_name = "VOLUME@NAME", add = completion::snapshots(), value_parser = snapshot_name::existing)]
        snapshots: Vec<Name>,
    },
    /// Roll a detached volume back to a snapshot; the trash keeps its current data
    Rollback {
        /// Snapshot to roll back to, or content that `volume describe` lists as overwritten
        #[arg(value_name = "VOLUME@NAME", add = completion::snapshots(), value_parser = snapshot_name::existing)]
        snapshot: Name,
        /// Cancel an unfinished rollback and return the volume to its previous state
        #[arg(long)]
        undo: bool,
        /// Roll the volumes of all snapshots of that instant back, or none of them
        #[arg(long, conflicts_with = "undo")]
        group: bool,
    },
}

/// Runs a `storctl snapshot` subcommand.
pub(crate) async fn run(context: &Context, verb: SnapshotVerb) -> Result<(), Failure> {
    let client = &context.client;
    match verb {
        SnapshotVerb::Create {
            snapshots,
            freeze,
            if_exists,
        } => create(context, &snapshots, freeze, if_exists.of_copy()).await,
        SnapshotVerb::Restore {
            snapshot,
            name,
            group,
            copy,
        } => volume::restore_snapshot(context, (snapshot, group), (name, None), copy).await,
        SnapshotVerb::Grant(args) => images::change(context, args, true).await,
        SnapshotVerb::Revoke(args) => images::change(context, args, false).await,
        SnapshotVerb::List { granted: true, .. } => images::list(context).await,
        SnapshotVerb::List { volume, of, .. } => {
            let volume = volume.or(of);
            let empty_message = match &volume {
                Some(volume) => format!("volume {} has no snapshots", client.volume(volume).await?.name),
                None => "no snapshots found; create one with `storctl snapshot create VOLUME`".to_owned(),
            };
            let snapshots = client.snapshots(&Filter::new(None, volume)).await?;
            context.out.list(snapshots, &empty_message, table)
        }
        SnapshotVerb::Describe { snapshot } => {
            let found = client.snapshot(&snapshot.volume, &snapshot.name).await?;
            context.out.object(&found, describe)
        }
        SnapshotVerb::Delete { snapshots } => context.for_each(&snapshots, delete).await,
        SnapshotVerb::Rollback {
            snapshot, undo: true, ..
        } => rollback::undo(context, &snapshot).await,
        SnapshotVerb::Rollback { snapshot, group, .. } => rollback::begin(context, &snapshot, group).await,
    }
}

async fn create(context: &Context, names: &[Name], freeze: bool, if_exists: IfExists) -> Result<(), Failure> {
    let mut existing = Vec::new();
    for name in names {
        // The name of a failed or deleted snapshot is free.
        if let Some(old) = found(context.client.snapshot(&name.volume, &name.name).await)?
            && matches!(old.state, SnapshotState::Creating | SnapshotState::Ready)
        {
            existing.push(if_exists.check(&format!("snapshot {name}"), Some(&old.created))?);
        }
    }
    let specs = names.iter().map(|name| SnapshotSpec {
        volume: name.volume.clone(),
        name: name.name.clone(),
    });
    let request = context
        .prepare(calls::create_snapshots(&SnapshotsSpec {
            snapshots: specs.collect(),
            freeze,
        }))
        .await?;
    let volumes: Vec<&str> = names.iter().map(|name| name.volume.as_str()).collect();
    if existing.is_empty() {
        warn_of_copying(context, &volumes).await?;
    }
    let page = request.send().await?;
    if context.no_wait {
        return context.out.created(existing, &page, |page| {
            let line = |snapshot: &Snapshot| {
                format!(
                    "snapshot {}@{} is being created\n",
                    snapshot.volume, snapshot.name
                )
            };
            page.items.iter().map(line).collect()
        });
    }
    let mut created = Vec::new();
    for name in names {
        created.push(wait_until_ready(context, name).await?);
    }
    let page = stor_api::objects::Page::of(created);
    context.out.created(existing, &page, |page| {
        let line = |snapshot: &Snapshot| {
            let present = snapshot
                .copies
                .iter()
                .filter(|copy| copy.state == SnapshotCopyState::Present);
            let nodes: Vec<&str> = present.map(|copy| copy.node.as_str()).collect();
            format!(
                "snapshot {} created on {}{}\n",
                stor_api::kubernetes::label(
                    &format!("{}@{}", snapshot.volume, snapshot.name),
                    snapshot.claim.as_deref()
                ),
                nodes.join(", "),
                snapshot
                    .freeze
                    .map_or_else(String::new, |freeze| format!(" ({})", freeze.describe()))
            )
        };
        page.items.iter().map(line).collect()
    })
}

async fn delete(context: &Context, name: &Name) -> Result<(), Failure> {
    let request = context
        .prepare(calls::delete_snapshot(&name.volume, &name.name))
        .await?;
    let title = name.to_string();
    request
        .confirm(&format!("storctl snapshot delete {title}"))
        .await?;
    request.send().await?;
    let (result, text) = if context.no_wait {
        ("deleting", format!("snapshot {title} is being deleted"))
    } else {
        wait_until_deleted(context, name).await?;
        ("deleted", format!("snapshot {title} deleted"))
    };
    context.out.done(&Done::new("snapshot", &title, result), &text)
}

/// Formats the snapshot's state, with the percentage while data is being copied.
fn state_with_progress(snapshot: &Snapshot) -> String {
    match creation_progress(snapshot) {
        (_, Some(percent)) if snapshot.state == SnapshotState::Creating => format!("copying {percent:.0}%"),
        _ => word(&snapshot.state).to_owned(),
    }
}

/// Formats the state of a snapshot replica, with the percentage while it is being copied or rebuilt.
fn copy_state_with_progress(copy: &SnapshotCopy, size: u64) -> String {
    match copy.copied_bytes {
        Some(done) => format!("{} {}%", word(&copy.state), percent(done, size)),
        None => word(&copy.state).to_owned(),
    }
}

/// Sums a size over the snapshot replicas that have reported it. Returns `-` if none has.
fn sum(snapshot: &Snapshot, size_of_copy: impl Fn(&SnapshotCopy) -> Option<u64>) -> String {
    snapshot
        .sum(size_of_copy)
        .map_or_else(|| "-".to_owned(), size::format)
}

fn table(snapshots: &[Snapshot]) -> Table {
    table! { snapshot in snapshots;
        let present = snapshot
            .copies
            .iter()
            .filter(|copy| copy.state == SnapshotCopyState::Present);
        "VOLUME" left => snapshot.volume.clone(),
        "NAME" left => snapshot.name.clone(),
        "SIZE" right => size::format(snapshot.size_bytes),
        "STATE" left => state_with_progress(snapshot),
        "REPLICAS" right => format!("{}/{}", present.count(), snapshot.wanted_copies),
        "EXCLUSIVE" right => sum(snapshot, |copy| copy.own_bytes),
        "REFERENCED" right => sum(snapshot, |copy| copy.allocated_bytes),
        "CREATED" left => short_time(&snapshot.created),
        "CLAIM" optional => snapshot.claim.clone().unwrap_or_default(),
        "REASON" optional => snapshot.reason.clone(),
    }
}

fn describe(snapshot: &Snapshot) -> String {
    let mut fields = Fields::default();
    fields
        .optional("Claim", snapshot.claim.as_deref().unwrap_or_default())
        .field("Snapshot", format!("{}@{}", snapshot.volume, snapshot.name))
        .field("Id", snapshot.id.as_str())
        .field("Size", size::format(snapshot.size_bytes))
        .field("State", word(&snapshot.state))
        .optional("Reason", &snapshot.reason)
        .optional("Freeze", snapshot.freeze.map_or("", SnapshotFreeze::describe))
        .field("Created", short_time(&snapshot.created))
        .field("Group", snapshot.group.as_str());
    let format_size = |bytes: Option<u64>| bytes.map_or("-".to_owned(), size::format);
    let table = table! { copy in &snapshot.copies;
        "NODE" left => copy.node.clone(),
        "POOL" left => copy.pool.clone(),
        "STATE" left => copy_state_with_progress(copy, snapshot.size_bytes),
        "EXCLUSIVE" right => format_size(copy.own_bytes),
        "REFERENCED" right => format_size(copy.allocated_bytes),
        "REASON" optional => copy.reason.clone(),
    };
    format!("{}\n{}", fields.render(), table.render(width()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot(state: SnapshotState, reason: &str) -> Snapshot {
        let copy = |node: &str, state, own_bytes: Option<u64>| SnapshotCopy {
            replica: 0,
            node: node.into(),
            pool: "sp01".into(),
            state,
            reason: String::new(),
            allocated_bytes: own_bytes.map(|bytes| bytes * 8),
            own_bytes,
            copied_bytes: None,
        };
        Snapshot {
            claim: None,
            volume: "db1".into(),
            name: "before-upgrade".into(),
            id: "0191d5b4-0000-7000-8000-000000000001".into(),
            size_bytes: 10 << 30,
            state,
            reason: reason.into(),
            created: "2026-01-01T00:00:00Z".into(),
            group: "0191d5b4-0000-7000-8000-000000000002".into(),
            copies: vec![
                copy("s1", SnapshotCopyState::Present, Some(1 << 30)),
                copy("s2", SnapshotCopyState::Offline, None),
            ],
            wanted_copies: 2,
            grouped: false,
            revision: 1,
            freeze: None,
        }
    }

    #[test]
    fn list_and_describe_output() {
        let ready = snapshot(SnapshotState::Ready, "1 of 2 replicas have it available");
        let failed = snapshot(
            SnapshotState::Failed,
            "the pool of the replica on node s2 does not have enough free space",
        );
        let mut copied = snapshot(SnapshotState::Creating, "");
        for (copy, done) in copied.copies.iter_mut().zip([9 << 30, 4 << 30]) {
            copy.state = SnapshotCopyState::Copying;
            copy.own_bytes = None;
            copy.copied_bytes = Some(done);
        }
        assert_eq!(
            creation_progress(&copied),
            ("being copied; writes continue", Some(40.0))
        );
        let text = format!(
            "{}\n{}\n{}",
            table(&[ready.clone(), failed, copied.clone()]).render(None),
            describe(&ready),
            describe(&copied)
        );
        insta::assert_snapshot!(anstream::adapter::strip_str(&text).to_string());
    }
}
