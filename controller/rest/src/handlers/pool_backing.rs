//! Where a new pool is to be: the three ways to say it, and whether the disks named may be taken.

use stor_api::objects::PoolSpec;
use stor_catalogue::command::{Consent, Device, DiskIdentity, PoolKind, PoolWish};
use stor_catalogue::load;
use stor_cluster::cluster::Context;
use stor_cluster::status;
use stor_proto::satellite::Disk;

use crate::problem::Failure;

/// Disks of one pool; LVM could do more.
const MOST_DEVICES: usize = 64;
/// Bytes of a volume group's and a thin pool's name, hyphens counted twice: with the name of a volume in it, the device
/// mapper takes 127, and a snapshot's has up to 84.
const MOST_NAME: usize = 40;
/// The thin pool in a volume group that is made for it.
const THIN: &str = "thin";

/// A pool's place as it is stored.
#[derive(Debug)]
pub(super) struct Place {
    pub(super) kind: PoolKind,
    pub(super) dir: String,
    pub(super) devices: Vec<Device>,
}

/// What a disk path means that the pool already has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Disks {
    /// The pool's own disk: the request is repeated.
    AsRecorded,
    /// The disk that is there now: a new disk often gets the path of the dead one.
    Current,
}

/// The thin pool for replacement disks. Its volume group gets a new name, because the dead one's name may stay in
/// use by LVM and the device mapper until the node is restarted.
pub(super) fn replacement_thin_pool(pool: &str, node: &str, revision: u64) -> String {
    format!("{}/{THIN}", group_of(pool, &format!("{node}-{revision}")))
}

/// Reads the place out of what was asked for.
pub(super) async fn place(ctx: &Context, spec: &PoolSpec, disks: Disks) -> Result<Place, Failure> {
    let thin = !spec.lvm_thin.is_empty() || !spec.devices.is_empty();
    match (spec.dir.is_empty(), thin) {
        (false, true) => Err(Failure::invalid(
            "a pool is in a directory or in an LVM thin pool, not in both",
        )),
        (true, false) => Err(Failure::invalid(
            "a pool needs a place: a directory, an LVM thin pool, or disks to make one of",
        )),
        (false, false) if spec.adopt || spec.wipe => Err(Failure::invalid(
            "only an LVM thin pool has volume groups to adopt and disks to wipe",
        )),
        (false, false) => Ok(Place {
            kind: PoolKind::File,
            dir: directory(&spec.dir)?,
            devices: Vec::new(),
        }),
        (true, true) => {
            let (devices, there) = devices(ctx, spec, disks).await?;
            let dir = match there {
                // Pools of earlier versions have other names.
                Some(dir) if spec.lvm_thin.is_empty() => dir,
                _ => thin_pool(spec)?,
            };
            Ok(Place {
                kind: PoolKind::LvmThin,
                dir,
                devices,
            })
        }
    }
}

/// What making the pool means, in a plan.
pub(super) fn step(wish: &PoolWish) -> String {
    let PoolWish { name, node, dir, .. } = wish;
    let paths: Vec<_> = wish.devices.iter().map(|device| device.path.as_str()).collect();
    match wish.kind {
        PoolKind::File => format!("make pool {name} on node {node} in {dir}"),
        PoolKind::LvmThin if paths.is_empty() => {
            format!("make pool {name} on node {node} of the LVM thin pool {dir}")
        }
        PoolKind::LvmThin => {
            let lost = wish.devices.iter().filter(|device| device.consent.is_some());
            let lost: Vec<_> = lost.map(|device| device.path.as_str()).collect();
            let wipe = if lost.is_empty() {
                String::new()
            } else {
                format!(", overwriting what is on {}", lost.join(", "))
            };
            let paths = paths.join(", ");
            format!("make pool {name} on node {node}: the LVM thin pool {dir} of {paths}{wipe}")
        }
    }
}

/// Absolute, without `.` and `..`, so that one directory has one spelling.
fn directory(dir: &str) -> Result<String, Failure> {
    let trimmed = dir.trim_end_matches('/');
    let plain = trimmed.starts_with('/')
        && dir.len() <= 1024
        && !dir.chars().any(char::is_control)
        && !trimmed
            .split('/')
            .skip(1)
            .any(|part| matches!(part, "" | "." | ".."));
    if !plain {
        return Err(Failure::invalid(format!(
            "{:?} is not a directory for a pool; give an absolute path without . and .., not the root",
            dir.chars().take(200).collect::<String>()
        )));
    }
    Ok(trimmed.to_owned())
}

/// The volume group that is made for a pool. It has the node's name in it: once the machine is dead, its disks may come into
/// another one with a pool of the same name, and LVM does nothing with two groups of one name. A name that is too long is the
/// beginning of it, and a hash.
fn group_of(pool: &str, node: &str) -> String {
    let whole = format!("stor-{pool}-{node}");
    if mapped_length(&whole) <= MOST_NAME {
        return whole;
    }
    let hash = blake3::hash(whole.as_bytes()).to_hex();
    let end: String = ['-'].into_iter().chain(hash.chars().take(8)).collect();
    let mut begin = whole;
    while mapped_length(&begin) + mapped_length(&end) > MOST_NAME || begin.ends_with(['-', '.']) {
        begin.pop();
    }
    begin + &end
}

/// Bytes of a name as the device mapper has it.
fn mapped_length(name: &str) -> usize {
    name.len() + name.bytes().filter(|byte| *byte == b'-').count()
}

