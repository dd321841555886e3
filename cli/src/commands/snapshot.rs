//! `storctl snapshot …`

use clap::Subcommand;
use stor_api::client::{Error, Filter, Wish};
use stor_api::name::{self, Kind};
use stor_api::objects::{
    Pool, Snapshot, SnapshotCopy, SnapshotCopyState, SnapshotSpec, SnapshotState, SnapshotsSpec, Volume,
};
use stor_api::size;

use crate::commands::completion;
use crate::commands::event::short_time;
use crate::commands::volume;
use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::output::table::{Column, Fields, Table};
use crate::output::{Done, confirm, width};
use crate::parse;
use crate::wait::{self, Look};

/// `VOLUME@NAME`.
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

/// Verbs.
#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotVerb {
    /// Keep what a volume holds at this moment; of several volumes, at one moment
    Create {
        /// VOLUME@NAME; with several, all are made or none
        #[arg(required = true, value_name = "VOLUME@NAME", value_parser = new_snapshot)]
        snapshots: Vec<Name>,
    },
    /// All snapshots
    List {
        /// Only those of this volume
        #[arg(long, add = completion::volumes(), value_parser = parse::existing)]
        volume: Option<String>,
    },
    /// Everything about one snapshot: its copies and the space they take
    Describe {
        /// VOLUME@NAME
        #[arg(value_name = "VOLUME@NAME", add = completion::snapshots(), value_parser = existing)]
        snapshot: Name,
    },
    /// Delete a snapshot; volumes made of it stay
    Delete {
        /// VOLUME@NAME
        #[arg(value_name = "VOLUME@NAME", add = completion::snapshots(), value_parser = existing)]
        snapshot: Name,
    },
    /// Make a detached volume what a snapshot of it holds; what it holds now is lost
    Rollback {
        /// VOLUME@NAME
        #[arg(value_name = "VOLUME@NAME", add = completion::snapshots(), value_parser = existing)]
        snapshot: Name,
        /// Give it up while it is not done: the volume is again what it was before
        #[arg(long)]
        undo: bool,
    },
}

/// A snapshot that is there.
pub(crate) fn existing(text: &str) -> Result<Name, String> {
    match text.split_once('@') {
        Some((volume, name)) if !volume.is_empty() && !name.is_empty() => Ok(Name {
            volume: volume.to_owned(),
            name: name.to_owned(),
        }),
        _ => Err(format!("{text:?} is not VOLUME@NAME")),
    }
}

fn new_snapshot(text: &str) -> Result<Name, String> {
    let snapshot = existing(text)?;
    name::check(Kind::Snapshot, &snapshot.name).map_err(|e| e.to_string())?;
    Ok(snapshot)
}

/// Runs a verb.
pub(crate) async fn run(context: &Context, verb: SnapshotVerb) -> Result<(), Failure> {
    let client = &context.client;
    match verb {
        SnapshotVerb::Create { snapshots } => create(context, &snapshots).await,
        SnapshotVerb::List { volume } => {
            let none = match &volume {
                Some(volume) => format!("no snapshots of volume {}", client.volume(volume).await?.name),
                None => "no snapshots; make one with `storctl snapshot create VOLUME@NAME`".to_owned(),
            };
            let snapshots = client
                .snapshots(&Filter {
                    node: None,
                    volume,
                    tenant: None,
                })
                .await?;
            context.out.list(snapshots, &none, table)
        }
        SnapshotVerb::Describe { snapshot } => {
            let one = client.snapshot(&snapshot.volume, &snapshot.name).await?;
            context.out.object(&one, describe)
        }
        SnapshotVerb::Delete { snapshot } => delete(context, &snapshot).await,
        SnapshotVerb::Rollback {
            snapshot,
            undo: false,
        } => roll_back(context, &snapshot).await,
        SnapshotVerb::Rollback { snapshot, undo: true } => undo_roll_back(context, &snapshot).await,
    }
}

