//! Starting, advancing and aborting an engine rollout. Every step names the revision on which the leader based it,
//! so a late or repeated step is rejected.

use stor_api::objects::Severity;

use super::{ChangeEnd, ChangeState, NewRollout, Rollout, RolloutPhase, RolloutStep};
use crate::context::{Apply, ApplyResult, expect_revision};
use crate::db::{Json, statements, stored_text};
use crate::objects::{cluster, engine_rollout};
use crate::outcome::{Kind, Object, Outcome};

statements! {
    SET_ENGINE_ROLLOUT = "INSERT OR REPLACE INTO engine_rollout VALUES (1, ?)";
    DELETE_ENGINE_ROLLOUT = "DELETE FROM engine_rollout";
    /// The parameter is a JSON list of volume IDs and node names.
    INSERT_ENGINE_CHANGES = "INSERT INTO engine_changes (position, volume, node, state) \
        SELECT key, value ->> 0, value ->> 1, 'pending' FROM json_each(?)";
    START_ENGINE_CHANGE = "UPDATE engine_changes SET state = 'changing', serial = ? WHERE position = ?";
    END_ENGINE_CHANGE = "UPDATE engine_changes SET state = ?, epoch = ?, reason = ? WHERE position = ?";
    TOUCH_CHANGING_ENGINES = "UPDATE nodes SET desired = ? \
        WHERE name IN (SELECT node FROM engine_changes WHERE state = 'changing')";
    DELETE_UNSTARTED_ENGINE_CHANGES = "DELETE FROM engine_changes WHERE state IN ('pending', 'skipped')";
    RESET_ENGINE_CHANGES = "UPDATE engine_changes SET state = 'pending'";
    DELETE_ENGINE_CHANGES = "DELETE FROM engine_changes";
}

