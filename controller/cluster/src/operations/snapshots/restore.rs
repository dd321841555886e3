//! Creates a volume from a snapshot, for a restore or a clone.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::BoxFuture;
use stor_api::objects::RestoreSpec;
use stor_api::{name, size};
use stor_catalogue::outcome::{Kind, Object};
use stor_catalogue::snapshot::{self, CloneSpec, CloneVolume, Restore, Snapshot};
use stor_catalogue::volume::{self, NewVolume, Placement, StoredVolumeSpec, Volume, VolumeFormat};
use stor_catalogue::{Action, Outcome, Rejected, tenant};
use stor_decisions::placement;
use stor_decisions::verdict::snapshot::{judge, readers, sources_to_check};
use stor_replication::ids::{Lineage, VolumeId};
use uuid::Uuid;

use crate::cluster::{Context, ReadView};
use crate::operations::group::{self, Scope};
use crate::operations::lookup::{class_of, require_source, require_unreserved, require_volume};
use crate::operations::placing::{no_placement, requested_nodes};
use crate::operations::snapshots::restore_targets::{inventory_without_trash, is_readable, targets};
use crate::operations::volumes::volume_create::{first_properties, min_in_sync, normalize_spec};
use crate::operations::{Done, Draft, OperationError, Options, Result, Running, run, snapshots::copies};

const ADD_ROOM: &str = "add a node or pool that satisfies the placement rules or bring one back online, free some \
                        space, or request fewer replicas";

/// Creates a volume from the snapshot `volume@name`, or from each of its group. Returns their names too.
pub fn restore<'a>(
    ctx: &'a Context,
    (volume, name, scope): (&'a str, &'a str, Scope),
    mut spec: RestoreSpec,
    options: Options,
) -> BoxFuture<'a, Result<(Done, Vec<String>)>> {
    Box::pin(async move {
        let properties = first_properties(&spec.properties)?;
        name::check(name::Kind::Volume, &spec.name).map_err(OperationError::invalid)?;
        group::require_no_size(spec.size_bytes, scope)?;
        let nodes = requested_nodes(&spec.nodes)?;
        let mut view = ctx.read_view().await?;
        let (named, tenant) = require_source(&mut view, (volume, name), spec.tenant.as_ref()).await?;
        if tenant != named.tenant {
            if scope == Scope::Group {
                return Err(OperationError::invalid(
                    "a granted snapshot can only be restored alone",
                ));
            }
            inherit_only_the_pool(&mut view, (&named, tenant.as_deref()), &mut spec).await?;
        }
        spec.tenant = tenant;
        let (members, left_out) = group::snapshots(&mut view, named, scope).await?;
        drop(view);
        let names = group::names(members.iter().map(|one| &one.volume_name), &spec.name)?;
        let note = left_out.map(|others| {
            format!("snapshot {volume}@{name} was taken with {others}; `snapshot restore --group` restores them together")
        });
        let (spec, nodes, properties, note, members, new_names) =
            (&spec, &nodes, &properties, &note, &members, &names);
        let running = run(ctx, options, |attempt| {
            Box::pin(async move {
                let (view, mut parts) = (attempt.view().await?, Vec::new());
                group::require_all_or_none(view, new_names).await?;
                for (member, name) in members.iter().zip(new_names.iter().cloned()) {
                    name::check(name::Kind::Volume, &name).map_err(OperationError::invalid)?;
                    let gone = || OperationError::not_found(Kind::Snapshot, &member.full_name());
                    let row = snapshot::snapshot(view.rows(), member.id)
                        .await?
                        .ok_or_else(gone)?;
                    require_unreserved(view, &name).await?;
                    let step = format!("create volume {name} from snapshot {}", row.full_name());
                    let spec = RestoreSpec { name, ..spec.clone() };
                    require_same_settings(view, &spec).await?;
                    let mut restore = draft(view, &row, &spec, nodes).await?;
                    restore.new.properties.extend(properties.clone());
                    view.reserve(&restore.new, 0);
                    parts.push((Action::RestoreSnapshot(restore), vec![step]));
                }
                Ok(Draft::of_creations(parts).with_notes(Vec::from_iter(note.clone())))
            })
        });
        let done = running.await?;
        Ok((done, names))
    })
}

