//! Creation of a thin pool from disks, and claiming of an existing thin pool.
//!
//! Each step inspects the current state and performs the next action, so an interrupted step is repeated:
//!
//! ```text
//! disks ──► VG (stor.made, stor.making) ──► VG/POOL ──► errorwhenfull ──► VG/POOL (stor.id=…) ──► VG less stor.making
//! ```

use std::io::ErrorKind;

use uuid::Uuid;

use super::command::Lvm;
use super::destroy::DiskOps;
use super::health::{check_no_missing_disks, check_pool_disks};
use super::report::{self, Group, Lv};
use super::thin_volumes::{STOR_TAG, ThinStore};
use super::{Device, ThinError, ThinSpec, layout, new_disks};
use crate::pool::disk::links::is_same_device;
use crate::pool::subprocess::CommandError;
use crate::pool::{OpenContext, PoolSpec};

/// Tag of a volume group that Stor created from disks.
pub(super) const CREATED_TAG: &str = "stor.made";
/// Tag of a volume group that is being created or destroyed.
pub(super) const INCOMPLETE_TAG: &str = "stor.making";

/// LVM's exit status for arguments that it does not accept.
const INVALID_COMMAND_LINE: i32 = 3;

/// Creates the volume group and the thin pool from the spec's disks, if requested. Skips steps that are
/// already done.
pub(super) fn create_if_requested(
    store: &ThinStore,
    thin: &ThinSpec,
    spec: &PoolSpec,
    opener: &OpenContext,
    disks: DiskOps<'_>,
) -> Result<(), ThinError> {
    if thin.devices.is_empty() || !thin.create || opener.known_id.is_some() {
        return Ok(());
    }
    new_disks::repeat_if_busy(|| create(store, thin, &owner_tags(spec, opener), disks))
}

fn create(
    store: &ThinStore,
    thin: &ThinSpec,
    ownership: &[String],
    disks: DiskOps<'_>,
) -> Result<(), ThinError> {
    match report::group(&store.lvm, &store.group)? {
        None => create_group(store, thin, ownership, disks)?,
        Some(group) if !ownership.iter().all(|tag| group.has(tag)) => {
            return Err(ThinError::GroupExists {
                group: group.name.clone(),
            });
        }
        // The group is complete. The pool in it is validated when it is claimed.
        Some(group) if !group.has(INCOMPLETE_TAG) => return check_group_disks(store, thin),
        Some(group) => check_no_missing_disks(&group)?,
    }
    let all = report::volumes(&store.lvm, &store.group)?;
    if !all.iter().any(|lv| is_pool(lv, store)) {
        // Remove the leftovers of an interrupted command. A group that was never complete can contain nothing
        // else.
        for lv in &all {
            if !is_hidden(&lv.name) {
                store.change("lvremove", &[&format!("{}/{}", store.group, lv.name)])?;
            }
        }
        create_pool(store)?;
    }
    Ok(())
}

/// Whether the pool's disks cannot have been used, because LVM is not installed or an earlier pool has the
/// same volume group name. In that case there is nothing to release, and the earlier pool must not be
/// removed.
pub fn was_rejected(thin: &ThinSpec, lvm: &Lvm, opener: &OpenContext) -> Result<bool, ThinError> {
    if thin.devices.is_empty() || opener.known_id.is_some() {
        return Ok(false);
    }
    match report::group(lvm, &thin.group) {
        Err(CommandError::Start { source, .. }) if source.kind() == ErrorKind::NotFound => Ok(true),
        Err(error) => Err(error.into()),
        Ok(Some(group)) if !group.has(INCOMPLETE_TAG) => match check_group_disks(&thin.store(lvm), thin) {
            Err(ThinError::OnOtherDisks { .. }) => Ok(true),
            other => other.map(|()| false),
        },
        Ok(_) => Ok(false),
    }
}

/// Rejects a volume group that is on none of the disks in the spec.
fn check_group_disks(store: &ThinStore, thin: &ThinSpec) -> Result<(), ThinError> {
    let mut all = report::disks(&store.lvm)?;
    all.retain(|disk| disk.group == store.group);
    let paths: Vec<_> = all.into_iter().map(|disk| disk.path).collect();
    let is_member = |device: &Device| paths.iter().any(|path| is_same_device(path, &device.path));
    if thin.devices.iter().any(is_member) {
        return Ok(());
    }
    let (group, disks) = (store.group.clone(), paths.join(", "));
    Err(ThinError::OnOtherDisks { group, disks })
}

