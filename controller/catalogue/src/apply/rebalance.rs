//! Starting and ending a rebalance. The catalogue only records that a rebalance is running; the leader plans
//! its moves.

use super::{Apply, ApplyResult};
use crate::feature_version::FAULT_RECOVERY;
use crate::outcome::{Kind, Object, Outcome};
use crate::{load, sql};

impl Apply<'_> {
    pub(super) async fn start_rebalance(&mut self, max_moves: u32) -> ApplyResult {
        let message = format!("A rebalance is running, with at most {max_moves} moves at a time.");
        self.set_rebalance(Some(max_moves), "rebalance-started", &message)
            .await
    }

    pub(super) async fn end_rebalance(&mut self, finished: bool) -> ApplyResult {
        let (kind, message) = if finished {
            (
                "rebalance-finished",
                "The rebalance has finished: no moves remain.",
            )
        } else {
            ("rebalance-cancelled", "The rebalance was cancelled.")
        };
        self.set_rebalance(None, kind, message).await
    }

    async fn set_rebalance(&mut self, max_moves: Option<u32>, kind: &str, message: &str) -> ApplyResult {
        let id = load::cluster_id(self.conn).await?.unwrap_or_default();
        let object = Object::new(Kind::Cluster, id.to_string());
        self.require_feature_version(FAULT_RECOVERY, &object)?;
        if load::rebalance(self.conn).await? == max_moves {
            return Ok(Outcome::Unchanged);
        }
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        self.run(sql::SET_REBALANCE, max_moves).await?;
        self.info(kind, &object, message).await?;
        Ok(Outcome::Changed)
    }
}