async fn create(context: &Context, names: &[Name]) -> Result<(), Failure> {
    let spec = SnapshotsSpec {
        snapshots: names
            .iter()
            .map(|name| SnapshotSpec {
                volume: name.volume.clone(),
                name: name.name.clone(),
            })
            .collect(),
    };
    if context.planned(&Wish::CreateSnapshots(&spec)).await? {
        return Ok(());
    }
    let volumes: Vec<&str> = names.iter().map(|name| name.volume.as_str()).collect();
    warn_of_copying(context, &volumes).await?;
    let page = context.client.create_snapshots(&spec).await?;
    if context.no_wait {
        return context.out.object(&page, |page| {
            let line = |one: &Snapshot| format!("snapshot {}@{} is being made\n", one.volume, one.name);
            page.items.iter().map(line).collect()
        });
    }
    let mut made = Vec::new();
    for name in names {
        made.push(ready(context, name).await?);
    }
    let page = stor_api::objects::Page {
        items: made,
        next: None,
    };
    context.out.object(&page, |page| {
        let line = |one: &Snapshot| {
            let nodes: Vec<&str> = one.copies.iter().map(|copy| copy.node.as_str()).collect();
            format!(
                "snapshot {}@{} made: on {}\n",
                one.volume,
                one.name,
                nodes.join(", ")
            )
        };
        page.items.iter().map(line).collect()
    })
}

/// What is done for a snapshot that is not ready, and how much of it.
pub(crate) fn being_made(one: &Snapshot) -> (&'static str, Option<f64>) {
    let copying = one
        .copies
        .iter()
        .filter(|copy| copy.state == SnapshotCopyState::Copying);
    let slowest = copying
        .map(|copy| percent(copy.copied_bytes.unwrap_or(0), one.size_bytes))
        .min();
    match slowest {
        Some(percent) => ("being copied; writes go on", Some(f64::from(percent))),
        None => ("being made", None),
    }
}

fn percent(done: u64, size: u64) -> u8 {
    u8::try_from(u128::from(done) * 100 / u128::from(size.max(1))).unwrap_or(100)
}

/// Says beforehand what takes long: pools that can't share blocks copy all that is used.
pub(crate) async fn warn_of_copying(context: &Context, volumes: &[&str]) -> Result<(), Failure> {
    let pools = context.client.pools().await?;
    let mut copying = Vec::new();
    for volume in volumes {
        let Ok(volume) = context.client.volume(volume).await else {
            // Whoever is asked for it says what is wrong.
            continue;
        };
        for replica in &volume.replicas {
            let of = |pool: &&Pool| {
                pool.name == replica.pool && pool.node == replica.node && pool.snapshots == "copy"
            };
            if pools.iter().any(|pool| of(&pool)) {
                let place = format!(
                    "{} on {} ({})",
                    replica.pool,
                    replica.node,
                    size::format(replica.allocated_bytes)
                );
                if !copying.contains(&place) {
                    copying.push(place);
                }
            }
        }
    }
    if !copying.is_empty() {
        context.out.remark(&format!(
            "no shared blocks in pool {}: all that is used is copied, which takes time and space of its own",
            copying.join(", ")
        ));
    }
    Ok(())
}

/// Waits until a snapshot is ready.
async fn ready(context: &Context, name: &Name) -> Result<Snapshot, Failure> {
    wait::until(context, &format!("snapshot {name}"), || async {
        let one = context.client.snapshot(&name.volume, &name.name).await?;
        match one.state {
            SnapshotState::Creating => {
                let (doing, percent) = being_made(&one);
                Ok(Look::Pending(doing.to_owned(), percent))
            }
            SnapshotState::Ready => Ok(Look::Done(one)),
            SnapshotState::Failed => {
                Err(Failure::failed(format!("snapshot {name} was not made")).why(one.reason))
            }
            SnapshotState::Deleting => Err(Failure::failed(format!("snapshot {name} is being deleted"))),
        }
    })
    .await
}

