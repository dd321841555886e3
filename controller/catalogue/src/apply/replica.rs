//! Replicas that come and go while a volume is used, nodes that are emptied, volumes that grow. Which member may go, and
//! when, is decided by `stor_replication::volume_row::decide`; here it is stored and told.

use stor_replication::ids::{ReplicaId, View, VolumeId};
use stor_replication::volume_row::{Change, MemberState, Refusal, VolumeRow, decide};

use super::view_change::refused;
use super::{Apply, Done, Weight, expect_revision};
use crate::command::{Leaving, Placement};
use crate::feature_version::{DIFFERENCES_KEPT, FAULT_RECOVERY, REPLACED_IN_ORDER};
use crate::load;
use crate::outcome::{Kind, Object, Outcome, Refused};
use crate::query::integer;
use crate::row::{Node, Volume, VolumePhase};
use crate::sql;

/// One more copy of a place where two differ makes two that agree, and the next scrub would take them for right, whichever was
/// copied.
//= docs/replication.md#C2
fn no_false_majority(volume: &Volume, level: u32) -> Done<()> {
    let Some(differ) = volume.differing() else {
        return Ok(());
    };
    let name = &volume.name;
    let state = if level >= DIFFERENCES_KEPT {
        format!("gets no further replica, which might be of the wrong copy, while its copies {differ}")
    } else {
        // Word for word as the version before: the audit log keeps refusals.
        let left = volume.scrub.as_ref().map_or(0, |scrub| scrub.remaining);
        format!(
            "has places where its copies differ ({left} in its last scrub), and a further copy of either would count as a proof: say first \
             whose copy is right (storctl volume scrub {name} --prefer NODE)"
        )
    };
    let object = Object::new(Kind::Volume, name);
    Err(Refused::State { object, state }.into())
}

/// Two replicas on one node are one disk, however many are in sync.
/// A `lost` replica may be replaced in its own pool, which has new storage.
fn one_per_node(volume: &Volume, placement: &Placement, replaces: Option<ReplicaId>, lost: bool) -> Done<()> {
    let held = volume.row.replicas.iter().find(|(id, member)| {
        let pool = volume.places.get(id).map(|place| place.pool.as_str());
        let moves = replaces == Some(**id) && (lost || pool != Some(placement.pool.as_str()));
        member.node == placement.node && !moves
    });
    if held.is_none() {
        return Ok(());
    }
    let why = format!("node {} has a replica of the volume by now", placement.node);
    Err(Refused::PlacementStale { why }.into())
}