/// The class of an image is not meant for its tenants. Its pool is, if they may use that, because a clone elsewhere is a copy.
async fn inherit_only_the_pool(
    view: &mut ReadView,
    (image, tenant): (&Snapshot, Option<&str>),
    spec: &mut RestoreSpec,
) -> Result<()> {
    let has_rules =
        !spec.class.get_or_insert_default().is_empty() || spec.pool.is_some() || !spec.tags.is_empty();
    let tenant = tenant::tenant(view.rows(), tenant.unwrap_or_default()).await?;
    let allowed = tenant.map_or_default(|one| one.spec.pools);
    if !has_rules && let Some(source) = volume::volume(view.rows(), image.volume).await? {
        let class = class_of(view, &source.spec).await.ok().flatten();
        let pool = placement::placement_spec(&source.spec, class.as_ref()).pool;
        spec.pool = pool.filter(|pool| allowed.is_empty() || allowed.contains(pool));
    }
    Ok(())
}

/// Starts a clone. It is placed once its snapshot exists, and refused now if no placement could follow.
pub fn clone(ctx: &Context, command: CloneVolume, options: Options) -> Running<'_> {
    run(ctx, options, move |attempt| {
        let command = command.clone();
        Box::pin(async move {
            let view = attempt.view().await?;
            let (source, spec) = (command.snapshot.volume.clone(), restore_spec(&command.into));
            require_unreserved(view, &spec.name).await?;
            let action = Action::CloneVolume(command);
            // A repeated request needs no placement.
            if view.check(&action).await?? == Outcome::Created {
                check_clone_placement(view, &source, &spec).await?;
            }
            require_same_settings(view, &spec).await?;
            let step = format!("create volume {} as a clone of volume {source}", spec.name);
            Ok(Draft::new(action, vec![step]))
        })
    })
}

/// Refuses a repeated request that asks for a setting which its volume does not have.
async fn require_same_settings(view: &mut ReadView, request: &RestoreSpec) -> Result<()> {
    let found = volume::volume_named(view.rows(), &request.name).await?;
    let Some(volume) = found.filter(|one| view.may_see(one.spec.tenant.as_ref())) else {
        return Ok(());
    };
    let (wanted, present) = (volume_spec(request, 0, None)?, &volume.spec);
    let differs = |wanted: &Option<String>, present| wanted.is_some() && wanted != present;
    // The spec has a number only if a request gave one.
    let is_other = |wanted: Option<u8>, given, actual| {
        wanted != given && wanted.is_some_and(|one| usize::from(one) != actual)
    };
    let settings = [
        ("size", wanted.size > volume.grow_to.unwrap_or(volume.row.size)),
        ("class", differs(&wanted.class, &present.class)),
        (
            "replica count",
            is_other(wanted.replicas, present.replicas, volume.lasting_replicas()),
        ),
        ("pool", differs(&wanted.pool, &present.pool)),
        (
            "list of tags",
            !wanted.tags.is_empty() && wanted.tags != present.tags,
        ),
        ("spread", differs(&wanted.anti_affinity, &present.anti_affinity)),
        ("together", differs(&wanted.affinity, &present.affinity)),
        (
            "min-in-sync",
            is_other(
                wanted.min_in_sync,
                present.min_in_sync,
                volume.row.min_in_sync.into(),
            ),
        ),
    ];
    match settings.into_iter().find(|(_, differs)| *differs) {
        Some((setting, _)) => Err(Rejected::Exists {
            object: Object::new(Kind::Volume, &volume.name),
            difference: format!("its {setting} differs"),
        }
        .into()),
        None => Ok(()),
    }
}

async fn check_clone_placement(view: &mut ReadView, source: &str, spec: &RestoreSpec) -> Result<()> {
    let source = require_volume(view, source).await?;
    let mut stored = volume_spec(spec, source.row.size, source.spec.tenant.clone())?;
    inherit(view, &source, spec, &mut stored).await?;
    let rules = placement_rules(view, (spec, &stored), Some(&source), 1).await?;
    min_in_sync(stored.min_in_sync, rules.replicas)?;
    let found = placement::place_by_transfer(&rules, &inventory_without_trash(view).await?);
    found.map(drop).map_err(|rejection| {
        let title = format!(
            "cannot create volume {} as a clone of volume {}",
            spec.name, source.name
        );
        no_placement(view, title, ADD_ROOM, rejection.decisions)
    })
}

