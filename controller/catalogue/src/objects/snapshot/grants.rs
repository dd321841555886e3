//! Images: snapshots that are granted to tenants. A grant allows one thing, which is to create a volume from the snapshot.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sqlx::SqliteConnection;
use stor_replication::ids::SnapshotId;

use super::Snapshot;
use crate::context::{Apply, ApplyResult};
use crate::db::{Loading, parsed, query, statements};
use crate::objects::{snapshot, volume};
use crate::outcome::{Kind, Object, Outcome};

statements! {
    GRANTS = "SELECT snapshot, tenant FROM snapshot_grants";
    /// A grant rests while the volume is in the trash.
    IS_GRANTED = "SELECT EXISTS (SELECT 1 FROM snapshot_grants g JOIN snapshots s ON s.id = g.snapshot \
        WHERE g.snapshot = ? AND g.tenant = ? \
        AND NOT EXISTS (SELECT 1 FROM volumes WHERE id = s.volume AND trash ->> 'since' IS NOT NULL))";
    GRANT = "INSERT OR IGNORE INTO snapshot_grants VALUES (?, ?)";
    /// `?2` selects one snapshot, or with NULL all of them.
    pub(crate) REVOKE_SNAPSHOTS = "DELETE FROM snapshot_grants WHERE tenant = ?1 AND (?2 IS NULL OR snapshot = ?2)";
}

/// The arguments of [`crate::Action::ChangeSnapshotGrants`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangeGrants {
    /// Snapshot ID.
    pub snapshot: SnapshotId,
    /// The tenants that get a grant.
    pub grant: BTreeSet<String>,
    /// The tenants that lose theirs.
    pub revoke: BTreeSet<String>,
}

/// Loads the tenants of each granted snapshot.
pub fn grants(conn: &mut SqliteConnection) -> Loading<'_, BTreeMap<SnapshotId, BTreeSet<String>>> {
    Box::pin(async move {
        let mut all: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for row in query(GRANTS, ()).rows(conn).await? {
            let id = parsed(&row, "snapshot", |text| text.parse().ok().map(SnapshotId))?;
            all.entry(id)
                .or_default()
                .insert(sqlx::Row::try_get(&row, "tenant")?);
        }
        Ok(all)
    })
}

/// Whether a snapshot is granted to a tenant.
pub fn is_granted<'a>(
    conn: &'a mut SqliteConnection,
    id: SnapshotId,
    tenant: Option<&str>,
) -> Loading<'a, bool> {
    query(IS_GRANTED, (id, tenant)).value(conn)
}

impl Apply<'_> {
    pub(crate) async fn change_snapshot_grants(&mut self, args: &ChangeGrants) -> ApplyResult {
        let found = snapshot::snapshot(self.conn, args.snapshot).await?;
        let snapshot =
            found.ok_or_else(|| Object::new(Kind::Snapshot, args.snapshot.to_string()).not_found())?;
        for tenant in args.grant.union(&args.revoke) {
            self.require_tenant(tenant).await?;
        }
        if !args.grant.is_empty() {
            self.require_grantable(&snapshot).await?;
        }
        let mut outcome = Outcome::Unchanged;
        for tenant in args.grant.union(&args.revoke) {
            let (change, text) = if args.revoke.contains(tenant) {
                (query(REVOKE_SNAPSHOTS, (tenant, snapshot.id)), "is no longer")
            } else {
                (query(GRANT, (snapshot.id, tenant)), "was")
            };
            if change.execute(self.conn).await? > 0 {
                let message = format!(
                    "Snapshot {} {text} granted to tenant {tenant}.",
                    snapshot.full_name()
                );
                self.info("snapshot-grants-changed", &snapshot.object(), &message)
                    .await?;
                outcome = Outcome::Changed;
            }
        }
        Ok(outcome)
    }

    async fn require_grantable(&mut self, snapshot: &Snapshot) -> ApplyResult<()> {
        self.require_ready(snapshot)?;
        let volume = volume::volume(self.conn, snapshot.volume).await?;
        let state = match volume {
            Some(volume) if volume.is_hidden() => "is in the trash",
            Some(volume) if volume.format.wrapped_key.is_some() => {
                "is encrypted, and the volumes of all tenants would have its data key; grant an image that is not encrypted"
            }
            _ => return Ok(()),
        };
        Err(snapshot.object().wrong_state(state))
    }
}
