//! Volumes that begin as a snapshot: their first replicas are made of the copies in their pools.

use stor_replication::ids::{ReplicaId, VolumeId};

use super::snapshot::object;
use super::{Apply, Done, Weight};
use crate::command::Restore;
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
        let stale = |why: String| Refused::PlacementStale { why };
        if new.wish.size < one.size || restore.copies.iter().all(Option::is_none) {
            return Err(stale("it is smaller than the snapshot, or begins as nothing".into()).into());
        }
        let mut planned = Vec::new();
        let replaces = restore.replaces.iter().copied().chain(std::iter::repeat(None));
        let first = new.placements.iter().zip(&restore.copies).zip(replaces);
        for (number, ((placement, of), replaces)) in (0_u32..).zip(first) {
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
                replaces,
            });
        }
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
        self.insert_planned(new.id, &one, &planned).await?;
        self.note_clone(&one, new.id).await?;
        let message = format!("Volume {} is being made of snapshot {}.", new.name, one.title());
        let object = Object::new(Kind::Volume, &new.name);
        self.event(Weight::Info, "volume-created", &object, &message)
            .await?;
        Ok(Outcome::Created)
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
