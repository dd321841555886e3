//! The nodes and controllers that are not connected because they are refused. Each new reason causes one event.

use std::sync::Arc;
use std::time::Duration;

use stor_catalogue::node::{self, PeerRefused};
use stor_catalogue::{Action, Kind, cluster, feature_version};
use stor_decisions::observed::Refusals;
use stor_pki::{Identity, Refusal, Role};

use super::{MAX_PROPOSALS_PER_PASS, Pass, Task, Trigger};
use crate::cluster::Cluster;

/// The task that finds them.
#[derive(Debug, Default)]
pub(super) struct RefusedPeers(Refusals);

impl Task for RefusedPeers {
    fn name(&self) -> &'static str {
        "refusals"
    }

    fn trigger(&self) -> Trigger {
        Trigger::Interval(Duration::from_secs(2))
    }

    fn pass<'a>(&'a mut self, cluster: &'a Arc<Cluster>) -> Pass<'a> {
        Box::pin(async move {
            let mut view = cluster.local_read_view().await?;
            let mut found: Refusals = cluster.refused_controllers().collect();
            for node in node::nodes(view.rows())
                .await?
                .iter()
                .filter(|node| !view.observations.online(&node.name))
            {
                let who = Identity::node(&node.name);
                found.extend(
                    cluster
                        .credentials
                        .trust
                        .refusals()
                        .of(&who, &node.address)
                        .map(|refusal| (who, refusal)),
                );
            }
            let has_event = cluster::feature_version(view.rows()).await? >= feature_version::NAMED_CAUSES;
            let new = found
                .iter()
                .filter(|(who, refusal)| has_event && self.0.get(who) != Some(refusal));
            let events = new.take(MAX_PROPOSALS_PER_PASS).map(event).collect();
            cluster.observed.set_refusals(found.clone());
            self.0 = found;
            Ok(events)
        })
    }
}

fn event((who, refusal): (&Identity, &Refusal)) -> Action {
    let (kind, noun) = match who.role {
        Role::Node => (Kind::Node, "Node"),
        Role::Controller => (Kind::Controller, "Controller"),
    };
    let message = format!(
        "{noun} {} is refused: {}; {}",
        who.name, refusal.reason, refusal.remedy
    );
    Action::PeerRefused(PeerRefused {
        kind,
        name: who.name.clone(),
        message,
    })
}
