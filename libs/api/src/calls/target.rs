//! Calls for block targets. They return before the gateway has acted, so poll the target's state.

use super::{Call, Method};
use crate::objects::{Target, TargetChange, TargetMove, TargetSpec};

/// Creates a target.
pub fn create_target(spec: &TargetSpec) -> Call<Target> {
    Call::new(Method::POST, &["targets"]).body(spec).returning()
}

/// Changes the initiators, secrets or nodes of a target.
pub fn change_target(name: &str, change: &TargetChange) -> Call<Target> {
    Call::new(Method::PATCH, &["targets", name])
        .body(change)
        .returning()
}

/// Moves a target to another gateway.
pub fn move_target(name: &str, node: &str) -> Call<Target> {
    let node = node.to_owned();
    Call::new(Method::POST, &["targets", name, "move"])
        .body(&TargetMove { node })
        .returning()
}

/// Deletes a target and keeps its volume. With `force`, the gateway is fenced instead of being asked to stop.
pub fn delete_target(name: &str, force: bool) -> Call<()> {
    Call::new(Method::DELETE, &["targets", name]).flag("force", force)
}
