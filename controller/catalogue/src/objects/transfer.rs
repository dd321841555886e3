//! The imports and exports that clients are running.
//!
//! An import's row is written in the transaction that creates its volume, and an incomplete volume is deleted in
//! the transaction that removes the row. An unfilled volume therefore always has its row.

use serde::{Deserialize, Serialize};
use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row, SqliteConnection};
use stor_api::transfer::{IMAGE_BYTES_PROPERTY, IMAGE_CHECKSUM_PROPERTY, is_padded};
use stor_replication::ids::{SnapshotId, VolumeId};
use uuid::Uuid;

use crate::context::{Apply, ApplyResult};
use crate::db::{Loading, Result, optional, query, statements, uuid};
use crate::objects::snapshot::{self, NewSnapshot};
use crate::objects::volume::{self, Intent, NewVolume, Volume, VolumePhase};
use crate::outcome::{Kind, Object, Outcome};

/// Maximum number of transfers of one tenant, or of volumes without a tenant.
const MAX_TRANSFERS: usize = 64;

statements! {
    TRANSFERS = "SELECT id, volume, snapshot, is_temporary, tenant, checksum FROM transfers ORDER BY id";
    TRANSFER = "SELECT id, volume, snapshot, is_temporary, tenant, checksum FROM transfers WHERE id = ?";
    INSERT_TRANSFER = "INSERT INTO transfers (id, volume, snapshot, is_temporary, tenant) VALUES (?, ?, ?, ?, ?)";
    SET_TRANSFER_CHECKSUM = "UPDATE transfers SET checksum = ? WHERE id = ?";
    DELETE_TRANSFER = "DELETE FROM transfers WHERE id = ?";
}

/// An import or an export.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Transfer {
    /// Transfer ID, chosen by the client.
    pub id: Uuid,
    /// The volume. It may have been deleted.
    pub volume: VolumeId,
    /// The snapshot that an export reads; `None` for an import. It may have been deleted.
    pub snapshot: Option<SnapshotId>,
    /// The snapshot is deleted when the export ends.
    pub is_temporary: bool,
    /// The volume's tenant.
    pub tenant: Option<String>,
    /// The content checksum of an import, once the client has sent all data.
    pub checksum: Option<String>,
}

impl Transfer {
    /// Whether this is the import into `volume`.
    pub fn imports(&self, volume: VolumeId) -> bool {
        self.volume == volume && self.snapshot.is_none()
    }
}

impl FromRow<'_, SqliteRow> for Transfer {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            id: uuid(row, "id")?,
            volume: VolumeId(uuid(row, "volume")?),
            snapshot: optional(row, "snapshot", |id| id.parse().ok().map(SnapshotId))?,
            is_temporary: row.try_get("is_temporary")?,
            tenant: row.try_get("tenant")?,
            checksum: row.try_get("checksum")?,
        })
    }
}

/// The arguments of [`crate::Action::StartImport`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StartImport {
    /// Transfer ID.
    pub id: Uuid,
    /// The volume.
    pub new: NewVolume,
}

/// The arguments of [`crate::Action::FinishImport`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FinishImport {
    /// Transfer ID.
    pub id: Uuid,
    /// The content checksum that every replica must have.
    pub checksum: String,
    /// Length of the image in bytes.
    pub image_bytes: u64,
}

/// The arguments of [`crate::Action::StartExport`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StartExport {
    /// Transfer ID.
    pub id: Uuid,
    /// The snapshot.
    pub snapshot: NewSnapshot,
    /// The snapshot is created now, and deleted when the transfer ends.
    pub is_temporary: bool,
}

/// The arguments of [`crate::Action::EndTransfer`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EndTransfer {
    /// Transfer ID.
    pub id: Uuid,
    /// The client has stopped without ending it.
    pub is_expired: bool,
}

/// Loads one transfer.
pub fn transfer(conn: &mut SqliteConnection, id: Uuid) -> Loading<'_, Option<Transfer>> {
    query(TRANSFER, id).optional(conn)
}

/// Loads all transfers.
pub fn transfers(conn: &mut SqliteConnection) -> Loading<'_, Vec<Transfer>> {
    query(TRANSFERS, ()).all(conn)
}

