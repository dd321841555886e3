//! Validation of a new pool's backing storage: a directory, an existing LVM thin pool, or disks for a new one.

use stor_api::objects::PoolSpec;
use stor_catalogue::pool::{self, Device, PoolKind, StoredPoolSpec};
use stor_cluster::cluster::Context;

use crate::handlers::pool::pool_disks;
use crate::problem::Failure;

/// Maximum length in bytes of a volume group or thin pool name, with hyphens counted twice. A device-mapper
/// name has at most 127 bytes and also contains the logical volume's name, which has up to 84 bytes for a
/// snapshot.
const MAX_LVM_NAME_LEN: usize = 40;
/// Name of the thin pool in a volume group that Stor creates.
const THIN_POOL_NAME: &str = "thin";

/// A pool's backing storage, in the form that the catalogue stores.
#[derive(Debug)]
pub(in crate::handlers) struct Backing {
    pub(in crate::handlers) kind: PoolKind,
    pub(in crate::handlers) dir: String,
    pub(in crate::handlers) devices: Vec<Device>,
}

/// How to interpret a disk path that the pool already uses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::handlers) enum Disks {
    /// The path means the recorded disk, because the request is a retry.
    AsRecorded,
    /// The path means the disk that currently has that path. A replacement disk often gets the path of the
    /// failed one.
    Current,
}

/// Returns the thin pool name for replacement disks. The volume group gets a new name, because LVM and the
/// device mapper may keep the failed group's name in use until the node restarts.
pub(in crate::handlers) fn replacement_thin_pool(pool: &str, node: &str, revision: u64) -> String {
    format!(
        "{}/{THIN_POOL_NAME}",
        volume_group_name(pool, &format!("{node}-{revision}"))
    )
}

/// Determines and validates the backing storage of a pool request.
pub(in crate::handlers) async fn resolve(
    ctx: &Context,
    spec: &PoolSpec,
    disks: Disks,
) -> Result<Backing, Failure> {
    let thin = !spec.lvm_thin.is_empty() || !spec.devices.is_empty();
    match (spec.dir.is_empty(), thin) {
        (false, true) => Err(Failure::invalid(
            "specify either a directory or an LVM thin pool for the pool, not both",
        )),
        (true, false) => Err(Failure::invalid(
            "a pool needs backing storage: specify a directory, an LVM thin pool, or disks for a new thin \
             pool",
        )),
        (false, false) if spec.adopt || spec.wipe => Err(Failure::invalid(
            "--adopt and --wipe apply only to LVM thin pools",
        )),
        (false, false) => Ok(Backing {
            kind: PoolKind::File,
            dir: directory(&spec.dir)?,
            devices: Vec::new(),
        }),
        (true, true) => {
            let (devices, existing) = devices(ctx, spec, disks).await?;
            let dir = match existing {
                // Keep the recorded name: pools created by earlier versions use a different naming scheme.
                Some(dir) if spec.lvm_thin.is_empty() => dir,
                _ => thin_pool(spec)?,
            };
            Ok(Backing {
                kind: PoolKind::LvmThin,
                dir,
                devices,
            })
        }
    }
}

/// Describes the creation of the pool as a step of a dry-run plan.
pub(in crate::handlers) fn step(spec: &StoredPoolSpec) -> String {
    let StoredPoolSpec { name, node, dir, .. } = spec;
    match spec.kind {
        PoolKind::File => format!("create pool {name} on node {node} in {dir}"),
        PoolKind::LvmThin if spec.devices.is_empty() => {
            format!("create pool {name} on node {node} from the LVM thin pool {dir}")
        }
        PoolKind::LvmThin => {
            let disks = pool_disks::describe(&spec.devices);
            format!("create pool {name} on node {node} with the new LVM thin pool {dir} on {disks}")
        }
    }
}

/// Validates a pool directory. It must be absolute and free of `.` and `..`, so that each directory has
/// exactly one spelling.
fn directory(dir: &str) -> Result<String, Failure> {
    let trimmed = dir.trim_end_matches('/');
    let is_valid = trimmed.starts_with('/')
        && dir.len() <= 1024
        && !dir.chars().any(char::is_control)
        && !trimmed
            .split('/')
            .skip(1)
            .any(|part| matches!(part, "" | "." | ".."));
    if !is_valid {
        return Err(Failure::invalid(format!(
            "invalid pool directory {:?}: use an absolute path other than /, without . or .. components",
            dir.chars().take(200).collect::<String>()
        )));
    }
    Ok(trimmed.to_owned())
}

