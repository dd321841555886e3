//! A volume's change of its tenant. Its snapshots go with it, and its backups stay with the previous tenant.

use serde::{Deserialize, Serialize};
use stor_api::kubernetes::{CLAIM, NAMESPACE, VOLUME};
use stor_api::name::linstor::DRBD_NAME_PROPERTY;
use stor_api::objects::{COPY_OF_PROPERTY, SCHEDULE_PROPERTY};

use super::{Intent, NameVolume, Placement, StoredVolumeSpec, Volume};
use crate::context::{Apply, ApplyResult, expect_revision};
use crate::db::{Json, query, statements};
use crate::objects::mirror;
use crate::objects::snapshot::{self, SnapshotFilter};
use crate::objects::tenant::FOREIGN_PREFIX;
use crate::outcome::{Kind, Object, Outcome};

/// These name objects of the previous tenant.
const DROPPED_PROPERTIES: [&str; 6] = [
    NAMESPACE,
    CLAIM,
    VOLUME,
    DRBD_NAME_PROPERTY,
    SCHEDULE_PROPERTY,
    COPY_OF_PROPERTY,
];

statements! {
    HAS_JOBS = "SELECT EXISTS (SELECT 1 FROM backup_jobs WHERE volume = ?1 AND ended IS NULL) \
        OR EXISTS (SELECT 1 FROM transfers WHERE volume = ?1)";
    SET_TENANT = "UPDATE volumes SET tenant = ?, wish = ?, former_names = '[]' WHERE id = ?";
    SET_SNAPSHOT_TENANT = "UPDATE snapshots SET tenant = ? WHERE volume = ?";
    /// Neither tenant can restore such a group as a whole any more.
    BREAK_GROUPS = "UPDATE snapshots SET batch_incomplete = 1 WHERE batch IN (SELECT batch FROM snapshots s \
        WHERE volume = ?1 AND EXISTS (SELECT 1 FROM snapshots WHERE batch = s.batch AND volume <> ?1))";
    REVOKE_GRANTS = "DELETE FROM snapshot_grants WHERE snapshot IN (SELECT id FROM snapshots WHERE volume = ?)";
    FORGET_BACKUPS = "DELETE FROM recent_backups WHERE volume = ?";
    DELETE_ANNOTATIONS = "DELETE FROM annotations WHERE kind = 'volume' AND name = ?1 \
        OR kind = 'snapshot' AND name > ?1 || '@' AND name < ?1 || 'A'";
}

/// The arguments of [`crate::Action::GiveVolume`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GiveVolume {
    /// The volume, and the name that it has afterwards.
    pub name: NameVolume,
    /// Its new tenant.
    pub tenant: String,
}

impl Apply<'_> {
    pub(crate) async fn give_volume(&mut self, GiveVolume { name, tenant }: &GiveVolume) -> ApplyResult {
        let volume = self.require_volume(name.volume).await?;
        if volume.spec.tenant.as_ref() == Some(tenant) {
            let state =
                format!("belongs to tenant {tenant} already; to rename it, use `storctl volume rename`");
            return if volume.name == name.to {
                Ok(Outcome::Unchanged)
            } else {
                Err(volume.object().wrong_state(state))
            };
        }
        expect_revision(&volume.object(), name.expect, volume.row.revision)?;
        self.require_givable(&volume, tenant).await?;
        if self.is_reserved(Some(tenant), &name.to).await? {
            return Err(Object::new(Kind::Volume, &name.to).wrong_state(FOREIGN_PREFIX));
        }
        // This is the last step that can reject, and the first that writes.
        self.rename_volume(name).await?;
        let spec = StoredVolumeSpec {
            tenant: Some(tenant.clone()),
            ..volume.spec.clone()
        };
        self.run(SET_TENANT, (tenant, Json(spec), name.volume)).await?;
        self.run(SET_SNAPSHOT_TENANT, (tenant, name.volume)).await?;
        self.run(BREAK_GROUPS, name.volume).await?;
        self.run(REVOKE_GRANTS, name.volume).await?;
        self.run(FORGET_BACKUPS, name.volume).await?;
        self.run(DELETE_ANNOTATIONS, &name.to).await?;
        let mut properties = volume.properties.clone();
        properties.retain(|key, _| !DROPPED_PROPERTIES.contains(&key.as_str()));
        self.store_properties(name.volume, &properties).await?;
        self.store_name(&volume, &name.to).await?;
        let message = format!("Volume {} was given to tenant {tenant}.", name.to);
        self.info("volume-changed", &Object::new(Kind::Volume, &name.to), &message)
            .await?;
        Ok(Outcome::Changed)
    }

    async fn require_givable(&mut self, volume: &Volume, tenant: &str) -> ApplyResult<()> {
        let (id, object) = (volume.row.volume, volume.object());
        volume.ensure_may(Intent::Give)?;
        if mirror::of(self.conn, id).await?.is_some() {
            return Err(object.in_use(format!(
                "it has a mirror; to end that: storctl mirror delete {}",
                volume.name
            )));
        }
        let snapshots = snapshot::snapshots(self.conn, SnapshotFilter::Volume(id)).await?;
        let is_busy = snapshots
            .iter()
            .any(|one| one.clone.is_some() || one.is_being_taken());
        if is_busy || query(HAS_JOBS, id).value(self.conn).await? {
            return Err(
                object.in_use("a snapshot, a clone, a backup or an export of it is unfinished; retry later")
            );
        }
        let place = |location: &crate::replica::ReplicaLocation| Placement {
            node: String::new(),
            pool: location.pool.clone(),
            pool_revision: 0,
            provision_limit: 0,
        };
        let pools: Vec<_> = volume.locations.values().map(place).collect();
        self.check_quota(
            Some(tenant),
            (1, volume.grow_to.unwrap_or(volume.row.size)),
            &pools,
        )
        .await?;
        let violation = self
            .require_tenant(tenant)
            .await?
            .snapshot_quota_violation(snapshots.len() as u64);
        match violation.filter(|_| !snapshots.is_empty()) {
            Some(reason) => Err(Object::new(Kind::Tenant, tenant).over_quota(reason)),
            None => Ok(()),
        }
    }
}
