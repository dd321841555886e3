//! Changes one setting of a volume, which may be in use.

use std::collections::BTreeMap;

use stor_api::objects::{Limits, VolumeChange};
use stor_api::{name, size};
use stor_catalogue::command::{self, Placement};
use stor_catalogue::{Action, row};

use super::lookup::need_volume;
use super::placing::inventory;
use super::volume_create::min_in_sync;
use super::{
    Done, Explanation, MAX_ATTEMPTS, OperationError, Options, Result, Running, class_change, contended, plan,
    preview, propose_placed,
};
use crate::cluster::{Context, Look};
use crate::placement;

/// Changes the size, the minimum of in-sync replicas, the properties, the limits or the class of a volume.
/// With `expect`, only if the volume has that revision.
pub fn update<'a>(
    ctx: &'a Context,
    name: &'a str,
    wanted: &'a VolumeChange,
    expect: Option<u64>,
    options: Options,
) -> Running<'a> {
    Box::pin(async move {
        let named = [
            wanted.size_bytes.is_some(),
            wanted.min_in_sync.is_some(),
            wanted.properties.is_some(),
            wanted.limits.is_some(),
            wanted.class.is_some(),
        ];
        if named.into_iter().filter(|is| *is).count() != 1 {
            return Err(OperationError::invalid(
                "a change names one of size_bytes, min_in_sync, properties, limits and class",
            ));
        }
        if let Some(class) = &wanted.class {
            return class_change::change_class(ctx, name, class, expect, options).await;
        }
        let bytes = wanted.size_bytes.map(size::check_volume).transpose();
        let bytes = bytes.map_err(OperationError::invalid)?;
        for _ in 0..MAX_ATTEMPTS {
            let mut look = ctx.look().await?;
            let volume = need_volume(&mut look, name).await?;
            let (action, steps) = match (bytes, wanted.limits, &wanted.properties) {
                (Some(bytes), ..) => grow_to(&mut look, &volume, expect, bytes).await?,
                (None, Some(limits), _) => limit(&volume, expect, limits),
                (None, None, Some(properties)) => describe(&volume, expect, properties)?,
                (None, None, None) => least_in_sync(&volume, expect, wanted.min_in_sync)?,
            };
            if options.dry_run {
                return preview(&mut look, &action, plan(steps)).await;
            }
            drop(look);
            if let Some(outcome) = propose_placed(ctx, action).await? {
                return Ok(Done::Applied(outcome));
            }
        }
        Err(contended())
    })
}

async fn grow_to(
    look: &mut Look,
    volume: &row::Volume,
    expect: Option<u64>,
    bytes: u64,
) -> Result<(Action, Vec<String>)> {
    let grows = bytes > volume.row.size;
    let action = Action::ResizeVolume {
        name: volume.name.clone(),
        expect,
        size: bytes,
        pools: if grows {
            room(look, volume, bytes).await?
        } else {
            Vec::new()
        },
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
) -> Result<(Action, Vec<String>)> {
    name::check_properties(properties).map_err(OperationError::invalid)?;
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
) -> Result<(Action, Vec<String>)> {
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
async fn room(look: &mut Look, volume: &row::Volume, bytes: u64) -> Result<Vec<Placement>> {
    let more = bytes.saturating_sub(volume.row.size.max(volume.grow_to.unwrap_or(0)));
    let nodes = inventory(look).await?;
    let mut pools = Vec::new();
    for (id, member) in &volume.row.replicas {
        let Some(place) = volume.places.get(id) else {
            continue;
        };
        let node = nodes.iter().find(|node| node.name == member.node);
        let pool = node.and_then(|node| node.pools.iter().find(|pool| pool.name == place.pool));
        if let Some(reason) = pool.and_then(|pool| pool.too_large(bytes)) {
            let title = format!("volume {} can't grow to {}", volume.name, size::format(bytes));
            let detail = format!("Pool {} on node {}: {reason}.", place.pool, member.node);
            let remedy = format!(
                "choose a smaller size, or move the replica to a pool on XFS or LVM thin: storctl replica move {} \
                 --from {} --pool POOL",
                volume.name, member.node
            );
            return Err(OperationError::NoPlacement(
                Explanation::boxed(title, detail, remedy),
                Vec::new(),
            ));
        }
        // Of a pool that is away nothing is known but what it was promised.
        let Some((pool, placement::Report::Space { capacity, .. })) = pool.map(|pool| (pool, &pool.report))
        else {
            continue;
        };
        let limit = placement::promise_limit(*capacity, pool.overprovision_milli);
        if more > 0 && pool.promised.saturating_add(more) > limit {
            let title = format!("volume {} can't grow to {}", volume.name, size::format(bytes));
            let detail = format!(
                "In pool {} on node {} {} are promised already, and {} more would pass its limit of {}.",
                place.pool,
                member.node,
                size::format(pool.promised),
                size::format(more),
                size::format(limit)
            );
            let remedy = "move that replica elsewhere, or raise the pool's over-provisioning limit";
            return Err(OperationError::NoPlacement(
                Explanation::boxed(title, detail, remedy),
                Vec::new(),
            ));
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