/// Returns the name of the volume group that is created for a pool.
///
/// The name includes the node, because the disks of a failed machine may be moved to another machine with a
/// pool of the same name, and LVM cannot use two groups with the same name. A name that is too long is
/// truncated and gets a hash suffix.
fn volume_group_name(pool: &str, node: &str) -> String {
    let full_name = format!("stor-{pool}-{node}");
    if mapped_length(&full_name) <= MAX_LVM_NAME_LEN {
        return full_name;
    }
    let hash = blake3::hash(full_name.as_bytes()).to_hex();
    let suffix: String = ['-'].into_iter().chain(hash.chars().take(8)).collect();
    let mut prefix = full_name;
    while mapped_length(&prefix) + mapped_length(&suffix) > MAX_LVM_NAME_LEN || prefix.ends_with(['-', '.']) {
        prefix.pop();
    }
    prefix + &suffix
}

/// Returns the length in bytes of a name in the device mapper, which doubles hyphens.
fn mapped_length(name: &str) -> usize {
    name.len() + name.bytes().filter(|byte| *byte == b'-').count()
}

/// Returns the pool's `VG/POOL` name, validated against LVM's naming rules.
fn thin_pool(spec: &PoolSpec) -> Result<String, Failure> {
    let text = if spec.lvm_thin.is_empty() {
        format!("{}/{THIN_POOL_NAME}", volume_group_name(&spec.name, &spec.node))
    } else {
        spec.lvm_thin.clone()
    };
    let is_valid = |name: &str| {
        let bytes = |byte: u8| byte.is_ascii_alphanumeric() || b"+_.-".contains(&byte);
        let length = mapped_length(name);
        !name.is_empty()
            && length <= MAX_LVM_NAME_LEN
            && name.bytes().all(bytes)
            && !name.starts_with(['-', '.'])
    };
    match text.split_once('/') {
        Some((group, pool)) if is_valid(group) && is_valid(pool) => Ok(text),
        _ => Err(Failure::invalid(format!(
            "invalid LVM thin pool name {:?}",
            text.chars().take(200).collect::<String>()
        ))
        .remedy(format!(
            "use the form VG/POOL; each part may contain letters, digits and + _ . -, and may have at most \
             {MAX_LVM_NAME_LEN} bytes, with hyphens counted twice"
        ))),
    }
}

/// Returns the requested disks as their node currently reports them. For a pool that already exists, returns
/// the recorded disks and the name of its thin pool instead.
async fn devices(
    ctx: &Context,
    spec: &PoolSpec,
    disks: Disks,
) -> Result<(Vec<Device>, Option<String>), Failure> {
    let paths = pool_disks::sorted_paths(spec)?;
    let row = pool::pool(ctx.read_view().await?.rows(), &spec.name, &spec.node).await?;
    let recorded = row.filter(|row| {
        disks == Disks::AsRecorded && !paths.is_empty() && row.spec.devices.len() == paths.len()
    });
    let as_recorded = |row: pool::Pool| (row.spec.devices, Some(row.spec.dir));
    let has_paths = |row: &pool::Pool| row.spec.devices.iter().map(|device| &device.path).eq(&paths);
    if let Some(row) = recorded.clone().filter(has_paths) {
        return Ok(as_recorded(row));
    }
    let selected = pool_disks::select(ctx, spec).await?;
    // The same disks under other names.
    if let Some(row) = recorded.filter(|_| selected.iter().all(|disk| disk.is_own)) {
        return Ok(as_recorded(row));
    }
    let devices = selected.into_iter().map(|disk| {
        let is_given_up = disk.is_own && disks == Disks::Current;
        if is_given_up { disk.released() } else { disk }.for_new_data(spec)
    });
    Ok((devices.collect::<Result<_, _>>()?, None))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_group_name_includes_the_node_and_is_valid() {
        assert_eq!(volume_group_name("sp01", "s1"), "stor-sp01-s1");
        let (long, other) = (
            "ip-10-0-12-34.eu-central-1.compute.internal",
            "ip-10-0-12-34.eu-west-1.compute.internal",
        );
        assert_ne!(volume_group_name("fast", long), volume_group_name("fast", other));
        let pools = ["p".repeat(63), "p-".repeat(31)];
        for (pool, node) in [
            ("fast", long),
            (pools[0].as_str(), "s1"),
            (pools[1].as_str(), other),
        ] {
            let spec = PoolSpec {
                name: pool.to_owned(),
                node: node.to_owned(),
                ..PoolSpec::default()
            };
            let name = thin_pool(&spec).ok();
            assert_eq!(
                name,
                Some(format!("{}/{THIN_POOL_NAME}", volume_group_name(pool, node)))
            );
            assert!(
                volume_group_name(pool, node)
                    .starts_with(&format!("stor-{}", pool.get(..4).unwrap_or_default()))
            );
        }
    }
}
