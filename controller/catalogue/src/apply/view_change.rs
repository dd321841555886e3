//! Who has a volume and which replicas are in sync. The decisions are `stor_replication::volume_row::decide`, the
//! very function the simulation runs; here they are loaded, stored and told.

use stor_replication::ids::{Epoch, ReplicaId, VolumeId};
use stor_replication::volume_row::{Change, Member, MemberState, Refusal, VolumeRow, decide};

use super::volume_settings::uses;
use super::multi_attach::leaving;
use super::node::count;
use super::deferred_delete::wanted;
use super::{Apply, Done, Weight};
use crate::command::{Attach, Purpose};
use crate::load::integer;
use crate::outcome::{Kind, Object, Outcome, Refused};
use crate::row::{Attachment, Volume, VolumePhase};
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
        if let (Some(is), Change::Detach { expect, clean }) = (volume.guests.get(caller), change)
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

    pub(super) async fn attach(&mut self, attach: &Attach) -> Done {
        let volume = self.need_known(attach.volume).await?;
        let object = Object::new(Kind::Volume, &volume.name);
        if attach.purpose == Purpose::User {
            wanted(&volume)?;
        }
        match volume.phase {
            VolumePhase::Available => {}
            VolumePhase::Creating => {
                return Err(Refused::State {
                    object,
                    state: "is still being created".into(),
                }
                .into());
            }
            VolumePhase::Deleting => {
                return Err(Refused::State {
                    object,
                    state: "is being deleted".into(),
                }
                .into());
            }
        }
        // Who gets it for himself fences what there was, his own engine as well.
        let beside = attach.shared || !volume.guests.is_empty() && !attach.force;
        if volume.cut_off.contains_key(&attach.node) && beside {
            return Err(leaving(&volume, &attach.node).into());
        }
        let node = self.need_node(&attach.node).await?;
        Self::may_attach(&volume, &node)?;
        if let Some(done) = self.attach_beside(&volume, attach).await? {
            if uses(&volume, attach) && !self.dry {
                self.set_blank(attach.volume, false).await?;
            }
            return Ok(done);
        }
        let mut force = attach.force && attach.purpose == Purpose::User;
        if let (Some(owner), Some(is)) = (&volume.row.owner, &volume.attachment) {
            if is.purpose == Purpose::Healing {
                force |= attach.purpose == Purpose::User;
            } else if *owner == attach.node && !is.detaching && attach.purpose == Purpose::User {
                // Asked again, with or without force: the node has it. A new epoch would only make its
                // engine start over.
                let Some(difference) = is.difference(attach) else {
                    if !uses(&volume, attach) {
                        return Ok(Outcome::Unchanged);
                    }
                    if !self.dry {
                        self.set_blank(attach.volume, false).await?;
                        self.touch(owner).await?;
                    }
                    return Ok(Outcome::Changed);
                };
                if !force {
                    let object =
                        Object::new(Kind::Attachment, format!("of volume {} on {owner}", volume.name));
                    return Err(Refused::Exists { object, difference }.into());
                }
            }
        }
        let change = Change::Attach {
            owner: attach.node.clone(),
            expect: attach.expect,
            force,
        };
        let row = decide(&volume.row, &change).map_err(|refusal| refused(&volume, refusal))?;
        self.need_room_on_node(attach).await?;
        if self.dry {
            return Ok(Outcome::Created);
        }
        let row = self.store_row(&volume, row).await?;
        self.cut_others_off(&volume, attach).await?;
        let is = Attachment {
            transport: attach.transport.clone(),
            read_only: attach.read_only,
            purpose: attach.purpose,
            detaching: false,
            shared: attach.shared,
            number: self.index,
        };
        self.set_attachment(attach.volume, &is).await?;
        if uses(&volume, attach) {
            self.set_blank(attach.volume, false).await?;
        }
        self.tell_attached(&volume, attach, &object).await?;
        Ok(Outcome::Row(Box::new(row)))
    }

    /// Refuses when the node has as many volumes as it may. One that it is not rid of yet counts.
    pub(super) async fn need_room_on_node(&mut self, attach: &Attach) -> Done<()> {
        let Some(most) = attach.most_volumes else {
            return Ok(());
        };
        let has: u32 = sqlx::query_scalar(sql::COUNT_OTHERS_ON)
            .bind(&attach.node)
            .bind(attach.volume.to_string())
            .fetch_one(&mut *self.conn)
            .await?;
        if has < most {
            return Ok(());
        }
        let object = Object::new(Kind::Node, &attach.node);
        let why = format!(
            "has {}, and {most} is the most it may have",
            count(has.into(), "volume")
        );
        Err(Refused::Quota { object, why }.into())
    }

    pub(super) async fn detach(&mut self, id: VolumeId, expect: Epoch, force: bool) -> Done {
        let volume = self.need_known(id).await?;
        if volume.row.owner.is_none() {
            return Ok(Outcome::Unchanged);
        }
        let change = Change::Detach { expect, clean: false };
        let row = decide(&volume.row, &change).map_err(|refusal| refused(&volume, refusal))?;
        let detaching = volume.attachment.as_ref().is_some_and(|a| a.detaching);
        if !force && detaching {
            return Ok(Outcome::Unchanged);
        }
        if self.dry {
            return Ok(Outcome::Changed);
        }
        if force {
            let row = self.store_row(&volume, row).await?;
            self.tell(&volume, &row, &change).await?;
            // Its engine may go on until another one has begun.
            if let (Some(owner), Some(is)) = (&volume.row.owner, &volume.attachment)
                && is.purpose == Purpose::User
            {
                self.cut_off(id, (owner, is)).await?;
            }
            return Ok(Outcome::Row(Box::new(row)));
        }
        sqlx::query(sql::MARK_DETACHING)
            .bind(id.to_string())
            .execute(&mut *self.conn)
            .await?;
        let row = VolumeRow {
            revision: self.index,
            ..volume.row.clone()
        };
        let row = self.store_row(&volume, row).await?;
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

    async fn tell_attached(&mut self, before: &Volume, attach: &Attach, object: &Object) -> Done<()> {
        let (name, node) = (&before.name, &attach.node);
        let healing = |volume: &Volume| {
            volume
                .attachment
                .as_ref()
                .is_some_and(|a| a.purpose == Purpose::Healing)
        };
        if let Some(old) = &before.row.owner
            && !healing(before)
        {
            let message = format!("Volume {name} was taken from node {old}; its engine there is fenced.");
            self.event(Weight::Warning, "volume-fenced", object, &message)
                .await?;
        }
        match attach.purpose {
            Purpose::User => {
                let how = mode(&attach.transport, attach.read_only);
                let message = format!("Volume {name} was attached on node {node} ({how}).");
                self.event(Weight::Info, "volume-attached", object, &message)
                    .await
            }
            Purpose::Healing => {
                let message = format!("Node {node} brings the replicas of volume {name} up to date.");
                self.event(Weight::Info, "healing-started", object, &message)
                    .await
            }
        }
    }

    async fn tell(&mut self, before: &Volume, row: &VolumeRow, change: &Change) -> Done<()> {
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

pub(super) fn mode(transport: &str, read_only: bool) -> String {
    if read_only {
        format!("transport {transport}, read-only")
    } else {
        format!("transport {transport}")
    }
}
