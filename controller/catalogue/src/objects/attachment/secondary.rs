//! Multi-attach: a volume that is attached on several nodes.
//!
//! The primary's engine serves the volume, and the other nodes are secondaries that forward their I/O to it.
//! A node becomes a secondary if both its attach and the primary's are `shared`. When the primary detaches, a
//! secondary is promoted. A fenced node stays listed until no engine can still execute its I/O.

use stor_api::objects::Severity;
use stor_replication::ids::{Epoch, VolumeId};
use stor_replication::volume_row::{Change, Rejection, VolumeRow, decide};

use super::{Attach, Attachment, Purpose, SecondaryChange, describe_mode};
use crate::context::{Apply, ApplyError, ApplyResult};
use crate::db::statements;
use crate::mutations::Mutation;
use crate::objects::replica::view_rejected;
use crate::objects::volume::Volume;
use crate::outcome::{Kind, Object, Outcome};

/// Maximum number of nodes on which a volume can be attached at the same time.
const MAX_ATTACHED_NODES: usize = 16;
/// Severity and message suffix of the event for an unclean detach.
const UNCLEAN_DETACH: (Severity, &str) = (Severity::Warning, " without confirmation from its engine");

statements! {
    SET_ATTACHMENT = "INSERT INTO attachments (volume, transport, read_only, purpose, detaching, shared, number) \
        VALUES (?, ?, ?, ?, ?, ?, ?) ON CONFLICT (volume) DO UPDATE SET transport = excluded.transport, \
        read_only = excluded.read_only, purpose = excluded.purpose, detaching = excluded.detaching, \
        shared = excluded.shared, number = excluded.number";
    ADD_SECONDARY = "INSERT INTO guests (volume, node, number, transport, read_only, detaching) VALUES (?, ?, ?, ?, ?, 0)";
    MARK_SECONDARY_DETACHING = "UPDATE guests SET detaching = 1 WHERE volume = ? AND node = ?";
    /// Lists a secondary or the previous primary as fenced.
    MARK_FENCED = "INSERT INTO guests (volume, node, number, transport, read_only, detaching, cut_off) VALUES (?, ?, ?, ?, ?, 1, ?) \
        ON CONFLICT (volume, node) DO UPDATE SET detaching = 1, cut_off = excluded.cut_off";
    DELETE_SECONDARY = "DELETE FROM guests WHERE volume = ? AND node = ?";
}

