//! Resource definitions and their volume definition.
//!
//! A definition is a volume. A volume cannot exist without replicas, so a definition without diskful resources is
//! only a record. A volume without a record is a definition too.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use stor_api::objects::{Volume, VolumeState};
use stor_api::reads::{self, Filter};
use stor_client::transport::Transport as _;

use super::controller::ControllerRecord;
use super::group::{DEFAULT_GROUP, DEFAULT_KEY, Group};
use super::{flags, spelling, uuid};
use crate::client::{Client, Record};
use crate::input::{Names, is_true, stor_name};
use crate::properties::{Properties, TWO_PRIMARIES};
use crate::reply::{Code, Error, Result};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct DefinitionRecord {
    pub(crate) name: String,
    pub(crate) external_name: Option<String>,
    /// The class that the volume will get.
    pub(crate) class: Option<String>,
    pub(crate) props: Properties,
    /// The size that the volume will get. Without it and without a volume, there is no volume definition.
    pub(crate) size_kib: Option<u64>,
    pub(crate) volume_props: Properties,
    /// Set before the volume is deleted on its own, so that the definition stays.
    pub(crate) outlives_volume: bool,
    /// The volume from which this one is being cloned.
    pub(crate) clone_of: Option<String>,
    /// By the node's Stor name.
    pub(crate) resources: BTreeMap<String, ResourceRecord>,
    /// The properties of resource connections, by [`super::connection_key`].
    pub(crate) connections: BTreeMap<String, Properties>,
}

impl Record for DefinitionRecord {
    const KIND: &'static str = "volume";

