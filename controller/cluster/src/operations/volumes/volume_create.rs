//! Creates a volume: validates its spec and places its replicas.

use std::collections::{BTreeMap, BTreeSet};

use stor_api::objects::{Checksums, PlacementVerdict, VolumeSpec};
use stor_api::{name, size};
use stor_catalogue::volume::{self, NewVolume, Placement, StoredVolumeSpec, VolumeFormat};
use stor_catalogue::{Action, Outcome, class};
use stor_decisions::placement;
use stor_replication::ids::{Lineage, VolumeId};
use stor_replication::volume_row::MAX_REPLICAS;
use uuid::Uuid;

use crate::cluster::{Context, ReadView};
use crate::operations::lookup::class_of;
use crate::operations::placing::{inventory, no_placement, requested_nodes, visible};
use crate::operations::snapshots::restore_targets::inventory_for;
use crate::operations::{Done, Draft, OperationError, Options, Result, Running, consequences, group, run};

/// Creates a volume. A tenant's volume always belongs to that tenant.
pub fn create(ctx: &Context, spec: VolumeSpec, options: Options) -> Running<'_> {
    Box::pin(async move {
        let (name, owner) = (spec.name.clone(), spec.tenant.clone());
        let mut done = create_with(ctx, spec, &Action::CreateVolume, options).await?;
        if let Done::Planned(plan) = &mut done
            && !plan.steps.is_empty()
        {
            consequences::of_reused_name(ctx, (&name, owner.as_deref()), plan).await?;
        }
        Ok(done)
    })
}

/// Like [`create`], with the command that `action` builds.
pub(in crate::operations) async fn create_with(
    ctx: &Context,
    spec: VolumeSpec,
    action: &(dyn Fn(NewVolume) -> Action + Sync),
    options: Options,
) -> Result<Done> {
    name::check_properties(&spec.near).map_err(OperationError::invalid)?;
    let near = spec.near.clone();
    let nodes = requested_nodes(&spec.nodes)?;
    let properties = first_properties(&spec.properties)?;
    let format = format_of(ctx, &spec).await?;
    let checksums = spec.checksums.map(Checksums::is_on);
    let (name, mut validated) = check_spec(spec)?;
    if let Some(tenant) = ctx.tenant() {
        if validated.tenant.as_deref().is_some_and(|other| other != tenant) {
            return Err(OperationError::invalid(format!(
                "tenant {tenant} cannot create a volume for another tenant; omit the tenant"
            )));
        }
        validated.tenant = Some(tenant.to_owned());
    }
    let needs = Needs {
        near,
        nodes,
        format,
        checksums,
        data_bytes: 0,
    };
    let action = Box::new(|new| {
        let properties = properties.clone();
        action(NewVolume { properties, ..new })
    });
    let wanted = Wanted {
        name,
        spec: validated,
        needs,
        action,
    };
    place(ctx, &[wanted], options).await
}

/// Validates the properties of a new volume. Stor's own have effects that only a change of a volume checks.
pub fn first_properties(given: &BTreeMap<String, String>) -> Result<BTreeMap<String, String>> {
    name::check_properties(given).map_err(OperationError::invalid)?;
    if let Some(key) = given.keys().find(|key| key.starts_with("stor/")) {
        return Err(OperationError::invalid(format!(
            "the property {key} cannot be given to a new volume; set it after the creation"
        )));
    }
    let mut properties = given.clone();
    properties.retain(|_, value| !value.is_empty());
    Ok(properties)
}

/// The format of a requested volume. Without a sector size, that of the class applies. A repeated request still
/// matches its volume after the class has changed.
pub(in crate::operations) async fn format_of(ctx: &Context, request: &VolumeSpec) -> Result<VolumeFormat> {
    let mut sector_size = request.sector_size;
    if let (None, Some(class)) = (sector_size, &request.class) {
        let mut view = ctx.read_view().await?;
        sector_size = match volume::volume_named(view.rows(), &request.name).await? {
            Some(existing) => existing.format.sector_size,
            None => class::class(view.rows(), class)
                .await?
                .and_then(|class| class.spec.sector_size),
        };
    }
    let mut format = super::volume_format::check(sector_size, request.wrapped_key.clone())?;
    format.key_name = super::volume_format::check_key_name(request.key_name.clone())?
        .filter(|_| request.wrapped_key.is_some());
    Ok(format)
}