impl Apply<'_> {
    /// Handles the multi-attach cases of an attach. Returns `None` if it must be handled as an ordinary
    /// attach.
    pub(super) async fn attach_shared(
        &mut self,
        volume: &Volume,
        attach: &Attach,
    ) -> ApplyResult<Option<Outcome>> {
        let Some(first) = volume.secondaries.keys().next() else {
            return if attach.purpose == Purpose::User && volume.accepts_secondary(attach) {
                self.add_secondary(volume, attach).await.map(Some)
            } else {
                Ok(None)
            };
        };
        let holder = volume.row.owner.as_ref().unwrap_or(first);
        if attach.purpose == Purpose::Maintenance {
            let node = holder.clone();
            return Err(view_rejected(volume, Rejection::Attached { node }).into());
        }
        if let Some(attachment) = volume.secondaries.get(&attach.node) {
            // A secondary gets exclusive access only by force, which detaches all other nodes.
            if attach.force && !attach.shared {
                return Ok(None);
            }
            return repeated_attach(volume, &attach.node, attachment, attach).map(Some);
        }
        if volume.accepts_secondary(attach) {
            return self.add_secondary(volume, attach).await.map(Some);
        }
        // The volume has no primary at the moment, but a secondary is about to be promoted.
        if volume.row.owner.is_none() && !attach.force && !Mutation::SecondariesOvertaken.is_on() {
            let node = holder.clone();
            return Err(view_rejected(volume, Rejection::Attached { node }).into());
        }
        Ok(None)
    }

    async fn add_secondary(&mut self, volume: &Volume, attach: &Attach) -> ApplyResult {
        let object = volume.object();
        if volume.secondaries.len() + 1 >= MAX_ATTACHED_NODES {
            let state = format!("is already attached on {MAX_ATTACHED_NODES} nodes, which is the maximum");
            return Err(object.wrong_state(state));
        }
        self.check_node_volume_limit(attach).await?;
        let values = (
            attach.volume,
            &attach.node,
            self.index,
            &attach.transport,
            attach.read_only,
        );
        self.run(ADD_SECONDARY, values).await?;
        self.touch(&attach.node).await?;
        let details = describe_mode(&attach.transport, attach.read_only);
        let message = format!(
            "Volume {} was also attached on node {} ({details}).",
            volume.name, attach.node
        );
        self.info("volume-attached", &object, &message).await?;
        self.notify_attached_nodes(volume).await
    }

    pub(crate) async fn change_secondary(
        &mut self,
        id: VolumeId,
        node: &str,
        number: u64,
        change: SecondaryChange,
    ) -> ApplyResult {
        let volume = self.require_verified(id).await?;
        if let SecondaryChange::Forget = change {
            return self.clear_fenced(&volume, node, number).await;
        }
        let Some(attachment) = volume
            .secondaries
            .get(node)
            .filter(|attachment| attachment.number == number)
        else {
            let is_primary = volume.row.owner.as_deref() == Some(node)
                && volume
                    .attachment
                    .as_ref()
                    .is_some_and(|attachment| attachment.number == number);
            return match change {
                // The node was promoted after the command was proposed. It is still the same attachment, so
                // detach it.
                SecondaryChange::Detach { force } if is_primary => {
                    self.detach(volume.clone(), volume.row.view.epoch, force).await
                }
                _ => Ok(Outcome::Unchanged),
            };
        };
        match change {
            SecondaryChange::Detach { force: false } if attachment.detaching => Ok(Outcome::Unchanged),
            SecondaryChange::Detach { force: false } => {
                self.run(MARK_SECONDARY_DETACHING, (id, node)).await?;
                self.notify_attached_nodes(&volume).await
            }
            SecondaryChange::Detach { force: true } => {
                self.secondary_stopped(&volume, (node, attachment), false).await
            }
            SecondaryChange::Promote { expect } => {
                self.promote_secondary(&volume, node, attachment, expect).await
            }
            SecondaryChange::Forget => Ok(Outcome::Unchanged),
        }
    }

    /// Handles the end of a secondary's engine. With `clean`, all of its requests were answered. Otherwise
    /// some may still be executed, and the node is listed as fenced until that is no longer possible.
    //= docs/dev/replication.md#H7
    pub(crate) async fn secondary_stopped(
        &mut self,
        volume: &Volume,
        (node, attachment): (&str, &Attachment),
        clean: bool,
    ) -> ApplyResult {
        if clean {
            self.detach_secondary(volume, node, (Severity::Info, "")).await?;
        } else {
            self.mark_fenced(volume.row.volume, (node, attachment)).await?;
            self.record_detach_event(volume, node, UNCLEAN_DETACH).await?;
        }
        self.notify_attached_nodes(volume).await
    }

    /// Lists a node as fenced: it no longer has the volume, but an engine may still execute its requests.
    pub(super) async fn mark_fenced(
        &mut self,
        volume: VolumeId,
        (node, attachment): (&str, &Attachment),
    ) -> ApplyResult<()> {
        let values = (
            volume,
            node,
            attachment.number,
            &attachment.transport,
            attachment.read_only,
            self.index,
        );
        self.run(MARK_FENCED, values).await?;
        self.touch(node).await
    }

    async fn clear_fenced(&mut self, volume: &Volume, node: &str, number: u64) -> ApplyResult {
        if volume
            .fenced
            .get(node)
            .is_none_or(|fenced| fenced.attachment.number != number)
        {
            return Ok(Outcome::Unchanged);
        }
        self.remove_secondary(volume.row.volume, node).await?;
        Ok(Outcome::Changed)
    }

    /// Promotes a secondary of a volume that has no primary. The new epoch fences the previous primary.
    //= docs/dev/replication.md#H4
    async fn promote_secondary(
        &mut self,
        volume: &Volume,
        node: &str,
        attachment: &Attachment,
        expect: Epoch,
    ) -> ApplyResult {
        let change = Change::Attach {
            owner: node.to_owned(),
            expect,
            force: false,
        };
        let row = decide(&volume.row, &change).map_err(|rejection| view_rejected(volume, rejection))?;
        let row = self.store_row(volume, row).await?;
        self.remove_secondary(volume.row.volume, node).await?;
        self.set_attachment(volume.row.volume, attachment).await?;
        let object = volume.object();
        let message = format!("Volume {} is now served by node {node}.", volume.name);
        self.info("volume-handed-over", &object, &message).await?;
        Ok(Outcome::Row(Box::new(row)))
    }

    /// Stores the primary's attachment.
    pub(super) async fn set_attachment(
        &mut self,
        volume: VolumeId,
        attachment: &Attachment,
    ) -> ApplyResult<()> {
        let values = (
            volume,
            &attachment.transport,
            attachment.read_only,
            attachment.purpose.word(),
            attachment.detaching,
            attachment.shared,
            attachment.number,
        );
        self.run(SET_ATTACHMENT, values).await
    }

    /// Lists as fenced the nodes that lose the volume when another node attaches it under a new epoch. Their
    /// engines may keep running until the new engine has started.
    pub(super) async fn fence_other_nodes(&mut self, volume: &Volume, attach: &Attach) -> ApplyResult<()> {
        let id = volume.row.volume;
        if !attach.shared {
            for (node, attachment) in &volume.secondaries {
                self.mark_fenced(id, (node, attachment)).await?;
                self.record_detach_event(volume, node, UNCLEAN_DETACH).await?;
            }
        }
        let owner = volume.row.owner.as_deref().zip(volume.attachment.as_ref());
        if let Some(owner) = owner.filter(|(_, attachment)| attachment.purpose == Purpose::User) {
            self.mark_fenced(id, owner).await?;
        }
        // The attaching node is no longer a secondary or fenced.
        if attach.purpose == Purpose::User {
            self.remove_secondary(id, &attach.node).await?;
        }
        Ok(())
    }

    /// Removes all secondaries and fenced nodes of a volume that is being deleted, without waiting for them.
    pub(crate) async fn drop_secondaries(&mut self, volume: &Volume) -> ApplyResult<()> {
        for node in volume.secondaries.keys() {
            self.detach_secondary(volume, node, UNCLEAN_DETACH).await?;
        }
        for node in volume.fenced.keys() {
            self.remove_secondary(volume.row.volume, node).await?;
        }
        Ok(())
    }

    async fn detach_secondary(
        &mut self,
        volume: &Volume,
        node: &str,
        event: (Severity, &str),
    ) -> ApplyResult<()> {
        self.remove_secondary(volume.row.volume, node).await?;
        self.touch(node).await?;
        self.record_detach_event(volume, node, event).await
    }

    async fn record_detach_event(
        &mut self,
        volume: &Volume,
        node: &str,
        (severity, suffix): (Severity, &str),
    ) -> ApplyResult<()> {
        let object = volume.object();
        let message = format!("Volume {} was detached from node {node}{suffix}.", volume.name);
        self.event(severity, "volume-detached", &object, &message).await
    }

    pub(crate) async fn remove_secondary(&mut self, volume: VolumeId, node: &str) -> ApplyResult<()> {
        self.run(DELETE_SECONDARY, (volume, node)).await
    }

    /// Raises the volume's revision, so that every node that has it attached receives a new desired state.
    async fn notify_attached_nodes(&mut self, volume: &Volume) -> ApplyResult {
        let row = VolumeRow {
            revision: self.index,
            ..volume.row.clone()
        };
        let row = self.store_row(volume, row).await?;
        Ok(Outcome::Row(Box::new(row)))
    }
}

/// The rejection for a node whose previous attachment of the volume has not ended yet.
pub(super) fn still_detaching(volume: &Volume, node: &str) -> ApplyError {
    volume.object().wrong_state(format!(
        "is being detached from node {node}; retry the attach when the detach has finished"
    ))
}

/// Handles a repeated attach on a node that is already a secondary.
fn repeated_attach(volume: &Volume, node: &str, attachment: &Attachment, attach: &Attach) -> ApplyResult {
    if attachment.detaching {
        return Err(still_detaching(volume, node));
    }
    match attachment.difference(attach) {
        None => Ok(Outcome::Unchanged),
        Some(difference) => {
            let object = Object::new(Kind::Attachment, format!("of volume {} on {node}", volume.name));
            Err(object.exists(difference))
        }
    }
}
