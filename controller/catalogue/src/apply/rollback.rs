//! Volumes that go back to a snapshot. New replicas, of numbers never used before, are made out of the copies in their
//! pools: nothing that knew the old ones can be mistaken about the new.
//!
//! ```text
//!              roll back                  enough of the new replicas are there
//!   available -----------> creating -------------------------------------------> available
//!       ^                  |      ^ |                                            the old ones are removed
//!       +--- undo ---------+      +-+ roll back again: what is half made is removed, the old ones stay
//! ```
//!
//! Until the end nodes keep the old replicas: a disk may die, a pool be full, a copy be unreadable, and what the volume
//! held be all there is.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use stor_replication::ids::{Epoch, ReplicaId, View, VolumeId};
use stor_replication::volume_row::{Member, MemberState, VolumeRow};

use super::deferred_delete::wanted;
use super::recovery::known;
use super::snapshot::object;
use super::snapshot_restore::{Planned, is_at};
use super::volume::unused;
use super::{Apply, Done, Weight, json};
use crate::command::{ForcedDelete, RollBack};
use crate::feature_version::REPLACED_IN_ORDER;
use crate::load;
use crate::outcome::{Kind, Object, Outcome, Refused};
use crate::row::{Tombstone, Volume, VolumePhase};
use crate::snapshot::{self, Copy, CopyPhase, Snapshot, SnapshotPhase, Which};
use crate::sql;

/// What a volume was before it went back. Stored as long as it goes back: a field may be added with `#[serde(default)]`.
#[derive(Debug, Serialize, Deserialize)]
struct Former {
    row: VolumeRow,
    blank: bool,
    /// Which replica is to take the place of which.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    replaces: BTreeMap<ReplicaId, ReplicaId>,
}

