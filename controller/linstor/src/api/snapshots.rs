//! Handlers that list, create and delete snapshots.

use std::collections::BTreeMap;

use serde::Deserialize;
use stor_api::calls;
use stor_api::objects::{SnapshotSpec, SnapshotState, SnapshotsSpec};
use stor_api::reads;
use stor_client::goal::Poller;
use stor_client::snapshot;
use stor_client::transport::Transport as _;

use crate::client::{Client, unmet};
use crate::input::{Input, stor_name};
use crate::model::definition::{Definition, DefinitionRecord};
use crate::model::inventory::Inventory;
use crate::model::snapshot::{Snapshot, SnapshotRecord, record_name};
use crate::model::spelling;
use crate::operations::release::release_dead_hosts;
use crate::operations::{DELETION_TIMEOUT, WORK_TIMEOUT};
use crate::properties::{Initial, Scope};
use crate::reply::{Code, Entry, Error, Object, Reply, Result};

/// The native limit for snapshots that are taken together.
const MAX_GROUP: usize = 64;

/// Lists the snapshots of one definition, or of all.
pub(super) async fn list(client: &Client, name: Option<&str>, input: &Input<'_>) -> Result<Reply> {
    let (volumes, nodes, names) = (
        input.names("resources"),
        input.names("nodes"),
        input.names("snapshots"),
    );
    let (mut snapshots, records) = match name {
        Some(name) => {
            let Definition { key, record, native } = Definition::get(client, name).await?;
            let snapshots = if native.is_some() {
                Snapshot::all(client, Some(&key)).await?
            } else {
                Vec::new()
            };
            (snapshots, BTreeMap::from([(key, record)]))
        }
        None => (
            Snapshot::all(client, None).await?,
            client.records::<DefinitionRecord>().await?,
        ),
    };
    snapshots.retain(|one| {
        let is_on_node = nodes.matches("") || one.nodes().iter().any(|node| nodes.matches(node));
        volumes.matches(&one.native.volume) && names.matches(&one.native.name) && is_on_node
    });
    let inventory = Inventory::load(client).await?;
    let to_json = |snapshot: &Snapshot| {
        let volume = &snapshot.native.volume;
        snapshot.to_json(
            spelling(records.get(volume).map_or("", |record| &record.name), volume),
            &inventory,
        )
    };
    Ok(Reply::list(input.select(snapshots.iter().map(to_json))))
}

pub(super) async fn get(client: &Client, name: &str, snapshot: &str) -> Result<Reply> {
    let definition = Definition::get(client, name).await?;
    let snapshot = Snapshot::get(client, &definition, snapshot).await?;
    Ok(Reply::object(
        &snapshot.to_json(definition.name(), &Inventory::load(client).await?),
    ))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Create {
    name: String,
    resource_name: String,
    nodes: Vec<String>,
    props: Initial,
    snapshot_definition_props: Initial,
}

pub(super) async fn create(client: &Client, name: &str, input: &Input<'_>) -> Result<Reply> {
    let request = Create {
        resource_name: name.to_owned(),
        ..input.body()?
    };
    take(client, &[request]).await
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct CreateGroup {
    snapshots: Vec<Create>,
}

pub(super) async fn create_group(client: &Client, input: &Input<'_>) -> Result<Reply> {
    take(client, &input.body::<CreateGroup>()?.snapshots).await
}

/// Takes snapshots at one instant, and waits until all are ready.
async fn take(client: &Client, requests: &[Create]) -> Result<Reply> {
    if requests.is_empty() || requests.len() > MAX_GROUP {
        return Err(Error::invalid(format!(
            "a request must name 1 to {MAX_GROUP} snapshots"
        )));
    }
    let (mut planned, mut entries) = (Vec::new(), Vec::new());
    for request in requests {
        let (definition, key) = (
            Definition::get(client, &request.resource_name).await?,
            stor_name(&request.name)?,
        );
        let volume = definition.require_volume()?;
        let existing = Snapshot::find(client, &definition, &key).await?;
        if existing.is_some_and(|existing| existing.native.state != SnapshotState::Failed) {
            return Err(Error::new(
                Code::SnapshotExists,
                format!(
                    "snapshot {} of {} already exists",
                    request.name,
                    definition.name()
                ),
            ));
        }
        entries.push(
            Object::Snapshot
                .created(&request.name)
                .with("RscDfn", definition.name()),
        );
        if !request.nodes.is_empty() && request.nodes.len() != volume.replicas.len() {
            entries.push(Entry::warning(
                "the snapshot is stored on every diskful node, not only on those that were named",
            ));
        }
        entries.extend(request.props.0.check(Scope::Other)?);
        entries.extend(request.snapshot_definition_props.0.check(Scope::Other)?);
        release_dead_hosts(client, &definition).await?;
        let mut props = request.props.to_map();
        props.extend(request.snapshot_definition_props.to_map());
        let record = SnapshotRecord {
            name: request.name.clone(),
            props,
            definition_props: definition.record.props,
            volume_props: definition.record.volume_props,
        };
        planned.push((definition.key, key, record));
    }
    let snapshots = planned
        .iter()
        .map(|(volume, name, _)| SnapshotSpec {
            volume: volume.clone(),
            name: name.clone(),
        })
        .collect::<Vec<_>>();
    client
        .api
        .send(calls::create_snapshots(&SnapshotsSpec {
            snapshots,
            freeze: false,
        }))
        .await?;
    for (volume, name, record) in &planned {
        client
            .edit(&record_name(volume, name), |stored: &mut SnapshotRecord| {
                stored.clone_from(record);
            })
            .await?;
    }
    for (volume, name, _) in &planned {
        let title = format!("{volume}@{name}");
        let mut poller = Poller::new(WORK_TIMEOUT);
        let ready = poller.watch(client, reads::snapshot(volume, name), |found| {
            snapshot::ready(&title, found)
        });
        ready
            .await?
            .map_err(|cause| unmet(&format!("snapshot {title}"), cause))?;
    }
    Ok(Reply::created(entries))
}

pub(super) async fn delete(client: &Client, name: &str, snapshot: &str, input: &Input<'_>) -> Result<Reply> {
    let found = match Definition::find(client, name).await? {
        Some(definition) => Snapshot::find(client, &definition, snapshot).await?,
        None => None,
    };
    let Some(found) = found else {
        return Ok(Object::Snapshot.already_absent(snapshot));
    };
    let nodes = input.names("nodes");
    if !found.nodes().iter().all(|node| nodes.matches(node)) {
        return Err(
            Error::unsupported("deleting a snapshot on only some of its nodes").remedy("omit the nodes"),
        );
    }
    client
        .delete(calls::delete_snapshot(&found.native.volume, &found.native.name))
        .await?;
    let read = reads::snapshot(&found.native.volume, &found.native.name);
    if Poller::new(DELETION_TIMEOUT)
        .watch(client, read, snapshot::deleted)
        .await?
        .is_err()
    {
        return Ok(Reply::ok([Entry::warning(
            "the deletion continues in the background",
        )]));
    }
    Ok(Reply::ok([Object::Snapshot.deleted(found.name())]))
}
