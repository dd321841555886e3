//! Creates a volume from a snapshot, for a restore or as the second step of a clone.

use stor_api::objects::RestoreSpec;
use stor_api::{name, size};
use stor_catalogue::command::{CloneWish, NewVolume, Placement, Restore, VolumeWish};
use stor_catalogue::feature_version::FAULT_RECOVERY;
use stor_catalogue::row::Volume;
use stor_catalogue::snapshot::{self, Copy, CopyPhase, Snapshot};
use stor_catalogue::{Action, load};
use stor_replication::ids::{Lineage, ReplicaId, VolumeId};
use uuid::Uuid;

use super::lookup::{class_of, need_snapshot};
use super::placing::{inventory, no_placement, retry_if_nodes_may_connect};
use super::restore_targets::{is_readable, targets};
use super::volume_create::{checked, min_in_sync};
use super::{Done, MAX_ATTEMPTS, OperationError, Options, Result, Running, contended, plan, propose_placed};
use crate::cluster::{Context, Look};
use crate::placement;

/// Creates a volume from the snapshot `volume@name`.
pub fn restore<'a>(
    ctx: &'a Context,
    volume: &'a str,
    name: &'a str,
    spec: &'a RestoreSpec,
    options: Options,
) -> Running<'a> {
    Box::pin(async move {
        name::check(name::Kind::Volume, &spec.name).map_err(OperationError::invalid)?;
        let mut reports = ctx.cluster().observed.changes();
        let mut attempts = 0;
        while attempts < MAX_ATTEMPTS {
            let mut look = ctx.look().await?;
            let row = need_snapshot(&mut look, volume, name).await?;
            let action = match draft(&mut look, &row, spec).await {
                Ok(restore) => Action::RestoreSnapshot(restore),
                Err(error) => {
                    retry_if_nodes_may_connect(ctx, look, &mut reports, error).await?;
                    continue;
                }
            };
            if options.dry_run {
                look.check(&action).await??;
                let step = format!("make volume {} of snapshot {volume}@{name}", spec.name);
                return Ok(Done::Planned(plan(vec![step])));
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

/// The volume a snapshot was made for, as it would be made now. The same volume every time, wherever it is placed.
pub(crate) async fn draft_clone(look: &mut Look, one: &Snapshot, wish: &CloneWish) -> Result<Restore> {
    let spec = RestoreSpec {
        name: wish.name.clone(),
        size_bytes: wish.size,
        class: wish.class.clone(),
        replicas: wish.replicas,
        pool: wish.pool.clone(),
        tags: wish.tags.clone(),
        spread: wish.spread.clone(),
        together: wish.together.clone(),
        min_in_sync: wish.min_in_sync,
    };
    let mut restore = draft(look, one, &spec).await?;
    (restore.new.id, restore.new.lineage) = (wish.id, wish.lineage);
    Ok(restore)
}

/// What is asked for of a volume that is made of something of `source` bytes, whose it is.
pub fn wish_of(spec: &RestoreSpec, source: u64, tenant: Option<String>) -> Result<VolumeWish> {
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
fn size_of(spec: &RestoreSpec, source: u64) -> Result<u64> {
    let Some(wanted) = spec.size_bytes else {
        return Ok(source);
    };
    let bytes = size::check_volume(wanted).map_err(OperationError::invalid)?;
    if bytes >= source {
        return Ok(bytes);
    }
    let (wanted, least) = (size::format(bytes), size::format(source));
    let title = format!(
        "volume {} can't have {wanted}: what it is made of has {least}",
        spec.name
    );
    Err(OperationError::Smaller(title))
}

/// The volume as it would be made now: see [`placement::begin`].
async fn draft(look: &mut Look, row: &Snapshot, spec: &RestoreSpec) -> Result<Restore> {
    let new = NewVolume {
        id: VolumeId(Uuid::now_v7()),
        name: spec.name.clone(),
        lineage: Lineage(Uuid::new_v4()),
        wish: wish_of(spec, row.size, row.tenant.clone())?,
        min_in_sync: 1,
        placements: Vec::new(),
    };
    let restore = unplaced(new, row);
    let copies = ready_copies(row);
    if copies.is_empty() || load::volume_named(look.rows(), &spec.name).await?.is_some() {
        // Whether it is this one, and why there are none, is told where it is applied.
        return Ok(restore);
    }
    let class = class_of(look, &restore.new.wish).await?;
    let mut wish = placement::wish(&restore.new.wish, class.as_ref());
    if spec.replicas.is_none() && class.is_none() {
        wish.replicas = kept(look, row).await?.unwrap_or(copies.len());
    }
    place(look, row, wish, restore).await
}

/// The restore of a volume whose replicas could not be created, placed as it would be now.
pub(crate) async fn draft_again(look: &mut Look, row: &Snapshot, volume: &Volume) -> Result<Restore> {
    let class = class_of(look, &volume.wish).await?;
    let mut wish = placement::wish(&volume.wish, class.as_ref());
    wish.replicas = volume.places.len() - volume.places.values().filter_map(|place| place.replaces).count();
    let new = NewVolume {
        id: volume.row.volume,
        name: volume.name.clone(),
        lineage: volume.row.lineage,
        wish: volume.wish.clone(),
        min_in_sync: volume.row.min_in_sync,
        placements: Vec::new(),
    };
    place(look, row, wish, unplaced(new, row)).await
}

fn unplaced(new: NewVolume, row: &Snapshot) -> Restore {
    Restore {
        new,
        snapshot: row.id,
        copies: Vec::new(),
        replaces: Vec::new(),
        transfer: false,
    }
}

fn ready_copies(row: &Snapshot) -> Vec<(ReplicaId, &Copy)> {
    let ready = row
        .copies
        .iter()
        .filter(|(_, copy)| copy.phase == CopyPhase::Ready);
    ready.map(|(replica, copy)| (*replica, copy)).collect()
}

/// Fills in the placements: beside the snapshot if any of its pools can take a replica, otherwise by a transfer.
async fn place(
    look: &mut Look,
    row: &Snapshot,
    mut wish: placement::Wish,
    mut restore: Restore,
) -> Result<Restore> {
    let copies = ready_copies(row);
    wish.clones = snapshot::clones_by_pool(look.rows(), row).await?;
    let nodes = inventory(look).await?;
    let may_transfer = load::level(look.rows()).await? >= FAULT_RECOVERY && is_readable(row, &look.seen);
    let local = placement::begin(&wish, &copies, &targets(&nodes, row, &look.seen, false));
    restore.transfer = local.is_err() && may_transfer;
    let found = if restore.transfer {
        placement::begin_by_transfer(&wish, &targets(&nodes, row, &look.seen, true))
    } else {
        local
    };
    let begun = found.map_err(|refusal| {
        let title = format!("volume {} can't be made of snapshot {}", restore.new.name, row.title());
        let remedy = if may_transfer {
            "add or bring back a node or pool that satisfies the rules, free some space, or ask for fewer replicas"
        } else {
            "bring back a node that has a copy of the snapshot, make room there, or ask for fewer replicas"
        };
        no_placement(look, title, remedy, refusal.verdicts)
    })?;
    restore.new.min_in_sync = min_in_sync(restore.new.wish.min_in_sync, wish.replicas)?;
    for one in begun {
        restore.new.placements.push(Placement::from(one.place));
        restore.copies.push(one.of);
        restore.replaces.push(one.replaces);
    }
    Ok(restore)
}

/// The replicas that the volume has and keeps which it is a snapshot of.
async fn kept(look: &mut Look, row: &Snapshot) -> Result<Option<usize>> {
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
