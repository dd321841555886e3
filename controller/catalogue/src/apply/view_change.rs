//! Who has a volume and which replicas are in sync. The decisions are `stor_replication::volume_row::decide`, the
//! very function the simulation runs; here they are loaded, stored and told.

use stor_replication::ids::{Milestone, ReplicaId, VolumeId};
use stor_replication::volume_row::{Change, Member, MemberState, Refusal, VolumeRow, decide};

use super::{Apply, Done, Weight};
use crate::command::Purpose;
use crate::feature_version::FAULT_RECOVERY;
use crate::outcome::{Kind, Object, Outcome, Refused};
use crate::query::integer;
use crate::row::Volume;
use crate::sql;

pub(super) fn refused(volume: &Volume, refusal: Refusal) -> Refused {
    Refused::View {
        refusal,
        row: Box::new(volume.row.clone()),
    }
}

impl Apply<'_> {
    pub(super) async fn change_view(&mut self, id: VolumeId, change: &Change, caller: &str) -> Done {
        let volume = self.need_known(id).await?;
        let not_its_own = matches!(
            change,
            Change::Attach { .. } | Change::Place { .. } | Change::Leave { .. } | Change::Grow { .. }
        );
        if not_its_own {
            let object = Object::new(Kind::Volume, &volume.name);
            return Err(Refused::State {
                object,
                state: "can't be changed so by a node itself".into(),
            }
            .into());
        }
        if let (Some(is), Change::Detach { expect, clean, .. }) = (volume.guests.get(caller), change)
            && is.number == expect.0
        {
            return self.guest_ended(&volume, (caller, is), *clean).await;
        }
        match volume.row.owner.as_deref() {
            None => return Err(refused(&volume, Refusal::NotAttached).into()),
            Some(owner) if owner != caller => {
                return Err(refused(&volume, Refusal::NotOwner { owner: caller.into() }).into());
            }
            Some(_) => {}
        }
        // Older controllers ignore the milestone of a detach, and every controller must store the same row.
        let change = &match *change {
            Change::Detach { expect, clean, .. } if self.level < FAULT_RECOVERY => Change::Detach {
                expect,
                clean,
                milestone: Milestone(0),
            },
            _ => change.clone(),
        };
        let mut row = decide(&volume.row, change).map_err(|refusal| refused(&volume, refusal))?;
        let snapshot = self.check_snapshot(&volume, change).await?;
        Self::check_scrub(&volume, change)?;
        match change {
            Change::Add { member, .. } => row = self.succeed(&volume, row, *member),
            Change::Remove { .. } => row = self.keep_replaced(&volume, row),
            _ => {}
        }
        if self.dry {
            return Ok(Outcome::Changed);
        }
        if let Some(snapshot) = snapshot {
            self.snapshot_told(&volume, &snapshot, change).await?;
        }
        if let Change::Scrubbed { report, .. } = change {
            self.scrub_told(&volume, report).await?;
        }
        let row = self.store_row(&volume, row).await?;
        self.tell(&volume, &row, change).await?;
        Ok(Outcome::Row(Box::new(row)))
    }

    /// Writes the row that was decided and drops the attachment with its owner. The revision becomes this
    /// entry's index, which is above any the row had.
    pub(super) async fn store_row(&mut self, before: &Volume, mut row: VolumeRow) -> Done<VolumeRow> {
        row.revision = self.index;
        let id = row.volume.to_string();
        sqlx::query(sql::UPDATE_VOLUME_ROW)
            .bind(integer(row.size))
            .bind(integer(row.view.epoch.0))
            .bind(integer(row.view.config.0))
            .bind(&row.owner)
            .bind(row.clean)
            .bind(row.clean_before)
            .bind(row.lineage.to_string())
            .bind(row.min_in_sync)
            .bind(integer(row.revision))
            .bind(&id)
            .execute(&mut *self.conn)
            .await?;
        for (replica, member) in &row.replicas {
            if before.row.replicas.get(replica) != Some(member) {
                self.store_member(&id, *replica, member).await?;
            }
        }
        self.bury_left(before, &row).await?;
        if row.owner.is_none() {
            sqlx::query(sql::DELETE_ATTACHMENT)
                .bind(&id)
                .execute(&mut *self.conn)
                .await?;
        }
        let owners = [&before.row.owner, &row.owner].into_iter().flatten();
        for node in owners.chain(before.guests.keys()) {
            self.touch(node).await?;
        }
        Ok(row)
    }

    async fn store_member(&mut self, volume: &str, replica: ReplicaId, member: &Member) -> Done<()> {
        let (in_sync, since, reason) = match member.state {
            MemberState::InSync => (true, None, None),
            MemberState::Stale { since, reason } => (
                false,
                since.map(|config| integer(config.0)),
                Some(reason.to_string()),
            ),
        };
        sqlx::query(sql::UPDATE_REPLICA)
            .bind(in_sync)
            .bind(member.joined.map(|config| integer(config.0)))
            .bind(since)
            .bind(reason)
            .bind(member.leaving)
            .bind(integer(member.milestone.0))
            .bind(volume)
            .bind(replica.0)
            .execute(&mut *self.conn)
            .await?;
        Ok(())
    }

    pub(super) async fn tell(&mut self, before: &Volume, row: &VolumeRow, change: &Change) -> Done<()> {
        let object = Object::new(Kind::Volume, &before.name);
        let name = &before.name;
        let members = &before.row.replicas;
        let node_of = |replica: &ReplicaId| members.get(replica).map_or("?", |m| m.node.as_str());
        match change {
            // Told where they are made.
            Change::Attach { .. }
            | Change::Place { .. }
            | Change::Leave { .. }
            | Change::Grow { .. }
            | Change::SnapshotReady { .. }
            | Change::SnapshotFailed { .. }
            | Change::Scrubbed { .. } => {}
            Change::Restart { owner, .. } => {
                let message = format!("The engine of volume {name} on node {owner} was restarted.");
                self.event(Weight::Warning, "engine-restarted", &object, &message)
                    .await?;
            }
            Change::Detach { clean, .. } => {
                let owner = before.row.owner.as_deref().unwrap_or_default();
                let healed = before
                    .attachment
                    .as_ref()
                    .is_some_and(|a| a.purpose == Purpose::Healing);
                let kind = if healed {
                    "healing-ended"
                } else {
                    "volume-detached"
                };
                let how = if *clean { "" } else { " without its engine's word" };
                let message = format!("Volume {name} was detached from node {owner}{how}.");
                let weight = if *clean { Weight::Info } else { Weight::Warning };
                self.event(weight, kind, &object, &message).await?;
            }
            Change::Remove { members, .. } => {
                // One that was to go is told of by its end.
                let stays = |replica: &ReplicaId| row.replicas.contains_key(replica);
                for (replica, reason) in members.iter().filter(|(replica, _)| stays(replica)) {
                    let node = node_of(replica);
                    let message = format!(
                        "The replica of volume {name} on node {node} left the in-sync set: {reason}."
                    );
                    self.event(Weight::Warning, "replica-removed", &object, &message)
                        .await?;
                }
            }
            Change::Add { member, .. } => {
                let node = node_of(member);
                let message = format!("The replica of volume {name} on node {node} is in sync again.");
                self.event(Weight::Info, "replica-added", &object, &message)
                    .await?;
            }
        }
        Ok(())
    }
}