/// Deletes a snapshot and waits until it is gone.
pub(crate) async fn remove(context: &Context, name: &Name) -> Result<(), Failure> {
    context.client.delete_snapshot(&name.volume, &name.name).await?;
    if context.no_wait {
        return Ok(());
    }
    wait::until(context, &format!("deletion of snapshot {name}"), || async {
        match context.client.snapshot(&name.volume, &name.name).await {
            Err(Error::NotFound { .. }) => Ok(Look::Done(())),
            Err(error) => Err(error.into()),
            Ok(one) if one.state != SnapshotState::Deleting => Ok(Look::Done(())),
            Ok(one) => {
                let nodes: Vec<&str> = one.copies.iter().map(|copy| copy.node.as_str()).collect();
                Ok(Look::Pending(
                    format!("removing copies on {}", nodes.join(", ")),
                    None,
                ))
            }
        }
    })
    .await
}

async fn delete(context: &Context, name: &Name) -> Result<(), Failure> {
    let wish = Wish::DeleteSnapshot {
        volume: &name.volume,
        name: &name.name,
    };
    if context.planned(&wish).await? {
        return Ok(());
    }
    let title = name.to_string();
    if !context.yes {
        context.client.snapshot(&name.volume, &name.name).await?;
        let question = format!("Snapshot {title} is deleted; volumes made of it stay as they are.");
        confirm(&question, &format!("storctl snapshot delete {title}"))?;
    }
    remove(context, name).await?;
    let (word, text) = if context.no_wait {
        ("deleting", format!("snapshot {title} is being deleted"))
    } else {
        ("deleted", format!("snapshot {title} deleted"))
    };
    context.out.done(&Done::new("snapshot", &title, word), &text)
}

async fn roll_back(context: &Context, name: &Name) -> Result<(), Failure> {
    let wish = Wish::RollBack {
        volume: &name.volume,
        name: &name.name,
    };
    if context.planned(&wish).await? {
        return Ok(());
    }
    if !context.yes {
        let one = context.client.snapshot(&name.volume, &name.name).await?;
        let question = format!(
            "Volume {} becomes what it was at {}; all that was written since is lost.",
            name.volume,
            short_time(&one.created)
        );
        confirm(&question, &format!("storctl snapshot rollback {name}"))?;
    }
    warn_of_copying(context, &[name.volume.as_str()]).await?;
    let volume = context.client.roll_back(&name.volume, &name.name).await?;
    let volume = if context.no_wait {
        volume
    } else {
        // What the volume held is still there, and deleting it would be the end of that.
        let help = format!(
            "put that right, and it goes on by itself; or go back again, which does without the copy there, or to another \
             snapshot; or keep what the volume held: storctl snapshot rollback {name} --undo"
        );
        let made = volume::created(context, &name.volume).await;
        made.map_err(|failure| {
            if failure.exit == Exit::Failed {
                failure.help(help)
            } else {
                failure
            }
        })?
    };
    context.out.object(&volume, |volume: &Volume| {
        let how = if context.no_wait {
            "is going back"
        } else {
            "went back"
        };
        format!("volume {} {how} to snapshot {name}\n", volume.name)
    })
}

fn state(one: &Snapshot) -> &'static str {
    match one.state {
        SnapshotState::Creating => "creating",
        SnapshotState::Ready => "ready",
        SnapshotState::Failed => "failed",
        SnapshotState::Deleting => "deleting",
    }
}