impl Apply<'_> {
    pub(crate) async fn start_import(&mut self, id: Uuid, new: &NewVolume) -> ApplyResult {
        let object = Object::new(Kind::Volume, &new.name);
        if self.is_started(id, &new.name).await? {
            return Ok(Outcome::Unchanged);
        }
        let existing = volume::volume_named(self.conn, &new.name).await?;
        if let Some(volume) = existing.filter(|volume| volume.phase != VolumePhase::Deleting) {
            self.reject_foreign_volume(&volume)?;
            return Err(object.exists("an import needs a new volume"));
        }
        self.require_transfer_slot(new.spec.tenant.as_ref(), &object)
            .await?;
        self.create_volume(new).await?;
        // Otherwise the CSI driver would be free to format it.
        self.set_unformatted(new.id, false).await?;
        self.insert_transfer(&Transfer {
            id,
            volume: new.id,
            snapshot: None,
            is_temporary: false,
            tenant: new.spec.tenant.clone(),
            checksum: None,
        })
        .await?;
        Ok(Outcome::Created)
    }

    pub(crate) async fn start_export(
        &mut self,
        id: Uuid,
        source: &NewSnapshot,
        is_temporary: bool,
    ) -> ApplyResult {
        let object = Object::new(Kind::Volume, &source.volume);
        if self.is_started(id, &source.volume).await? {
            return Ok(Outcome::Unchanged);
        }
        let label = snapshot::object(&source.volume, &source.name);
        let existing = snapshot::snapshot_named(self.conn, &source.volume, &source.name).await?;
        let existing = existing.filter(|found| self.can_see(found.tenant.as_deref()));
        let (volume, tenant) = match existing {
            Some(_) if is_temporary => {
                return Err(label.exists("it does not belong to this export"));
            }
            None if is_temporary => {
                let volume = self.source_volume(source).await?;
                (volume.row.volume, volume.spec.tenant)
            }
            Some(found) if found.id == source.id => (found.volume, found.tenant),
            _ => return Err(label.not_found()),
        };
        self.require_transfer_slot(tenant.as_ref(), &object).await?;
        if is_temporary {
            // The snapshot is alone in its group, so they can share an ID.
            self.create_snapshots(source.id.0, std::slice::from_ref(source))
                .await?;
        }
        self.insert_transfer(&Transfer {
            id,
            volume,
            snapshot: Some(source.id),
            is_temporary,
            tenant,
            checksum: None,
        })
        .await?;
        Ok(Outcome::Created)
    }

    /// Whether the command repeats the one that started the transfer `id` of the volume `name`.
    async fn is_started(&mut self, id: Uuid, name: &str) -> ApplyResult<bool> {
        let Some(transfer) = transfer(self.conn, id).await? else {
            return Ok(false);
        };
        if self
            .volume_named(name)
            .await?
            .is_some_and(|volume| volume.row.volume == transfer.volume)
        {
            return Ok(true);
        }
        Err(object(id).exists("it belongs to another volume"))
    }

    async fn require_transfer_slot(&mut self, tenant: Option<&String>, object: &Object) -> ApplyResult<()> {
        let all = transfers(self.conn).await?;
        if all.iter().filter(|one| one.tenant.as_ref() == tenant).count() < MAX_TRANSFERS {
            return Ok(());
        }
        let state =
            format!("cannot be transferred while {MAX_TRANSFERS} other imports and exports are running");
        Err(object.wrong_state(state))
    }

    async fn insert_transfer(&mut self, transfer: &Transfer) -> ApplyResult<()> {
        let values = (
            transfer.id,
            transfer.volume,
            transfer.snapshot,
            transfer.is_temporary,
            &transfer.tenant,
        );
        self.run(INSERT_TRANSFER, values).await
    }

    async fn require_transfer(&mut self, id: Uuid) -> ApplyResult<(Transfer, Option<Volume>)> {
        let found = transfer(self.conn, id).await?;
        let found = found.filter(|transfer| self.can_see(transfer.tenant.as_deref()));
        let transfer = found.ok_or_else(|| object(id).not_found())?;
        let volume = volume::volume(self.conn, transfer.volume).await?;
        Ok((transfer, volume))
    }

    pub(crate) async fn finish_import(&mut self, id: Uuid, checksum: &str, image_bytes: u64) -> ApplyResult {
        let (transfer, volume) = self.require_transfer(id).await?;
        if transfer.checksum.as_deref() == Some(checksum) {
            return Ok(Outcome::Unchanged);
        }
        let is_open = |volume: &Volume| {
            transfer.imports(volume.row.volume) && transfer.checksum.is_none() && volume.is_importing()
        };
        let Some(mut volume) = volume.filter(is_open) else {
            return Err(object(id).wrong_state("is not an import that accepts data"));
        };
        self.run(SET_TRANSFER_CHECKSUM, (checksum, id)).await?;
        if is_padded(image_bytes, volume.row.size) {
            volume
                .properties
                .insert(IMAGE_BYTES_PROPERTY.to_owned(), image_bytes.to_string());
            volume
                .properties
                .insert(IMAGE_CHECKSUM_PROPERTY.to_owned(), checksum.to_owned());
            self.store_properties(transfer.volume, &volume.properties).await?;
        }
        self.touch_replica_nodes(&volume).await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn end_transfer(&mut self, id: Uuid, is_expired: bool) -> ApplyResult {
        let (transfer, volume) = self.require_transfer(id).await?;
        let mut consequence = None;
        match (transfer.snapshot, &volume) {
            (None, Some(volume)) if volume.phase == VolumePhase::Creating => {
                // After a catalogue restore, only the nodes know whether the import was completed.
                volume.ensure_may(Intent::Rely)?;
                if volume.is_importing() {
                    self.delete_volume(&volume.name, None, false).await?;
                    consequence = Some(("import", "the incomplete volume"));
                }
            }
            (Some(id), _) if transfer.is_temporary && snapshot::snapshot(self.conn, id).await?.is_some() => {
                self.delete_snapshot(id, None).await?;
                consequence = Some(("export", "its temporary snapshot"));
            }
            _ => {}
        }
        self.run(DELETE_TRANSFER, id).await?;
        if let (true, Some((kind, deleted)), Some(Volume { name, .. })) = (is_expired, consequence, &volume) {
            let message =
                format!("The client of the {kind} of volume {name} stopped, so {deleted} is deleted.");
            self.warn("transfer-abandoned", &Object::new(Kind::Volume, name), &message)
                .await?;
        }
        Ok(Outcome::Changed)
    }
}

fn object(id: Uuid) -> Object {
    Object::new(Kind::Transfer, id.to_string())
}
