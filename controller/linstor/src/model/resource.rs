//! Resources: a definition on one node. A diskful resource is a replica, and a diskless one is an attachment.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};
use stor_api::objects::{Attachment, AttachmentState, Replica, ReplicaState, Volume, VolumeState};
use stor_client::volume::staying;

use super::definition::{Definition, ResourceRecord, drbd_definition, drbd_volume_definition};
use super::inventory::Inventory;
use super::pool::{DISKLESS_POOL, Pool};
use super::{flags, milliseconds, uuid};
use crate::input::stor_name;
use crate::properties::POOL;
use crate::reply::{Code, Error, Result};

/// linstor-csi reports a volume as abnormal if its promotion score is 0. Other values mean nothing to clients.
const HEALTHY_SCORE: u32 = 10_101;

#[derive(Debug)]
pub(crate) struct Resource<'a> {
    definition: &'a Definition,
    volume: &'a Volume,
    /// The node's Stor name.
    pub(crate) node: &'a str,
    pub(crate) replica: Option<&'a Replica>,
    pub(crate) attachment: Option<&'a Attachment>,
    record: Option<&'a ResourceRecord>,
}

/// Whether a node has the device open. Without a report from the node, an attached device counts as open.
pub(crate) fn is_in_use(volume: &Volume, attachment: &Attachment) -> bool {
    match attachment.state {
        AttachmentState::Attached | AttachmentState::Suspended => !volume.idle_on.contains(&attachment.node),
        _ => volume.open_on.contains(&attachment.node),
    }
}