/// What a new volume needs in addition to its spec.
pub(in crate::operations) struct Needs {
    /// The properties of the nodes to prefer.
    pub(in crate::operations) near: BTreeMap<String, String>,
    /// If not empty, the only nodes to consider.
    pub(in crate::operations) nodes: BTreeSet<String>,
    /// Its sector size and encryption.
    pub(in crate::operations) format: VolumeFormat,
    /// Whether it has checksums, if the request says so.
    pub(in crate::operations) checksums: Option<bool>,
    /// The space that each replica takes from the start.
    pub(in crate::operations) data_bytes: u64,
}

/// A new volume that has no placement yet.
pub(in crate::operations) struct Wanted<'a> {
    pub(in crate::operations) name: String,
    pub(in crate::operations) spec: StoredVolumeSpec,
    pub(in crate::operations) needs: Needs,
    /// Builds the command that creates it.
    pub(in crate::operations) action: Box<dyn Fn(NewVolume) -> Action + Send + Sync + 'a>,
}

/// Places new volumes, and creates all of them or none.
pub(in crate::operations) async fn place(
    ctx: &Context,
    all: &[Wanted<'_>],
    options: Options,
) -> Result<Done> {
    let names: &Vec<String> = &all.iter().map(|one| one.name.clone()).collect();
    let running = run(ctx, options, |attempt| {
        Box::pin(async move {
            let (view, mut parts, mut verdicts) = (attempt.view().await?, Vec::new(), None);
            group::require_all_or_none(view, names).await?;
            for one in all {
                let (new, placement) = draft(view, &one.name, &one.spec, &one.needs).await?;
                view.reserve(&new, one.needs.data_bytes);
                verdicts.get_or_insert(placement);
                let steps = describe(&new);
                parts.push(((one.action)(new), steps));
            }
            Ok(Draft::of_creations(parts).placed(verdicts.unwrap_or_default()))
        })
    });
    let done = running.await?;
    if matches!(done, Done::Applied(Outcome::Created | Outcome::Changed)) {
        for name in names {
            crate::operations::expendable::wait_for_room(ctx, name).await;
        }
    }
    Ok(done)
}

/// The number of replicas of a class that asks for none. `class` has its other settings.
pub async fn default_replicas(view: &mut ReadView, class: &class::StoredClassSpec) -> Result<u8> {
    let rules = placement::placement_spec(&StoredVolumeSpec::default(), Some(class));
    Ok(placement::default_replicas(&rules, &inventory(view).await?))
}

/// Checks a number of replicas.
pub fn check_replicas(replicas: u8) -> Result<u8> {
    if replicas == 0 || usize::from(replicas) > MAX_REPLICAS {
        return Err(OperationError::invalid(format!(
            "invalid replica count {replicas}: must be between 1 and {MAX_REPLICAS}"
        )));
    }
    Ok(replicas)
}

fn check_spec(spec: VolumeSpec) -> Result<(String, StoredVolumeSpec)> {
    name::check(name::Kind::Volume, &spec.name).map_err(OperationError::invalid)?;
    let converted = StoredVolumeSpec {
        size: size::check_volume(spec.size_bytes).map_err(OperationError::invalid)?,
        class: spec.class,
        replicas: spec.replicas,
        pool: spec.pool,
        tags: spec.tags,
        anti_affinity: spec.spread,
        affinity: spec.together,
        min_in_sync: spec.min_in_sync,
        tenant: spec.tenant,
    };
    Ok((spec.name, normalize_spec(converted)?))
}

/// Validates the placement settings and normalizes them, so that equivalent requests have equal specs.
pub(in crate::operations) fn normalize_spec(mut spec: StoredVolumeSpec) -> Result<StoredVolumeSpec> {
    name::check_tags(&spec.tags).map_err(OperationError::invalid)?;
    for key in [&spec.anti_affinity, &spec.affinity].into_iter().flatten() {
        name::check_property_key(key).map_err(OperationError::invalid)?;
    }
    spec.replicas.map(check_replicas).transpose()?;
    spec.tags.sort();
    Ok(spec)
}

/// Drafts the volume for the current state of the cluster, with the placement decision for every node. If the
/// volume already exists, the draft has no placements, because applying the command compares the specs first.
async fn draft(
    view: &mut ReadView,
    name: &str,
    spec: &StoredVolumeSpec,
    needs: &Needs,
) -> Result<(NewVolume, Vec<PlacementVerdict>)> {
    crate::operations::lookup::require_unreserved(view, name).await?;
    let class = class_of(view, spec).await?;
    let existing = volume::volume_named(view.rows(), name).await?;
    let checksums = if let Some(volume) = &existing {
        // A repeated request still matches its volume after the default has changed.
        needs.checksums.unwrap_or(volume.has_checksums())
    } else {
        let of_class = class.as_ref().and_then(|class| class.checksums);
        needs.checksums.or(of_class).unwrap_or(true)
    };
    let mut placement_spec = placement::PlacementSpec {
        near: needs.near.clone(),
        nodes: needs.nodes.clone(),
        ..placement::placement_spec(spec, class.as_ref())
    };
    let nodes = match &existing {
        Some(_) => Vec::new(),
        None => inventory_for(view, needs.data_bytes).await?,
    };
    if spec.replicas.is_none() && class.is_none() {
        placement_spec.replicas = match &existing {
            Some(volume) => volume.lasting_replicas().max(placement_spec.replicas),
            None => placement::default_replicas(&placement_spec, &nodes).into(),
        };
    }
    let min_in_sync = min_in_sync(spec.min_in_sync, placement_spec.replicas)?;
    let mut new = NewVolume {
        id: VolumeId(Uuid::now_v7()),
        name: name.to_owned(),
        lineage: Lineage(Uuid::new_v4()),
        spec: spec.clone(),
        min_in_sync,
        placements: Vec::new(),
        format: needs.format.clone(),
        checksums,
        properties: BTreeMap::new(),
    };
    if existing.is_some() {
        return Ok((new, Vec::new()));
    }
    let found = placement::place(&placement_spec, &nodes).map_err(|rejection| {
        let title = format!(
            "cannot place volume {name}: only {} of {} replicas can be placed",
            rejection.possible, rejection.wanted
        );
        let remedy = "add a node or pool that satisfies the placement rules or bring one back online, or request a \
             smaller size or fewer replicas";
        no_placement(view, title, remedy, rejection.decisions)
    })?;
    new.placements = found.locations.into_iter().map(Placement::from).collect();
    Ok((new, visible(view, found.decisions)))
}

/// Validates the minimum number of in-sync replicas. The default is 1, or 2 with three or more replicas.
pub(in crate::operations) fn min_in_sync(wanted: Option<u8>, replicas: usize) -> Result<u8> {
    match wanted {
        None => Ok(if replicas < 3 { 1 } else { 2 }),
        Some(min) if min >= 1 && usize::from(min) <= replicas => Ok(min),
        Some(min) => Err(OperationError::invalid(format!(
            "invalid minimum of {min} in-sync replicas for {replicas} replicas: must be between 1 and \
             {replicas}"
        ))),
    }
}

fn describe(new: &NewVolume) -> Vec<String> {
    let size = size::format(new.spec.size);
    let mut steps = vec![format!(
        "create volume {} of {size} with min-in-sync {}",
        new.name, new.min_in_sync
    )];
    let replica_step = |placement: &Placement| {
        format!(
            "create a replica in pool {} on node {}",
            placement.pool, placement.node
        )
    };
    steps.extend(new.placements.iter().map(replica_step));
    steps
}