impl Apply<'_> {
    pub(super) async fn roll_back(&mut self, back: &RollBack) -> Done {
        let volume = self.need_volume(back.volume).await?;
        known(&volume)?;
        let name = volume.name.clone();
        let of_volume = Object::new(Kind::Volume, &name);
        let one = self.need_snapshot(back.snapshot).await?;
        if volume.row.lineage == back.lineage {
            return Ok(Outcome::Unchanged);
        }
        may_roll_back(&volume, back, &one)?;
        // It may be there to keep what would be gone.
        let all = snapshot::snapshots(self.conn, Which::Of(back.volume)).await?;
        let is_made =
            |other: &&Snapshot| matches!(other.phase, SnapshotPhase::Creating | SnapshotPhase::Taken);
        if let Some(other) = all.iter().find(is_made) {
            let state = format!(
                "is being kept as snapshot {}; wait until that is there",
                other.title()
            );
            let object = of_volume;
            return Err(Refused::State { object, state }.into());
        }
        let copies: BTreeMap<ReplicaId, &Copy> = one
            .copies
            .iter()
            .filter(|(replica, copy)| back.copies.contains(replica) && copy.phase == CopyPhase::Ready)
            .map(|(replica, copy)| (*replica, copy))
            .collect();
        let next: u32 = sqlx::query_scalar(sql::NEXT_REPLICA)
            .bind(volume.row.volume.to_string())
            .fetch_one(&mut *self.conn)
            .await?;
        let of_copies = one.copies.keys().map(|replica| replica.0.saturating_add(1));
        let first = of_copies.max().unwrap_or(0).max(next);
        let in_order = self.level >= REPLACED_IN_ORDER;
        let renamed = |old: ReplicaId| {
            let mut numbers = (first..).zip(volume.row.replicas.keys());
            numbers.find_map(|(number, is)| (*is == old).then_some(ReplicaId(number)))
        };
        let mut planned = Vec::new();
        for (number, (replica, member)) in (first..).zip(&volume.row.replicas) {
            let pool = volume.places.get(replica).map_or("", |place| place.pool.as_str());
            let of = copies.iter().find(|(_, copy)| is_at(copy, &member.node, pool));
            planned.push(Planned {
                replica: ReplicaId(number),
                node: &member.node,
                pool,
                of: of.map(|(replica, _)| *replica),
                replaces: volume
                    .places
                    .get(replica)
                    .and_then(|place| place.replaces.filter(|_| in_order).and_then(renamed)),
            });
        }
        if planned.iter().all(|plan| plan.of.is_none()) {
            let state = "has no copy where the volume has a replica and its node is connected".into();
            let object = object(&one.volume_name, &one.name);
            return Err(Refused::State { object, state }.into());
        }
        if self.dry {
            return Ok(Outcome::Changed);
        }
        self.replace_all(&volume, back, &one, &planned).await?;
        let message = format!("Volume {name} goes back to snapshot {}.", one.title());
        self.event(Weight::Warning, "volume-rolled-back", &of_volume, &message)
            .await?;
        Ok(Outcome::Changed)
    }

    /// New replicas of a new history under a new epoch; the old ones become tombstones, which are held as long as the
    /// volume may need them again. What was half made for an earlier wish is of no use.
    async fn replace_all(
        &mut self,
        volume: &Volume,
        back: &RollBack,
        one: &Snapshot,
        planned: &[Planned<'_>],
    ) -> Done<()> {
        let none = ForcedDelete {
            expect: back.expect,
            allocated: Vec::new(),
        };
        self.bury_replicas(volume, &none).await?;
        let id = volume.row.volume;
        if back.keeps && volume.phase == VolumePhase::Available {
            self.hold_former(volume).await?;
        }
        sqlx::query(sql::DELETE_REPLICAS)
            .bind(id.to_string())
            .execute(&mut *self.conn)
            .await?;
        self.insert_planned(id, one, planned).await?;
        for plan in planned {
            if let Some(old) = plan.replaces {
                self.set_replaces(id, plan.replica, old).await?;
            }
        }
        let row = VolumeRow {
            view: after(volume),
            lineage: back.lineage,
            owner: None,
            clean: true,
            clean_before: true,
            replicas: BTreeMap::new(),
            ..volume.row.clone()
        };
        let blank = self.is_blank(one.id).await?;
        self.set_blank(id, blank).await?;
        let mut emptied = volume.clone();
        emptied.row.replicas.clear();
        self.store_row(&emptied, row).await?;
        self.set_phase(id, VolumePhase::Creating).await?;
        self.touch_replica_nodes(volume).await
    }

    /// Its replicas were buried, and their rows are still there.
    async fn hold_former(&mut self, volume: &Volume) -> Done<()> {
        let in_order = self.level >= REPLACED_IN_ORDER;
        let places = volume.places.iter().filter(|_| in_order);
        let former = Former {
            row: volume.row.clone(),
            blank: volume.blank,
            replaces: places
                .filter_map(|(new, place)| Some((*new, place.replaces?)))
                .collect(),
        };
        let id = volume.row.volume.to_string();
        sqlx::query(sql::HOLD_TOMBSTONES)
            .bind(&id)
            .execute(&mut *self.conn)
            .await?;
        sqlx::query(sql::SET_FORMER)
            .bind(json(&former)?)
            .bind(&id)
            .execute(&mut *self.conn)
            .await?;
        Ok(())
    }

    /// Nobody goes back to what the volume was: its nodes may remove it.
    pub(super) async fn release_former(&mut self, id: VolumeId) -> Done<()> {
        let nodes: Vec<String> = sqlx::query_scalar(sql::RELEASE_TOMBSTONES)
            .bind(id.to_string())
            .fetch_all(&mut *self.conn)
            .await?;
        for node in nodes {
            self.touch(&node).await?;
        }
        Ok(())
    }

    pub(super) async fn undo_roll_back(&mut self, id: VolumeId, expect: Epoch) -> Done {
        let volume = self.need_known(id).await?;
        let object = Object::new(Kind::Volume, &volume.name);
        let refuse = |state: &str| -> Done {
            let (object, state) = (object.clone(), state.to_owned());
            Err(Refused::State { object, state }.into())
        };
        let former: Option<String> = sqlx::query_scalar(sql::FORMER)
            .bind(id.to_string())
            .fetch_one(&mut *self.conn)
            .await?;
        let Some(former) = former else {
            return refuse("is not on its way back to a snapshot; there is nothing to undo");
        };
        let former: Former =
            serde_json::from_str(&former).map_err(|error| sqlx::Error::Decode(Box::new(error)))?;
        if volume.row.view.epoch != expect {
            return refuse("was changed meanwhile");
        }
        // Those of a node or pool that was given up are gone.
        let mut held = load::tombstones(self.conn, None).await?;
        held.retain(|one| one.held && one.volume == id);
        let mut replicas = former.row.replicas.clone();
        replicas.retain(|replica, _| held.iter().any(|one| one.replica == *replica));
        if !replicas
            .values()
            .any(|member| member.state == MemberState::InSync)
        {
            return refuse("has no replica any more that held all it was");
        }
        if self.dry {
            return Ok(Outcome::Changed);
        }
        self.bring_back(&volume, former, replicas, &held).await?;
        let message = format!(
            "Volume {} is again what it was; it does not go back to a snapshot.",
            volume.name
        );
        self.event(Weight::Warning, "volume-kept", &object, &message)
            .await?;
        Ok(Outcome::Changed)
    }

    async fn set_replaces(&mut self, volume: VolumeId, new: ReplicaId, old: ReplicaId) -> Done<()> {
        sqlx::query(sql::SET_REPLACES)
            .bind(old.0)
            .bind(volume.to_string())
            .bind(new.0)
            .execute(&mut *self.conn)
            .await?;
        Ok(())
    }

    /// The old replicas are the volume's again, under the next epoch; what was half made becomes tombstones.
    async fn bring_back(
        &mut self,
        volume: &Volume,
        former: Former,
        replicas: BTreeMap<ReplicaId, Member>,
        held: &[Tombstone],
    ) -> Done<()> {
        let id = volume.row.volume;
        let none = ForcedDelete {
            expect: volume.row.view.epoch,
            allocated: Vec::new(),
        };
        self.bury_replicas(volume, &none).await?;
        if let Some(last) = volume.row.replicas.keys().max() {
            self.note_number(id, *last).await?;
        }
        sqlx::query(sql::DELETE_REPLICAS)
            .bind(id.to_string())
            .execute(&mut *self.conn)
            .await?;
        for one in held.iter().filter(|one| replicas.contains_key(&one.replica)) {
            sqlx::query(sql::DELETE_TOMBSTONE)
                .bind(id.to_string())
                .bind(one.replica.0)
                .execute(&mut *self.conn)
                .await?;
            // What it is in the set is stored with the row.
            sqlx::query(sql::INSERT_ADOPTED_REPLICA)
                .bind(id.to_string())
                .bind(one.replica.0)
                .bind(&one.node)
                .bind(&one.pool)
                .bind(true)
                .bind(None::<i64>)
                .bind(None::<String>)
                .execute(&mut *self.conn)
                .await?;
            self.touch(&one.node).await?;
        }
        for (new, old) in &former.replaces {
            if replicas.contains_key(new) && replicas.contains_key(old) {
                self.set_replaces(id, *new, *old).await?;
            }
        }
        // One that was made larger meanwhile becomes so anew, its replicas first.
        let wanted = volume.grow_to.unwrap_or(0).max(volume.row.size);
        if wanted > former.row.size {
            self.set_grow_to(id, Some(wanted)).await?;
        }
        let row = VolumeRow {
            view: after(volume),
            owner: None,
            replicas,
            ..former.row
        };
        let mut emptied = volume.clone();
        emptied.row.replicas.clear();
        self.store_row(&emptied, row).await?;
        self.set_blank(id, former.blank).await?;
        self.set_phase(id, VolumePhase::Available).await?;
        self.touch_replica_nodes(volume).await
    }
}