    fn outlives_object(&self) -> bool {
        self.outlives_volume
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ResourceRecord {
    /// The resource exists even while the node has neither a replica nor the device.
    pub(crate) is_diskless: bool,
    /// The node has asked for the device while another had it open, and gets it when two primaries are allowed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) awaits_device: bool,
    pub(crate) props: Properties,
    pub(crate) volume_props: Properties,
}

#[derive(Debug)]
pub(crate) struct Definition {
    /// The Stor name.
    pub(crate) key: String,
    pub(crate) record: DefinitionRecord,
    /// The volume, in any state.
    pub(crate) native: Option<Volume>,
}

pub(crate) fn not_found(name: &str) -> Error {
    Error::new(
        Code::NoDefinition,
        format!("resource definition {name} does not exist"),
    )
    .remedy("list the definitions with `linstor resource-definition list`")
}

impl Definition {
    pub(crate) async fn find(client: &Client, name: &str) -> Result<Option<Self>> {
        let key = stor_name(name)?;
        let record = client.record(&key).await?;
        let native: Option<Volume> = client.find(reads::volume(&key)).await?;
        Ok((record.is_some() || native.is_some()).then(|| Self {
            key,
            record: record.unwrap_or_default(),
            native,
        }))
    }

    pub(crate) async fn get(client: &Client, name: &str) -> Result<Self> {
        Self::find(client, name).await?.ok_or_else(|| not_found(name))
    }

    /// The definitions with the given names, sorted.
    pub(crate) async fn all(client: &Client, names: &Names) -> Result<Vec<Self>> {
        Self::first(client, names, usize::MAX).await
    }

    /// The first `count` of [`Self::all`]. Without names, it loads no other volumes.
    pub(crate) async fn first(client: &Client, names: &Names, count: usize) -> Result<Vec<Self>> {
        if let Some(name) = names.single() {
            return Ok(Vec::from_iter(Self::find(client, name).await?));
        }
        let mut records = client.records().await?;
        let volumes: Vec<Volume> = client
            .api
            .list_first(
                reads::volumes(&Filter::default()),
                if names.is_any() { count } else { usize::MAX },
            )
            .await?;
        let join = |volume: Volume| Self {
            key: volume.name.clone(),
            record: records.remove(&volume.name).unwrap_or_default(),
            native: Some(volume),
        };
        let mut all: Vec<Self> = volumes.into_iter().map(join).collect();
        all.extend(records.into_iter().map(|(key, record)| Self {
            key,
            record,
            native: None,
        }));
        all.retain(|definition| names.matches(&definition.key));
        all.sort_by(|a, b| a.key.cmp(&b.key));
        all.truncate(count);
        Ok(all)
    }

    pub(crate) fn name(&self) -> &str {
        spelling(&self.record.name, &self.key)
    }

    /// Reads the present state of the volume, if there is one.
    pub(crate) async fn find_volume(&self, client: &Client) -> Result<Option<Volume>> {
        client.find(reads::volume(&self.key)).await
    }

    /// The volume, unless it has been deleted.
    pub(crate) fn volume(&self) -> Option<&Volume> {
        self.native
            .as_ref()
            .filter(|volume| volume.state != VolumeState::Deleting)
    }

    /// The volume, for an operation that needs its data.
    pub(crate) fn require_volume(&self) -> Result<&Volume> {
        self.volume().ok_or_else(|| {
            Error::new(
                Code::Failed,
                format!("resource definition {} has no diskful resource", self.name()),
            )
            .remedy(format!(
                "place it first: linstor resource create {} --auto-place 2",
                self.name()
            ))
        })
    }

    /// Reads the volume again, during a wait.
    pub(crate) async fn reload_volume(&self, client: &Client) -> Result<Volume> {
        let volume = self.find_volume(client).await?;
        volume.ok_or_else(|| {
            Error::new(
                Code::Failed,
                format!("{} was deleted during the request", self.name()),
            )
        })
    }

    pub(crate) fn size_kib(&self) -> Option<u64> {
        self.volume()
            .map(|volume| volume.size_bytes / 1024)
            .or(self.record.size_kib)
    }

    pub(crate) fn is_deleting(&self) -> bool {
        let is_deleting = |volume: &Volume| volume.state == VolumeState::Deleting && !volume.retired;
        self.native.as_ref().is_some_and(is_deleting) && !self.record.outlives_volume
    }

    /// The Stor name of the group. Its class may have been deleted.
    pub(crate) fn group_key(&self) -> &str {
        let class = self
            .native
            .as_ref()
            .map_or(&self.record.class, |volume| &volume.class);
        class.as_deref().unwrap_or(DEFAULT_KEY)
    }

    pub(crate) async fn group(&self, client: &Client) -> Result<Group> {
        match Group::find(client, self.group_key()).await? {
            Some(group) => Ok(group),
            None => Group::get(client, DEFAULT_GROUP).await,
        }
    }

    /// The properties in effect. The volume definition overrides the definition, which overrides its group, which
    /// overrides the controller.
    pub(crate) async fn effective_properties(&self, client: &Client) -> Result<Properties> {
        let group = self.group(client).await?.record;
        let mut properties = ControllerRecord::load(client).await?.props;
        properties.extend(group.props);
        properties.extend(group.volume_group.unwrap_or_default());
        properties.extend(self.record.props.clone());
        properties.extend(self.record.volume_props.clone());
        let mut connections = self
            .record
            .connections
            .values()
            .filter_map(|one| one.get(TWO_PRIMARIES));
        if let Some(allowed) = connections.find(|value| is_true(value)) {
            properties.insert(TWO_PRIMARIES.to_owned(), allowed.clone());
        }
        Ok(properties)
    }

    pub(crate) fn to_json(&self, groups: &[Group], with_volume_definitions: bool) -> Value {
        let group = groups.iter().find(|group| group.key() == self.group_key());
        let is_ready = self
            .volume()
            .is_some_and(|volume| volume.state != VolumeState::Creating);
        json!({
            "name": self.name(),
            "external_name": self.record.external_name,
            "props": self.record.props,
            "flags": flags([("DELETE", self.is_deleting()), ("CLONING", self.record.clone_of.is_some() && !is_ready)]),
            "layer_data": [{"type": "DRBD", "data": drbd_definition()}, {"type": "STORAGE"}],
            "uuid": uuid(&["definition", &self.key]),
            "resource_group_name": group.map_or(DEFAULT_GROUP, Group::name),
            "volume_definitions": with_volume_definitions.then(|| Vec::from_iter(self.volume_definition_json())),
        })
    }

    pub(crate) fn volume_definition_json(&self) -> Option<Value> {
        let volume = self.volume();
        Some(json!({
            "volume_number": 0,
            "size_kib": self.size_kib()?,
            "props": self.record.volume_props,
            "flags": flags([
                ("RESIZE", volume.is_some_and(|volume| volume.growing_to_bytes.is_some())),
                ("ENCRYPTED", volume.is_some_and(|volume| volume.encrypted)),
            ]),
            "layer_data": [{"type": "DRBD", "data": drbd_volume_definition()}, {"type": "STORAGE"}],
            "uuid": uuid(&["volume-definition", &self.key]),
        }))
    }
}

/// Clients crash without DRBD's fields. Stor has no port, minor number or activity log for a volume, so they are 0.
pub(super) fn drbd_definition() -> Value {
    json!({
        "resource_name_suffix": "", "peer_slots": 7, "al_stripes": 0, "al_stripe_size_kib": 0, "port": 0,
        "transport_type": "IP", "down": false,
    })
}

pub(super) fn drbd_volume_definition() -> Value {
    json!({"resource_name_suffix": "", "volume_number": 0, "minor_number": 0})
}
