//! The check that a placement still holds when its command is applied.

use crate::context::{Apply, ApplyResult, stale_placement};
use crate::objects::volume::Placement;
use crate::objects::{node, pool};

impl Apply<'_> {
    /// Checks that the placement of a new replica still holds. Its node may have been cordoned since.
    pub(crate) async fn check_new_replica(&mut self, size: u64, placement: &Placement) -> ApplyResult<()> {
        self.check_placement(size, placement).await?;
        let node = node::node(self.conn, &placement.node).await?;
        if node.is_some_and(|node| node.cordoned) {
            return Err(stale_placement(format!("node {} was cordoned", placement.node)));
        }
        Ok(())
    }

    /// Checks that the assumptions that placement made about a pool still hold.
    pub(crate) async fn check_placement(&mut self, size: u64, placement: &Placement) -> ApplyResult<()> {
        let (name, node) = (&placement.pool, &placement.node);
        let Some(pool) = pool::pool(self.conn, name, node).await? else {
            return Err(stale_placement(format!("pool {name} on {node} no longer exists")));
        };
        if pool.revision != placement.pool_revision {
            return Err(stale_placement(format!("pool {name} on {node} was changed")));
        }
        if pool.provisioned.saturating_add(size) > placement.provision_limit {
            return Err(stale_placement(format!(
                "the capacity of pool {name} on {node} was provisioned for other volumes"
            )));
        }
        Ok(())
    }
}
