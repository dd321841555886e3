//! Mirror groups: the volumes that a schedule of their primary backs up at one instant.
//!
//! The primary publishes the members. The leader records them here, so that a forced promotion needs no remote.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, SqliteConnection};
use stor_backup::site::Membership;
use stor_replication::ids::VolumeId;
use uuid::Uuid;

use super::{Configuration, MAX_MIRRORS, Mirror};
use crate::Time;
use crate::context::{Apply, ApplyResult, stale_placement};
use crate::db::{Json, Loading, Result, json, query, statements};
use crate::objects::{mirror, volume};
use crate::outcome::{Kind, Object, Outcome};

statements! {
    MIRROR_GROUPS = "SELECT mirror_group FROM mirror_groups ORDER BY mirror_group ->> '$.membership.name', id";
    SET_MIRROR_GROUP = "INSERT OR REPLACE INTO mirror_groups VALUES (?, ?)";
    DELETE_MIRROR_GROUP = "DELETE FROM mirror_groups WHERE id = ?";
}

/// A mirror group. It is stored as JSON.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MirrorGroup {
    /// Identifies the row. It stays if another schedule continues the group.
    pub id: Uuid,
    /// Remote name.
    pub remote: String,
    /// ID of the cluster that is, or last was, its primary.
    pub primary: Uuid,
    /// What that cluster has published. A group that has ended has no members.
    pub membership: Membership,
    /// If the primary publishes nothing: the order of the backup that has named the members.
    pub derived_from: Option<(Option<u64>, Uuid)>,
    /// The leader creates the standbys of new members, with these settings.
    pub template: Option<StandbyTemplate>,
    /// Why it could not, by volume ID.
    pub errors: BTreeMap<Uuid, String>,
    /// Creation time.
    pub created: Time,
    /// Index of the last entry that changed the group, or 0 if it is new.
    pub revision: u64,
}

/// The settings of a group's standbys that do not come from their sources.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StandbyTemplate {
    /// Class name.
    pub class: Option<String>,
    /// Number of replicas.
    pub replicas: Option<u8>,
    /// The age of the data, in seconds, from which a standby is behind.
    pub max_age: Option<u64>,
}

/// The arguments of [`crate::Action::DeleteMirrorGroup`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeleteMirrorGroup {
    /// The ID of its row.
    pub id: Uuid,
    /// Its name, for the audit log.
    pub name: String,
    /// Expected revision.
    pub expect: u64,
    /// Whether the mirrors of its members are deleted too.
    pub with_mirrors: bool,
}

impl MirrorGroup {
    pub(crate) fn object(&self) -> Object {
        Object::new(Kind::MirrorGroup, &self.membership.name)
    }

    /// Whether a volume is a member.
    pub fn has(&self, volume: Uuid) -> bool {
        self.membership.members.contains_key(&volume)
    }

    /// Whether a mirror belongs to a member.
    pub fn includes(&self, mirror: &Mirror) -> bool {
        self.has(mirror.volume) && self.remote == mirror.remote
    }

    /// Whether a standby still has the data from the time when its volume was a member.
    pub fn was_left_by(&self, mirror: &Mirror) -> bool {
        let mut schedules = mirror.followed().into_iter().flat_map(Configuration::group_ids);
        mirror.is_standby()
            && !self.has(mirror.volume)
            && self.remote == mirror.remote
            && schedules.any(|id| [self.id, self.membership.id].contains(&id))
    }
}

impl FromRow<'_, SqliteRow> for MirrorGroup {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        json(row, "mirror_group")
    }
}

/// Loads all mirror groups, ordered by name.
pub fn groups(conn: &mut SqliteConnection) -> Loading<'_, Vec<MirrorGroup>> {
    query(MIRROR_GROUPS, ()).all(conn)
}

/// Returns the stored group, if it has the expected revision.
fn current(all: &[MirrorGroup], id: Uuid, expect: u64) -> ApplyResult<Option<&MirrorGroup>> {
    let found = all.iter().find(|one| one.id == id);
    if found.map_or(0, |one| one.revision) == expect {
        Ok(found)
    } else {
        Err(stale_placement("the mirror group has changed"))
    }
}

impl Apply<'_> {
    pub(crate) async fn set_mirror_group(&mut self, group: &MirrorGroup) -> ApplyResult {
        self.require_remote(&group.remote).await?;
        let all = groups(self.conn).await?;
        let (created, outcome) = match current(&all, group.id, group.revision)? {
            Some(old) if old == group => return Ok(Outcome::Unchanged),
            Some(old) => (&old.created, Outcome::Changed),
            None if all.len() >= MAX_MIRRORS => {
                let state = format!("cannot be created: a cluster has at most {MAX_MIRRORS} mirror groups");
                return Err(group.object().wrong_state(state));
            }
            None => (self.at, Outcome::Created),
        };
        let created = created.clone();
        self.store_group(MirrorGroup {
            created,
            ..group.clone()
        })
        .await?;
        Ok(outcome)
    }

    pub(crate) async fn delete_mirror_group(&mut self, args: &DeleteMirrorGroup) -> ApplyResult {
        let all = groups(self.conn).await?;
        let group = current(&all, args.id, args.expect)?;
        let group = group.ok_or_else(|| Object::new(Kind::MirrorGroup, &args.name).not_found())?;
        let mut names = Vec::new();
        for id in group.membership.members.keys().filter(|_| args.with_mirrors) {
            let found = mirror::of(self.conn, VolumeId(*id)).await?;
            if found.is_some_and(|one| !one.is_deleted && group.includes(&one)) {
                names.extend(
                    volume::volume(self.conn, VolumeId(*id))
                        .await?
                        .map(|one| one.name),
                );
            }
        }
        // All are checked first, because a rejection must not follow a write.
        for name in &names {
            self.deletable_mirror(name).await?;
        }
        for name in &names {
            self.delete_mirror(name).await?;
        }
        self.run(DELETE_MIRROR_GROUP, args.id).await?;
        Ok(Outcome::Changed)
    }

    /// Makes this cluster the primary of the groups of a volume that it has promoted.
    pub(super) async fn take_over_groups(&mut self, mirror: &Mirror, cluster: Uuid) -> ApplyResult<()> {
        for mut group in groups(self.conn).await? {
            if group.includes(mirror) {
                let generation = &mut group.membership.generation;
                *generation = generation.saturating_add((group.primary != cluster).into());
                *generation = mirror.lineage.generation().max(*generation);
                group.primary = cluster;
                self.store_group(group).await?;
            }
        }
        Ok(())
    }

    async fn store_group(&mut self, mut group: MirrorGroup) -> ApplyResult<()> {
        group.revision = self.index;
        self.run(SET_MIRROR_GROUP, (group.id, Json(&group))).await
    }
}
