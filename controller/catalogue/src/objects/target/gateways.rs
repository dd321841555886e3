//! Changes of a target's gateway. Each is an ordinary attach or detach, in one transaction with the target's row.

use super::{AdvanceTarget, MoveTarget, Target, TargetPhase, TargetStep, gateway, refusal};
use crate::context::{Apply, ApplyResult, expect_revision};
use crate::objects::attachment::{Attach, Purpose};
use crate::objects::volume::{Intent, Volume};
use crate::outcome::{Kind, Object, Outcome};

impl Apply<'_> {
    pub(crate) async fn move_target(&mut self, MoveTarget { name, to }: &MoveTarget) -> ApplyResult {
        let target = self.require_block_target(name).await?;
        let volume = self.require_verified(target.spec.volume).await?;
        match target.phase {
            TargetPhase::Creating => Err(refusal(name, "is still being created")),
            TargetPhase::Deleting => Err(refusal(name, "is being deleted")),
            TargetPhase::Published => self.start_move(target, volume, to, "a user requested it").await,
        }
    }

    pub(crate) async fn advance_target(&mut self, args: &AdvanceTarget) -> ApplyResult {
        use TargetPhase::{Creating, Deleting, Published};

        let volume = self.require_verified(args.volume).await?;
        let name = &volume.target.clone().unwrap_or_default();
        let (mut target, object) = (
            self.require_block_target(name).await?,
            Object::new(Kind::Target, name),
        );
        expect_revision(&object, Some(args.expect.0), volume.row.view.epoch.0)?;
        match (&args.step, target.phase) {
            (
                TargetStep::Attach {
                    node,
                    transport,
                    reason,
                },
                Creating | Published,
            ) => {
                return self
                    .attach_gateway(target, volume, (node, transport), reason)
                    .await;
            }
            (TargetStep::Move { to, reason }, Published) => {
                return self.start_move(target, volume, to, reason).await;
            }
            (TargetStep::Publish, Creating) => {
                target.phase = Published;
                self.store_target(&target).await?;
            }
            (TargetStep::Cancel { reason }, Creating) => {
                target.phase = Deleting;
                self.store_target(&target).await?;
                self.detach_gateway(volume, false).await?;
                let message = format!("Target {name} cannot be served: {reason}.");
                self.warn("target-failed", &object, &message).await?;
            }
            (TargetStep::Remove, Deleting) => {
                self.detach_gateway(volume, true).await?;
                self.remove_target(name).await?;
            }
            _ => return Err(refusal(name, "has changed since the step was chosen")),
        }
        Ok(Outcome::Changed)
    }

    async fn start_move(
        &mut self,
        mut target: Target,
        volume: Volume,
        to: &str,
        reason: &str,
    ) -> ApplyResult {
        if target
            .moving_to
            .as_deref()
            .or(gateway(&volume).map(|(node, _)| node))
            == Some(to)
        {
            return Ok(Outcome::Unchanged);
        }
        target.moving_to = Some(to.to_owned());
        self.store_target(&target).await?;
        self.detach_gateway(volume, false).await?;
        let name = &target.spec.name;
        let message = format!("Target {name} moves to node {to}: {reason}.");
        self.info("target-moved", &Object::new(Kind::Target, name), &message)
            .await?;
        Ok(Outcome::Changed)
    }

    async fn attach_gateway(
        &mut self,
        mut target: Target,
        volume: Volume,
        (node, transport): (&String, &String),
        reason: &str,
    ) -> ApplyResult {
        let (name, nodes) = (&target.spec.name, &target.spec.nodes);
        if !nodes.is_empty() && !nodes.contains(node) {
            return Err(refusal(name, format!("does not list node {node}")));
        }
        let is_failover = gateway(&volume).is_some();
        let attach = Attach {
            volume: volume.row.volume,
            node: node.clone(),
            expect: volume.row.view.epoch,
            force: true,
            transport: transport.clone(),
            read_only: false,
            purpose: Purpose::User,
            shared: false,
            formats: false,
            max_volumes: None,
        };
        volume.ensure_may(Intent::AttachGateway)?;
        let outcome = self.attach(volume, &attach).await?;
        target.moving_to = None;
        self.store_target(&target).await?;
        if is_failover {
            let message = format!("Target {name} failed over to node {node}: {reason}.");
            self.warn("target-failed-over", &Object::new(Kind::Target, name), &message)
                .await?;
        }
        Ok(outcome)
    }

    pub(super) async fn detach_gateway(&mut self, volume: Volume, force: bool) -> ApplyResult<()> {
        match gateway(&volume) {
            None => Ok(()),
            // The view of a possibly stale volume must not change.
            Some((node, _)) if volume.maybe_stale => self.touch(node).await,
            Some(_) => {
                let epoch = volume.row.view.epoch;
                self.detach(volume, epoch, force).await.map(drop)
            }
        }
    }
}
