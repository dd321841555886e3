//! A queue for machines that want to become controllers at the same time.
//!
//! Without it, machines that join in parallel would all count one controller and all become controllers. A
//! candidate marks its node with a property, and the node's revision is its position. A candidate whose setup
//! was interrupted keeps its place until the setup is repeated or its node is deleted.

use std::time::{Duration, Instant};

use stor_api::calls;
use stor_api::objects::{CANDIDATE_PROPERTY, Controller, Node, NodeChange};

use super::retry;
use crate::context::Context;
use crate::error::Failure;
use crate::wait::GoalState;

/// How long a candidate waits for those ahead of it. Each normally takes a few seconds.
const TURN_TIMEOUT: Duration = Duration::from_secs(30);

/// Enters the queue and waits for the candidates ahead. Returns `false` if the cluster has `limit`
/// controllers without this machine.
pub(super) async fn wait_for_turn(context: &Context, name: &str, limit: usize) -> Result<bool, Failure> {
    let position = set_property(context, name, "true").await?.revision;
    let give_up = Instant::now() + TURN_TIMEOUT.min(context.timeout / 4);
    retry::until(
        context,
        "the other new controllers",
        "stor-controller",
        async || {
            // In this order, a candidate that becomes a controller meanwhile is in at least one list.
            let nodes = context.client.nodes().await?;
            let controllers = context.client.controllers().await?;
            let is_ahead =
                |node: &&Node| node.properties.contains_key(CANDIDATE_PROPERTY) && node.revision < position;
            let ahead: Vec<&str> = nodes
                .iter()
                .filter(is_ahead)
                .map(|node| node.name.as_str())
                .collect();
            Ok(if expected_controllers(&controllers, &ahead) >= limit {
                GoalState::Done(false)
            } else if ahead.is_empty() || Instant::now() >= give_up {
                GoalState::Done(true)
            } else {
                GoalState::Pending(format!("waiting for {}", ahead.join(", ")), None)
            })
        },
    )
    .await
}

fn expected_controllers(controllers: &[Controller], candidates: &[&str]) -> usize {
    let others = controllers
        .iter()
        .filter(|one| !candidates.contains(&one.name.as_str()));
    others.count() + candidates.len()
}

/// Leaves the queue, if the node is in it.
pub(super) async fn leave(context: &Context, name: &str) -> Result<(), Failure> {
    set_property(context, name, "").await.map(drop)
}

async fn set_property(context: &Context, name: &str, value: &str) -> Result<Node, Failure> {
    let mut update = NodeChange::default();
    update
        .properties
        .insert(CANDIDATE_PROPERTY.to_owned(), value.to_owned());
    retry::call(context, async || {
        context.client.send(calls::update_node(name, &update)).await
    })
    .await
}