/// Drafts the restore that creates a clone from its temporary snapshot. Every draft has the same volume id
/// and lineage, whatever its placement.
pub(crate) async fn draft_clone(
    view: &mut ReadView,
    snapshot_row: &Snapshot,
    clone_spec: &CloneSpec,
) -> Result<Restore> {
    let mut restore = draft(view, snapshot_row, &restore_spec(clone_spec), &BTreeSet::new()).await?;
    (restore.new.id, restore.new.lineage) = (clone_spec.id, clone_spec.lineage);
    restore.new.properties.extend(clone_spec.properties.clone());
    Ok(restore)
}

fn restore_spec(clone_spec: &CloneSpec) -> RestoreSpec {
    RestoreSpec {
        name: clone_spec.name.clone(),
        size_bytes: clone_spec.size,
        class: clone_spec.class.clone(),
        replicas: clone_spec.replicas,
        pool: clone_spec.pool.clone(),
        tags: clone_spec.tags.clone(),
        spread: clone_spec.anti_affinity.clone(),
        together: clone_spec.affinity.clone(),
        min_in_sync: clone_spec.min_in_sync,
        ..RestoreSpec::default()
    }
}

/// Builds the spec of a volume that belongs to `tenant` and is restored from a source of `source` bytes.
pub fn volume_spec(spec: &RestoreSpec, source: u64, tenant: Option<String>) -> Result<StoredVolumeSpec> {
    normalize_spec(StoredVolumeSpec {
        size: size_of(spec, source)?,
        class: spec.class.clone().filter(|class| !class.is_empty()),
        replicas: spec.replicas,
        pool: spec.pool.clone(),
        tags: spec.tags.clone(),
        anti_affinity: spec.spread.clone(),
        affinity: spec.together.clone(),
        min_in_sync: spec.min_in_sync,
        tenant,
    })
}

/// The size of a volume that is restored from a source of `source` bytes.
fn size_of(spec: &RestoreSpec, source: u64) -> Result<u64> {
    let Some(wanted) = spec.size_bytes else {
        return Ok(source);
    };
    let bytes = size::check_volume(wanted).map_err(OperationError::invalid)?;
    if bytes >= source {
        return Ok(bytes);
    }
    let (wanted, minimum) = (size::format(bytes), size::format(source));
    let title = format!(
        "cannot create volume {} with size {wanted}: its source is larger ({minimum})",
        spec.name
    );
    Err(OperationError::Smaller(title))
}

/// Drafts the restore for the current state of the cluster. See [`placement::place_from_snapshot`].
pub(in crate::operations) async fn draft(
    view: &mut ReadView,
    row: &Snapshot,
    spec: &RestoreSpec,
    nodes: &BTreeSet<String>,
) -> Result<Restore> {
    let new = NewVolume {
        id: VolumeId(Uuid::now_v7()),
        name: spec.name.clone(),
        lineage: Lineage(Uuid::new_v4()),
        spec: volume_spec(spec, row.size, spec.tenant.clone().or_else(|| row.tenant.clone()))?,
        min_in_sync: 1,
        placements: Vec::new(),
        format: VolumeFormat::default(),
        checksums: false,
        properties: BTreeMap::new(),
    };
    let mut restore = unplaced(new, row);
    let source = volume::volume(view.rows(), row.volume).await?;
    if let Some(source) = source.as_ref().filter(|_| restore.new.spec.tenant == row.tenant) {
        restore.new.properties = inherit(view, source, spec, &mut restore.new.spec).await?;
    }
    let copies = judge(row, None, &view.observations).len();
    if copies == 0 || volume::volume_named(view.rows(), &spec.name).await?.is_some() {
        // Applying the command decides whether an existing volume matches the request, and reports why no
        // snapshot replica is ready.
        return Ok(restore);
    }
    let mut rules = placement_rules(view, (spec, &restore.new.spec), source.as_ref(), copies).await?;
    rules.nodes.clone_from(nodes);
    place(view, row, rules, restore).await
}

/// [`copies::inherit`] for a source that exists.
async fn inherit(
    view: &mut ReadView,
    volume: &Volume,
    request: &RestoreSpec,
    spec: &mut StoredVolumeSpec,
) -> Result<BTreeMap<String, String>> {
    let source = copies::Source {
        name: volume.trash.as_ref().map_or(&volume.name, |trash| &trash.name),
        spec: &volume.spec,
        properties: &volume.properties,
    };
    copies::inherit(view, source, (&request.name, request.class.as_deref()), spec).await
}