/// `VG/POOL`, as LVM takes names.
fn thin_pool(spec: &PoolSpec) -> Result<String, Failure> {
    let text = if spec.lvm_thin.is_empty() {
        format!("{}/{THIN}", group_of(&spec.name, &spec.node))
    } else {
        spec.lvm_thin.clone()
    };
    let good = |name: &str| {
        let bytes = |byte: u8| byte.is_ascii_alphanumeric() || b"+_.-".contains(&byte);
        let long = mapped_length(name);
        !name.is_empty() && long <= MOST_NAME && name.bytes().all(bytes) && !name.starts_with(['-', '.'])
    };
    match text.split_once('/') {
        Some((group, pool)) if good(group) && good(pool) => Ok(text),
        _ => Err(Failure::invalid(format!(
            "{:?} does not name an LVM thin pool",
            text.chars().take(200).collect::<String>()
        ))
        .remedy(format!(
            "write VG/POOL, each of letters, digits and + _ . -, and of at most {MOST_NAME} bytes, hyphens counted twice"
        ))),
    }
}

/// The disks as their node sees them now. Of a pool that is there already, as they were, and the thin pool that was made of them.
async fn devices(
    ctx: &Context,
    spec: &PoolSpec,
    disks: Disks,
) -> Result<(Vec<Device>, Option<String>), Failure> {
    if spec.devices.is_empty() {
        if spec.wipe {
            return Err(Failure::invalid("there are no disks to wipe: none is given"));
        }
        return Ok((Vec::new(), None));
    }
    let mut paths = spec.devices.clone();
    paths.sort();
    paths.dedup();
    if paths.len() != spec.devices.len() || paths.len() > MOST_DEVICES {
        return Err(Failure::invalid(format!(
            "a pool has at most {MOST_DEVICES} disks, each given once"
        )));
    }
    let mut look = ctx.look().await?;
    if disks == Disks::AsRecorded
        && let Some(row) = load::pool(look.rows(), &spec.name, &spec.node).await?
        && row.wish.devices.iter().map(|device| &device.path).eq(&paths)
    {
        return Ok((row.wish.devices, Some(row.wish.dir)));
    }
    let node = &spec.node;
    if load::node(look.rows(), node).await?.is_none() {
        return Err(Failure::not_found(format!("node {node}")));
    }
    let seen = look.end();
    let Some(heard) = seen.node(node) else {
        return Err(Failure::conflict(
            "offline",
            format!("node {node} is not connected: what is on its disks is not known"),
        )
        .remedy("start its satellite"));
    };
    let devices = paths
        .into_iter()
        .map(|path| {
            let Some(disk) = heard.disks.iter().find(|disk| disk.path == path) else {
                let path: String = path.chars().take(200).collect();
                return Err(
                    Failure::not_found(format!("disk {path} on node {node}")).remedy(format!(
                        "`storctl disk list --node {node}` shows the disks it has"
                    )),
                );
            };
            Ok(Device {
                path,
                size: disk.size_bytes,
                model: disk.model.clone(),
                serial: disk.serial.clone(),
                identity: disk.identity.as_ref().map(|identity| DiskIdentity {
                    wwid: identity.wwid.clone(),
                    boot_id: identity.boot_id.clone(),
                    number: identity.number,
                }),
                consent: consent(spec, disk)?,
            })
        })
        .collect::<Result<_, Failure>>()?;
    Ok((devices, None))
}

/// To lose what is on a disk; `None` if nothing is. Refused where somebody uses it, or nobody agreed.
fn consent(spec: &PoolSpec, disk: &Disk) -> Result<Option<Consent>, Failure> {
    if disk.in_use.is_empty() {
        return Ok(None);
    }
    let (path, node) = (&disk.path, &spec.node);
    let refused = |code| Failure::conflict(code, format!("{path} on node {node} {}", disk.in_use));
    if !disk.wipeable {
        return Err(refused("disk-in-use").remedy("choose another disk, or free this one"));
    }
    if !spec.wipe {
        return Err(refused("disk-in-use")
            .remedy("choose another disk; if what is on this one can go for good: --wipe"));
    }
    if disk.content.is_empty() {
        return Err(refused("disk-unknown").remedy(format!(
            "the satellite of {node} is too old to know that disk again: upgrade it"
        )));
    }
    if !spec.shown.is_empty() && !spec.shown.contains(&status::disk_version(disk)) {
        return Err(refused("disk-changed").remedy(format!(
            "that is not what was shown: look at `storctl disk list --node {node}`, and say the command again"
        )));
    }
    Ok(Some(Consent {
        shown: disk.in_use.clone(),
        content: disk.content.clone(),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_has_its_nodes_name_and_one_that_lvm_takes() {
        assert_eq!(group_of("sp01", "s1"), "stor-sp01-s1");
        let (long, other) = (
            "ip-10-0-12-34.eu-central-1.compute.internal",
            "ip-10-0-12-34.eu-west-1.compute.internal",
        );
        assert_ne!(group_of("fast", long), group_of("fast", other));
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
            let place = thin_pool(&spec).ok();
            assert_eq!(place, Some(format!("{}/{THIN}", group_of(pool, node))));
            assert!(group_of(pool, node).starts_with(&format!("stor-{}", pool.get(..4).unwrap_or_default())));
        }
    }
}