pub(super) fn is_pool(lv: &Lv, store: &ThinStore) -> bool {
    lv.name == store.pool && lv.segment == "thin-pool"
}

/// Whether `name` is an internal volume of a thin pool, which LVM removes together with the pool.
pub(super) fn is_hidden(name: &str) -> bool {
    ["_tdata", "_tmeta", "_pmspare"]
        .iter()
        .any(|end| name.ends_with(end))
}

/// The tags that identify the pool's node, name and cluster. They do not include the pool id.
pub(super) fn owner_tags(spec: &PoolSpec, opener: &OpenContext) -> Vec<String> {
    let mut tags = vec![
        format!("stor.node={}", opener.node),
        format!("stor.pool={}", spec.name),
    ];
    if !opener.cluster.is_empty() {
        tags.push(format!("stor.cluster={}", opener.cluster));
    }
    tags
}

fn create_group(
    store: &ThinStore,
    thin: &ThinSpec,
    ownership: &[String],
    disks: DiskOps<'_>,
) -> Result<(), ThinError> {
    let disks = new_disks::prepare(store, &thin.devices, disks)?;
    let mut arguments = Vec::new();
    for tag in [STOR_TAG, CREATED_TAG, INCOMPLETE_TAG]
        .into_iter()
        .chain(ownership.iter().map(String::as_str))
    {
        arguments.extend(["--addtag", tag]);
    }
    arguments.extend(disks.iter().map(String::as_str));
    // The satellite activates its volumes itself. At boot, other programs could claim them first.
    let without_autoactivation = [&["--setautoactivation", "n"], arguments.as_slice()].concat();
    match store.change("vgcreate", &without_autoactivation) {
        // Older versions of LVM lack the option.
        Err(CommandError::Failed { status, .. }) if status.code() == Some(INVALID_COMMAND_LINE) => {
            Ok(store.change("vgcreate", &arguments)?)
        }
        result => Ok(result?),
    }
}

fn create_pool(store: &ThinStore) -> Result<(), ThinError> {
    let group = report::group(&store.lvm, &store.group)?.ok_or_else(|| store.missing())?;
    let chunk = layout::chunk_size(group.size);
    let metadata = group.metadata_for(group.size, chunk);
    // LVM adds a spare of the metadata's size. If nothing is left for the data, its error says what is missing.
    let data = group.room_for_data(group.free.saturating_sub(2 * metadata), metadata, chunk);
    let [data, metadata, chunk] = [data.max(group.extent), metadata, chunk].map(|bytes| format!("{bytes}b"));
    let arguments = [
        "--type",
        "thin-pool",
        "--size",
        &data,
        "--poolmetadatasize",
        &metadata,
        "--chunksize",
        &chunk,
        "--zero",
        "y",
        "--discards",
        "passdown",
        "--addtag",
        STOR_TAG,
        "--name",
        &store.pool,
        &store.group,
    ];
    Ok(store.change("lvcreate", &arguments)?)
}