/// The rules for a copy of `source`. Without a count or a class, the copy has as many replicas as its source, or
/// `fallback` if that is gone.
async fn placement_rules(
    view: &mut ReadView,
    (request, spec): (&RestoreSpec, &StoredVolumeSpec),
    source: Option<&Volume>,
    fallback: usize,
) -> Result<placement::PlacementSpec> {
    let class = class_of(view, spec).await?;
    let mut rules = placement::placement_spec(spec, class.as_ref());
    if spec.replicas.is_none() && class.is_none() {
        let lasting = source.map(Volume::lasting_replicas).filter(|count| *count > 0);
        let inherited = lasting.unwrap_or(fallback);
        let was_default = inherited == usize::from(placement::MOST_BY_DEFAULT)
            && source.is_none_or(|volume| volume.spec.replicas.is_none());
        rules.replicas = if was_default || copies::inherits_nothing(request.class.as_deref()) {
            placement::default_replicas(&rules, &inventory_without_trash(view).await?).into()
        } else {
            inherited
        };
    }
    Ok(rules)
}

/// Drafts a new placement for a restored volume whose replicas could not be created.
pub(crate) async fn draft_retry(view: &mut ReadView, row: &Snapshot, volume: &Volume) -> Result<Restore> {
    let class = class_of(view, &volume.spec).await?;
    let mut placement_spec = placement::placement_spec(&volume.spec, volume.class_rules(class.as_ref()));
    placement_spec.replicas = volume.locations.len()
        - volume
            .locations
            .values()
            .filter_map(|location| location.replaces)
            .count();
    let new = NewVolume {
        id: volume.row.volume,
        name: volume.name.clone(),
        lineage: volume.row.lineage,
        spec: volume.spec.clone(),
        min_in_sync: volume.row.min_in_sync,
        placements: Vec::new(),
        format: VolumeFormat::default(),
        checksums: false,
        properties: BTreeMap::new(),
    };
    place(view, row, placement_spec, unplaced(new, row)).await
}

fn unplaced(new: NewVolume, row: &Snapshot) -> Restore {
    Restore {
        new,
        snapshot: row.id,
        sources: Vec::new(),
        replaces: Vec::new(),
        transfer: false,
        check: Vec::new(),
    }
}

/// Fills in the placements: next to the snapshot if any of its pools can take a replica, otherwise with a
/// transfer.
async fn place(
    view: &mut ReadView,
    row: &Snapshot,
    mut spec: placement::PlacementSpec,
    mut restore: Restore,
) -> Result<Restore> {
    let (source, observed) = (
        volume::volume(view.rows(), row.volume).await?,
        view.observations.clone(),
    );
    let copies: Vec<_> = readers(row, source.as_ref(), &observed)
        .iter()
        .map(|one| (one.id, one.copy))
        .collect();
    spec.clones = snapshot::clones_by_pool(view.rows(), row).await?;
    let nodes = inventory_without_trash(view).await?;
    let may_transfer = is_readable(row, &view.observations);
    let local =
        placement::place_from_snapshot(&spec, &copies, &targets(&nodes, row, &view.observations, false));
    restore.transfer = local.is_err() && may_transfer;
    let found = if restore.transfer {
        placement::place_by_transfer(&spec, &targets(&nodes, row, &view.observations, true))
    } else {
        local
    };
    let replicas = found.map_err(|rejection| {
        let title = format!(
            "cannot create volume {} from snapshot {}",
            restore.new.name,
            row.full_name()
        );
        let remedy = if may_transfer {
            ADD_ROOM
        } else {
            "bring a node that holds the snapshot back online, free space on it, or request fewer replicas"
        };
        no_placement(view, title, remedy, rejection.decisions)
    })?;
    restore.new.min_in_sync = min_in_sync(restore.new.spec.min_in_sync, spec.replicas)?;
    for replica in replicas {
        restore.new.placements.push(Placement::from(replica.location));
        restore.sources.push(replica.source);
        restore.replaces.push(replica.replaces);
    }
    let sources: Vec<_> = restore.sources.iter().flatten().copied().collect();
    restore.check = sources_to_check(row, source.as_ref(), &sources, &observed);
    Ok(restore)
}