/// The view after that of the volume, in which other replicas are its own.
fn after(volume: &Volume) -> View {
    View {
        epoch: volume.row.view.epoch.next(),
        config: volume.row.view.config.next(),
    }
}

fn may_roll_back(volume: &Volume, back: &RollBack, one: &Snapshot) -> Done<()> {
    unused(volume, false)?;
    wanted(volume)?;
    let object = Object::new(Kind::Volume, &volume.name);
    let state = match volume.phase {
        VolumePhase::Creating if !back.keeps => Some("is still being created".to_owned()),
        VolumePhase::Deleting => Some("is being deleted".to_owned()),
        // One that goes back may go back further, or without a copy that can't be read.
        VolumePhase::Creating | VolumePhase::Available => {
            if one.volume != volume.row.volume {
                Some(format!("is not the volume of snapshot {}", one.title()))
            } else if one.size > volume.row.size {
                // One that has grown since keeps its size: the rest reads as zeroes.
                Some("is smaller than the snapshot; make a new volume of that".to_owned())
            } else if back.expect != volume.row.view.epoch {
                Some("was attached or rolled back meanwhile".to_owned())
            } else {
                None
            }
        }
    };
    match state {
        Some(state) => Err(Refused::State { object, state }.into()),
        None => Ok(()),
    }
}

#[cfg(test)]
mod compatibility_tests;
