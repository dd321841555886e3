//! The `storctl snapshot` commands.

use clap::Subcommand;
use stor_api::client::{Error, Filter};
use stor_api::name::{self, Kind};
use stor_api::objects::{
    Pool, Snapshot, SnapshotCopy, SnapshotCopyState, SnapshotDetails, SnapshotFreeze, SnapshotSpec,
    SnapshotState, SnapshotsRequest, Volume,
};
use stor_api::{calls, size};

use crate::commands::{completion, volume};
use crate::context::Context;
use crate::duration::short_time;
use crate::error::{Exit, Failure};
use crate::existing::{IfExists, found, timestamp_name};
use crate::output::table::{Column, Fields, Table};
use crate::output::{Done, width};
use crate::parse;
use crate::wait::{self, PollResult};

/// A snapshot reference in the form `VOLUME@NAME`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Name {
    pub(crate) volume: String,
    pub(crate) name: String,
}

impl std::fmt::Display for Name {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}@{}", self.volume, self.name)
    }
}

/// Subcommands of `storctl snapshot`.
#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotVerb {
    /// Create a snapshot of a volume, or of several volumes at the same instant
    Create {
        /// Snapshots to create, named after the time unless @NAME is given; either all or none are created
        #[arg(required = true, value_name = "VOLUME[@NAME]", add = completion::volumes(), value_parser = new_snapshot)]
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
    },
    /// Create a new volume from a snapshot; `volume create --from-snapshot` has more options
    Restore {
        /// Snapshot to restore
        #[arg(value_name = "VOLUME@NAME", add = completion::snapshots(), value_parser = existing)]
        snapshot: Name,
        /// Name of the new volume
        #[arg(value_parser = parse::volume_name)]
        name: String,
        #[command(flatten)]
        if_exists: IfExists,
    },
    /// Show the details of a snapshot, including its replicas and their space usage
    Describe {
        /// Snapshot to show
        #[arg(value_name = "VOLUME@NAME", add = completion::snapshots(), value_parser = existing)]
        snapshot: Name,
    },
    /// Delete a snapshot; volumes created from it are not affected
    Delete {
        /// Snapshots to delete
        #[arg(required = true, value_name = "VOLUME@NAME", add = completion::snapshots(), value_parser = existing)]
        snapshots: Vec<Name>,
    },
    /// Roll a detached volume back to a snapshot; its current data is lost
    Rollback {
        /// Snapshot to roll back to
        #[arg(value_name = "VOLUME@NAME", add = completion::snapshots(), value_parser = existing)]
        snapshot: Name,
        /// Cancel an unfinished rollback and return the volume to its previous state
        #[arg(long)]
        undo: bool,
    },
}

/// Parses a reference to an existing snapshot.
pub(crate) fn existing(text: &str) -> Result<Name, String> {
    match text.split_once('@') {
        Some((volume, name)) if !volume.is_empty() && !name.is_empty() => Ok(Name {
            volume: volume.to_owned(),
            name: name.to_owned(),
        }),
        _ => Err(format!("invalid snapshot name {text:?}; expected VOLUME@NAME")),
    }
}

/// Parses the name of a snapshot that may not exist yet. Without `@NAME`, it is named after the time.
pub(crate) fn new_snapshot(text: &str) -> Result<Name, String> {
    let snapshot = if text.is_empty() || text.contains('@') {
        existing(text)?
    } else {
        existing(&format!("{text}@{}", timestamp_name()))?
    };
    name::check(Kind::Snapshot, &snapshot.name).map_err(|e| e.to_string())?;
    Ok(snapshot)
}

