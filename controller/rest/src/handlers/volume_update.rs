//! Changes of a volume that is there, and may be in use.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use stor_api::objects::{Limits, Volume, VolumeChange};
use stor_api::problem::Problem;
use stor_api::{name, size};

use crate::response::{Answer, plan};
use crate::extract::{At, Body, IfMatch, Manner, Params};
use crate::problem::Failure;
use super::volume_class_change;
use super::volumes::{NO_PLACEMENT, min_in_sync, need, planner_nodes, show_volume};
use stor_catalogue::command::{self, Placement};
use stor_catalogue::row;
use stor_catalogue::{Action, Outcome, Refused};
use stor_cluster::cluster::{Cluster, Look};
use stor_cluster::placement as planner;

/// Changes that others overtook before one is given up.
const ATTEMPTS: u32 = 8;

/// Change a volume, one thing at a time: a larger size, how many replicas must be in sync, properties, limits, the class. It may
/// be in use; its replicas grow first, then the volume, then its device. Replicas that another class does not allow are replaced.
#[utoipa::path(patch, path = "/api/v1/volumes/{volume}", operation_id = "volumes_change", tag = "volumes",
    params(("volume" = String, Path), Manner), request_body = VolumeChange,
    responses((status = 202, body = Volume, description = "Done once the volume is as was asked for"),
        (status = "default", body = Problem)))]
pub(crate) async fn change(
    State(cluster): State<Arc<Cluster>>,
    At(name): At<String>,
    Params(manner): Params<Manner>,
    IfMatch(expect): IfMatch,
    Body(wanted): Body<VolumeChange>,
) -> Answer {
    let named = [
        wanted.size_bytes.is_some(),
        wanted.min_in_sync.is_some(),
        wanted.properties.is_some(),
        wanted.limits.is_some(),
        wanted.class.is_some(),
    ];
    if named.into_iter().filter(|is| *is).count() != 1 {
        return Err(Failure::invalid(
            "a change names one of size_bytes, min_in_sync, properties, limits and class",
        ));
    }
    if let Some(class) = &wanted.class {
        return volume_class_change::reclass(&cluster, &name, manner, expect, class).await;
    }
    let bytes = wanted.size_bytes.map(size::check_volume).transpose();
    let bytes = bytes.map_err(Failure::invalid)?;
    for _ in 0..ATTEMPTS {
        let mut look = cluster.look().await?;
        let volume = need(&mut look, &name).await?;
        let (action, steps) = match (bytes, wanted.limits, &wanted.properties) {
            (Some(bytes), ..) => grow_to(&mut look, &volume, expect, bytes).await?,
            (None, Some(limits), _) => limit(&volume, expect, limits),
            (None, None, Some(properties)) => describe(&volume, expect, properties)?,
            (None, None, None) => least_in_sync(&volume, expect, wanted.min_in_sync)?,
        };
        if manner.dry_run {
            let steps = match look.check(&action).await?? {
                Outcome::Unchanged => Vec::new(),
                Outcome::Created | Outcome::Changed | Outcome::Row(_) => steps,
            };
            return Ok(plan(steps, Vec::new()));
        }
        drop(look);
        match cluster.propose(action).await? {
            Ok(_) => return show_volume(&cluster, &name, StatusCode::ACCEPTED).await,
            Err(Refused::PlacementStale { .. }) => {}
            Err(refused) => return Err(refused.into()),
        }
    }
    Err(Refused::PlacementStale {
        why: "other volumes were placed at the same time, again and again".into(),
    }
    .into())
}

async fn grow_to(
    look: &mut Look,
    volume: &row::Volume,
    expect: Option<u64>,
    bytes: u64,
) -> Result<(Action, Vec<String>), Failure> {
    let action = Action::ResizeVolume {
        name: volume.name.clone(),
        expect,
        size: bytes,
        pools: room(look, volume, bytes).await?,
    };
    Ok((action, growth(volume, bytes)))
}

fn limit(volume: &row::Volume, expect: Option<u64>, limits: Limits) -> (Action, Vec<String>) {
    let some = |most: Option<u64>| most.filter(|most| *most > 0);
    let action = Action::LimitVolume {
        name: volume.name.clone(),
        expect,
        limits: command::Limits {
            requests: some(limits.iops),
            bytes: some(limits.bytes_per_second),
        },
    };
    (
        action,
        vec![format!("change the limits of volume {}", volume.name)],
    )
}

fn describe(
    volume: &row::Volume,
    expect: Option<u64>,
    properties: &BTreeMap<String, String>,
) -> Result<(Action, Vec<String>), Failure> {
    name::check_properties(properties).map_err(Failure::invalid)?;
    let action = Action::DescribeVolume {
        name: volume.name.clone(),
        expect,
        properties: properties.clone(),
    };
    Ok((
        action,
        vec![format!("change the properties of volume {}", volume.name)],
    ))
}

fn least_in_sync(
    volume: &row::Volume,
    expect: Option<u64>,
    wanted: Option<u8>,
) -> Result<(Action, Vec<String>), Failure> {
    let least = min_in_sync(wanted, volume.row.replicas.len())?;
    let action = Action::SetLeastInSync {
        name: volume.name.clone(),
        expect,
        least,
    };
    let step = format!(
        "write volume {} with at least {least} replicas in sync, instead of {}",
        volume.name, volume.row.min_in_sync
    );
    Ok((action, vec![step]))
}

/// What the pools of its replicas may promise; refused by the first that may not promise so much.
async fn room(look: &mut Look, volume: &row::Volume, bytes: u64) -> Result<Vec<Placement>, Failure> {
    let more = bytes.saturating_sub(volume.row.size.max(volume.grow_to.unwrap_or(0)));
    let nodes = planner_nodes(look).await?;
    let mut pools = Vec::new();
    for (id, member) in &volume.row.replicas {
        let Some(place) = volume.places.get(id) else {
            continue;
        };
        let node = nodes.iter().find(|node| node.name == member.node);
        let pool = node.and_then(|node| node.pools.iter().find(|pool| pool.name == place.pool));
        // Of a pool that is away nothing is known but what it was promised.
        let Some((pool, planner::Report::Space { capacity, .. })) = pool.map(|pool| (pool, &pool.report))
        else {
            continue;
        };
        let limit = planner::promise_limit(*capacity, pool.overprovision_milli);
        if pool.promised.saturating_add(more) > limit {
            let title = format!("volume {} can't grow to {}", volume.name, size::format(bytes));
            return Err(Failure::new(StatusCode::UNPROCESSABLE_ENTITY, NO_PLACEMENT, title)
                .because(format!(
                    "In pool {} on node {} {} are promised already, and {} more would pass its limit of {}.",
                    place.pool,
                    member.node,
                    size::format(pool.promised),
                    size::format(more),
                    size::format(limit)
                ))
                .remedy("move that replica elsewhere, or raise the pool's over-provisioning limit"));
        }
        pools.push(Placement {
            node: member.node.clone(),
            pool: place.pool.clone(),
            pool_revision: pool.revision,
            promise_limit: limit,
        });
    }
    Ok(pools)
}

fn growth(volume: &row::Volume, bytes: u64) -> Vec<String> {
    let size = size::format(bytes);
    let nodes = volume.row.replicas.values().map(|member| member.node.as_str());
    let mut steps: Vec<String> = nodes
        .map(|node| format!("grow the replica on node {node} to {size}"))
        .collect();
    steps.push(format!("grow volume {} to {size}", volume.name));
    if let Some(node) = &volume.row.owner {
        steps.push(format!(
            "grow its device on node {node}; NBD clients see the new size when they connect again"
        ));
    }
    steps
}
