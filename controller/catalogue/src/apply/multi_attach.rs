//! Volumes on several nodes. The owner's engine serves; the other nodes are its guests. A guest comes by an attach that, like the
//! owner's, says `shared`; when the owner goes, one of them takes its place. Who is cut off is listed until no engine does its I/O any
//! more.

use stor_replication::ids::{Epoch, VolumeId};
use stor_replication::volume_row::{Change, Refusal, VolumeRow, decide};

use super::attachment::mode;
use super::view_change::refused;
use super::{Apply, Done, Weight};
use crate::command::{Attach, GuestChange, Purpose};
use crate::mutations::Defect;
use crate::outcome::{Kind, Object, Outcome, Refused};
use crate::query::integer;
use crate::row::{Attachment, Volume};
use crate::sql;

/// Nodes that can have a volume at the same time.
const MOST_NODES: usize = 16;
/// How the end of an attachment is told that was not in order.
const CUT: (Weight, &str) = (Weight::Warning, " without its engine's word");

impl Apply<'_> {
    /// An attach as far as the volume's guests are concerned: done or refused by that, or `None` when it is an attach like
    /// any other.
    pub(super) async fn attach_beside(&mut self, volume: &Volume, attach: &Attach) -> Done<Option<Outcome>> {
        let Some(first) = volume.guests.keys().next() else {
            return if attach.purpose == Purpose::User && volume.is_open_to(attach) {
                self.add_guest(volume, attach).await.map(Some)
            } else {
                Ok(None)
            };
        };
        let has_it = volume.row.owner.as_ref().unwrap_or(first);
        if attach.purpose == Purpose::Healing {
            let node = has_it.clone();
            return Err(refused(volume, Refusal::Attached { node }).into());
        }
        if let Some(is) = volume.guests.get(&attach.node) {
            // Alone it gets the volume only by force, which ends the others.
            if attach.force && !attach.shared {
                return Ok(None);
            }
            return same(volume, &attach.node, is, attach).map(Some);
        }
        if volume.is_open_to(attach) {
            return self.add_guest(volume, attach).await.map(Some);
        }
        // Nobody owns it for a moment: one of the guests is about to.
        if volume.row.owner.is_none() && !attach.force && !Defect::GuestsOvertaken.is_on() {
            let node = has_it.clone();
            return Err(refused(volume, Refusal::Attached { node }).into());
        }
        Ok(None)
    }

    async fn add_guest(&mut self, volume: &Volume, attach: &Attach) -> Done {
        let object = Object::new(Kind::Volume, &volume.name);
        if volume.guests.len() + 1 >= MOST_NODES {
            let state = format!("is attached on {MOST_NODES} nodes, which is the most there can be");
            return Err(Refused::State { object, state }.into());
        }
        self.need_room_on_node(attach).await?;
        if self.dry {
            return Ok(Outcome::Created);
        }
        sqlx::query(sql::ADD_GUEST)
            .bind(attach.volume.to_string())
            .bind(&attach.node)
            .bind(integer(self.index))
            .bind(&attach.transport)
            .bind(attach.read_only)
            .execute(&mut *self.conn)
            .await?;
        self.touch(&attach.node).await?;
        let how = mode(&attach.transport, attach.read_only);
        let message = format!(
            "Volume {} was attached on node {} as well ({how}).",
            volume.name, attach.node
        );
        self.event(Weight::Info, "volume-attached", &object, &message)
            .await?;
        self.stir(volume).await
    }

    pub(super) async fn change_guest(
        &mut self,
        id: VolumeId,
        node: &str,
        number: u64,
        change: GuestChange,
    ) -> Done {
        let volume = self.need_known(id).await?;
        if let GuestChange::Forget = change {
            return self.forget_guest(&volume, node, number).await;
        }
        let Some(is) = volume.guests.get(node).filter(|is| is.number == number) else {
            let serves = volume.row.owner.as_deref() == Some(node)
                && volume.attachment.as_ref().is_some_and(|is| is.number == number);
            return match change {
                // It became the owner since the proposer looked: the same attachment, which is to end.
                GuestChange::Detach { force } if serves => {
                    self.detach(id, volume.row.view.epoch, force).await
                }
                _ => Ok(Outcome::Unchanged),
            };
        };
        match change {
            GuestChange::Detach { force: false } if is.detaching => Ok(Outcome::Unchanged),
            GuestChange::Detach { .. } if self.dry => Ok(Outcome::Changed),
            GuestChange::Detach { force: false } => {
                sqlx::query(sql::MARK_GUEST_DETACHING)
                    .bind(id.to_string())
                    .bind(node)
                    .execute(&mut *self.conn)
                    .await?;
                self.stir(&volume).await
            }
            GuestChange::Detach { force: true } => self.guest_ended(&volume, (node, is), false).await,
            GuestChange::Succeed { expect } => self.succeed_owner(&volume, node, is, expect).await,
            GuestChange::Forget => Ok(Outcome::Unchanged),
        }
    }

    /// A guest's engine has ended. `clean`: all that it had asked for was answered. Otherwise some of that may still be done, and the
    /// node is listed until it can't.
    //= docs/replication.md#H7
    pub(super) async fn guest_ended(
        &mut self,
        volume: &Volume,
        (node, is): (&str, &Attachment),
        clean: bool,
    ) -> Done {
        if self.dry {
            return Ok(Outcome::Changed);
        }
        if clean {
            self.drop_guest(volume, node, (Weight::Info, "")).await?;
        } else {
            self.cut_off(volume.row.volume, (node, is)).await?;
            self.tell_gone(volume, node, CUT).await?;
        }
        self.stir(volume).await
    }

    /// A node does not have the volume any more, though an engine may still do what it has asked for.
    pub(super) async fn cut_off(&mut self, volume: VolumeId, (node, is): (&str, &Attachment)) -> Done<()> {
        sqlx::query(sql::CUT_OFF)
            .bind(volume.to_string())
            .bind(node)
            .bind(integer(is.number))
            .bind(&is.transport)
            .bind(is.read_only)
            .bind(integer(self.index))
            .execute(&mut *self.conn)
            .await?;
        self.touch(node).await
    }

    async fn forget_guest(&mut self, volume: &Volume, node: &str, number: u64) -> Done {
        if volume
            .cut_off
            .get(node)
            .is_none_or(|cut| cut.was.number != number)
        {
            return Ok(Outcome::Unchanged);
        }
        if !self.dry {
            self.remove_guest(volume.row.volume, node).await?;
        }
        Ok(Outcome::Changed)
    }

    /// The volume has no owner any more: this guest is the next, under a new epoch, which fences whoever was it.
    //= docs/replication.md#H4
    async fn succeed_owner(&mut self, volume: &Volume, node: &str, is: &Attachment, expect: Epoch) -> Done {
        let change = Change::Attach {
            owner: node.to_owned(),
            expect,
            force: false,
        };
        let row = decide(&volume.row, &change).map_err(|refusal| refused(volume, refusal))?;
        if self.dry {
            return Ok(Outcome::Changed);
        }
        let row = self.store_row(volume, row).await?;
        self.remove_guest(volume.row.volume, node).await?;
        self.set_attachment(volume.row.volume, is).await?;
        let object = Object::new(Kind::Volume, &volume.name);
        let message = format!("Volume {} is served by node {node} from now on.", volume.name);
        self.event(Weight::Info, "volume-handed-over", &object, &message)
            .await?;
        Ok(Outcome::Row(Box::new(row)))
    }

    /// The owner's way to use the volume.
    pub(super) async fn set_attachment(&mut self, volume: VolumeId, is: &Attachment) -> Done<()> {
        sqlx::query(sql::SET_ATTACHMENT)
            .bind(volume.to_string())
            .bind(&is.transport)
            .bind(is.read_only)
            .bind(is.purpose.word())
            .bind(is.detaching)
            .bind(is.shared)
            .bind(integer(is.number))
            .execute(&mut *self.conn)
            .await?;
        Ok(())
    }

    /// A node gets the volume under a new epoch. Those that have none any more are listed until its engine has begun: theirs may go
    /// on until then.
    pub(super) async fn cut_others_off(&mut self, volume: &Volume, attach: &Attach) -> Done<()> {
        let id = volume.row.volume;
        if !attach.shared {
            for (node, is) in &volume.guests {
                self.cut_off(id, (node, is)).await?;
                self.tell_gone(volume, node, CUT).await?;
            }
        }
        let owner = volume.row.owner.as_deref().zip(volume.attachment.as_ref());
        if let Some(owner) = owner.filter(|(_, is)| is.purpose == Purpose::User) {
            self.cut_off(id, owner).await?;
        }
        // It has it again.
        if attach.purpose == Purpose::User {
            self.remove_guest(id, &attach.node).await?;
        }
        Ok(())
    }

    /// Nobody will have the volume any more, nor is anybody waited for.
    pub(super) async fn drop_all(&mut self, volume: &Volume) -> Done<()> {
        for node in volume.guests.keys() {
            self.drop_guest(volume, node, CUT).await?;
        }
        for node in volume.cut_off.keys() {
            self.remove_guest(volume.row.volume, node).await?;
        }
        Ok(())
    }

    async fn drop_guest(&mut self, volume: &Volume, node: &str, how: (Weight, &str)) -> Done<()> {
        self.remove_guest(volume.row.volume, node).await?;
        self.touch(node).await?;
        self.tell_gone(volume, node, how).await
    }

    async fn tell_gone(&mut self, volume: &Volume, node: &str, (weight, how): (Weight, &str)) -> Done<()> {
        let object = Object::new(Kind::Volume, &volume.name);
        let message = format!("Volume {} was detached from node {node}{how}.", volume.name);
        self.event(weight, "volume-detached", &object, &message).await
    }

    pub(super) async fn remove_guest(&mut self, volume: VolumeId, node: &str) -> Done<()> {
        sqlx::query(sql::DELETE_GUEST)
            .bind(volume.to_string())
            .bind(node)
            .execute(&mut *self.conn)
            .await?;
        Ok(())
    }

    /// Tells all who have the volume that something about it is new.
    async fn stir(&mut self, volume: &Volume) -> Done {
        let row = VolumeRow {
            revision: self.index,
            ..volume.row.clone()
        };
        let row = self.store_row(volume, row).await?;
        Ok(Outcome::Row(Box::new(row)))
    }
}

/// The node had the volume, and is not rid of it yet.
pub(super) fn leaving(volume: &Volume, node: &str) -> Refused {
    Refused::State {
        object: Object::new(Kind::Volume, &volume.name),
        state: format!("is being detached from node {node}; attach it there when that is done"),
    }
}

/// Asked again for what the node has.
fn same(volume: &Volume, node: &str, is: &Attachment, attach: &Attach) -> Done {
    if is.detaching {
        return Err(leaving(volume, node).into());
    }
    match is.difference(attach) {
        None => Ok(Outcome::Unchanged),
        Some(difference) => {
            let object = Object::new(Kind::Attachment, format!("of volume {} on {node}", volume.name));
            Err(Refused::Exists { object, difference }.into())
        }
    }
}