impl Apply<'_> {
    pub(super) async fn place_replica(
        &mut self,
        id: VolumeId,
        placement: &Placement,
        replaces: Option<ReplicaId>,
    ) -> Done {
        let volume = self.need_known(id).await?;
        available(&volume)?;
        if let Some(old) = replaces {
            if !volume.row.replicas.contains_key(&old) {
                return Err(refused(&volume, Refusal::NoSuchReplica { replica: old }).into());
            }
            if volume.places.values().any(|place| place.replaces == replaces) {
                return Ok(Outcome::Unchanged);
            }
        }
        let in_order = self.level >= REPLACED_IN_ORDER;
        let (lost, failed) = match replaces {
            Some(old) => (
                self.replica_is_lost(&volume, old).await?,
                self.replica_has_failed(&volume, old).await?,
            ),
            None => (false, false),
        };
        if in_order {
            one_per_node(&volume, placement, replaces, lost)?;
        }
        // What is lost can't be asked which copy is right; of what is there, moving one copy must not decide it.
        let good = replaces.and_then(|old| volume.row.replicas.get(&old));
        let good = good.filter(|old| old.state == MemberState::InSync);
        let judges = match good {
            Some(old) => {
                // A tenant moves his volumes too, and knows of no node but his own.
                let node = load::node(self.conn, &old.node).await?;
                let there = |node: Node| node.offline_since.is_none() && node.leaving != Some(Leaving::Lost);
                in_order && !failed && node.is_some_and(there)
            }
            None => replaces.is_none(),
        };
        if judges {
            no_false_majority(&volume, self.level)?;
        }
        let size = volume.row.size.max(volume.grow_to.unwrap_or(0));
        self.check_placement(size, placement).await?;
        let next: u32 = sqlx::query_scalar(sql::NEXT_REPLICA)
            .bind(id.to_string())
            .fetch_one(&mut *self.conn)
            .await?;
        let (replica, node) = (ReplicaId(next), placement.node.clone());
        let row = decide(&volume.row, &Change::Place { replica, node })
            .map_err(|refusal| refused(&volume, refusal))?;
        if self.dry {
            return Ok(Outcome::Created);
        }
        sqlx::query(sql::INSERT_FURTHER_REPLICA)
            .bind(id.to_string())
            .bind(next)
            .bind(&placement.node)
            .bind(&placement.pool)
            .bind(replaces.map(|old| old.0))
            .execute(&mut *self.conn)
            .await?;
        self.note_number(id, replica).await?;
        let row = self.store_row(&volume, row).await?;
        self.touch(&placement.node).await?;
        let old = replaces.and_then(|old| volume.row.replicas.get(&old));
        let place = old.map_or_else(String::new, |old| {
            format!(", in place of the one on {}", old.node)
        });
        let (name, pool, node) = (&volume.name, &placement.pool, &placement.node);
        let message = format!("Volume {name} gets a further replica on node {node} (pool {pool}){place}.");
        let object = Object::new(Kind::Volume, name);
        self.event(Weight::Info, "replica-placed", &object, &message)
            .await?;
        Ok(Outcome::Row(Box::new(row)))
    }

    pub(super) async fn leave_replica(&mut self, id: VolumeId, replica: ReplicaId) -> Done {
        let volume = self.need_known(id).await?;
        available(&volume)?;
        let row = match decide(&volume.row, &Change::Leave { replica }) {
            Ok(row) => row,
            // Asked again.
            Err(Refusal::NothingToDo { .. }) => return Ok(Outcome::Unchanged),
            Err(refusal) => return Err(refused(&volume, refusal).into()),
        };
        if self.dry {
            return Ok(Outcome::Changed);
        }
        let waits = row.replicas.contains_key(&replica);
        let row = self.store_row(&volume, row).await?;
        if waits {
            let node = volume
                .row
                .replicas
                .get(&replica)
                .map_or("?", |member| &member.node);
            let message = format!(
                "The replica of volume {} on node {node} is to go, as soon as its engine can do without it.",
                volume.name
            );
            let object = Object::new(Kind::Volume, &volume.name);
            self.event(Weight::Info, "replica-leaving", &object, &message)
                .await?;
        }
        Ok(Outcome::Row(Box::new(row)))
    }

    /// A replica that has caught up takes the place of the one it was made for. While another one is behind, that one stays: it is the only
    /// other copy of what was written meanwhile. It goes with the next that is in sync.
    pub(super) fn succeed(&self, volume: &Volume, row: VolumeRow, member: ReplicaId) -> VolumeRow {
        let old = if self.level >= REPLACED_IN_ORDER {
            volume.replaced(&row)
        } else {
            let place = volume.places.get(&member);
            place.and_then(|place| place.replaces).into_iter().collect()
        };
        // Refused where the minimum forbids it or it is gone: then there is one more.
        old.into_iter().fold(row, |row, replica| {
            decide(&row, &Change::Leave { replica }).unwrap_or(row)
        })
    }

    /// One whose place was taken stays while any is behind, also when it was to go already.
    pub(super) fn keep_replaced(&self, volume: &Volume, mut row: VolumeRow) -> VolumeRow {
        let whole = row
            .replicas
            .values()
            .all(|member| member.state == MemberState::InSync);
        if self.level >= REPLACED_IN_ORDER && !whole {
            for old in volume.places.values().filter_map(|place| place.replaces) {
                if let Some(member) = row.replicas.get_mut(&old) {
                    member.leaving = false;
                }
            }
        }
        row
    }

    /// Replicas that are no more in the row: their files are to be removed.
    pub(super) async fn bury_left(&mut self, before: &Volume, row: &VolumeRow) -> Done<()> {
        for (replica, member) in &before.row.replicas {
            if row.replicas.contains_key(replica) {
                continue;
            }
            self.note_number(row.volume, *replica).await?;
            self.bury_replica(before, *replica, None).await?;
            sqlx::query(sql::DELETE_REPLICA)
                .bind(row.volume.to_string())
                .bind(replica.0)
                .execute(&mut *self.conn)
                .await?;
            // Whoever takes its place takes that which it was to take.
            let next = before.places.get(replica).and_then(|place| place.replaces);
            let next = next.filter(|next| self.level >= REPLACED_IN_ORDER && row.replicas.contains_key(next));
            sqlx::query(sql::PASS_REPLACES_ON)
                .bind(next.map(|next| next.0))
                .bind(row.volume.to_string())
                .bind(replica.0)
                .execute(&mut *self.conn)
                .await?;
            self.touch(&member.node).await?;
            let object = Object::new(Kind::Volume, &before.name);
            let message = format!(
                "Volume {} has no replica on node {} any more.",
                before.name, member.node
            );
            self.event(Weight::Info, "replica-left", &object, &message)
                .await?;
        }
        Ok(())
    }

    /// A number that was given once is never given again.
    pub(super) async fn note_number(&mut self, volume: VolumeId, replica: ReplicaId) -> Done<()> {
        sqlx::query(sql::SET_NUMBERS)
            .bind(replica.0 + 1)
            .bind(volume.to_string())
            .execute(&mut *self.conn)
            .await?;
        Ok(())
    }

    pub(super) async fn empty_node(&mut self, name: &str, leaving: Option<Leaving>) -> Done {
        let node = self.need_node(name).await?;
        if node.leaving == leaving {
            return Ok(Outcome::Unchanged);
        }
        if self.dry {
            return Ok(Outcome::Changed);
        }
        sqlx::query(sql::SET_NODE_LEAVING)
            .bind(leaving.map(Leaving::word))
            .bind(integer(self.index))
            .bind(name)
            .execute(&mut *self.conn)
            .await?;
        let object = Object::new(Kind::Node, name);
        let (weight, kind, message) = match leaving {
            Some(Leaving::Drain) => (
                Weight::Info,
                "node-draining",
                format!("Node {name} is being drained: its replicas move to other nodes."),
            ),
            Some(Leaving::Lost) => (
                Weight::Warning,
                "node-lost",
                format!("Node {name} was declared lost: its replicas are replaced on other nodes."),
            ),
            None => (
                Weight::Info,
                "node-undrained",
                format!("Node {name} may hold replicas again."),
            ),
        };
        self.event(weight, kind, &object, &message).await?;
        Ok(Outcome::Changed)
    }

    pub(super) async fn resize_volume(
        &mut self,
        name: &str,
        expect: Option<u64>,
        size: u64,
        pools: &[Placement],
    ) -> Done {
        let object = Object::new(Kind::Volume, name);
        let Some(volume) = self.volume_named(name).await? else {
            return Err(Refused::NoSuch { object }.into());
        };
        let volume = self.need_known(volume.row.volume).await?;
        available(&volume)?;
        let wanted = volume.row.size.max(volume.grow_to.unwrap_or(0));
        if size == wanted {
            return Ok(Outcome::Unchanged);
        }
        expect_revision(&object, expect, volume.row.revision)?;
        if size < wanted {
            // A repeated older request must not undo a pending resize; that takes a cancellation.
            return Err(refused(&volume, Refusal::Smaller { size: wanted }).into());
        }
        self.check_quota(volume.wish.tenant.as_deref(), (0, size - wanted), &[])
            .await?;
        for pool in pools {
            self.check_placement(size - wanted, pool).await?;
        }
        if self.dry {
            return Ok(Outcome::Changed);
        }
        self.set_grow_to(volume.row.volume, Some(size)).await?;
        self.touch_replica_nodes(&volume).await?;
        let message = format!(
            "Volume {name} grows from {} to {}.",
            stor_api::size::format(volume.row.size),
            stor_api::size::format(size)
        );
        self.event(Weight::Info, "volume-growing", &object, &message)
            .await?;
        Ok(Outcome::Changed)
    }

    /// Lowering it lets an engine remove members that are away, and go on (R16). It is not raised above what is in sync
    /// now: I/O would stop at once.
    //= docs/replication.md#R16
    pub(super) async fn set_least_in_sync(&mut self, name: &str, expect: Option<u64>, least: u8) -> Done {
        let object = Object::new(Kind::Volume, name);
        let Some(volume) = self.volume_named(name).await? else {
            return Err(Refused::NoSuch { object }.into());
        };
        let volume = self.need_known(volume.row.volume).await?;
        available(&volume)?;
        if volume.row.min_in_sync == least {
            return Ok(Outcome::Unchanged);
        }
        expect_revision(&object, expect, volume.row.revision)?;
        let (left, min) = (volume.row.in_sync().count(), usize::from(least));
        if min > left {
            return Err(refused(&volume, Refusal::TooFewInSync { left, min }).into());
        }
        if self.dry {
            return Ok(Outcome::Changed);
        }
        let row = VolumeRow {
            min_in_sync: least,
            ..volume.row.clone()
        };
        self.store_row(&volume, row).await?;
        let before = volume.row.min_in_sync;
        let message = format!(
            "Volume {name} is written with at least {least} replicas in sync; before, it was {before}."
        );
        self.event(Weight::Info, "volume-changed", &object, &message)
            .await?;
        Ok(Outcome::Changed)
    }

    //= docs/replication.md#G3
    pub(super) async fn grow_volume(&mut self, id: VolumeId, size: u64, expect: Option<View>) -> Done {
        let volume = self.need_known(id).await?;
        if volume.row.size >= size {
            return Ok(Outcome::Unchanged);
        }
        // The resize was cancelled after this was proposed.
        if self.level >= FAULT_RECOVERY && volume.grow_to.is_none_or(|target| target < size) {
            return Ok(Outcome::Unchanged);
        }
        // Whoever joined since may not have the room yet.
        let current = volume.row.view;
        if let Some(expected) = expect.filter(|expected| *expected != current) {
            return Err(refused(&volume, Refusal::ViewChanged { expected, current }).into());
        }
        let row = decide(&volume.row, &Change::Grow { size }).map_err(|refusal| refused(&volume, refusal))?;
        if self.dry {
            return Ok(Outcome::Changed);
        }
        let left = volume.grow_to.filter(|wanted| *wanted > size);
        self.set_grow_to(id, left).await?;
        self.fail_of_grown(id).await?;
        let row = self.store_row(&volume, row).await?;
        self.touch_replica_nodes(&volume).await?;
        let object = Object::new(Kind::Volume, &volume.name);
        let message = format!("Volume {} has {} now.", volume.name, stor_api::size::format(size));
        self.event(Weight::Info, "volume-grown", &object, &message)
            .await?;
        Ok(Outcome::Row(Box::new(row)))
    }

    pub(super) async fn set_grow_to(&mut self, volume: VolumeId, size: Option<u64>) -> Done<()> {
        sqlx::query(sql::SET_GROW_TO)
            .bind(size.map(integer))
            .bind(integer(self.index))
            .bind(volume.to_string())
            .execute(&mut *self.conn)
            .await?;
        Ok(())
    }
}

pub(super) fn available(volume: &Volume) -> Done<()> {
    let state = match volume.phase {
        VolumePhase::Available => return Ok(()),
        VolumePhase::Creating => "is still being created",
        VolumePhase::Deleting => "is being deleted",
    };
    let object = Object::new(Kind::Volume, &volume.name);
    Err(Refused::State {
        object,
        state: state.into(),
    }
    .into())
}
