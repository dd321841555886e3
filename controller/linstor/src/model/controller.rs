//! Records that belong to the whole cluster: the controller's properties, and key-value stores.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::client::{Client, Record};
use crate::properties::Properties;
use crate::reply::Result;

/// The name of the annotation with the [`ControllerRecord`].
pub(crate) const CONTROLLER: &str = "linstor";
/// The name of the annotation with the [`KeyValueStores`].
pub(crate) const KEY_VALUE_STORES: &str = "linstor-stores";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ControllerRecord {
    pub(crate) props: Properties,
    /// The properties of node connections, by [`super::connection_key`].
    pub(crate) connections: BTreeMap<String, Properties>,
}

impl Record for ControllerRecord {
    const KIND: &'static str = "cluster";
}

impl ControllerRecord {
    /// Reads the record. For a tenant it is empty.
    pub(crate) async fn load(client: &Client) -> Result<Self> {
        Ok(client.record(CONTROLLER).await?.unwrap_or_default())
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct KeyValueStores {
    /// By Stor name.
    pub(crate) stores: BTreeMap<String, KeyValueStore>,
}

impl Record for KeyValueStores {
    const KIND: &'static str = "cluster";
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct KeyValueStore {
    pub(crate) name: String,
    pub(crate) props: Properties,
}
