//! Attaching and detaching a volume on request of a user or the reconciler.

use stor_replication::ids::{Epoch, Milestone, VolumeId};
use stor_replication::volume_row::{Change, VolumeRow, decide};

use super::deferred_delete::wanted;
use super::multi_attach::leaving;
use super::node::count;
use super::view_change::refused;
use super::volume_settings::uses;
use super::{Apply, Done, Weight};
use crate::command::{Attach, Purpose};
use crate::outcome::{Kind, Object, Outcome, Refused};
use crate::row::{Attachment, Volume, VolumePhase};
use crate::sql;

impl Apply<'_> {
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
        let change = Change::Detach {
            expect,
            clean: false,
            milestone: Milestone(0),
        };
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
}

pub(super) fn mode(transport: &str, read_only: bool) -> String {
    if read_only {
        format!("transport {transport}, read-only")
    } else {
        format!("transport {transport}")
    }
}
