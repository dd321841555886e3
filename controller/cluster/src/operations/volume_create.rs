//! Creates a volume: validates its spec and places its replicas.

use std::collections::BTreeMap;

use stor_api::objects::{PlacementVerdict, Plan, VolumeSpec};
use stor_api::{name, size};
use stor_catalogue::command::{NewVolume, Placement, VolumeWish};
use stor_catalogue::{Action, load};
use stor_replication::ids::{Lineage, VolumeId};
use stor_replication::volume_row::MAX_REPLICAS;
use uuid::Uuid;

use super::lookup::class_of;
use super::placing::{inventory, no_placement, retry_if_nodes_may_connect, visible};
use super::{
    Done, MAX_ATTEMPTS, OperationError, Options, Result, Running, contended, preview, propose_placed,
};
use crate::cluster::{Context, Look};
use crate::placement;

/// Creates a volume. A tenant's volume always belongs to that tenant.
pub fn create(ctx: &Context, spec: VolumeSpec, options: Options) -> Running<'_> {
    Box::pin(async move {
        name::check_properties(&spec.near).map_err(OperationError::invalid)?;
        let near = spec.near.clone();
        let (name, mut wish) = check_spec(spec)?;
        if let Some(tenant) = ctx.tenant() {
            wish.tenant = Some(tenant.to_owned());
        }
        let mut reports = ctx.cluster().observed.changes();
        let mut attempts = 0;
        while attempts < MAX_ATTEMPTS {
            let mut look = ctx.look().await?;
            let (new, placement) = match draft(&mut look, &name, &wish, &near).await {
                Ok(draft) => draft,
                Err(error) => {
                    retry_if_nodes_may_connect(ctx, look, &mut reports, error).await?;
                    continue;
                }
            };
            let steps = describe(&new);
            let action = Action::CreateVolume(new);
            if options.dry_run {
                return preview(&mut look, &action, Plan { steps, placement }).await;
            }
            drop(look);
            if let Some(outcome) = propose_placed(ctx, action).await? {
                return Ok(Done::Applied(outcome));
            }
            attempts += 1;
        }
        Err(contended())
    })
}

/// Checks a number of replicas.
pub fn check_replicas(replicas: u8) -> Result<u8> {
    if replicas == 0 || usize::from(replicas) > MAX_REPLICAS {
        return Err(OperationError::invalid(format!(
            "{replicas} replicas are not possible; allowed are 1 to {MAX_REPLICAS}"
        )));
    }
    Ok(replicas)
}

fn check_spec(spec: VolumeSpec) -> Result<(String, VolumeWish)> {
    name::check(name::Kind::Volume, &spec.name).map_err(OperationError::invalid)?;
    let wish = VolumeWish {
        size: size::check_volume(spec.size_bytes).map_err(OperationError::invalid)?,
        class: spec.class,
        replicas: spec.replicas,
        pool: spec.pool,
        tags: spec.tags,
        spread: spec.spread,
        together: spec.together,
        min_in_sync: spec.min_in_sync,
        tenant: spec.tenant,
    };
    Ok((spec.name, checked(wish)?))
}

/// What is said of replicas is well-formed, and the same whenever the same is asked for.
pub(super) fn checked(mut wish: VolumeWish) -> Result<VolumeWish> {
    name::check_tags(&wish.tags).map_err(OperationError::invalid)?;
    for key in [&wish.spread, &wish.together].into_iter().flatten() {
        name::check_property_key(key).map_err(OperationError::invalid)?;
    }
    wish.replicas.map(check_replicas).transpose()?;
    wish.tags.sort();
    Ok(wish)
}

/// The volume as it would be made now, and what the planner said of every node. For one that exists, without
/// placements: applying compares the wish first.
async fn draft(
    look: &mut Look,
    name: &str,
    wish: &VolumeWish,
    near: &BTreeMap<String, String>,
) -> Result<(NewVolume, Vec<PlacementVerdict>)> {
    let class = class_of(look, wish).await?;
    let ask = placement::Wish {
        near: near.clone(),
        ..placement::wish(wish, class.as_ref())
    };
    let min_in_sync = min_in_sync(wish.min_in_sync, ask.replicas)?;
    let mut new = NewVolume {
        id: VolumeId(Uuid::now_v7()),
        name: name.to_owned(),
        lineage: Lineage(Uuid::new_v4()),
        wish: wish.clone(),
        min_in_sync,
        placements: Vec::new(),
    };
    if load::volume_named(look.rows(), name).await?.is_some() {
        return Ok((new, Vec::new()));
    }
    let nodes = inventory(look).await?;
    let found = placement::place(&ask, &nodes).map_err(|refusal| {
        let title = format!(
            "volume {name} can't be placed: {} of {} replicas possible",
            refusal.possible, refusal.wanted
        );
        let remedy = "add or bring back a node or pool that satisfies the rules, or ask for less";
        no_placement(look, title, remedy, refusal.verdicts)
    })?;
    new.placements = found.places.into_iter().map(Placement::from).collect();
    Ok((new, visible(look, found.verdicts)))
}

/// 1 of up to 2, 2 of 3 and more.
pub(super) fn min_in_sync(wanted: Option<u8>, replicas: usize) -> Result<u8> {
    match wanted {
        None => Ok(if replicas < 3 { 1 } else { 2 }),
        Some(least) if least >= 1 && usize::from(least) <= replicas => Ok(least),
        Some(least) => Err(OperationError::invalid(format!(
            "at least {least} in-sync replicas of {replicas} are not possible; allowed are 1 to {replicas}"
        ))),
    }
}

fn describe(new: &NewVolume) -> Vec<String> {
    let size = size::format(new.wish.size);
    let mut steps = vec![format!(
        "make volume {} of {size}, at least {} in sync",
        new.name, new.min_in_sync
    )];
    let place = |placement: &Placement| {
        format!(
            "make a replica in pool {} on node {}",
            placement.pool, placement.node
        )
    };
    steps.extend(new.placements.iter().map(place));
    steps
}