/// Validates, activates and claims an existing thin pool. Returns the pool id.
pub(super) fn claim(
    store: &ThinStore,
    thin: &ThinSpec,
    spec: &PoolSpec,
    opener: &OpenContext,
) -> Result<Uuid, ThinError> {
    let (group, pool) = (store.group.clone(), store.pool.clone());
    let Some(found) = report::group(&store.lvm, &group)? else {
        return Err(match opener.known_id {
            Some(_) => ThinError::GroupMissing { group, pool },
            None => ThinError::NoGroup { group },
        });
    };
    let all = report::volumes(&store.lvm, &group)?;
    let Some(lv) = all.iter().find(|lv| lv.name == pool) else {
        check_no_missing_disks(&found)?;
        return Err(match opener.known_id {
            Some(_) => ThinError::GroupMissing { group, pool },
            None => not_thin(group, pool, "missing"),
        });
    };
    if lv.segment != "thin-pool" {
        let description = format!("of type {}", lv.segment);
        return Err(not_thin(group, pool, &description));
    }
    check_pool_disks(lv, &all)?;
    if !lv.zeroes {
        return Err(ThinError::NotZeroing { group, pool });
    }
    let id = match check_ownership(lv, store, spec, opener) {
        Err(ThinError::Used {
            node,
            used_as,
            cluster: Some(former),
            ..
        }) if thin.adopt && opener.known_id.is_none() && node == opener.node && used_as == spec.name => {
            change_cluster(store, &found, &former, opener)?;
            lv.tagged("stor.id").and_then(|id| Uuid::try_parse(id).ok())
        }
        other => other?,
    };
    if id.is_none() && opener.is_established {
        return Err(ThinError::GroupMissing { group, pool });
    }
    let ours = id.is_some() || owner_tags(spec, opener).iter().all(|tag| found.has(tag));
    if !ours && !thin.adopt {
        return Err(ThinError::Foreign { group });
    }
    let restarted = store.deactivate_if_lost(&all)?;
    let lv = restarted.as_ref().unwrap_or(lv);
    let full_name = format!("{group}/{pool}");
    if lv.when_full != "error" {
        // By default, a full pool queues writes for a minute, which looks like a hang.
        store.change("lvchange", &["--errorwhenfull", "y", &full_name])?;
    }
    store.activate(&[lv]).map_err(|error| match error {
        ThinError::Command(source @ CommandError::Failed { .. }) => ThinError::Activation {
            pool: full_name,
            source,
        },
        other => other,
    })?;
    let id = match id {
        Some(id) => id,
        None => tag_pool(store, spec, opener)?,
    };
    if found.has(INCOMPLETE_TAG) {
        store.change("vgchange", &["--deltag", INCOMPLETE_TAG, &group])?;
    }
    Ok(id)
}

/// Retags a pool of the cluster `former` for this cluster. The thin pool's tag changes last, so that an
/// interrupted change is repeated.
fn change_cluster(
    store: &ThinStore,
    group: &Group,
    former: &str,
    opener: &OpenContext,
) -> Result<(), ThinError> {
    let [old, new] = [former, &opener.cluster].map(|id| format!("stor.cluster={id}"));
    if group.has(&old) {
        store.change("vgchange", &["--deltag", &old, "--addtag", &new, &store.group])?;
    }
    let full_name = format!("{}/{}", store.group, store.pool);
    store.change("lvchange", &["--deltag", &old, "--addtag", &new, &full_name])?;
    tracing::warn!(
        pool = full_name,
        former,
        "the thin pool was taken over from another cluster"
    );
    Ok(())
}

fn not_thin(group: String, pool: String, found: &str) -> ThinError {
    let found = found.to_owned();
    ThinError::NotThin { group, pool, found }
}

/// The pool id from the tags, if there is one. Fails if the tags belong to a different pool, node or cluster.
fn check_ownership(
    lv: &Lv,
    store: &ThinStore,
    spec: &PoolSpec,
    opener: &OpenContext,
) -> Result<Option<Uuid>, ThinError> {
    let (group, pool) = (store.group.clone(), store.pool.clone());
    let found = lv.tagged("stor.id");
    let id = found.and_then(|text| Uuid::try_parse(text).ok());
    if let Some(expected) = opener.known_id
        && id != Some(expected)
    {
        let found = found.unwrap_or("none").to_owned();
        return Err(ThinError::IdMismatch {
            group,
            pool,
            found,
            expected,
        });
    }
    let tag_value = |key| lv.tagged(key).unwrap_or_default().to_owned();
    let (node, used_as, cluster) = (
        tag_value("stor.node"),
        tag_value("stor.pool"),
        tag_value("stor.cluster"),
    );
    let other_cluster = !cluster.is_empty() && !opener.cluster.is_empty() && cluster != opener.cluster;
    if id.is_some() && (node != opener.node || used_as != spec.name || other_cluster) {
        return Err(ThinError::Used {
            group,
            pool,
            used_as,
            node,
            cluster: other_cluster.then_some(cluster),
        });
    }
    Ok(id)
}

/// Writes the owner tags and a new pool id in a single change.
fn tag_pool(store: &ThinStore, spec: &PoolSpec, opener: &OpenContext) -> Result<Uuid, ThinError> {
    let id = Uuid::new_v4();
    let mut tags = owner_tags(spec, opener);
    tags.extend([STOR_TAG.to_owned(), format!("stor.id={id}")]);
    let full_name = format!("{}/{}", store.group, store.pool);
    let mut arguments = Vec::new();
    for tag in &tags {
        arguments.extend(["--addtag", tag.as_str()]);
    }
    arguments.push(&full_name);
    store.change("lvchange", &arguments)?;
    Ok(id)
}
