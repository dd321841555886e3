//! `storctl volume delete`.

use stor_api::client::{Client, Error, Filter};
use stor_api::objects::{Tombstone, TombstoneState, Volume};
use stor_api::{calls, size};

use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::output::table::Table;
use crate::output::{Done, width};
use crate::snapshot_name::Name;
use crate::wait::{self, GoalState};

pub(super) async fn delete(
    context: &Context,
    name: &str,
    force: bool,
    snapshots: bool,
) -> Result<(), Failure> {
    let to_delete = if snapshots {
        snapshots_of(context, name).await?
    } else {
        Vec::new()
    };
    let call = if to_delete.is_empty() {
        calls::delete_volume(name, force)
    } else {
        calls::delete_volume_and_snapshots(name, force)
    };
    let request = context.prepare(call).await?;
    // Fetch the volume first: its id distinguishes its tombstones from those of earlier volumes with the same
    // name.
    let volume = context.client.volume(name).await?;
    let flags = [(!to_delete.is_empty(), " --snapshots"), (force, " --force")];
    let flags = flags
        .map(|(is_set, flag)| if is_set { flag } else { "" })
        .concat();
    request
        .confirm(&format!("storctl volume delete {name}{flags}"))
        .await?;
    request.send().await?;
    if force {
        return finish_forced_delete(context, &volume).await;
    }
    if context.no_wait {
        return context.out.done(
            &Done::new("volume", name, "deleting"),
            &format!("volume {} is being deleted", volume.label()),
        );
    }
    wait::volume::wait_until_deleted(context, name).await?;
    for snapshot in &to_delete {
        wait::snapshot::wait_until_deleted(context, snapshot).await?;
    }
    let text = format!("volume {} deleted", volume.label());
    context.out.done(&Done::new("volume", name, "deleted"), &text)
}

/// Marks a volume for deferred deletion: it is deleted together with its last snapshot.
pub(super) async fn delete_deferred(context: &Context, name: &str) -> Result<(), Failure> {
    let request = context.prepare(calls::retire_volume(name)).await?;
    let volume = context.client.volume(name).await?.label();
    request
        .confirm(&format!("storctl volume delete {name} --keep-snapshots"))
        .await?;
    request.send().await?;
    context.out.done(
        &Done::new("volume", name, "deleting"),
        &format!("volume {volume} will be deleted when it has no more snapshots"),
    )
}

async fn snapshots_of(context: &Context, name: &str) -> Result<Vec<Name>, Failure> {
    let filter = Filter::volume(name);
    let found = context.client.snapshots(&filter).await?;
    let names = found.into_iter().map(|snapshot| Name {
        volume: snapshot.volume,
        name: snapshot.name,
    });
    Ok(names.collect())
}

/// Finishes a forced deletion, after the volume has been removed from the catalogue. Waits for the online
/// nodes to remove their replicas, and lists the replicas that remain.
pub(super) async fn finish_forced_delete(context: &Context, volume: &Volume) -> Result<(), Failure> {
    let name = &volume.name;
    let remaining = if context.no_wait {
        remaining_tombstones(context, volume).await?
    } else {
        wait_for_cleanup(context, volume).await?
    };
    let done = Done {
        left_behind: Some(&remaining),
        ..Done::new("volume", name, "deleted")
    };
    let mut text = format!("volume {} deleted", volume.label());
    if !remaining.is_empty() {
        let table = table(&remaining).render(width());
        text = format!(
            "{text}; these replicas remain and will be removed when their nodes are able to:\n\n{}",
            table.trim_end()
        );
    }
    context.out.done(&done, &text)
}

/// Waits until no node is still removing a replica, and returns the remaining tombstones. A timeout is not an
/// error, because the volume is already deleted.
async fn wait_for_cleanup(context: &Context, volume: &Volume) -> Result<Vec<Tombstone>, Failure> {
    let operation = format!("deletion of volume {}", volume.name);
    let result = wait::until(context, &operation, || async {
        let remaining = remaining_tombstones(context, volume).await?;
        let busy: Vec<&str> = remaining
            .iter()
            .filter(|tombstone| tombstone.state == TombstoneState::Removing)
            .map(|tombstone| tombstone.node.as_str())
            .collect();
        Ok(if busy.is_empty() {
            GoalState::Done(remaining)
        } else {
            GoalState::Pending(format!("removing replicas on {}", busy.join(", ")), None)
        })
    })
    .await;
    match result {
        Err(failure) if failure.exit == Exit::TimedOut => remaining_tombstones(context, volume).await,
        result => result,
    }
}

async fn remaining_tombstones(context: &Context, volume: &Volume) -> Result<Vec<Tombstone>, Failure> {
    let filter = Filter::volume(&volume.name);
    let mut remaining = tombstones(&context.client, &filter).await?;
    remaining.retain(|tombstone| tombstone.volume_id == volume.id);
    Ok(remaining)
}

/// Lists the replicas of deleted volumes that nodes still hold. Returns an empty list if the caller is not
/// authorized to see them.
pub(crate) async fn tombstones(client: &Client, filter: &Filter) -> Result<Vec<Tombstone>, Failure> {
    match client.tombstones(filter).await {
        Err(Error::Unauthorized(_)) => Ok(Vec::new()),
        result => Ok(result?),
    }
}

/// Builds the table of replicas of deleted volumes that nodes still hold.
pub(crate) fn table(remaining: &[Tombstone]) -> Table {
    table! { tombstone in remaining;
        let allocated = match tombstone.allocated_bytes {
            Some(bytes) => size::format(bytes),
            None => format!("up to {}", size::format(tombstone.size_bytes)),
        };
        let state = match tombstone.state {
            TombstoneState::Removing => "being removed",
            TombstoneState::Offline => "offline",
            TombstoneState::Failed => "failed",
        };
        "VOLUME" left => tombstone.volume.clone(),
        "NODE" left => tombstone.node.clone(),
        "POOL" left => tombstone.pool.clone(),
        "ALLOCATED" right => allocated,
        "STATE" left => state,
        "REASON" optional => tombstone.reason.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tombstone_table_output() {
        let remaining = |node: &str, allocated_bytes, state, reason: &str| Tombstone {
            volume: "db1".into(),
            volume_id: "0191d5b4-0000-7000-8000-000000000001".into(),
            replica: 0,
            node: node.into(),
            pool: "sp01".into(),
            size_bytes: 10 << 30,
            allocated_bytes,
            state,
            reason: reason.into(),
            deleted: "2026-01-01T00:00:00Z".into(),
        };
        let all = [
            remaining(
                "s1",
                Some(3 << 30),
                TombstoneState::Offline,
                "node s1 is not connected",
            ),
            remaining("s2", None, TombstoneState::Failed, "/srv/stor is gone"),
            remaining("s3", Some(4096), TombstoneState::Removing, ""),
        ];
        insta::assert_snapshot!(anstream::adapter::strip_str(&table(&all).render(None)).to_string());
    }
}