/// With how far it is, where it takes long.
fn state_shown(one: &Snapshot) -> String {
    match being_made(one) {
        (_, Some(percent)) if one.state == SnapshotState::Creating => format!("copying {percent:.0}%"),
        _ => state(one).to_owned(),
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

/// With how far it is, while it is made anew.
fn copy_shown(copy: &SnapshotCopy, size: u64) -> String {
    match copy.copied_bytes {
        Some(done) => format!("{} {}%", copy_state(copy), percent(done, size)),
        None => copy_state(copy).to_owned(),
    }
}

/// Of all copies, as far as their nodes have told.
fn sum(one: &Snapshot, of: impl Fn(&SnapshotCopy) -> Option<u64>) -> String {
    let told: Vec<u64> = one.copies.iter().filter_map(of).collect();
    if told.is_empty() {
        return "-".to_owned();
    }
    size::format(told.iter().sum())
}

fn table(snapshots: &[Snapshot]) -> Table {
    let mut table = Table::new(&[
        Column::left("VOLUME"),
        Column::left("NAME"),
        Column::right("SIZE"),
        Column::left("STATE"),
        Column::right("COPIES"),
        Column::right("OWN"),
        Column::right("REFERS"),
        Column::left("CREATED"),
        Column::optional("REASON"),
    ]);
    for one in snapshots {
        let present = one
            .copies
            .iter()
            .filter(|copy| copy.state == SnapshotCopyState::Present);
        table.row([
            one.volume.clone().into(),
            one.name.clone().into(),
            size::format(one.size_bytes).into(),
            state_shown(one).into(),
            format!("{}/{}", present.count(), one.wanted_copies).into(),
            sum(one, |copy| copy.own_bytes).into(),
            sum(one, |copy| copy.allocated_bytes).into(),
            short_time(&one.created).into(),
            one.reason.clone().into(),
        ]);
    }
    table
}

fn describe(one: &Snapshot) -> String {
    let mut fields = Fields::default();
    fields
        .field("Snapshot", format!("{}@{}", one.volume, one.name))
        .field("Id", one.id.as_str())
        .field("Size", size::format(one.size_bytes))
        .field("State", state(one))
        .optional("Reason", &one.reason)
        .field("Created", short_time(&one.created))
        .field("Group", one.group.as_str());
    let mut table = Table::new(&[
        Column::left("NODE"),
        Column::left("POOL"),
        Column::left("STATE"),
        Column::right("OWN"),
        Column::right("REFERS"),
        Column::optional("REASON"),
    ]);
    let shown = |bytes: Option<u64>| bytes.map_or("-".to_owned(), size::format);
    for copy in &one.copies {
        table.row([
            copy.node.clone().into(),
            copy.pool.clone().into(),
            copy_shown(copy, one.size_bytes).into(),
            shown(copy.own_bytes).into(),
            shown(copy.allocated_bytes).into(),
            copy.reason.clone().into(),
        ]);
    }
    format!("{}\n{}", fields.render(), table.render(width()))
}

async fn undo_roll_back(context: &Context, name: &Name) -> Result<(), Failure> {
    let wish = Wish::UndoRollBack {
        volume: &name.volume,
        name: &name.name,
    };
    if context.planned(&wish).await? {
        return Ok(());
    }
    let volume = context.client.undo_roll_back(&name.volume, &name.name).await?;
    context.out.object(&volume, |volume: &Volume| {
        format!("volume {} is again what it was before\n", volume.name)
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
    fn list_and_one() {
        let ready = snapshot(SnapshotState::Ready, "1 of 2 replicas can show it");
        let failed = snapshot(
            SnapshotState::Failed,
            "the pool of the replica on node s2 has not enough room",
        );
        let mut copied = snapshot(SnapshotState::Creating, "");
        for (copy, done) in copied.copies.iter_mut().zip([9 << 30, 4 << 30]) {
            copy.state = SnapshotCopyState::Copying;
            copy.own_bytes = None;
            copy.copied_bytes = Some(done);
        }
        assert_eq!(being_made(&copied), ("being copied; writes go on", Some(40.0)));
        let text = format!(
            "{}\n{}\n{}",
            table(&[ready.clone(), failed, copied.clone()]).render(None),
            describe(&ready),
            describe(&copied)
        );
        insta::assert_snapshot!(anstream::adapter::strip_str(&text).to_string());
    }

    #[test]
    fn names() {
        let name = existing("db1@a").unwrap();
        assert_eq!((name.volume.as_str(), name.name.as_str()), ("db1", "a"));
        for bad in ["db1", "@a", "db1@", ""] {
            assert!(existing(bad).is_err(), "{bad}");
        }
        assert!(new_snapshot("db1@No").is_err());
    }
}
