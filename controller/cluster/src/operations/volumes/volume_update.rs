//! Changes the settings of a volume, which may be in use.

use std::collections::BTreeMap;

use stor_api::name::linstor::{DRBD_NAME_PROPERTY, FILESYSTEM_PROPERTY, FILESYSTEMS, is_name_of};
use stor_api::objects::{KEEP_DELETED_PROPERTY, LOCALITY_PROPERTY, Limits, Locality, VolumeChange};
use stor_api::{name, size};
use stor_catalogue::Action;
use stor_catalogue::volume::{
    self, Placement, ResizeVolume, SetMinInSync, SetRateLimits, SetVolumeProperties, Volume,
};
use stor_decisions::{drbd_device, placement};
use stor_input::duration;

use crate::cluster::{Context, DesiredChanges, ReadView};
use crate::operations::differences;
use crate::operations::lookup::require_volume;
use crate::operations::placing::inventory;
use crate::operations::volumes::volume_create::min_in_sync;
use crate::operations::{
    Attempt, Done, Draft, Explanation, OperationError, Options, Result, Running, run, volumes::class_change,
};

/// Changes the size of a volume, or any of its class, its minimum of in-sync replicas, its limits and its properties.
/// With `expect`, only if the volume has that revision.
pub fn update<'a>(
    ctx: &'a Context,
    name: &'a str,
    wanted: &'a VolumeChange,
    expect: Option<u64>,
    options: Options,
) -> Running<'a> {
    Box::pin(async move {
        let rest = VolumeChange {
            size_bytes: None,
            ..wanted.clone()
        };
        if wanted.size_bytes.is_some() != (rest == VolumeChange::default()) {
            return Err(OperationError::invalid(
                "a change must set either size_bytes, or some of min_in_sync, properties, limits and class",
            ));
        }
        let running = run(ctx, options, |attempt| {
            Box::pin(draft(attempt, name, wanted, expect, options))
        });
        let done = running.await?;
        let mut keys = wanted.properties.iter().flat_map(BTreeMap::keys);
        // Also if nothing has changed: this may be the retry of a request that was interrupted here.
        if matches!(done, Done::Applied(_)) && keys.any(|key| drbd_device::is_property(key)) {
            notify_attached_nodes(ctx, name).await?;
        }
        Ok(done)
    })
}

async fn draft(
    attempt: &mut Attempt<'_>,
    name: &str,
    wanted: &VolumeChange,
    mut expect: Option<u64>,
    options: Options,
) -> Result<Draft> {
    let bytes = wanted.size_bytes.map(size::check_volume).transpose();
    let bytes = bytes.map_err(OperationError::invalid)?;
    // The first command changes the revision, so only it can expect one.
    let mut draft = match &wanted.class {
        Some(class) => {
            class_change::draft(attempt, name, (class, wanted.min_in_sync), expect.take(), options).await?
        }
        None => Draft::unchanged(),
    };
    let view = attempt.view().await?;
    let volume = require_volume(view, name).await?;
    if let Some(bytes) = bytes {
        draft.push(grow_to(view, &volume, expect.take(), bytes).await?);
    }
    if wanted.min_in_sync.is_some() && wanted.class.is_none() {
        draft.push(set_min_in_sync(&volume, expect.take(), wanted.min_in_sync)?);
    }
    if let Some(limits) = wanted.limits {
        draft.push(set_limits(&volume, expect.take(), limits));
    }
    if let Some(properties) = &wanted.properties {
        draft.push(set_properties(&volume, expect, properties)?);
    }
    Ok(draft)
}

/// Sends the volume's desired state to the nodes where it is attached. A change of properties marks no node as
/// affected, so it would otherwise wait for the renewal of the attach tokens.
async fn notify_attached_nodes(ctx: &Context, name: &str) -> Result<()> {
    let mut view = ctx.read_view().await?;
    if let Some(volume) = volume::volume_named(view.rows(), name).await? {
        let nodes = volume.row.owner.into_iter().chain(volume.secondaries.into_keys());
        let changes = nodes.map(|node| (node, DesiredChanges::unmarked(volume.row.volume)));
        ctx.cluster().sessions.notify(changes.collect());
    }
    Ok(())
}

