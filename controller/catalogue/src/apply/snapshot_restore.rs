//! Volumes that begin as a snapshot: their first replicas are made of the copies in their pools.

use stor_replication::ids::{ReplicaId, VolumeId};

use super::snapshot::object;
use super::{Apply, Done, Weight, expect_revision};
use crate::command::Restore;
use crate::feature_version::FAULT_RECOVERY;
use crate::load;
use crate::outcome::{Kind, Object, Outcome, Refused};
use crate::row::VolumePhase;
use crate::snapshot::{self, Copy, CopyPhase, Snapshot, SnapshotPhase};
use crate::sql;

/// A replica to be made.
pub(super) struct Planned<'a> {
    pub(super) replica: ReplicaId,
    pub(super) node: &'a str,
    pub(super) pool: &'a str,
    /// Whose copy it begins as; without one it is no member yet.
    pub(super) of: Option<ReplicaId>,
    /// Whose place it takes when it is a member.
    pub(super) replaces: Option<ReplicaId>,
}

impl Apply<'_> {
    pub(super) async fn need_snapshot(&mut self, id: stor_replication::ids::SnapshotId) -> Done<Snapshot> {
        let found = snapshot::snapshot(self.conn, id).await?;
        let found = found.filter(|one| self.sees(one.tenant.as_deref()));
        let one = found.ok_or_else(|| Refused::NoSuch {
            object: Object::new(Kind::Snapshot, id.to_string()),
        })?;
        if one.phase != SnapshotPhase::Ready {
            let state = format!("is {}", one.phase.word());
            let object = object(&one.volume_name, &one.name);
            return Err(Refused::State { object, state }.into());
        }
        Ok(one)
    }

    pub(super) async fn restore_snapshot(&mut self, restore: &Restore) -> Done {
        let new = &restore.new;
        let one = self.need_snapshot(restore.snapshot).await?;
        if let Some(volume) = load::volume_named(self.conn, &new.name).await? {
            self.name_taken(&volume)?;
            let source = snapshot::source_of(self.conn, volume.row.volume).await?;
            // One that follows a class was changed since it was made.
            let like = volume.wish == new.wish || volume.wish.class.is_some();
            if source == Some(one.id.to_string()) && like && volume.phase != VolumePhase::Deleting {
                return Ok(Outcome::Unchanged);
            }
            let difference = format!("it was not made of snapshot {}, or in another way", one.title());
            let object = Object::new(Kind::Volume, &new.name);
            return Err(Refused::Exists { object, difference }.into());
        }
        self.need_class(new.wish.class.as_deref()).await?;
        // What is made of a tenant's data is the tenant's.
        if new.wish.tenant != one.tenant {
            let why = "the snapshot belongs to somebody else".to_owned();
            return Err(Refused::PlacementStale { why }.into());
        }
        self.check_quota(one.tenant.as_deref(), (1, new.wish.size), &new.placements)
            .await?;
        let planned = self.plan_restore(restore, &one, 0).await?;
        if self.dry {
            return Ok(Outcome::Created);
        }
        let id = new.id.to_string();
        let blank = self.is_blank(one.id).await?;
        self.insert_volume(new, blank).await?;
        sqlx::query(sql::SET_VOLUME_SOURCE)
            .bind(one.id.to_string())
            .bind(&id)
            .execute(&mut *self.conn)
            .await?;
        self.insert_restored(restore, &one, planned).await?;
        self.note_clone(&one, new.id).await?;
        let message = format!("Volume {} is being made of snapshot {}.", new.name, one.title());
        let object = Object::new(Kind::Volume, &new.name);
        self.event(Weight::Info, "volume-created", &object, &message)
            .await?;
        Ok(Outcome::Created)
    }

    pub(super) async fn retry_restore(&mut self, restore: &Restore, expect: u64) -> Done {
        let volume = self.need_known(restore.new.id).await?;
        let (id, object) = (volume.row.volume, Object::new(Kind::Volume, &volume.name));
        self.need_level(FAULT_RECOVERY, &object)?;
        expect_revision(&object, Some(expect), volume.row.revision)?;
        let one = self.need_snapshot(restore.snapshot).await?;
        let source = snapshot::source_of(self.conn, id).await?;
        if !volume.is_unused() || source != Some(one.id.to_string()) {
            let state = format!("is not being restored from snapshot {}", one.title());
            return Err(Refused::State { object, state }.into());
        }
        let first: u32 = sqlx::query_scalar(sql::NEXT_REPLICA)
            .bind(id.to_string())
            .fetch_one(&mut *self.conn)
            .await?;
        let planned = self.plan_restore(restore, &one, first).await?;
        if self.dry {
            return Ok(Outcome::Changed);
        }
        let mut emptied = volume.row.clone();
        emptied.replicas.clear();
        self.store_row(&volume, emptied).await?;
        self.insert_restored(restore, &one, planned).await?;
        let message = format!(
            "Volume {} is restored in other pools, because a pool could not create its replica.",
            volume.name
        );
        self.event(Weight::Info, "restore-retried", &object, &message)
            .await?;
        Ok(Outcome::Changed)
    }

    /// An older controller ignores `transfer`, and refuses a restore without copies.
    fn transfers(&self, restore: &Restore) -> bool {
        restore.transfer && self.level >= FAULT_RECOVERY && !restore.new.placements.is_empty()
    }

    /// Checks the placements of a restore, and numbers its replicas from `first`.
    async fn plan_restore<'r>(
        &mut self,
        restore: &'r Restore,
        one: &Snapshot,
        first: u32,
    ) -> Done<Vec<Planned<'r>>> {
        let new = &restore.new;
        let stale = |why: String| Refused::PlacementStale { why };
        let transfer = self.transfers(restore);
        if new.wish.size < one.size || !transfer && restore.copies.iter().all(Option::is_none) {
            return Err(stale("it is smaller than the snapshot, or begins as nothing".into()).into());
        }
        let mut planned = Vec::new();
        let replaces = restore.replaces.iter().copied().chain(std::iter::repeat(None));
        let copies = if transfer {
            // The copies are numbered after the snapshot's volume.
            self.need_known(one.volume).await?;
            vec![None; new.placements.len()]
        } else {
            restore.copies.clone()
        };
        let each = new.placements.iter().zip(&copies).zip(replaces);
        for (number, ((placement, of), replaces)) in (first..).zip(each) {
            self.check_placement(new.wish.size, placement).await?;
            if let Some(of) = of {
                let there = |copy: &Copy| is_at(copy, &placement.node, &placement.pool);
                if !one.copies.get(of).is_some_and(there) {
                    let why = format!("node {} has no copy of {} any more", placement.node, one.title());
                    return Err(stale(why).into());
                }
            }
            planned.push(Planned {
                replica: ReplicaId(number),
                node: &placement.node,
                pool: &placement.pool,
                of: *of,
                replaces: replaces.map(|old| ReplicaId(first.saturating_add(old.0))),
            });
        }
        Ok(planned)
    }

    async fn insert_restored(
        &mut self,
        restore: &Restore,
        one: &Snapshot,
        mut planned: Vec<Planned<'_>>,
    ) -> Done<()> {
        if self.transfers(restore) {
            for plan in &mut planned {
                plan.of = Some(self.copy_for_restore(one, plan.node, plan.pool).await?);
            }
        }
        self.insert_planned(restore.new.id, one, &planned).await
    }

    /// The snapshot's copy in a pool, which is requested if there is none. Like any copy in a pool without a
    /// replica of its volume, it is deleted once no restore needs it.
    async fn copy_for_restore(&mut self, one: &Snapshot, node: &str, pool: &str) -> Done<ReplicaId> {
        let usable = |copy: &Copy| copy.is_at(node, pool) && copy.phase != CopyPhase::Deleting;
        if let Some((replica, _)) = one.copies.iter().find(|(_, copy)| usable(copy)) {
            return Ok(*replica);
        }
        let next: u32 = sqlx::query_scalar(sql::NEXT_REPLICA)
            .bind(one.volume.to_string())
            .fetch_one(&mut *self.conn)
            .await?;
        let above_copies = one.copies.keys().map(|replica| replica.0.saturating_add(1));
        let replica = ReplicaId(above_copies.fold(next, u32::max));
        self.note_number(one.volume, replica).await?;
        sqlx::query(sql::INSERT_SNAPSHOT_COPY)
            .bind(one.id.to_string())
            .bind(replica.0)
            .bind(node)
            .bind(pool)
            .execute(&mut *self.conn)
            .await?;
        Ok(replica)
    }

    pub(super) async fn insert_planned(
        &mut self,
        volume: VolumeId,
        one: &Snapshot,
        planned: &[Planned<'_>],
    ) -> Done<()> {
        let id = volume.to_string();
        for plan in planned {
            // Without a copy it begins empty and gets everything from the others.
            let insert = match plan.of {
                Some(_) => sqlx::query(sql::INSERT_REPLICA),
                None => sqlx::query(sql::INSERT_FURTHER_REPLICA),
            };
            let insert = insert
                .bind(&id)
                .bind(plan.replica.0)
                .bind(plan.node)
                .bind(plan.pool);
            let insert = match plan.of {
                Some(_) => insert,
                None => insert.bind(plan.replaces.map(|old| old.0)),
            };
            insert.execute(&mut *self.conn).await?;
            if let Some(of) = plan.of {
                sqlx::query(sql::SET_SOURCE)
                    .bind(one.id.to_string())
                    .bind(one.volume.to_string())
                    .bind(of.0)
                    .bind(&id)
                    .bind(plan.replica.0)
                    .execute(&mut *self.conn)
                    .await?;
            }
            self.touch(plan.node).await?;
        }
        Ok(())
    }
}

pub(super) fn is_at(copy: &Copy, node: &str, pool: &str) -> bool {
    copy.node == node && copy.pool == pool && copy.phase == CopyPhase::Ready
}
