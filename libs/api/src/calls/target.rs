//! Calls for block targets. They return before the gateway has acted, so poll the target's state.

use super::{Call, delete, patch, post};
use crate::objects::{Target, TargetChange, TargetMove, TargetSpec};

calls! {
    /// Creates a target.
    create_target(spec: &TargetSpec) -> Target = post(&["targets"]).body(spec);
    /// Changes the initiators, secrets or nodes of a target.
    change_target(name: &str, change: &TargetChange) -> Target = patch(&["targets", name]).body(change);
    /// Moves a target to another gateway.
    move_target(name: &str, node: &str) -> Target =
        post(&["targets", name, "move"]).body(&TargetMove { node: node.to_owned() });
    /// Deletes a target and keeps its volume. With `force`, the gateway is fenced instead of being asked to stop.
    delete_target(name: &str, force: bool) = delete(&["targets", name]).flag("force", force);
}
