//! Cordoning of nodes. A cordoned node gets no new replicas. Its replicas stay and may grow, and it can still
//! attach volumes.

use super::{Apply, ApplyResult, expect_revision, stale_placement};
use crate::command::{NodeKind, Placement};
use crate::feature_version::PLACEMENT_CONTROLS;
use crate::outcome::{Kind, Object, Outcome};
use crate::{load, sql};

impl Apply<'_> {
    pub(super) async fn cordon_node(
        &mut self,
        name: &str,
        expect: Option<u64>,
        cordoned: bool,
    ) -> ApplyResult {
        let object = Object::new(Kind::Node, name);
        self.require_feature_version(PLACEMENT_CONTROLS, &object)?;
        let node = self.require_node(name).await?;
        expect_revision(&object, expect, node.revision)?;
        if node.cordoned == cordoned {
            return Ok(Outcome::Unchanged);
        }
        if cordoned && node.kind == NodeKind::Diskless {
            let state = "is diskless and never gets replicas; only a storage node can be cordoned";
            return Err(object.wrong_state(state));
        }
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        self.run(sql::SET_NODE_CORDONED, (cordoned, self.index, name))
            .await?;
        let (kind, message) = if cordoned {
            (
                "node-cordoned",
                format!("Node {name} was cordoned: it gets no new replicas."),
            )
        } else {
            ("node-uncordoned", format!("Node {name} was uncordoned."))
        };
        self.info(kind, &object, &message).await?;
        Ok(Outcome::Changed)
    }

    /// Checks that the placement of a new replica still holds. Its node may have been cordoned since.
    pub(super) async fn check_new_replica(&mut self, size: u64, placement: &Placement) -> ApplyResult<()> {
        self.check_placement(size, placement).await?;
        let node = load::node(self.conn, &placement.node).await?;
        if node.is_some_and(|node| node.cordoned) {
            return Err(stale_placement(format!("node {} was cordoned", placement.node)));
        }
        Ok(())
    }
}
