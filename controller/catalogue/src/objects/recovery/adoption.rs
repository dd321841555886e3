//! Adoption, which rebuilds the row of a volume from what its replicas report.

use serde::{Deserialize, Serialize};
use stor_replication::ids::{ConfigSeq, Lineage, ReplicaId, SnapshotId, View, VolumeId};
use stor_replication::volume_row::EjectReason;

use crate::context::{Apply, ApplyResult};
use crate::db::{Json, statements};
use crate::objects::attachment::{DELETE_ATTACHMENT, Purpose};
use crate::objects::checksums::ChecksumPhase;
use crate::objects::pool;
use crate::objects::replica::{DELETE_REPLICAS, DELETE_TOMBSTONE, INSERT_ADOPTED_REPLICA, UPDATE_VOLUME_ROW};
use crate::objects::volume::{self, StoredVolumeSpec, Volume, VolumeFormat, VolumePhase};
use crate::outcome::{Kind, Object, Outcome, Rejected};

statements! {
    /// Inserts an adopted volume that the catalogue did not know.
    INSERT_ADOPTED = "INSERT INTO volumes (id, name, phase, size, epoch, config, owner, clean, clean_before, \
        lineage, min_in_sync, wish, created, revision, tenant) \
        VALUES (?, ?, 'available', ?, 0, 0, NULL, 0, 0, ?, ?, ?, ?, ?, ?)";
    /// Stores the attachment of an engine that an adoption found running. An existing attachment keeps its
    /// `shared` flag and its number.
    SET_ADOPTED_ATTACHMENT = "INSERT INTO attachments (volume, transport, read_only, purpose, detaching, number) \
        VALUES (?1, ?2, ?3, ?4, 0, COALESCE(?5, 0)) ON CONFLICT (volume) DO UPDATE SET transport = ?2, \
        read_only = ?3, purpose = ?4, detaching = 0, number = COALESCE(?5, number)";
}

/// The state of a volume as reconstructed from its replicas; see [`crate::Action::AdoptVolume`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Adoption {
    /// Volume ID.
    pub volume: VolumeId,
    /// Volume name. A volume that the catalogue does not know gets a new name.
    pub name: String,
    /// Revision of the volume's row as read by the proposer. `None` if the volume has no row.
    pub expect: Option<u64>,
    /// Size in bytes.
    pub size: u64,
    /// Lineage of the volume's data.
    pub lineage: Lineage,
    /// The new view, which is newer than every reported view.
    pub view: View,
    /// Minimum number of in-sync replicas.
    pub min_in_sync: u8,
    /// All replicas of the volume after the adoption.
    pub replicas: Vec<AdoptedReplica>,
    /// The engine that is running for the volume and keeps running, if any.
    pub owner: Option<AdoptedOwner>,
    /// The tenant of a volume that the catalogue does not know. A known volume keeps its tenant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// The format of a volume that the catalogue does not know.
    #[serde(default, skip_serializing_if = "VolumeFormat::is_default")]
    pub format: VolumeFormat,
    /// Replaces the wrapped key of a known volume that was rekeyed after the backup of the catalogue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newer_key: Option<String>,
    /// The snapshot replicas that the catalogue does not know.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub snapshot_replicas: Vec<FoundSnapshotReplica>,
}

/// One replica of an [`Adoption`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AdoptedReplica {
    /// Replica number.
    pub replica: ReplicaId,
    /// Node name.
    pub node: String,
    /// Pool name.
    pub pool: String,
    /// For an in-sync replica, the membership version that it confirms. A replica with `None` gets a full
    /// resync.
    pub joined: Option<ConfigSeq>,
}

/// A snapshot replica that a node has found in one of its pools.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FoundSnapshotReplica {
    /// Snapshot ID.
    pub snapshot: SnapshotId,
    /// The number of the volume's replica beside which it was made.
    pub replica: ReplicaId,
    /// Node name.
    pub node: String,
    /// Pool name.
    pub pool: String,
}

/// The engine of an [`Adoption`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AdoptedOwner {
    /// The node on which the engine runs.
    pub node: String,
    /// The transport that exposes the device.
    pub transport: String,
    /// The node exports the device as a target.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_gateway: bool,
    /// Whether the engine rejects writes.
    pub read_only: bool,
    /// Whether the engine runs for a user or for maintenance.
    pub purpose: Purpose,
    /// The number that the attachment of an encrypted volume keeps, because its node holds the data key for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attachment: Option<u64>,
}