impl Apply<'_> {
    pub(crate) async fn start_engine_rollout(&mut self, new: &NewRollout, is_rollback: bool) -> ApplyResult {
        let (object, running) = self.running_rollout().await?;
        if let Some(running) = running {
            // An aborted upgrade is no longer what its request asked for.
            if running.phase.goes_back() == is_rollback && running.settings.scope == new.settings.scope {
                return Ok(Outcome::Unchanged);
            }
            let state = if running.phase.goes_back() {
                "is rolling back engines; wait until `storctl status` no longer shows that"
            } else {
                "is upgrading engines; wait for that, or undo all of it with `storctl engine rollback`"
            };
            return Err(object.wrong_state(state));
        }
        if new.engines.is_empty() {
            return Ok(Outcome::Unchanged);
        }
        self.forget_engine_rollout().await?;
        self.run(INSERT_ENGINE_CHANGES, Json(&new.engines)).await?;
        self.save_rollout(Rollout {
            id: self.index,
            revision: self.index,
            is_rollback,
            settings: new.settings.clone(),
            phase: match (is_rollback, new.settings.canaries) {
                (true, _) => RolloutPhase::RollingBack,
                (false, 0) => RolloutPhase::Upgrading,
                (false, _) => RolloutPhase::Canary,
            },
            reason: String::new(),
            started: self.at.clone(),
            ended: None,
        })
        .await?;
        let (kind, noun) = if is_rollback {
            ("engine-rollback-started", "rollback")
        } else {
            ("engine-upgrade-started", "upgrade")
        };
        let message = format!("An engine {noun} has started. Engines: {}.", new.engines.len());
        self.info(kind, &object, &message).await?;
        Ok(Outcome::Created)
    }

    pub(crate) async fn abort_engine_upgrade(&mut self, expect: Option<u64>, reason: &str) -> ApplyResult {
        let (object, mut rollout) = self.require_rollout(expect).await?;
        if rollout.phase.goes_back() {
            return Ok(Outcome::Unchanged);
        }
        self.touch_changing_engines().await?;
        // A change without an outcome may still take effect, so it is rolled back too.
        for statement in [DELETE_UNSTARTED_ENGINE_CHANGES, RESET_ENGINE_CHANGES] {
            self.run(statement, ()).await?;
        }
        (rollout.phase, rollout.reason) = (RolloutPhase::RollingBack, stored_text(reason));
        let message = format!(
            "The engine upgrade has stopped and is rolled back: {}.",
            rollout.reason
        );
        self.save_rollout(rollout).await?;
        self.warn("engine-upgrade-aborted", &object, &message).await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn advance_engine_rollout(&mut self, expect: u64, step: &RolloutStep) -> ApplyResult {
        let (object, mut rollout) = self.require_rollout(Some(expect)).await?;
        match step {
            RolloutStep::Start(positions) => {
                for position in positions {
                    self.run(START_ENGINE_CHANGE, (self.index, position)).await?;
                }
                self.touch_changing_engines().await?;
            }
            RolloutStep::Record(ends) => {
                self.touch_changing_engines().await?;
                for (position, end) in ends {
                    self.end_engine_change(*position, end).await?;
                }
            }
            RolloutStep::Soak => rollout.phase = RolloutPhase::Soak,
            RolloutStep::Continue => rollout.phase = RolloutPhase::Upgrading,
            RolloutStep::Finish => self.finish_rollout(&object, &mut rollout).await?,
        }
        self.save_rollout(rollout).await?;
        Ok(Outcome::Changed)
    }

    /// Deletes the last rollout. A restored catalogue must not continue one, because the engines have changed since.
    pub(crate) async fn forget_engine_rollout(&mut self) -> ApplyResult<()> {
        for statement in [DELETE_ENGINE_ROLLOUT, DELETE_ENGINE_CHANGES] {
            self.run(statement, ()).await?;
        }
        Ok(())
    }

    async fn end_engine_change(&mut self, position: u32, end: &ChangeEnd) -> ApplyResult<()> {
        let (state, epoch, reason) = match end {
            ChangeEnd::Done(epoch) => ("done", *epoch, ""),
            ChangeEnd::Skipped(reason) => ("skipped", 0, reason.as_str()),
            ChangeEnd::Failed(reason) => ("failed", 0, reason.as_str()),
        };
        self.run(END_ENGINE_CHANGE, (state, epoch, stored_text(reason), position))
            .await
    }

    async fn finish_rollout(&mut self, object: &Object, rollout: &mut Rollout) -> ApplyResult<()> {
        let changes = engine_rollout::changes(self.conn).await?;
        let count = |state| changes.iter().filter(|change| change.state == state).count();
        let (done, failed) = (count(ChangeState::Done), count(ChangeState::Failed));
        rollout.ended = Some(self.at.clone());
        if rollout.phase.goes_back() {
            rollout.phase = RolloutPhase::RolledBack;
            let severity = if failed == 0 {
                Severity::Info
            } else {
                Severity::Warning
            };
            let message = format!("The engine rollback has finished: {done} rolled back, {failed} failed.");
            self.event(severity, "engine-rollback-finished", object, &message)
                .await
        } else {
            rollout.phase = RolloutPhase::Upgraded;
            let left_out = count(ChangeState::Skipped) as u64 + rollout.settings.left_out_count;
            let message = format!("The engine upgrade has finished: {done} upgraded, {left_out} left out.");
            self.info("engine-upgrade-finished", object, &message).await
        }
    }

    /// Returns the cluster and its running rollout, if rollouts are supported.
    async fn running_rollout(&mut self) -> ApplyResult<(Object, Option<Rollout>)> {
        let id = cluster::cluster_id(self.conn).await?.unwrap_or_default();
        let object = Object::new(Kind::Cluster, id.to_string());
        let rollout = engine_rollout::rollout(self.conn).await?;
        Ok((object, rollout.filter(|rollout| rollout.phase.is_running())))
    }

    async fn require_rollout(&mut self, expect: Option<u64>) -> ApplyResult<(Object, Rollout)> {
        let (object, rollout) = self.running_rollout().await?;
        let Some(rollout) = rollout else {
            let state = "has just finished its engine upgrade or rollback; repeat the request";
            return Err(object.wrong_state(state));
        };
        expect_revision(&object, expect, rollout.revision)?;
        Ok((object, rollout))
    }

    async fn save_rollout(&mut self, mut rollout: Rollout) -> ApplyResult<()> {
        rollout.revision = self.index;
        self.run(SET_ENGINE_ROLLOUT, Json(&rollout)).await
    }

    async fn touch_changing_engines(&mut self) -> ApplyResult<()> {
        self.run(TOUCH_CHANGING_ENGINES, self.index).await
    }
}
