//! Who uses a block device, for people; and taking one that nobody uses. Whoever uses a partition of it uses it.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use stor_device::blockdev::{self, Claim};
use stor_host::{mountinfo, process};

use super::device::{DeviceError, Ending};

/// The most users of a device that are named.
const NAMED: usize = 4;

/// Claims the device `name` of the kernel, whose node is `path`.
pub(super) fn claim(name: &str, path: &Path) -> Result<Claim, DeviceError> {
    let busy = || DeviceError::Busy(users(name, path));
    if !processes(name).is_empty() {
        return Err(busy());
    }
    let claimed = blockdev::claim(path)
        .map_err(|error| DeviceError::Failed(format!("cannot claim {}: {error}", path.display())))?;
    claimed.ok_or_else(busy)
}

/// The claim without which a device does not go in order; none is needed when it is cut off.
pub(super) fn claim_of(how: &mut Ending, name: &str, path: &Path) -> Result<Option<Claim>, DeviceError> {
    let Ending::InOrder(claim) = how else {
        return Ok(None);
    };
    // Who opened it since has written, or may.
    if !processes(name).is_empty() {
        return Err(DeviceError::Busy(users(name, path)));
    }
    let missing = || DeviceError::Failed(format!("{} is not written out", path.display()));
    claim.take().ok_or_else(missing).map(Some)
}

/// What uses the device `name` of the kernel (`loop3`), whose node is `path`. Never empty.
pub(super) fn users(name: &str, path: &Path) -> String {
    let mut users = mounts(name);
    let holders = with_partitions(Path::new(BLOCKS), name)
        .into_iter()
        .filter_map(|device| fs::read_dir(device.join("holders")).ok());
    users.extend(holders.flatten().filter_map(|entry| {
        let name = entry.ok()?.file_name().into_string().ok()?;
        Some(format!("/dev/{name} is on it"))
    }));
    if users.is_empty() {
        users = processes(name);
    }
    if users.is_empty() {
        return format!("{} is open somewhere, perhaps in a container", path.display());
    }
    let more = match users.len().saturating_sub(NAMED) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    users.truncate(NAMED);
    format!("{}: {}{more}", path.display(), users.join(", "))
}

/// Where the kernel has each block device that is no partition.
const BLOCKS: &str = "/sys/block";

/// Where the kernel tells of a device and of its partitions.
fn with_partitions(blocks: &Path, name: &str) -> Vec<PathBuf> {
    let device = blocks.join(name);
    let inside = fs::read_dir(&device).into_iter().flatten().flatten();
    let mut all: Vec<_> = inside.map(|entry| entry.path()).collect();
    all.retain(|path| path.join("partition").exists());
    all.push(device);
    all
}

/// Major and minor numbers of a device and of its partitions, as text; none when there is no such device any more.
fn numbers(blocks: &Path, name: &str) -> BTreeSet<String> {
    let number = |device: PathBuf| fs::read_to_string(device.join("dev")).ok();
    let numbers = with_partitions(blocks, name).into_iter().filter_map(number);
    numbers.map(|text| text.trim().to_owned()).collect()
}

fn mounts(name: &str) -> Vec<String> {
    let wanted = numbers(Path::new(BLOCKS), name);
    let table = mountinfo::read().unwrap_or_default();
    mountinfo::parse(&table)
        .filter(|mount| wanted.contains(&mount.device_number()))
        .map(|mount| format!("mounted on {}", mount.mount_point))
        .collect()
}

/// Processes that have the device or a partition open, but for this one, which may have claimed it. By numbers: a pod has it under
/// a name of its own. What cannot be looked at is left out.
fn processes(name: &str) -> Vec<String> {
    let wanted = numbers(Path::new(BLOCKS), name);
    let own = std::process::id().cast_signed();
    process::pids()
        .filter(|pid| *pid != own && process::descriptors(*pid).any(|file| is_device(&file, &wanted)))
        .map(|pid| format!("open in {} (pid {pid})", process::name(pid).unwrap_or_default()))
        .collect()
}

/// Whether an open file is a device of one of these numbers. Nothing is asked of a file system, which may not answer.
fn is_device(open: &Path, numbers: &BTreeSet<String>) -> bool {
    let found = rustix::fs::statx(
        rustix::fs::CWD,
        open,
        rustix::fs::AtFlags::STATX_DONT_SYNC,
        rustix::fs::StatxFlags::TYPE,
    );
    found.is_ok_and(|found| {
        rustix::fs::FileType::from_raw_mode(found.stx_mode.into()).is_block_device()
            && numbers.contains(&format!("{}:{}", found.stx_rdev_major, found.stx_rdev_minor))
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn a_partition_is_a_part_of_its_device() {
        let sys = tempfile::tempdir().unwrap();
        for (device, number) in [("nbd0", "43:0"), ("nbd0/nbd0p1", "43:1"), ("nbd0/nbd0p2", "43:2")] {
            fs::create_dir_all(sys.path().join(device)).unwrap();
            fs::write(sys.path().join(device).join("dev"), format!("{number}\n")).unwrap();
            if device != "nbd0" {
                fs::write(sys.path().join(device).join("partition"), "1").unwrap();
            }
        }
        fs::create_dir(sys.path().join("nbd0/queue")).unwrap();
        let all = ["43:0", "43:1", "43:2"].map(str::to_owned);
        assert_eq!(numbers(sys.path(), "nbd0"), BTreeSet::from(all));
        assert!(numbers(sys.path(), "nbd1").is_empty(), "it is gone");
    }
}
