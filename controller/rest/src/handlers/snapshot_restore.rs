//! Volumes made of snapshots.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use stor_api::objects::{RestoreSpec, Volume};
use stor_api::problem::Problem;
use stor_api::{name, size};
use stor_replication::ids::{Lineage, ReplicaId, VolumeId};
use uuid::Uuid;

use crate::response::{Answer, created, plan};
use crate::extract::{At, Body, Manner, Params};
use crate::problem::Failure;
use super::snapshots::need_snapshot;
use super::volumes::{
    NO_PLACEMENT, checked, class_of, min_in_sync, planner_nodes, reasons, show_volume, verdicts,
};
use stor_catalogue::command::{NewVolume, Placement, Restore, VolumeWish};
use stor_catalogue::snapshot::{Copy, CopyPhase, Snapshot};
use stor_catalogue::{Action, Refused, load};
use stor_cluster::cluster::{Cluster, Look};
use stor_cluster::placement as planner;

/// Placements that others overtook before one is given up.
const ATTEMPTS: u32 = 8;

/// Make a volume of a snapshot. It shares blocks with the snapshot and needs neither it nor its volume.
#[utoipa::path(post, path = "/api/v1/snapshots/{volume}/{name}/restore", operation_id = "snapshots_restore",
    tag = "snapshots", params(("volume" = String, Path), ("name" = String, Path), Manner), request_body = RestoreSpec,
    responses((status = 201, body = Volume), (status = 200, body = Volume, description = "It was there already"),
        (status = "default", body = Problem)))]
pub(crate) async fn restore(
    State(cluster): State<Arc<Cluster>>,
    At((volume, name)): At<(String, String)>,
    Params(manner): Params<Manner>,
    Body(spec): Body<RestoreSpec>,
) -> Answer {
    name::check(name::Kind::Volume, &spec.name).map_err(Failure::invalid)?;
    let mut reports = cluster.observed.changes();
    let mut attempts = 0;
    while attempts < ATTEMPTS {
        let mut look = cluster.look().await?;
        let row = need_snapshot(&mut look, &volume, &name).await?;
        let restore = match draft(&mut look, &row, &spec).await {
            Ok(restore) => restore,
            Err(failure) => {
                // A read transaction must not stay open meanwhile.
                let seen = look.end();
                if failure.code() == NO_PLACEMENT && cluster.may_still_come(&seen, &mut reports).await {
                    continue;
                }
                return Err(failure);
            }
        };
        let action = Action::RestoreSnapshot(restore);
        if manner.dry_run {
            look.check(&action).await??;
            let step = format!("make volume {} of snapshot {volume}@{name}", spec.name);
            return Ok(plan(vec![step], Vec::new()));
        }
        drop(look);
        match cluster.propose(action).await? {
            Ok(outcome) => return show_volume(&cluster, &spec.name, created(&outcome)).await,
            // Placed with what was true a moment ago.
            Err(Refused::PlacementStale { .. }) => attempts += 1,
            Err(refused) => return Err(refused.into()),
        }
    }
    let why = "other volumes were placed at the same time, again and again".into();
    Err(Refused::PlacementStale { why }.into())
}

/// What is asked for of a volume that is made of something of `source` bytes, whose it is.
pub(crate) fn wish_of(
    spec: &RestoreSpec,
    source: u64,
    tenant: Option<String>,
) -> Result<VolumeWish, Failure> {
    checked(VolumeWish {
        size: size_of(spec, source)?,
        class: spec.class.clone(),
        replicas: spec.replicas,
        pool: spec.pool.clone(),
        tags: spec.tags.clone(),
        spread: spec.spread.clone(),
        together: spec.together.clone(),
        min_in_sync: spec.min_in_sync,
        tenant,
    })
}

/// The size of what is made of something that has `source` bytes.
fn size_of(spec: &RestoreSpec, source: u64) -> Result<u64, Failure> {
    let Some(wanted) = spec.size_bytes else {
        return Ok(source);
    };
    let bytes = size::check_volume(wanted).map_err(Failure::invalid)?;
    if bytes >= source {
        return Ok(bytes);
    }
    let (wanted, least) = (size::format(bytes), size::format(source));
    let title = format!(
        "volume {} can't have {wanted}: what it is made of has {least}",
        spec.name
    );
    Err(Failure::new(StatusCode::UNPROCESSABLE_ENTITY, "smaller", title))
}

/// The volume as it would be made now: see [`planner::begin`].
pub(crate) async fn draft(look: &mut Look, row: &Snapshot, spec: &RestoreSpec) -> Result<Restore, Failure> {
    let new = NewVolume {
        id: VolumeId(Uuid::now_v7()),
        name: spec.name.clone(),
        lineage: Lineage(Uuid::new_v4()),
        wish: wish_of(spec, row.size, row.tenant.clone())?,
        min_in_sync: 1,
        placements: Vec::new(),
    };
    let mut restore = Restore {
        new,
        snapshot: row.id,
        copies: Vec::new(),
        replaces: Vec::new(),
    };
    let ready = row
        .copies
        .iter()
        .filter(|(_, copy)| copy.phase == CopyPhase::Ready);
    let copies: Vec<(ReplicaId, &Copy)> = ready.map(|(replica, copy)| (*replica, copy)).collect();
    if copies.is_empty() || load::volume_named(look.rows(), &spec.name).await?.is_some() {
        // Whether it is this one, and why there are none, is told where it is applied.
        return Ok(restore);
    }
    let class = class_of(look, &restore.new.wish).await?;
    let mut wish = planner::wish(&restore.new.wish, class.as_ref());
    if spec.replicas.is_none() && class.is_none() {
        wish.replicas = kept(look, row).await?.unwrap_or(copies.len());
    }
    let nodes = planner_nodes(look).await?;
    let begun = planner::begin(&wish, &copies, &nodes).map_err(|refusal| {
        let title = format!("volume {} can't be made of snapshot {}", spec.name, row.title());
        Failure::new(StatusCode::UNPROCESSABLE_ENTITY, NO_PLACEMENT, title)
            .because(reasons(&refusal.verdicts))
            .remedy("bring back a node that has a copy of the snapshot, make room there, or ask for fewer replicas")
            .placement(verdicts(refusal.verdicts))
    })?;
    restore.new.min_in_sync = min_in_sync(spec.min_in_sync, wish.replicas)?;
    for one in begun {
        restore.new.placements.push(Placement::from(one.place));
        restore.copies.push(one.of);
        restore.replaces.push(one.replaces);
    }
    Ok(restore)
}

/// The replicas that the volume has and keeps which it is a snapshot of.
async fn kept(look: &mut Look, row: &Snapshot) -> Result<Option<usize>, Failure> {
    let found = load::volumes(look.rows(), &[row.volume.to_string()]).await?;
    let Some(volume) = found.first() else {
        return Ok(None);
    };
    let stays = |id: &ReplicaId| volume.places.values().all(|place| place.replaces != Some(*id));
    let replicas = volume.row.replicas.iter();
    let count = replicas
        .filter(|(id, member)| !member.leaving && stays(id))
        .count();
    Ok(Some(count).filter(|count| *count > 0))
}