async fn grow_to(
    view: &mut ReadView,
    volume: &Volume,
    expect: Option<u64>,
    bytes: u64,
) -> Result<(Action, Vec<String>)> {
    let grows = bytes > volume.row.size;
    if grows && volume.standby {
        let title = format!("cannot resize standby {}", volume.name);
        return Err(OperationError::state(title, "", "resize its primary"));
    }
    if grows && volume.deletion_deferred {
        let title = format!("cannot resize volume {}, because it is deleted", volume.name);
        return Err(OperationError::state(title, "", ""));
    }
    let action = Action::ResizeVolume(ResizeVolume {
        name: volume.name.clone(),
        expect,
        size: bytes,
        pools: if grows {
            check_capacity(view, volume, bytes).await?
        } else {
            Vec::new()
        },
    });
    Ok((action, grow_steps(volume, bytes)))
}

fn set_limits(volume: &Volume, expect: Option<u64>, limits: Limits) -> (Action, Vec<String>) {
    let action = Action::SetRateLimits(SetRateLimits {
        name: volume.name.clone(),
        expect,
        limits: limits.into(),
    });
    let object = format!("the rate limits of volume {}", volume.name);
    (
        action,
        differences(&object, &Limits::from(volume.limits), &limits),
    )
}

fn set_properties(
    volume: &Volume,
    expect: Option<u64>,
    properties: &BTreeMap<String, String>,
) -> Result<(Action, Vec<String>)> {
    name::check_properties(properties).map_err(OperationError::invalid)?;
    check_device_properties(&volume.name, properties)?;
    if let Some(value) = properties
        .get(LOCALITY_PROPERTY)
        .filter(|value| !value.is_empty())
        && let Err(expected) = value.parse::<Locality>()
    {
        return Err(OperationError::invalid(format!(
            "invalid value for {LOCALITY_PROPERTY}: {value:?}; {expected}"
        )));
    }
    if let Some(Err(error)) = properties
        .get(KEEP_DELETED_PROPERTY)
        .map(|text| duration::keep_deleted(text))
    {
        return Err(OperationError::invalid(format!(
            "invalid value for {KEEP_DELETED_PROPERTY}: {error}"
        )));
    }
    let action = Action::SetVolumeProperties(SetVolumeProperties {
        name: volume.name.clone(),
        expect,
        properties: properties.clone(),
    });
    let (object, mut new) = (
        format!("the properties of volume {}", volume.name),
        volume.properties.clone(),
    );
    new.extend(properties.clone());
    Ok((action, differences(&object, &volume.properties, &new)))
}

/// Rejects the values that nodes would ignore. An empty value removes a property.
fn check_device_properties(volume: &str, properties: &BTreeMap<String, String>) -> Result<()> {
    for (key, value) in properties.iter().filter(|(_, value)| !value.is_empty()) {
        let remedy = match key.as_str() {
            DRBD_NAME_PROPERTY if !is_name_of(value, volume) => {
                format!("use {volume}, or the LINSTOR name from which that name is derived")
            }
            FILESYSTEM_PROPERTY if !FILESYSTEMS.contains(&value.as_str()) => {
                format!("use {}", FILESYSTEMS.join(" or "))
            }
            _ => continue,
        };
        let title = format!("invalid value {value:?} for the property {key} of volume {volume}");
        return Err(OperationError::Malformed(Explanation::boxed(title, "", remedy)));
    }
    Ok(())
}

fn set_min_in_sync(
    volume: &Volume,
    expect: Option<u64>,
    wanted: Option<u8>,
) -> Result<(Action, Vec<String>)> {
    let min = min_in_sync(wanted, volume.row.replicas.len())?;
    let (name, staying) = (&volume.name, placement::staying_replicas(volume).len());
    // The catalogue refuses a minimum that is not met, with an error code that clients rely on.
    let is_met = usize::from(min) <= volume.row.in_sync().count();
    // With a minimum above the replicas that stay, a move or a removal would wait forever without a warning.
    if is_met && min > volume.row.min_in_sync && usize::from(min) > staying {
        return Err(OperationError::state(
            format!("cannot set min-in-sync of volume {name} to {min}"),
            format!("A replica is being moved or removed, which leaves {staying}."),
            format!("raise both: storctl volume set {name} --replicas {min} --min-in-sync {min}"),
        ));
    }
    let action = Action::SetMinInSync(SetMinInSync {
        name: volume.name.clone(),
        expect,
        min,
        explicit: true,
    });
    let step = format!(
        "set min-in-sync of volume {} to {min} (currently {})",
        volume.name, volume.row.min_in_sync
    );
    Ok((action, vec![step]))
}

