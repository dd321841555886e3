//! Attaching and detaching a volume on request of a user or the reconciler.

use stor_replication::ids::{Epoch, Milestone};
use stor_replication::volume_row::{Change, VolumeRow, decide};

use super::{Attach, Attachment, Detach, Purpose, still_detaching};
use crate::context::{Apply, ApplyResult, count};
use crate::db::{query, statements};
use crate::objects::replica::view_rejected;
use crate::objects::volume::{Intent, Volume, initializes};
use crate::outcome::{Kind, Object, Outcome};

statements! {
    /// Counts the volumes that users have attached on node `?1`, excluding volume `?2`.
    COUNT_OTHERS_ON = "SELECT COUNT(DISTINCT id) FROM (\
        SELECT v.id FROM volumes v JOIN attachments a ON a.volume = v.id WHERE v.owner = ?1 AND a.purpose = 'user' \
        UNION ALL SELECT volume FROM guests WHERE node = ?1) WHERE id <> ?2";
    WITHDRAW_DETACH = "UPDATE attachments SET detaching = 0 WHERE volume = ? AND number = ?";
    WITHDRAW_SECONDARY_DETACH = "UPDATE guests SET detaching = 0 WHERE volume = ? AND number = ?";
    MARK_DETACHING = "UPDATE attachments SET detaching = 1 WHERE volume = ?";
}