impl<'a> Resource<'a> {
    /// The resources of a definition, sorted by node.
    pub(crate) fn all(definition: &'a Definition) -> Vec<Self> {
        let Some(volume) = definition.native.as_ref().filter(|volume| !volume.retired) else {
            return Vec::new();
        };
        let records = &definition.record.resources;
        let diskless = records
            .iter()
            .filter(|(_, record)| record.is_diskless)
            .map(|(node, _)| node);
        let replicas = volume.replicas.iter().map(|replica| &replica.node);
        let attachments = volume.attachments.iter().map(|attachment| &attachment.node);
        let nodes: BTreeSet<&String> = diskless.chain(replicas).chain(attachments).collect();
        let staying = staying(volume);
        let resource = |node: &'a String| Self {
            definition,
            volume,
            node,
            // During a move between two of its pools, a node has two replicas.
            replica: staying
                .iter()
                .copied()
                .chain(&volume.replicas)
                .find(|replica| replica.node == *node),
            attachment: volume
                .attachments
                .iter()
                .find(|attachment| attachment.node == *node),
            record: records.get(node),
        };
        nodes.into_iter().map(resource).collect()
    }

    /// Like [`Self::all`], without the diskless resources of nodes that have been deleted.
    pub(crate) fn existing(definition: &'a Definition, inventory: &Inventory) -> Vec<Self> {
        let mut all = Self::all(definition);
        all.retain(|one| {
            one.replica.is_some() || one.attachment.is_some() || inventory.nodes.contains_key(one.node)
        });
        all
    }

    pub(crate) fn find(definition: &'a Definition, node: &str) -> Result<Option<Self>> {
        let node = stor_name(node)?;
        Ok(Self::all(definition)
            .into_iter()
            .find(|resource| resource.node == node))
    }

    pub(crate) fn get(definition: &'a Definition, node: &str) -> Result<Self> {
        Self::find(definition, node)?.ok_or_else(|| {
            Error::new(
                Code::NoResource,
                format!("resource {} does not exist on node {node}", definition.name()),
            )
        })
    }

    /// The Stor name of the pool.
    pub(crate) fn pool_key(&self) -> &str {
        self.replica
            .map_or("dfltdisklessstorpool", |replica| &replica.pool)
    }

    fn pool<'i>(&self, inventory: &'i Inventory) -> Option<&'i Pool> {
        inventory.pool(self.node, &self.replica?.pool)
    }

    fn pool_name(&self, inventory: &Inventory) -> String {
        let unlisted = self.replica.map_or(DISKLESS_POOL, |replica| &replica.pool);
        self.pool(inventory).map_or(unlisted, Pool::name).to_owned()
    }

    fn is_connected(&self, inventory: &Inventory) -> bool {
        match self.replica {
            Some(replica) => replica.state != ReplicaState::Offline,
            None => inventory
                .nodes
                .get(self.node)
                .is_some_and(super::node::Node::is_online),
        }
    }

    fn disk_state(&self) -> &'static str {
        self.replica.map_or("Diskless", |replica| match replica.state {
            ReplicaState::InSync => "UpToDate",
            ReplicaState::Creating => "Attaching",
            ReplicaState::Syncing => "Inconsistent",
            ReplicaState::Stale => "Outdated",
            ReplicaState::Failed => "Failed",
            ReplicaState::Offline | ReplicaState::Deleting => "DUnknown",
        })
    }

    /// The device, or the link that it will have. Proxmox asks for the path before it activates a disk.
    fn device(&self) -> String {
        match self.attachment.filter(|one| !one.device.is_empty()) {
            Some(attachment) => attachment.device.clone(),
            None => format!("/dev/drbd/by-res/{}/0", self.definition.name()),
        }
    }

    /// The other resources, by the client's spelling of their node.
    fn peers(&self, inventory: &Inventory, value: impl Fn(&Resource<'_>) -> Value) -> Map<String, Value> {
        let others = Self::existing(self.definition, inventory)
            .into_iter()
            .filter(|peer| peer.node != self.node);
        others
            .map(|peer| (inventory.node_name(peer.node).to_owned(), value(&peer)))
            .collect()
    }

    fn drbd_volume(&self) -> Value {
        json!({
            "drbd_volume_definition": drbd_volume_definition(),
            "device_path": self.device(),
            "meta_disk": "internal",
            "allocated_size_kib": self.allocated_kib(),
            "usable_size_kib": self.volume.size_bytes / 1024,
            "disk_state": self.disk_state(),
        })
    }

    /// Has no device path, because a client must never open a replica.
    fn storage_volume(&self) -> Value {
        json!({
            "volume_number": 0,
            "allocated_size_kib": self.allocated_kib(),
            "usable_size_kib": self.volume.size_bytes / 1024,
            "disk_state": "[]",
        })
    }

    fn allocated_kib(&self) -> u64 {
        self.replica.map_or(0, |replica| replica.allocated_bytes / 1024)
    }

    pub(crate) fn to_json(&self, inventory: &Inventory) -> Value {
        let is_diskless = self.replica.is_none();
        let is_leaving =
            self.replica.is_some_and(|replica| replica.leaving) || self.volume.state == VolumeState::Deleting;
        let mut props = self.record.map_or_default(|record| record.props.clone());
        props.insert(POOL.to_owned(), self.pool_name(inventory));
        let is_connected = self.is_connected(inventory);
        let connections = self.peers(inventory, |peer| {
            let connected = is_connected && peer.is_connected(inventory);
            json!({"connected": connected, "message": if connected { "Connected" } else { "Connecting" }})
        });
        let in_use = |attachment| is_in_use(self.volume, attachment);
        let is_usable =
            is_connected && matches!(self.volume.state, VolumeState::Healthy | VolumeState::Degraded);
        json!({
            "name": self.definition.name(),
            "node_name": inventory.node_name(self.node),
            "props": props,
            "flags": flags([("DISKLESS", is_diskless), ("DRBD_DISKLESS", is_diskless), ("DELETE", is_leaving)]),
            "uuid": uuid(&["resource", &self.definition.key, self.node]),
            "create_timestamp": milliseconds(&self.volume.created),
            "state": {"in_use": is_connected.then(|| self.attachment.is_some_and(in_use))},
            "layer_object": {
                "type": "DRBD",
                "resource_name_suffix": "",
                "drbd": {
                    "drbd_resource_definition": drbd_definition(),
                    "node_id": self.replica.map_or(0, |replica| replica.id),
                    "tcp_ports": [], "peer_slots": 7, "al_stripes": 0, "al_size": 0,
                    "flags": flags([("DISKLESS", is_diskless)]),
                    "drbd_volumes": [self.drbd_volume()],
                    "connections": connections,
                    "promotion_score": if is_usable { HEALTHY_SCORE } else { 0 },
                    "may_promote": is_usable && !self.volume.attachments.iter().any(in_use),
                },
                "children": [{
                    "type": "STORAGE", "resource_name_suffix": "", "children": [],
                    "storage": {"storage_volumes": [self.storage_volume()]},
                }],
            },
            "volumes": [self.volume_json(inventory)],
        })
    }

    pub(crate) fn volume_json(&self, inventory: &Inventory) -> Value {
        let resync = |resource: &Resource<'_>| {
            let replica = resource
                .replica
                .filter(|replica| replica.state == ReplicaState::Syncing)?;
            Some(replica.resync_percent.unwrap_or_default())
        };
        let replication = self.peers(inventory, |peer| {
            let (state, percent) = match (resync(self), resync(peer)) {
                _ if !self.is_connected(inventory) || !peer.is_connected(inventory) => ("Off", None),
                (Some(percent), None) if peer.replica.is_some() => ("SyncTarget", Some(percent)),
                (None, Some(percent)) if self.replica.is_some() => ("SyncSource", Some(percent)),
                _ => ("Established", None),
            };
            json!({"replication_state": state, "done_percentage": percent})
        });
        let provider = self.replica.map_or("DISKLESS", |_| {
            self.pool(inventory).map_or("FILE_THIN", Pool::provider)
        });
        let failure = self
            .replica
            .filter(|replica| replica.state == ReplicaState::Failed);
        json!({
            "volume_number": 0,
            "storage_pool_name": self.pool_name(inventory),
            "provider_kind": provider,
            "device_path": self.device(),
            "allocated_size_kib": self.allocated_kib(),
            "usable_size_kib": self.volume.size_bytes / 1024,
            "props": self.record.map_or_default(|record| record.volume_props.clone()),
            "flags": flags([("RESIZE", self.volume.growing_to_bytes.is_some())]),
            "uuid": uuid(&["volume", &self.definition.key, self.node]),
            "state": {"disk_state": self.disk_state(), "replication_states": replication},
            "layer_data_list": [
                {"type": "DRBD", "data": self.drbd_volume()},
                {"type": "STORAGE", "data": self.storage_volume()},
            ],
            "reports": Vec::from_iter(failure.map(|replica| Error::new(Code::Failed, &replica.reason).into_entry())),
        })
    }
}