/// Checks that the pool of each replica can provision the new size, and returns the pools with their
/// provisioning limits. Fails at the first pool that cannot.
pub(in crate::operations) async fn check_capacity(
    view: &mut ReadView,
    volume: &Volume,
    bytes: u64,
) -> Result<Vec<Placement>> {
    let additional = bytes.saturating_sub(volume.row.size.max(volume.grow_to.unwrap_or(0)));
    let nodes = inventory(view).await?;
    let mut pools = Vec::new();
    for (id, member) in &volume.row.replicas {
        let Some(location) = volume.locations.get(id) else {
            continue;
        };
        let node = nodes.iter().find(|node| node.name == member.node);
        let pool = node.and_then(|node| node.pools.iter().find(|pool| pool.name == location.pool));
        if let Some(reason) = pool.and_then(|pool| pool.too_large(bytes)) {
            let title = format!("cannot grow volume {} to {}", volume.name, size::format(bytes));
            let detail = format!("Pool {} on node {}: {reason}.", location.pool, member.node);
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
        // The capacity of an offline pool is unknown, so its limit cannot be checked.
        let Some((pool, placement::Report::Space { capacity, .. })) = pool.map(|pool| (pool, &pool.report))
        else {
            continue;
        };
        let limit = placement::provision_limit(*capacity, pool.overprovision_milli);
        if additional > 0 && pool.provisioned.saturating_add(additional) > limit {
            let title = format!("cannot grow volume {} to {}", volume.name, size::format(bytes));
            let detail = format!(
                "Pool {} on node {} already has {} provisioned, and another {} would exceed its limit of {}.",
                location.pool,
                member.node,
                size::format(pool.provisioned),
                size::format(additional),
                size::format(limit)
            );
            let remedy = "move the replica to another pool, or raise the pool's overprovisioning limit";
            return Err(OperationError::NoPlacement(
                Explanation::boxed(title, detail, remedy),
                Vec::new(),
            ));
        }
        pools.push(Placement {
            node: member.node.clone(),
            pool: location.pool.clone(),
            pool_revision: pool.revision,
            provision_limit: limit,
        });
    }
    Ok(pools)
}

fn grow_steps(volume: &Volume, bytes: u64) -> Vec<String> {
    let size = size::format(bytes);
    let nodes = volume.row.replicas.values().map(|member| member.node.as_str());
    let mut steps: Vec<String> = nodes
        .map(|node| format!("grow the replica on node {node} to {size}"))
        .collect();
    steps.push(format!("grow volume {} to {size}", volume.name));
    if let Some(node) = &volume.row.owner {
        steps.push(format!(
            "grow its device on node {node}; NBD clients see the new size when they reconnect"
        ));
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_device_properties_are_rejected_with_a_remedy() {
        let remedy = |key: &str, value: &str| match check_device_properties(
            "vm.1",
            &[(key.into(), value.into())].into(),
        ) {
            Ok(()) => None,
            Err(OperationError::Malformed(explanation)) => Some(explanation.remedy),
            Err(other) => panic!("{other}"),
        };
        for value in ["vm.1", "VM_1", ""] {
            assert_eq!(remedy(DRBD_NAME_PROPERTY, value), None, "{value}");
        }
        for value in ["vm_2", "../vm.1"] {
            assert!(remedy(DRBD_NAME_PROPERTY, value).unwrap().starts_with("use vm.1"));
        }
        assert_eq!(remedy(FILESYSTEM_PROPERTY, "xfs"), None);
        assert_eq!(remedy(FILESYSTEM_PROPERTY, "zfs").unwrap(), "use ext4 or xfs");
        assert_eq!(remedy("other", "zfs"), None);
    }
}
