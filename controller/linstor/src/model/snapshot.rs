//! Snapshots.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use stor_api::objects::{self, SnapshotCopyState, SnapshotState};
use stor_api::reads::{self, Filter};
use stor_client::transport::Transport as _;

use super::definition::Definition;
use super::inventory::Inventory;
use super::{flags, milliseconds, spelling, uuid};
use crate::client::{Client, Record};
use crate::input::stor_name;
use crate::properties::Properties;
use crate::reply::{Code, Error, Result};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SnapshotRecord {
    pub(crate) name: String,
    pub(crate) props: Properties,
    /// The properties of the definition and of its volume definition when the snapshot was taken.
    pub(crate) definition_props: Properties,
    pub(crate) volume_props: Properties,
}

impl Record for SnapshotRecord {
    const KIND: &'static str = "snapshot";
}

#[derive(Debug)]
pub(crate) struct Snapshot {
    pub(crate) native: objects::Snapshot,
    pub(crate) record: SnapshotRecord,
}

/// The name of a snapshot's annotation, given Stor names.
pub(crate) fn record_name(volume: &str, snapshot: &str) -> String {
    format!("{volume}@{snapshot}")
}

/// The snapshots of a definition that have not been deleted.
pub(crate) async fn live(client: &Client, definition: &Definition) -> Result<Vec<objects::Snapshot>> {
    if definition.native.is_none() {
        return Ok(Vec::new());
    }
    let mut all: Vec<objects::Snapshot> = client
        .api
        .list(reads::snapshots(&Filter::volume(&definition.key)))
        .await?;
    all.retain(|snapshot| snapshot.state != SnapshotState::Deleting);
    Ok(all)
}

impl Snapshot {
    pub(crate) async fn find(client: &Client, definition: &Definition, name: &str) -> Result<Option<Self>> {
        let (volume, key) = (&definition.key, stor_name(name)?);
        let Some(native) = client.find(reads::snapshot(volume, &key)).await? else {
            return Ok(None);
        };
        let record = client
            .record(&record_name(volume, &key))
            .await?
            .unwrap_or_default();
        Ok(Some(Self { native, record }))
    }

    pub(crate) async fn get(client: &Client, definition: &Definition, name: &str) -> Result<Self> {
        Self::find(client, definition, name).await?.ok_or_else(|| {
            Error::new(
                Code::NoSnapshot,
                format!("snapshot {name} of {} does not exist", definition.name()),
            )
            .remedy("list the snapshots with `linstor snapshot list`")
        })
    }

    /// All snapshots, or those of the volume with the given Stor name.
    pub(crate) async fn all(client: &Client, volume: Option<&str>) -> Result<Vec<Self>> {
        let filter = volume.map_or_default(Filter::volume);
        let natives = client.api.list(reads::snapshots(&filter)).await?;
        if natives.is_empty() {
            return Ok(Vec::new());
        }
        let mut records = client.records().await?;
        let join = |native: objects::Snapshot| Self {
            record: records
                .remove(&record_name(&native.volume, &native.name))
                .unwrap_or_default(),
            native,
        };
        Ok(natives.into_iter().map(join).collect())
    }

    pub(crate) fn name(&self) -> &str {
        spelling(&self.record.name, &self.native.name)
    }

    /// The Stor names of the nodes that hold the snapshot.
    pub(crate) fn nodes(&self) -> BTreeSet<&str> {
        use SnapshotCopyState::{Creating, Offline, Present};
        let held = self
            .native
            .copies
            .iter()
            .filter(|copy| matches!(copy.state, Creating | Present | Offline));
        held.map(|copy| copy.node.as_str()).collect()
    }

    /// `definition` is the client's spelling of the snapshot's volume.
    pub(crate) fn to_json(&self, definition: &str, inventory: &Inventory) -> Value {
        let snapshot = &self.native;
        let on_node = |node| {
            json!({
                "snapshot_name": self.name(),
                "node_name": inventory.node_name(node),
                "create_timestamp": milliseconds(&snapshot.created),
                "flags": [],
                "uuid": uuid(&["snapshot", &snapshot.id, node]),
                "snapshot_volumes": [{"vlm_nr": 0, "uuid": uuid(&["snapshot-volume", &snapshot.id, node])}],
            })
        };
        json!({
            "name": self.name(),
            "resource_name": definition,
            "nodes": self.nodes().into_iter().map(|node| inventory.node_name(node)).collect::<Vec<_>>(),
            "props": self.record.props,
            "snapshot_definition_props": self.record.props,
            "resource_definition_props": self.record.definition_props,
            "flags": flags([
                ("SUCCESSFUL", snapshot.state == SnapshotState::Ready),
                ("FAILED_DEPLOYMENT", snapshot.state == SnapshotState::Failed),
                ("DELETE", snapshot.state == SnapshotState::Deleting),
            ]),
            "volume_definitions": [{
                "volume_number": 0,
                "size_kib": snapshot.size_bytes / 1024,
                "volume_definition_props": self.record.volume_props,
            }],
            "uuid": snapshot.id,
            "snapshots": self.nodes().into_iter().map(on_node).collect::<Vec<_>>(),
        })
    }
}
