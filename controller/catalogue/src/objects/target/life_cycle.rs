//! Creation, change and deletion of targets.

use stor_api::objects::Secret;

use super::{ChangeTarget, DeleteTarget, StoredTargetSpec, Target, TargetPhase};
use crate::context::{Apply, ApplyError, ApplyResult, expect_revision};
use crate::db::{Json, statements};
use crate::objects::target;
use crate::objects::volume::{Intent, Volume};
use crate::outcome::{Kind, Object, Outcome};

/// Maximum number of targets. The leader checks each of them every second.
const MAX_TARGETS: usize = 256;

statements! {
    SET_TARGET = "INSERT INTO targets VALUES (?, ?, ?) ON CONFLICT (name) DO UPDATE SET target = excluded.target";
    DELETE_TARGET = "DELETE FROM targets WHERE name = ?";
}

impl Apply<'_> {
    pub(super) async fn require_block_target(&mut self, name: &str) -> ApplyResult<Target> {
        let object = Object::new(Kind::Target, name);
        target::target(self.conn, name)
            .await?
            .ok_or_else(|| object.not_found())
    }

    /// Rejects the deletion of a listed node. Another machine could register under its name.
    pub(crate) async fn ensure_in_no_target(&mut self, node: &str) -> ApplyResult<()> {
        let all = target::targets(self.conn).await?;
        let Some(user) = all
            .iter()
            .find(|one| one.spec.nodes.iter().any(|listed| listed == node))
        else {
            return Ok(());
        };
        let (object, name) = (Object::new(Kind::Node, node), &user.spec.name);
        let state =
            format!("is a node of target {name}; to list others: storctl target set {name} --node NODE");
        Err(object.wrong_state(state))
    }

    pub(crate) async fn create_target(&mut self, spec: &StoredTargetSpec) -> ApplyResult {
        let (name, object) = (&spec.name, Object::new(Kind::Target, &spec.name));
        let all = target::targets(self.conn).await?;
        if let Some(existing) = all.iter().find(|one| one.spec.name == *name) {
            if existing.phase == TargetPhase::Deleting {
                return Err(refusal(name, "is being deleted"));
            }
            if existing.spec == *spec {
                return Ok(Outcome::Unchanged);
            }
            return Err(object.exists("it has other settings"));
        }
        if all.len() >= MAX_TARGETS {
            let state = format!("cannot be created: the cluster has the maximum of {MAX_TARGETS} targets");
            return Err(refusal(name, state));
        }
        // Targets fail over separately, so two gateways would publish a shared address.
        if let Some(other) = all.iter().find(|one| one.spec.ip == spec.ip) {
            let state = format!(
                "needs its own address: {} is in use by target {}",
                spec.ip, other.spec.name
            );
            return Err(refusal(name, state));
        }
        let volume = self.require_volume(spec.volume).await?;
        volume.ensure_may(Intent::Export)?;
        ensure_secrets_agree(spec, None, &all)?;
        self.check_target_nodes(spec, &volume).await?;
        self.store_target(&Target {
            spec: spec.clone(),
            phase: TargetPhase::Creating,
            moving_to: None,
            created: self.at.clone(),
            revision: self.index,
        })
        .await?;
        let message = format!(
            "Target {name} was created for volume {} at {}.",
            volume.name, spec.ip
        );
        self.info("target-created", &object, &message).await?;
        Ok(Outcome::Created)
    }

    async fn check_target_nodes(&mut self, spec: &StoredTargetSpec, volume: &Volume) -> ApplyResult<()> {
        let is_encrypted = volume.format.wrapped_key.is_some();
        if is_encrypted && spec.nodes.is_empty() {
            let state = "exports an encrypted volume: list the nodes that have its key with --node";
            return Err(refusal(&spec.name, state));
        }
        for name in &spec.nodes {
            let node = self.require_node(name).await?;
            Self::check_node_tenant(volume, &node)?;
            if is_encrypted && node.tenant != volume.spec.tenant {
                let state = format!("cannot use node {name}: only a tenant's own nodes decrypt its volumes");
                return Err(refusal(&spec.name, state));
            }
        }
        Ok(())
    }

    pub(crate) async fn change_target(
        &mut self,
        ChangeTarget { spec, expect }: &ChangeTarget,
    ) -> ApplyResult {
        let before = self.require_block_target(&spec.name).await?;
        if before.phase == TargetPhase::Deleting {
            return Err(refusal(&spec.name, "is being deleted"));
        }
        expect_revision(
            &Object::new(Kind::Target, &spec.name),
            Some(*expect),
            before.revision,
        )?;
        if before.spec == *spec {
            return Ok(Outcome::Unchanged);
        }
        let all = target::targets(self.conn).await?;
        ensure_secrets_agree(spec, Some(&before), &all)?;
        let volume = self.require_volume(spec.volume).await?;
        self.check_target_nodes(spec, &volume).await?;
        for mut target in all {
            let old = target.spec.clone();
            if old.name == spec.name {
                target.spec.clone_from(spec);
            } else if spec.shares_secrets_with(&old) {
                let shared = spec.initiators.clone().into_iter();
                target
                    .spec
                    .initiators
                    .extend(shared.filter(|(name, _)| old.initiators.contains_key(name)));
            }
            if target.spec != old {
                target.revision = self.index;
                self.store_target(&target).await?;
                let message = format!("Target {} was changed.", old.name);
                self.info("target-changed", &Object::new(Kind::Target, old.name), &message)
                    .await?;
            }
        }
        Ok(Outcome::Changed)
    }

    /// Withholds the secret of an initiator, or removes it. The last one with a secret stays listed, because it tells
    /// that the target needs secrets.
    pub(crate) async fn lock_out_initiator(
        &mut self,
        target: &str,
        name: &str,
        removes: bool,
    ) -> ApplyResult<()> {
        let mut target = self.require_block_target(target).await?;
        let is_needed = target.spec.authenticates() && target.spec.initiators.len() == 1;
        if removes && !is_needed {
            target.spec.initiators.remove(name);
        } else if let Some(Some(secret)) = target.spec.initiators.get_mut(name) {
            *secret = Secret::default();
        }
        target.revision = self.index;
        self.store_target(&target).await
    }

    pub(crate) async fn delete_target(&mut self, args: &DeleteTarget) -> ApplyResult {
        let mut target = self.require_block_target(&args.name).await?;
        expect_revision(
            &Object::new(Kind::Target, &args.name),
            args.expect,
            target.revision,
        )?;
        let volume = self.require_volume(target.spec.volume).await?;
        if !args.force {
            volume.ensure_may(Intent::Rely)?;
            if target.phase == TargetPhase::Deleting {
                return Ok(Outcome::Unchanged);
            }
        }
        if args.force {
            self.remove_target(&args.name).await?;
        } else {
            target.phase = TargetPhase::Deleting;
            self.store_target(&target).await?;
        }
        self.detach_gateway(volume, args.force).await?;
        Ok(Outcome::Changed)
    }

    pub(super) async fn store_target(&mut self, target: &Target) -> ApplyResult<()> {
        self.run(SET_TARGET, (&target.spec.name, target.spec.volume, Json(target)))
            .await?;
        match self.require_volume(target.spec.volume).await?.row.owner {
            Some(gateway) => self.touch(&gateway).await,
            None => Ok(()),
        }
    }

    pub(crate) async fn remove_target(&mut self, name: &str) -> ApplyResult<()> {
        self.run(DELETE_TARGET, name).await?;
        let message = format!("Target {name} was deleted. Its volume is kept.");
        self.info("target-deleted", &Object::new(Kind::Target, name), &message)
            .await
    }
}

pub(super) fn refusal(name: &str, state: impl Into<String>) -> ApplyError {
    Object::new(Kind::Target, name).wrong_state(state)
}

/// Rejects a new initiator that has another secret in a target with which it must share it.
fn ensure_secrets_agree(spec: &StoredTargetSpec, before: Option<&Target>, all: &[Target]) -> ApplyResult<()> {
    let is_new = |name| before.is_none_or(|before| !before.spec.initiators.contains_key(name));
    for other in all.iter().filter(|other| spec.shares_secrets_with(&other.spec)) {
        for (name, secret) in &spec.initiators {
            if is_new(name)
                && other
                    .spec
                    .initiators
                    .get(name)
                    .is_some_and(|known| known != secret)
            {
                let state = format!(
                    "cannot admit {name}: an NVMe host must have the same secret as in target {}, or none in both",
                    other.spec.name
                );
                return Err(refusal(&spec.name, state));
            }
        }
    }
    Ok(())
}