impl Apply<'_> {
    pub(crate) async fn adopt_volume(&mut self, adoption: &Adoption) -> ApplyResult {
        let object = Object::new(Kind::Volume, &adoption.name);
        let before = volume::volume(self.conn, adoption.volume).await?;
        self.check_adoption(adoption, before.as_ref(), &object).await?;
        let id = adoption.volume;
        if before.is_none() {
            self.insert_adopted(adoption).await?;
            self.set_format(adoption.volume, &adoption.format).await?;
        }
        if let (Some(volume), Some(key)) = (&before, &adoption.newer_key) {
            self.set_wrapped_key(volume, key, None).await?;
        }
        if before
            .as_ref()
            .is_some_and(|volume| volume.checksums == Some(ChecksumPhase::Off))
        {
            // The replicas are newer than this setting.
            self.store_checksums(adoption.volume, None).await?;
        }
        if let Some(stale) = &before {
            // This depends on the replica numbers that the catalogue knew, so it precedes their replacement.
            Box::pin(self.adopt_snapshot_replicas(stale, &adoption.snapshot_replicas)).await?;
        }
        self.run(DELETE_REPLICAS, id).await?;
        for replica in &adoption.replicas {
            // The backup may have been taken during a rollback that was later undone.
            self.run(DELETE_TOMBSTONE, (id, replica.replica)).await?;
            let values = (
                id,
                replica.replica,
                &replica.node,
                &replica.pool,
                replica.joined.is_some(),
                replica.joined,
                replica
                    .joined
                    .is_none()
                    .then(|| EjectReason::Operator.to_string()),
            );
            self.run(INSERT_ADOPTED_REPLICA, values).await?;
        }
        self.store_adopted(adoption).await?;
        // The target may have been deleted since the backup, and must not take the volume from a later user.
        if let Some(target) = before.as_ref().and_then(|volume| volume.target.as_ref())
            && !adoption.owner.as_ref().is_some_and(|owner| owner.is_gateway)
        {
            self.remove_target(target).await?;
        }
        self.unlock_volume(adoption.volume).await?;
        self.touch_all().await?;
        let message = format!(
            "Volume {} was adopted from its replicas at view {}.",
            adoption.name, adoption.view
        );
        self.warn("volume-adopted", &object, &message).await?;
        let row = self.require_volume(adoption.volume).await?.row;
        Ok(Outcome::Row(Box::new(row)))
    }

    async fn check_adoption(
        &mut self,
        adoption: &Adoption,
        before: Option<&Volume>,
        object: &Object,
    ) -> ApplyResult<()> {
        match (before, adoption.expect) {
            (Some(volume), _) if volume.phase == VolumePhase::Deleting => {
                return Err(object.wrong_state("is being deleted"));
            }
            (Some(volume), Some(expected)) if volume.row.revision == expected && volume.maybe_stale => {
                let (new, old) = (adoption.view, volume.row.view);
                if new.epoch <= old.epoch || new.config <= old.config || volume.name != adoption.name {
                    return Err(Rejected::StaleCatalogue {
                        object: object.clone(),
                    }
                    .into());
                }
            }
            (Some(volume), Some(_)) if !volume.maybe_stale => {
                return Err(object.wrong_state("is not locked and does not need to be adopted"));
            }
            (Some(volume), expected) => {
                return Err(Rejected::Revision {
                    object: object.clone(),
                    expected: expected.unwrap_or(0),
                    current: volume.row.revision,
                }
                .into());
            }
            (None, Some(_)) => {
                return Err(object.not_found());
            }
            (None, None) => {
                if volume::volume_named(self.conn, &adoption.name).await?.is_some() {
                    return Err(object.exists("another volume has the same name"));
                }
            }
        }
        if !adoption.replicas.iter().any(|replica| replica.joined.is_some()) {
            return Err(object.wrong_state("would have no in-sync replica"));
        }
        for replica in &adoption.replicas {
            if pool::pool(self.conn, &replica.pool, &replica.node)
                .await?
                .is_none()
            {
                let name = format!("{} on {}", replica.pool, replica.node);
                return Err(Object::new(Kind::Pool, name).not_found());
            }
        }
        if let Some(owner) = &adoption.owner {
            let node = self.require_node(&owner.node).await?;
            let volume_tenant = before.map_or(&adoption.tenant, |volume| &volume.spec.tenant);
            // A volume does not belong to a tenant just because the tenant's node claims it.
            if let Some(node_tenant) = node
                .tenant
                .as_ref()
                .filter(|node_tenant| volume_tenant.as_ref() != Some(node_tenant))
            {
                let state = format!(
                    "is claimed by an engine on node {} of tenant {node_tenant}: if the volume belongs to that \
                     tenant, pass --tenant; otherwise delete that node first",
                    node.name
                );
                return Err(object.wrong_state(state));
            }
        }
        Ok(())
    }

    async fn insert_adopted(&mut self, adoption: &Adoption) -> ApplyResult<()> {
        let spec = StoredVolumeSpec {
            size: adoption.size,
            replicas: u8::try_from(adoption.replicas.len()).ok(),
            min_in_sync: Some(adoption.min_in_sync),
            tenant: adoption.tenant.clone(),
            ..StoredVolumeSpec::default()
        };
        let values = (
            adoption.volume,
            &adoption.name,
            adoption.size,
            adoption.lineage,
            adoption.min_in_sync,
            Json(&spec),
            self.at,
            self.index,
            &adoption.tenant,
        );
        self.run(INSERT_ADOPTED, values).await
    }

    /// Stores the row and the attachment of an adopted volume.
    async fn store_adopted(&mut self, adoption: &Adoption) -> ApplyResult<()> {
        let id = adoption.volume;
        let values = (
            adoption.size,
            adoption.view.epoch.0,
            adoption.view.config,
            adoption.owner.as_ref().map(|owner| &owner.node),
            false,
            false,
            adoption.lineage,
            adoption.min_in_sync,
            self.index,
            id,
        );
        self.run(UPDATE_VOLUME_ROW, values).await?;
        self.set_phase(adoption.volume, VolumePhase::Available).await?;
        if let Some(owner) = &adoption.owner {
            // The node may have been a secondary when the backup was taken.
            self.remove_secondary(adoption.volume, &owner.node).await?;
        }
        match &adoption.owner {
            None => self.run(DELETE_ATTACHMENT, id).await,
            Some(owner) => {
                let values = (
                    id,
                    &owner.transport,
                    owner.read_only,
                    owner.purpose.word(),
                    owner.attachment,
                );
                self.run(SET_ADOPTED_ATTACHMENT, values).await
            }
        }
    }
}