/// Runs a `storctl snapshot` subcommand.
pub(crate) async fn run(context: &Context, verb: SnapshotVerb) -> Result<(), Failure> {
    let client = &context.client;
    match verb {
        SnapshotVerb::Create {
            snapshots,
            freeze,
            if_exists,
        } => create(context, &snapshots, freeze, if_exists).await,
        SnapshotVerb::Restore {
            snapshot,
            name,
            if_exists,
        } => volume::restore_snapshot(context, snapshot, name, if_exists).await,
        SnapshotVerb::List { volume, of } => {
            let volume = volume.or(of);
            let empty_message = match &volume {
                Some(volume) => format!("volume {} has no snapshots", client.volume(volume).await?.name),
                None => "no snapshots found; create one with `storctl snapshot create VOLUME`".to_owned(),
            };
            let snapshots = client
                .snapshots_with_details(&Filter {
                    node: None,
                    volume,
                    tenant: None,
                })
                .await?;
            context.out.list(snapshots, &empty_message, table)
        }
        SnapshotVerb::Describe { snapshot } => {
            let found = client.snapshot_details(&snapshot.volume, &snapshot.name).await?;
            context.out.object(&found, describe)
        }
        SnapshotVerb::Delete { snapshots } => context.for_each(&snapshots, delete).await,
        SnapshotVerb::Rollback {
            snapshot,
            undo: false,
        } => roll_back(context, &snapshot).await,
        SnapshotVerb::Rollback { snapshot, undo: true } => undo_roll_back(context, &snapshot).await,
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
        .prepare(calls::request_snapshots(&SnapshotsRequest::new(
            specs.collect(),
            freeze,
        )))
        .await?;
    let volumes: Vec<&str> = names.iter().map(|name| name.volume.as_str()).collect();
    if existing.is_empty() {
        warn_of_copying(context, &volumes).await?;
    }
    let page = request.send().await?;
    if context.no_wait {
        return context.out.created(existing, &page, |page| {
            let line = |snapshot: &SnapshotDetails| {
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
    let page = stor_api::objects::Page {
        items: created,
        next: None,
    };
    context.out.created(existing, &page, |page| {
        let line = |snapshot: &SnapshotDetails| {
            let present = snapshot
                .copies
                .iter()
                .filter(|copy| copy.state == SnapshotCopyState::Present);
            let nodes: Vec<&str> = present.map(|copy| copy.node.as_str()).collect();
            format!(
                "snapshot {}@{} created on {}{}\n",
                snapshot.volume,
                snapshot.name,
                nodes.join(", "),
                snapshot
                    .freeze
                    .map_or_else(String::new, |freeze| format!(" ({})", freeze.describe()))
            )
        };
        page.items.iter().map(line).collect()
    })
}

/// Returns the progress message for a snapshot that is not ready, and the percentage copied on its slowest
/// replica.
pub(crate) fn creation_progress(snapshot: &Snapshot) -> (&'static str, Option<f64>) {
    let copying = snapshot
        .copies
        .iter()
        .filter(|copy| copy.state == SnapshotCopyState::Copying);
    let slowest = copying
        .map(|copy| percent(copy.copied_bytes.unwrap_or(0), snapshot.size_bytes))
        .min();
    match slowest {
        Some(percent) => ("being copied; writes continue", Some(f64::from(percent))),
        None => ("being created", None),
    }
}

fn percent(done: u64, size: u64) -> u8 {
    u8::try_from(u128::from(done) * 100 / u128::from(size.max(1))).unwrap_or(100)
}

/// Warns in advance if the operation will be slow: pools without reflink support copy all allocated data.
pub(crate) async fn warn_of_copying(context: &Context, volumes: &[&str]) -> Result<(), Failure> {
    let pools = context.client.pools().await?;
    let mut copying = Vec::new();
    for volume in volumes {
        let Ok(volume) = context.client.volume(volume).await else {
            // The request that follows reports the error for this volume.
            continue;
        };
        for replica in &volume.replicas {
            let needs_full_copy = |pool: &&Pool| {
                pool.name == replica.pool && pool.node == replica.node && pool.snapshots == "copy"
            };
            if pools.iter().any(|pool| needs_full_copy(&pool)) {
                let location = format!(
                    "{} on {} ({})",
                    replica.pool,
                    replica.node,
                    size::format(replica.allocated_bytes)
                );
                if !copying.contains(&location) {
                    copying.push(location);
                }
            }
        }
    }
    if !copying.is_empty() {
        context.out.remark(&format!(
            "no reflink support in pool {}: all allocated data will be copied, which takes time and extra \
             space",
            copying.join(", ")
        ));
    }
    Ok(())
}

/// Waits until a snapshot is ready.
async fn wait_until_ready(context: &Context, name: &Name) -> Result<SnapshotDetails, Failure> {
    wait::until(context, &format!("creation of snapshot {name}"), || async {
        let snapshot = context.client.snapshot_details(&name.volume, &name.name).await?;
        match snapshot.state {
            SnapshotState::Creating => {
                let (status, percent) = creation_progress(&snapshot);
                Ok(PollResult::Pending(status.to_owned(), percent))
            }
            SnapshotState::Ready => Ok(PollResult::Done(snapshot)),
            SnapshotState::Failed => {
                Err(Failure::failed(format!("cannot create snapshot {name}"))
                    .detail(snapshot.snapshot.reason))
            }
            SnapshotState::Deleting => Err(Failure::failed(format!("snapshot {name} is being deleted"))),
        }
    })
    .await
}

/// Waits until the deletion of a snapshot is complete.
pub(crate) async fn wait_until_deleted(context: &Context, name: &Name) -> Result<(), Failure> {
    wait::until(context, &format!("deletion of snapshot {name}"), || async {
        match context.client.snapshot(&name.volume, &name.name).await {
            Err(Error::NotFound { .. }) => Ok(PollResult::Done(())),
            Err(error) => Err(error.into()),
            Ok(snapshot) if snapshot.state != SnapshotState::Deleting => Ok(PollResult::Done(())),
            Ok(snapshot) => {
                let nodes: Vec<&str> = snapshot.copies.iter().map(|copy| copy.node.as_str()).collect();
                Ok(PollResult::Pending(
                    format!("removing snapshot replicas on {}", nodes.join(", ")),
                    None,
                ))
            }
        }
    })
    .await
}

async fn delete(context: &Context, name: &Name) -> Result<(), Failure> {
    let request = context
        .prepare(calls::delete_snapshot(&name.volume, &name.name))
        .await?;
    let title = name.to_string();
    if context.asks() {
        context.client.snapshot(&name.volume, &name.name).await?;
        let question = format!("Snapshot {title} will be deleted. Volumes created from it are not affected.");
        context.confirm(&question, &format!("storctl snapshot delete {title}"))?;
    }
    request.send().await?;
    let (result, text) = if context.no_wait {
        ("deleting", format!("snapshot {title} is being deleted"))
    } else {
        wait_until_deleted(context, name).await?;
        ("deleted", format!("snapshot {title} deleted"))
    };
    context.out.done(&Done::new("snapshot", &title, result), &text)
}

async fn roll_back(context: &Context, name: &Name) -> Result<(), Failure> {
    let request = context
        .prepare(calls::roll_back(&name.volume, &name.name))
        .await?;
    if context.asks() {
        let snapshot = context.client.snapshot(&name.volume, &name.name).await?;
        let question = format!(
            "Volume {} will be rolled back to its state at {}. All data written since then will be lost.",
            name.volume,
            short_time(&snapshot.created)
        );
        context.confirm(&question, &format!("storctl snapshot rollback {name}"))?;
    }
    warn_of_copying(context, &[name.volume.as_str()]).await?;
    let volume = request.send().await?;
    let volume = if context.no_wait {
        volume
    } else {
        // Replace the usual hint to delete the volume: its previous data still exists, and deleting the
        // volume would destroy it.
        let help = format!(
            "fix the cause and the rollback resumes automatically; or repeat the rollback to skip the \
             failed snapshot replica; or roll back to another snapshot; or keep the previous data: storctl \
             snapshot rollback {name} --undo"
        );
        let result = volume::wait_until_created(context, &name.volume).await;
        result.map_err(|failure| {
            if failure.exit == Exit::Failed {
                failure.help(help)
            } else {
                failure
            }
        })?
    };
    context.out.object(&volume, |volume: &Volume| {
        let outcome = if context.no_wait {
            "is being rolled back"
        } else {
            "rolled back"
        };
        format!("volume {} {outcome} to snapshot {name}\n", volume.name)
    })
}

fn state(snapshot: &Snapshot) -> &'static str {
    match snapshot.state {
        SnapshotState::Creating => "creating",
        SnapshotState::Ready => "ready",
        SnapshotState::Failed => "failed",
        SnapshotState::Deleting => "deleting",
    }
}

/// Formats the snapshot's state, with the percentage while data is being copied.
fn state_with_progress(snapshot: &Snapshot) -> String {
    match creation_progress(snapshot) {
        (_, Some(percent)) if snapshot.state == SnapshotState::Creating => format!("copying {percent:.0}%"),
        _ => state(snapshot).to_owned(),
    }
}

fn copy_state(copy: &SnapshotCopy) -> &'static str {
    match copy.state {
        SnapshotCopyState::Creating => "creating",
        SnapshotCopyState::Copying => "copying",
        SnapshotCopyState::Present => "present",
        SnapshotCopyState::Missing => "missing",
        SnapshotCopyState::Failed => "failed",
        SnapshotCopyState::Offline => "offline",
        SnapshotCopyState::Deleting => "deleting",
    }
}

/// Formats the state of a snapshot replica, with the percentage while it is being copied or rebuilt.
fn copy_state_with_progress(copy: &SnapshotCopy, size: u64) -> String {
    match copy.copied_bytes {
        Some(done) => format!("{} {}%", copy_state(copy), percent(done, size)),
        None => copy_state(copy).to_owned(),
    }
}

/// Sums a size over the snapshot replicas that have reported it. Returns `-` if none has.
fn sum(snapshot: &Snapshot, size_of_copy: impl Fn(&SnapshotCopy) -> Option<u64>) -> String {
    let reported: Vec<u64> = snapshot.copies.iter().filter_map(size_of_copy).collect();
    if reported.is_empty() {
        return "-".to_owned();
    }
    size::format(reported.iter().sum())
}

fn table(snapshots: &[SnapshotDetails]) -> Table {
    let mut table = Table::new(&[
        Column::left("VOLUME"),
        Column::left("NAME"),
        Column::right("SIZE"),
        Column::left("STATE"),
        Column::right("REPLICAS"),
        Column::right("EXCLUSIVE"),
        Column::right("REFERENCED"),
        Column::left("CREATED"),
        Column::optional("REASON"),
    ]);
    for snapshot in snapshots {
        let present = snapshot
            .copies
            .iter()
            .filter(|copy| copy.state == SnapshotCopyState::Present);
        table.row([
            snapshot.volume.clone().into(),
            snapshot.name.clone().into(),
            size::format(snapshot.size_bytes).into(),
            state_with_progress(snapshot).into(),
            format!("{}/{}", present.count(), snapshot.wanted_copies).into(),
            sum(snapshot, |copy| copy.own_bytes).into(),
            sum(snapshot, |copy| copy.allocated_bytes).into(),
            short_time(&snapshot.created).into(),
            snapshot.reason.clone().into(),
        ]);
    }
    table
}

fn describe(snapshot: &SnapshotDetails) -> String {
    let mut fields = Fields::default();
    fields
        .field("Snapshot", format!("{}@{}", snapshot.volume, snapshot.name))
        .field("Id", snapshot.id.as_str())
        .field("Size", size::format(snapshot.size_bytes))
        .field("State", state(snapshot))
        .optional("Reason", &snapshot.reason)
        .optional("Freeze", snapshot.freeze.map_or("", SnapshotFreeze::describe))
        .field("Created", short_time(&snapshot.created))
        .field("Group", snapshot.group.as_str());
    let mut table = Table::new(&[
        Column::left("NODE"),
        Column::left("POOL"),
        Column::left("STATE"),
        Column::right("EXCLUSIVE"),
        Column::right("REFERENCED"),
        Column::optional("REASON"),
    ]);
    let format_size = |bytes: Option<u64>| bytes.map_or("-".to_owned(), size::format);
    for copy in &snapshot.copies {
        table.row([
            copy.node.clone().into(),
            copy.pool.clone().into(),
            copy_state_with_progress(copy, snapshot.size_bytes).into(),
            format_size(copy.own_bytes).into(),
            format_size(copy.allocated_bytes).into(),
            copy.reason.clone().into(),
        ]);
    }
    format!("{}\n{}", fields.render(), table.render(width()))
}

async fn undo_roll_back(context: &Context, name: &Name) -> Result<(), Failure> {
    let volume = context
        .send(calls::undo_roll_back(&name.volume, &name.name))
        .await?;
    context.out.object(&volume, |volume: &Volume| {
        format!(
            "rollback cancelled; volume {} has its previous data again\n",
            volume.name
        )
    })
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
            revision: 1,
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
        let [ready, failed, copied] = [ready, failed, copied].map(|one| SnapshotDetails::new(one, None));
        let text = format!(
            "{}\n{}\n{}",
            table(&[ready.clone(), failed, copied.clone()]).render(None),
            describe(&ready),
            describe(&copied)
        );
        insta::assert_snapshot!(anstream::adapter::strip_str(&text).to_string());
    }

    #[test]
    fn snapshot_references_are_validated() {
        let name = existing("db1@a").unwrap();
        assert_eq!((name.volume.as_str(), name.name.as_str()), ("db1", "a"));
        for bad in ["db1", "@a", "db1@", ""] {
            assert!(existing(bad).is_err(), "{bad}");
        }
        assert!(new_snapshot("db1@No").is_err());
    }
}
