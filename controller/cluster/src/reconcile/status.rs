//! The status of the cluster, for the API and for webhooks. It includes what the leader's tasks plan to do.

use std::collections::BTreeMap;

use futures_util::future::BoxFuture;
use stor_api::objects::{Controller, ControllerRole, Event, Node, Status, Volume, volume_of};
use stor_catalogue::node::{self, EvacuationMode};
use stor_catalogue::volume::{self, VolumeFilter};
use stor_catalogue::{backup, cluster, cluster_name, event, pool, protection, recovery, replica, snapshot};
use stor_decisions::observed::Refusals;
use stor_decisions::placement::evacuation;
use stor_decisions::protection::has_backup_schedule;
use stor_decisions::status;
use stor_pki::Identity;
use stor_raft::MemberInfo;

use crate::cluster::{Cluster, ReadView, Triage, https};
use crate::operations::{OperationError, backups::schedule, mirror, nodes::engine_rollout, target};
use crate::security::ca_rotation;

/// The snapshots of a drained node that are searched for one that cannot move. The health check covers all.
const MAX_DRAINED_SNAPSHOTS: u64 = 100;

/// Builds the status of the whole cluster. Also returns the volumes that may need attention.
pub fn summarize<'a>(
    cluster: &'a Cluster,
    triage: &'a mut Triage,
) -> BoxFuture<'a, Result<(Status, Vec<Volume>), OperationError>> {
    Box::pin(async move {
        let view = &mut triage.view;
        let cluster_id = cluster::cluster_id(view.rows())
            .await?
            .map_or_default(|id| id.to_string());
        let nodes = node::nodes(view.rows()).await?;
        let pools = pool::pools(view.rows()).await?;
        let timeline = recovery::timeline(view.rows()).await?;
        let rows = if timeline.as_ref().is_some_and(|timeline| timeline.in_recovery) {
            // During a recovery, every served replica without a row is reported as unknown.
            volume::volumes_matching(view.rows(), VolumeFilter::All).await?
        } else {
            let mut ids = status::overloading_volumes(&view.observations);
            ids.extend_from_slice(&triage.notable);
            ids.sort_unstable();
            ids.dedup();
            volume::volumes(view.rows(), &ids).await?
        };
        let tombstones = replica::tombstones(view.rows(), None).await?;
        let snapshots =
            snapshot::snapshots(view.rows(), snapshot::SnapshotFilter::Volumes(&triage.notable)).await?;
        let schedules = schedule::summaries(view).await?;
        let rules = protection::rules(view.rows()).await?;
        let mut backed_up = protection::backed_up(view.rows()).await?;
        backed_up.retain(|one| !one.is_deleted && !has_backup_schedule(one, &rules));
        let backups_ended: Vec<_> = backed_up.into_iter().map(|one| one.name).collect();
        let mut standbys_left = protection::successions(view.rows()).await?;
        standbys_left.retain(|one| {
            let standbys = stor_host::lock(&cluster.standbys);
            standbys.contains(&one.former) && !standbys.contains(&one.id)
        });
        let mirrors = mirror::summaries(view).await?;
        let mirror_groups = mirror::group_summaries(view).await?;
        let targets = target::summaries(view).await?;
        let damaged_backups = backup::damaged(view.rows(), None).await?;
        let leaving = nodes.iter().filter_map(|node| {
            let lost = node.evacuation? == EvacuationMode::Lost;
            let node = node.name.clone();
            Some(evacuation::EvacuatedNode { node, lost })
        });
        let leaving: Vec<_> = leaving.collect();
        let failures = super::failures(cluster, view).await?;
        let evacuation_steps = super::plan_evacuation(view, &leaving, &failures).await?;
        let ca_progress = ca_rotation::progress(cluster, view).await?;
        let engine_rollout = engine_rollout::summary(view).await?;
        let webhook_deliveries = Vec::from_iter(cluster.webhook_deliveries().clone());
        let name = cluster_name::own(view.rows()).await?;
        let observed = &view.observations;
        let volumes: Vec<_> = rows.iter().map(|row| status::volume(row, observed)).collect();
        let mut status = status::status(status::StatusInputs {
            cluster_id,
            controllers: controllers(cluster),
            nodes: &nodes
                .iter()
                .map(|row| status::node(row, observed))
                .collect::<Vec<_>>(),
            pools: &pools
                .iter()
                .map(|row| status::pool(row, observed))
                .collect::<Vec<_>>(),
            pool_rows: &pools,
            rows: &rows,
            quiet_volumes: triage.volumes.saturating_sub(rows.len() as u64),
            volumes: &volumes,
            tombstones: &tombstones
                .iter()
                .filter(|row| !row.is_expendable)
                .map(|row| status::tombstone(row, observed))
                .collect::<Vec<_>>(),
            snapshots: &snapshots,
            schedules: &schedules,
            backups_ended: &backups_ended,
            standbys_left: &standbys_left,
            targets: &targets,
            mirrors: &mirrors,
            mirror_groups: &mirror_groups,
            damaged_backups: &damaged_backups,
            webhook_deliveries: &webhook_deliveries,
            observed,
            node_rows: &nodes,
            evacuation: &evacuation_steps,
            timeline,
            ca_rotation: Some(&ca_progress),
            engine_rollout,
        });
        status.cluster_name = name;
        for (node, at) in evacuation::upcoming(&nodes, observed, cluster.policy, jiff::Timestamp::now()) {
            if pools
                .iter()
                .any(|pool| pool.spec.node == node && pool.replicas > 0)
            {
                status.work.push(format!(
                    "node {node}: unless it returns, the rebuild of its replicas starts at {at:.0}"
                ));
            }
        }
        Ok((status, volumes))
    })
}

