//! Deletion of replicas and volumes. An idle device is removed first, and an open one blocks the deletion.

use stor_api::calls;
use stor_api::objects::{Replica, Volume, VolumeState};
use stor_client::goal::{GoalState, Poller};
use stor_client::transport::Transport as _;
use stor_client::volume;

use super::DELETION_TIMEOUT;
use super::placement::set_replica_count;
use super::release::{Fence, remove_devices};
use crate::client::Client;
use crate::model::definition::{Definition, DefinitionRecord};
use crate::model::node::Node;
use crate::model::snapshot;
use crate::reply::{Code, Entry, Error, Result};

/// Removes all devices before the volume's data is discarded, and returns their nodes. A protected volume keeps
/// them, because the catalogue would reject the next step.
pub(crate) async fn release_for_discard(client: &Client, definition: &Definition) -> Result<Vec<String>> {
    reject_protected(definition)?;
    remove_devices(client, definition, None, Fence::IfUnused).await
}

fn reject_protected(definition: &Definition) -> Result<()> {
    if let Some(volume) = definition.volume().filter(|volume| volume.protected) {
        let message = format!("{} is protected against deletion and rollback", definition.name());
        let remedy = format!(
            "if its data is no longer needed: storctl volume set {} --no-protect",
            volume.name
        );
        return Err(Error::new(Code::InUse, message).remedy(remedy));
    }
    Ok(())
}

/// Removes one of several replicas. Returns a warning if the removal is pending.
pub(crate) async fn remove_replica(
    client: &Client,
    definition: &Definition,
    replica: &Replica,
) -> Result<Option<Entry>> {
    client
        .delete(calls::delete_replica(&definition.key, replica.id, false))
        .await?;
    set_replica_count(client, definition, |existing| existing).await?;
    wait(client, definition, |volume| match volume {
        Some(volume) if volume.replicas.iter().any(|one| one.id == replica.id) => {
            GoalState::pending(&volume.reason, "removing the replica")
        }
        _ => GoalState::Done(()),
    })
    .await
}

/// Deletes the volume and its data, and keeps the definition and the snapshots. With `keeps_size`, the volume
/// definition stays too.
pub(crate) async fn delete_volume(
    client: &Client,
    definition: &Definition,
    keeps_size: bool,
) -> Result<Option<Entry>> {
    let volume = definition.volume();
    if volume.is_some() {
        release_for_discard(client, definition).await?;
    }
    let untie = |record: &mut DefinitionRecord| {
        record.size_kib = definition.size_kib().filter(|_| keeps_size);
        if !keeps_size {
            record.volume_props.clear();
        }
        if let Some(volume) = volume {
            record.class.clone_from(&volume.class);
            (record.outlives_volume, record.clone_of) = (true, None);
            record.resources.clear();
        }
    };
    client.edit(&definition.key, untie).await?;
    if volume.is_none() {
        return Ok(None);
    }
    client.api.send(calls::retire_volume(&definition.key)).await?;
    wait(client, definition, volume::retired).await
}

/// Deletes a definition with its volume.
pub(crate) async fn delete_definition(client: &Client, definition: &Definition) -> Result<Option<Entry>> {
    // First, or the caller would be told to delete its snapshots in vain.
    reject_protected(definition)?;
    if let Some(snapshot) = snapshot::live(client, definition).await?.first() {
        let message = format!(
            "cannot delete {}, because it has the snapshot {}",
            definition.name(),
            snapshot.name
        );
        return Err(Error::new(Code::SnapshotExists, message).remedy("delete its snapshots first"));
    }
    if definition.volume().is_some() {
        release_for_discard(client, definition).await?;
        client
            .delete(calls::delete_volume(&definition.key, false))
            .await?;
    }
    // The record of a volume is deleted with it. Deleting it afterwards could hit a new definition of that name.
    if definition.volume().is_none() || definition.record.outlives_volume {
        client.delete_record::<DefinitionRecord>(&definition.key).await?;
    }
    wait(client, definition, volume::deleted).await
}

/// Waits for a goal of the volume. Returns a warning if that takes too long.
async fn wait(
    client: &Client,
    definition: &Definition,
    goal: impl Fn(Option<Volume>) -> GoalState<()>,
) -> Result<Option<Entry>> {
    let id = definition.native.as_ref().map(|volume| &volume.id);
    let mut poller = Poller::new(DELETION_TIMEOUT);
    loop {
        let found = definition
            .find_volume(client)
            .await?
            .filter(|volume| Some(&volume.id) == id);
        let (GoalState::Pending(status, _), Some(volume)) = (goal(found.clone()), found) else {
            return Ok(None);
        };
        if waits_for_offline_nodes(client, &volume).await? || !poller.pause().await {
            return Ok(Some(
                Entry::warning("the deletion continues in the background").details(status),
            ));
        }
    }
}

/// Whether only offline nodes have yet to remove a deleted volume. Proxmox holds a lock during the request.
async fn waits_for_offline_nodes(client: &Client, volume: &Volume) -> Result<bool> {
    if volume.state != VolumeState::Deleting {
        return Ok(false);
    }
    for replica in &volume.replicas {
        // A tenant does not see storage nodes.
        if Node::find(client, &replica.node)
            .await?
            .is_none_or(|node| node.is_online())
        {
            return Ok(false);
        }
    }
    Ok(!volume.replicas.is_empty())
}