impl Apply<'_> {
    pub(crate) async fn request_attach(&mut self, attach: &Attach) -> ApplyResult {
        let volume = self.require_volume(attach.volume).await?;
        volume.ensure_may(match attach.purpose {
            Purpose::User => Intent::Attach,
            Purpose::Maintenance => Intent::Maintain,
        })?;
        if volume.view_ends.is_some() && attach.purpose == Purpose::User && !attach.read_only {
            return Err(volume
                .object()
                .wrong_state("is a view of a backup; attach it with --read-only"));
        }
        self.attach(volume, attach).await
    }

    pub(crate) async fn request_detach(&mut self, detach: &Detach) -> ApplyResult {
        let volume = self.require_verified(detach.volume).await?;
        if volume
            .attachment
            .as_ref()
            .is_some_and(|one| one.purpose == Purpose::User)
        {
            volume.ensure_may(Intent::Detach)?;
        }
        self.detach(volume, detach.expect, detach.force).await
    }

    /// Attaches a volume whose guards the caller has checked.
    pub(crate) async fn attach(&mut self, volume: Volume, attach: &Attach) -> ApplyResult {
        let object = volume.object();
        // An exclusive attach fences all previous engines, including the node's own, so it need not wait.
        let keeps_others = attach.shared || !volume.secondaries.is_empty() && !attach.force;
        if volume.fenced.contains_key(&attach.node) && keeps_others {
            return Err(still_detaching(&volume, &attach.node));
        }
        let node = self.require_node(&attach.node).await?;
        Self::check_node_tenant(&volume, &node)?;
        if let Some(done) = self.attach_shared(&volume, attach).await? {
            if initializes(&volume, attach) {
                self.set_unformatted(attach.volume, false).await?;
            }
            return Ok(done);
        }
        let mut force = attach.force && attach.purpose == Purpose::User;
        if let (Some(owner), Some(current)) = (&volume.row.owner, &volume.attachment) {
            if current.purpose == Purpose::Maintenance {
                force |= attach.purpose == Purpose::User;
            } else if *owner == attach.node && !current.detaching && attach.purpose == Purpose::User {
                // A repeated request, with or without force: the node already has the volume. A new epoch
                // would only restart its engine.
                let Some(difference) = current.difference(attach) else {
                    if !initializes(&volume, attach) {
                        return Ok(Outcome::Unchanged);
                    }
                    self.set_unformatted(attach.volume, false).await?;
                    self.touch(owner).await?;
                    return Ok(Outcome::Changed);
                };
                if !force {
                    let object =
                        Object::new(Kind::Attachment, format!("of volume {} on {owner}", volume.name));
                    return Err(object.exists(difference));
                }
            }
        }
        let change = Change::Attach {
            owner: attach.node.clone(),
            expect: attach.expect,
            force,
        };
        let row = decide(&volume.row, &change).map_err(|rejection| view_rejected(&volume, rejection))?;
        self.check_node_volume_limit(attach).await?;
        let row = self.store_row(&volume, row).await?;
        self.fence_other_nodes(&volume, attach).await?;
        let current = Attachment {
            transport: attach.transport.clone(),
            read_only: attach.read_only,
            purpose: attach.purpose,
            detaching: false,
            shared: attach.shared,
            number: self.index,
        };
        self.set_attachment(attach.volume, &current).await?;
        if initializes(&volume, attach) {
            self.set_unformatted(attach.volume, false).await?;
        }
        self.record_attach_events(&volume, attach, &object).await?;
        Ok(Outcome::Row(Box::new(row)))
    }

    /// Rejects the attach if the node has reached its volume limit. Volumes that are still being detached
    /// count.
    pub(super) async fn check_node_volume_limit(&mut self, attach: &Attach) -> ApplyResult<()> {
        let Some(limit) = attach.max_volumes else {
            return Ok(());
        };
        let attached: u32 = query(COUNT_OTHERS_ON, (&attach.node, attach.volume))
            .value(self.conn)
            .await?;
        if attached < limit {
            return Ok(());
        }
        let object = Object::new(Kind::Node, &attach.node);
        let reason = format!(
            "has reached its volume limit: {} attached, limit {limit}",
            count(attached.into(), "volume")
        );
        Err(object.over_quota(reason))
    }

    pub(crate) async fn detach(&mut self, volume: Volume, expect: Epoch, force: bool) -> ApplyResult {
        let id = volume.row.volume;
        if volume.row.owner.is_none() {
            return Ok(Outcome::Unchanged);
        }
        let change = Change::Detach {
            expect,
            clean: false,
            milestone: Milestone(0),
        };
        let row = decide(&volume.row, &change).map_err(|rejection| view_rejected(&volume, rejection))?;
        let detaching = volume.attachment.as_ref().is_some_and(|a| a.detaching);
        if !force && detaching {
            return Ok(Outcome::Unchanged);
        }
        if force {
            let row = self.store_row(&volume, row).await?;
            self.record_change_events(&volume, &row, &change).await?;
            // The old engine may keep running until a new engine fences it.
            if let (Some(owner), Some(attachment)) = (&volume.row.owner, &volume.attachment)
                && attachment.purpose == Purpose::User
            {
                self.mark_fenced(id, (owner, attachment)).await?;
            }
            return Ok(Outcome::Row(Box::new(row)));
        }
        self.run(MARK_DETACHING, id).await?;
        let row = VolumeRow {
            revision: self.index,
            ..volume.row.clone()
        };
        let row = self.store_row(&volume, row).await?;
        Ok(Outcome::Row(Box::new(row)))
    }

    pub(crate) async fn withdraw_detach(&mut self, attach: &Attach) -> ApplyResult {
        let volume = self.require_verified(attach.volume).await?;
        let (name, node) = (&volume.name, &attach.node);
        let object = Object::new(Kind::Attachment, format!("of volume {name} on {node}"));
        volume.ensure_may(Intent::Detach)?;
        let Some(current) = volume.user_attachment(node).filter(|current| current.detaching) else {
            return Ok(Outcome::Unchanged);
        };
        if let Some(difference) = current.difference(attach) {
            return Err(object.exists(difference));
        }
        let statement = if volume.secondaries.contains_key(node) {
            WITHDRAW_SECONDARY_DETACH
        } else {
            WITHDRAW_DETACH
        };
        self.run(statement, (attach.volume, current.number)).await?;
        self.store_row(&volume, volume.row.clone()).await?;
        let message = format!("Volume {name} stays attached on node {node}: its detach was withdrawn.");
        self.info("volume-attached", &Object::new(Kind::Volume, name), &message)
            .await?;
        Ok(Outcome::Changed)
    }

    async fn record_attach_events(
        &mut self,
        before: &Volume,
        attach: &Attach,
        object: &Object,
    ) -> ApplyResult<()> {
        let (name, node) = (&before.name, &attach.node);
        let is_maintenance = |volume: &Volume| {
            volume
                .attachment
                .as_ref()
                .is_some_and(|a| a.purpose == Purpose::Maintenance)
        };
        if let Some(old) = &before.row.owner
            && !is_maintenance(before)
        {
            let message = format!(
                "Volume {name} was forcibly detached from node {old}; its engine on that node is fenced."
            );
            self.warn("volume-fenced", object, &message).await?;
        }
        match attach.purpose {
            Purpose::User => {
                let details = describe_mode(&attach.transport, attach.read_only);
                let message = format!("Volume {name} was attached on node {node} ({details}).");
                self.info("volume-attached", object, &message).await
            }
            Purpose::Maintenance => self.record_maintenance_start(before, node).await,
        }
    }
}

pub(super) fn describe_mode(transport: &str, read_only: bool) -> String {
    if read_only {
        format!("transport {transport}, read-only")
    } else {
        format!("transport {transport}")
    }
}
