//! The goals of a pool.

use stor_api::objects::{Pool, PoolState};

use crate::goal::{Fault, GoalState};

/// The node can use the pool.
pub fn ready(pool: Pool) -> GoalState<Pool> {
    let status = match pool.state {
        PoolState::Ready => return GoalState::Done(pool),
        PoolState::Failed => {
            let title = format!("cannot use pool {} on {}", pool.name, pool.node);
            return GoalState::Failed(
                Fault::new(title, &pool.error).remedy("`storctl status` shows the remedy"),
            );
        }
        PoolState::Offline => format!("node {} is offline", pool.node),
        PoolState::Pending if pool.devices.is_empty() => format!("the node is checking {}", pool.dir),
        PoolState::Pending => format!(
            "the node is creating the thin pool {} on {}",
            pool.dir,
            pool.devices.join(", ")
        ),
    };
    GoalState::Pending(status, None)
}