/// Builds the API objects of nodes, with the progress of their drains.
pub fn nodes<'a>(
    cluster: &'a Cluster,
    view: &'a mut ReadView,
    rows: &'a [node::Node],
) -> BoxFuture<'a, Result<Vec<Node>, OperationError>> {
    Box::pin(async move {
        let mut nodes = Vec::new();
        for row in rows {
            let mut node = status::node(row, &view.observations);
            if row.evacuation == Some(EvacuationMode::Drain) {
                let leaving = [evacuation::EvacuatedNode {
                    node: row.name.clone(),
                    lost: false,
                }];
                let failures = super::failures(cluster, view).await?;
                let steps = super::plan_evacuation(view, &leaving, &failures).await?;
                let on_node = snapshot::SnapshotFilter::Page {
                    after: "",
                    limit: MAX_DRAINED_SNAPSHOTS,
                    volume: None,
                    tenant: None,
                    node: Some(&row.name),
                };
                let snapshots = snapshot::snapshots(view.rows(), on_node).await?;
                let targets = target::summaries_of(view, Some(&row.name)).await?;
                node.drain = status::drain(row, &steps, &snapshots, &targets, &view.observations);
            }
            nodes.push(node);
        }
        Ok(nodes)
    })
}

/// Builds the API objects of events, with the claims of their volumes.
pub async fn events(view: &mut ReadView, rows: &[event::Event]) -> Result<Vec<Event>, OperationError> {
    let mut events: Vec<Event> = rows.iter().map(status::event).collect();
    // An event has only a name, which several volumes may have had. These are their claims, by creation time.
    let mut claims = BTreeMap::new();
    for (event, row) in events.iter_mut().zip(rows) {
        let Some(name) = volume_of(&event.object) else {
            continue;
        };
        if !claims.contains_key(name) {
            let mut volumes = Vec::from_iter(volume::volume_named(view.rows(), name).await?);
            let predates = |one: &event::Event| {
                volume_of(&one.object) == Some(name) && volumes.iter().all(|volume| one.time < volume.created)
            };
            // This reads the whole trash, so it is left out where the present volume explains every event.
            if rows.iter().any(predates) {
                volumes.extend(volume::volumes_matching(view.rows(), VolumeFilter::InTrash(name)).await?);
            }
            let since = volumes.iter().map(|one| (one.created.clone(), one.claim()));
            claims.insert(name.to_owned(), BTreeMap::from_iter(since));
        }
        let holder = claims
            .get(name)
            .and_then(|all| all.range(..=&row.time).next_back());
        event.claim = holder.and_then(|(_, claim)| claim.clone());
    }
    Ok(events)
}

/// Returns the controllers as the leader sees them, sorted by name.
pub fn controllers(cluster: &Cluster) -> Vec<Controller> {
    let applied = *cluster.raft.applied().borrow();
    let refusals: Refusals = cluster.refused_controllers().collect();
    let show = |member: MemberInfo| Controller {
        name: member.peer.name.clone(),
        id: member.peer.id,
        api_address: https(&member.peer.api_address),
        peer_address: https(&member.peer.peer_address),
        role: match (member.leader, member.voter) {
            (true, _) => ControllerRole::Leader,
            (false, true) => ControllerRole::Follower,
            (false, false) => ControllerRole::Learner,
        },
        online: member.leader || member.reachable == Some(true),
        refusal: refusals
            .get(&Identity::controller(&member.peer.name))
            .map(|refusal| refusal.reason.clone()),
        lag: if member.leader {
            Some(0)
        } else {
            member.matched.map(|at| applied.saturating_sub(at))
        },
    };
    let mut controllers: Vec<Controller> = cluster.raft.members().into_iter().map(show).collect();
    controllers.sort_by(|a, b| (&a.name, a.id).cmp(&(&b.name, b.id)));
    controllers
}
