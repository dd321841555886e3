//! Listing of a block device's users for messages, and exclusive claiming of an unused device. A user of a
//! partition counts as a user of the device.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use stor_device::blockdev::{self, Claim};
use stor_host::{mountinfo, process};

use super::device::{DeviceError, Teardown};

/// Maximum number of users listed in a message.
const MAX_LISTED_USERS: usize = 4;

/// Claims the device with the kernel name `name` and the device node `path`.
pub(super) fn claim(name: &str, path: &Path) -> Result<Claim, DeviceError> {
    ensure_not_open(name, path)?;
    let claimed = blockdev::claim(path)
        .map_err(|error| DeviceError::Failed(format!("cannot claim {}: {error}", path.display())))?;
    claimed.ok_or_else(|| DeviceError::Busy(users(name, path)))
}

/// Fails if another process has the device open. A claim alone would not notice an open without `O_EXCL`.
pub(super) fn ensure_not_open(name: &str, path: &Path) -> Result<(), DeviceError> {
    if processes(name).is_empty() {
        return Ok(());
    }
    Err(DeviceError::Busy(users(name, path)))
}

/// Takes the claim that a graceful teardown requires. A forced teardown needs none.
pub(super) fn take_claim(mode: &mut Teardown, name: &str, path: &Path) -> Result<Option<Claim>, DeviceError> {
    let Teardown::Graceful(claim) = mode else {
        return Ok(None);
    };
    // A process that opened the device after it was claimed may have written to it, or still may.
    ensure_not_open(name, path)?;
    let missing = || DeviceError::Failed(format!("{} has not been flushed", path.display()));
    claim.take().ok_or_else(missing).map(Some)
}

/// Describes the users of the device with the kernel name `name` (such as `loop3`) and the device node
/// `path`. The result is never empty.
pub(super) fn users(name: &str, path: &Path) -> String {
    let mut users = mounts(name);
    let holders = with_partitions(Path::new(SYS_BLOCK), name)
        .into_iter()
        .filter_map(|device| fs::read_dir(device.join("holders")).ok());
    users.extend(holders.flatten().filter_map(|entry| {
        let name = entry.ok()?.file_name().into_string().ok()?;
        Some(format!("held by /dev/{name}"))
    }));
    if users.is_empty() {
        users = processes(name);
    }
    if users.is_empty() {
        return format!(
            "{} is open in an unknown process, possibly in a container",
            path.display()
        );
    }
    let more = match users.len().saturating_sub(MAX_LISTED_USERS) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    users.truncate(MAX_LISTED_USERS);
    format!("{}: {}{more}", path.display(), users.join(", "))
}

/// The sysfs directory that lists the block devices, excluding partitions.
pub(super) const SYS_BLOCK: &str = "/sys/block";

/// Returns the sysfs directories of a device and its partitions.
pub(super) fn with_partitions(blocks: &Path, name: &str) -> Vec<PathBuf> {
    let device = blocks.join(name);
    let inside = fs::read_dir(&device).into_iter().flatten().flatten();
    let mut all: Vec<_> = inside.map(|entry| entry.path()).collect();
    all.retain(|path| path.join("partition").exists());
    all.push(device);
    all
}

/// Returns the `major:minor` numbers of a device and its partitions. The set is empty if the device no longer
/// exists.
pub(super) fn numbers(blocks: &Path, name: &str) -> BTreeSet<String> {
    let number = |device: PathBuf| fs::read_to_string(device.join("dev")).ok();
    let numbers = with_partitions(blocks, name).into_iter().filter_map(number);
    numbers.map(|text| text.trim().to_owned()).collect()
}

fn mounts(name: &str) -> Vec<String> {
    let wanted = numbers(Path::new(SYS_BLOCK), name);
    let table = mountinfo::read().unwrap_or_default();
    mountinfo::parse(&table)
        .filter(|mount| wanted.contains(&mount.device_number()))
        .map(|mount| format!("mounted on {}", mount.mount_point))
        .collect()
}

/// Lists the processes that have the device or one of its partitions open, except this process, which may
/// have claimed it. Devices are compared by number, because a pod sees them under a different path. Processes
/// that cannot be inspected are skipped.
fn processes(name: &str) -> Vec<String> {
    let wanted = numbers(Path::new(SYS_BLOCK), name);
    let own_pid = std::process::id().cast_signed();
    process::pids()
        .filter(|pid| *pid != own_pid && process::descriptors(*pid).any(|file| is_device(&file, &wanted)))
        .map(|pid| format!("open in {} (pid {pid})", process::name(pid).unwrap_or_default()))
        .collect()
}

fn is_device(open: &Path, numbers: &BTreeSet<String>) -> bool {
    matches!(block_number(open), Ok(Some(number)) if numbers.contains(&number))
}

/// Returns the `major:minor` number of an open file if it is a block device. Uses only cached attributes,
/// because the file system may be unresponsive.
pub(super) fn block_number(open: &Path) -> rustix::io::Result<Option<String>> {
    let found = rustix::fs::statx(
        rustix::fs::CWD,
        open,
        rustix::fs::AtFlags::STATX_DONT_SYNC,
        rustix::fs::StatxFlags::TYPE,
    )?;
    let is_block = rustix::fs::FileType::from_raw_mode(found.stx_mode.into()).is_block_device();
    Ok(is_block.then(|| format!("{}:{}", found.stx_rdev_major, found.stx_rdev_minor)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn device_numbers_include_partitions() {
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
        assert!(
            numbers(sys.path(), "nbd1").is_empty(),
            "the device does not exist"
        );
    }
}
