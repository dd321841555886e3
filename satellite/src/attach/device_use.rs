//! Periodic detection of whether devices are in use, for the volumes that have a DRBD link.
//!
//! One scan of `/proc` and `/sys` covers all watched devices. It never opens a device: an exclusive open could
//! make somebody's mount fail, and a plain one would delay a detach. It therefore misses a claim by a kernel
//! driver that leaves no trace there, such as an iSCSI target. A graceful detach still notices that claim.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use stor_host::lock;
use stor_host::{mountinfo, process};
use tokio::sync::watch;

use super::device::DrbdLink;
use super::device_holders::{SYS_BLOCK, block_number, numbers, with_partitions};

/// Minimum interval between scans.
const MIN_SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// The interval is at least this multiple of a scan's CPU time, which limits scanning to 2 % of a CPU.
const INTERVAL_PER_CPU_TIME: u32 = 50;
/// After this time without a result, the use of all devices is unknown.
const SCAN_TIMEOUT: Duration = Duration::from_secs(30);

/// The names of udev's processes, which open a device briefly after each change.
const UDEV: [&str; 3] = ["systemd-udevd", "(udev-worker)", "udevd"];

/// What a scan found out about a device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Usage {
    /// No scan has finished, or it could not inspect everything.
    Unknown,
    /// The link no longer points to the device.
    Unlinked,
    /// The device or a partition is mounted, held by another device, or open in a process.
    Open,
    /// Nothing uses the device.
    Idle,
}

type Watched = (DrbdLink, watch::Sender<Usage>);

/// The scanner for all devices of a node. Its task runs only while a device is watched.
#[derive(Debug, Default)]
pub struct UseMonitor {
    /// Not empty exactly while the task runs, because only the task removes entries.
    watched: Mutex<Vec<Watched>>,
}

impl UseMonitor {
    /// Scans the link's device until the receiver is dropped.
    pub(super) fn watch(self: &Arc<Self>, link: DrbdLink) -> watch::Receiver<Usage> {
        let (sender, receiver) = watch::channel(Usage::Unknown);
        let mut watched = lock(&self.watched);
        if watched.is_empty() {
            tokio::spawn(Arc::clone(self).run());
        }
        watched.push((link, sender));
        receiver
    }

    fn still_watched(&self) -> Vec<Watched> {
        let mut watched = lock(&self.watched);
        watched.retain(|(_, sender)| !sender.is_closed());
        watched.clone()
    }

    async fn run(self: Arc<Self>) {
        let mut was_complete = true;
        loop {
            let (links, senders): (Vec<_>, Vec<_>) = self.still_watched().into_iter().unzip();
            if links.is_empty() {
                return;
            }
            let mut task = tokio::task::spawn_blocking(move || scan(&links));
            let result = if let Ok(result) = tokio::time::timeout(SCAN_TIMEOUT, &mut task).await {
                result
            } else {
                tracing::warn!("the scan for users of devices is slow; check for a hung file system");
                publish(&senders, &[]);
                // Another scan would only block another thread.
                task.await
            };
            let scan = result.unwrap_or_default();
            if let Some(error) = scan.error.as_ref().filter(|_| was_complete) {
                tracing::warn!(%error, "cannot determine whether devices are idle");
            }
            was_complete = scan.error.is_none();
            publish(&senders, &scan.usage);
            tokio::time::sleep(interval_after(scan.cpu_time)).await;
        }
    }
}

fn publish(senders: &[watch::Sender<Usage>], usage: &[Usage]) {
    for (index, sender) in senders.iter().enumerate() {
        let usage = usage.get(index).copied().unwrap_or(Usage::Unknown);
        sender.send_if_modified(|known| std::mem::replace(known, usage) != usage);
    }
}

fn interval_after(cpu_time: Duration) -> Duration {
    MIN_SCAN_INTERVAL.max(cpu_time * INTERVAL_PER_CPU_TIME)
}

#[derive(Debug, Default)]
struct Scan {
    /// The result for each link.
    usage: Vec<Usage>,
    /// Why a user may have been missed.
    error: Option<io::Error>,
    cpu_time: Duration,
}

fn scan(links: &[DrbdLink]) -> Scan {
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
    let start = cpu_time();
    let used = UsedDevices::find();
    let usage = |link: &DrbdLink| {
        if link.exists() {
            used.usage(Path::new(SYS_BLOCK), &file_name(&link.device))
        } else {
            Usage::Unlinked
        }
    };
    Scan {
        usage: links.iter().map(usage).collect(),
        error: used.error,
        cpu_time: cpu_time().saturating_sub(start),
    }
}

/// All block devices of the host that are in use, except those that only have holders.
#[derive(Debug, Default)]
struct UsedDevices {
    /// `MAJOR:MINOR` of devices that are mounted or open.
    numbers: BTreeSet<String>,
    /// The kernel names of devices that the kernel itself uses.
    names: BTreeSet<String>,
    /// Why the sets may be incomplete.
    error: Option<io::Error>,
}

impl UsedDevices {
    fn find() -> Self {
        let swaps = fs::read_to_string("/proc/swaps").unwrap_or_default();
        let mut used = Self {
            names: used_by_kernel(Path::new("/sys"), &swaps),
            ..Self::default()
        };
        let mut namespaces = BTreeSet::new();
        let pids = process::try_pids().and_then(Iterator::collect::<io::Result<Vec<_>>>);
        for pid in pids.map_err(|error| used.error = Some(error)).unwrap_or_default() {
            let namespace = fs::read_link(format!("/proc/{pid}/ns/mnt")).ok();
            if namespace.as_ref().is_some_and(|one| !namespaces.contains(one))
                && let Ok(table) = fs::read(format!("/proc/{pid}/mountinfo"))
            {
                namespaces.extend(namespace);
                let mounted = mountinfo::parse(&table).map(|mount| mount.device_number());
                used.numbers.extend(mounted);
            }
            // A process that is exiting also denies access, but is gone at the second attempt.
            match open_devices(pid).or_else(|_| open_devices(pid)) {
                Ok(open) if open.is_empty() || is_ignored(pid) => {}
                Ok(open) => used.numbers.extend(open),
                // Some hosts protect init even from root. It opens no volumes, and none would ever be idle.
                Err(_) if pid == 1 => {}
                Err(error) => {
                    let message = format!("cannot list the open files of process {pid}: {error}");
                    used.error = Some(io::Error::other(message));
                }
            }
        }
        used
    }

    fn usage(&self, blocks: &Path, name: &str) -> Usage {
        let numbers = numbers(blocks, name);
        let is_held = |device: &Path| {
            self.names.contains(&file_name(device)) || entries(&device.join("holders")).next().is_some()
        };
        if !numbers.is_disjoint(&self.numbers) || with_partitions(blocks, name).iter().any(|one| is_held(one))
        {
            Usage::Open
        } else if numbers.is_empty() || self.error.is_some() {
            Usage::Unknown
        } else {
            Usage::Idle
        }
    }
}

/// Returns the numbers of the block devices that a process has open. Fails if access is denied, or if the
/// descriptors of a running process cannot be listed.
fn open_devices(pid: i32) -> io::Result<Vec<String>> {
    let descriptors = match fs::read_dir(format!("/proc/{pid}/fd")) {
        Err(_) if !Path::new(&format!("/proc/{pid}")).exists() => {
            return Ok(Vec::new());
        }
        listed => listed?,
    };
    let mut open = Vec::new();
    for descriptor in descriptors.flatten() {
        match block_number(&descriptor.path()) {
            Ok(number) => open.extend(number),
            // A file system can deny access too, as FUSE does for another user's mount. The link is then
            // still readable.
            Err(rustix::io::Errno::ACCESS) => match fs::read_link(descriptor.path()) {
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Err(error),
                _ => {}
            },
            // The file was closed, or is on a dead mount.
            Err(_) => {}
        }
    }
    Ok(open)
}

fn is_ignored(pid: i32) -> bool {
    pid == std::process::id().cast_signed() || process::name(pid).is_some_and(|name| UDEV.contains(&&*name))
}

/// Returns the names of swap devices, of the devices behind loop devices, and of those with an active file
/// system. No mount table shows a file system after a lazy unmount, or the devices of Btrfs.
fn used_by_kernel(sys: &Path, swaps: &str) -> BTreeSet<String> {
    let btrfs = entries(&sys.join("fs/btrfs")).map(|id| format!("btrfs/{id}/devices"));
    let directories = ["ext4", "xfs", "f2fs"]
        .map(str::to_owned)
        .into_iter()
        .chain(btrfs);
    let mounted = directories.flat_map(|directory| entries(&sys.join("fs").join(directory)));
    let backing_files = entries(&sys.join("block"))
        .filter(|name| name.starts_with("loop"))
        .filter_map(|name| fs::read_to_string(sys.join("block").join(name).join("loop/backing_file")).ok());
    let paths = swaps.lines().map(str::to_owned).chain(backing_files);
    let name = |line: String| Some(line.strip_prefix("/dev/")?.split_whitespace().next()?.to_owned());
    mounted.chain(paths.filter_map(name)).collect()
}

fn entries(directory: &Path) -> impl Iterator<Item = String> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok())
}

fn file_name(path: &Path) -> String {
    path.file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(root: &Path, file: &str, text: &str) {
        let path = root.join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    #[test]
    fn every_kind_of_user_counts_and_an_incomplete_scan_is_never_idle() {
        let sys = tempfile::tempdir().unwrap();
        let (sys, blocks) = (sys.path(), sys.path().join("block"));
        for index in 0..8 {
            put(&blocks, &format!("nbd{index}/dev"), &format!("43:{index}0\n"));
        }
        for index in [1, 2] {
            put(
                &blocks,
                &format!("nbd{index}/nbd{index}p1/dev"),
                &format!("43:{index}1\n"),
            );
            put(&blocks, &format!("nbd{index}/nbd{index}p1/partition"), "1");
        }
        put(&blocks, "nbd2/nbd2p1/holders/dm-0", "");
        put(sys, "fs/xfs/nbd3/log", "");
        put(sys, "fs/btrfs/1234/devices/nbd4", "");
        put(&blocks, "loop0/loop/backing_file", "/dev/nbd5\n");
        let mut used = UsedDevices {
            numbers: ["43:00", "43:11"].map(str::to_owned).into(),
            names: used_by_kernel(sys, "Filename Type\n/dev/nbd6   partition\n/srv/nbd7 file\n"),
            error: None,
        };
        assert_eq!(used.usage(&blocks, "nbd7"), Usage::Idle);
        assert_eq!(used.usage(&blocks, "nbd8"), Usage::Unknown, "the device is gone");
        used.error = Some(io::ErrorKind::PermissionDenied.into());
        assert_eq!(used.usage(&blocks, "nbd7"), Usage::Unknown);
        for index in 0..7 {
            assert_eq!(
                used.usage(&blocks, &format!("nbd{index}")),
                Usage::Open,
                "{index}"
            );
        }
    }

    #[test]
    fn expensive_scans_are_less_frequent() {
        let after = |millis| interval_after(Duration::from_millis(millis)).as_secs();
        assert_eq!([0, 20, 400].map(after), [1, 1, 20]);
    }

    #[test]
    fn process_that_has_exited_is_no_error() {
        assert_eq!(open_devices(i32::MAX).unwrap(), [""; 0]);
    }

    #[tokio::test]
    async fn monitor_runs_only_while_a_device_is_watched() {
        let monitor = Arc::new(UseMonitor::default());
        for _ in 0..2 {
            let mut usage = monitor.watch(DrbdLink {
                path: "/nonexistent/0".into(),
                device: "/dev/loop90001".into(),
            });
            usage.wait_for(|usage| *usage == Usage::Unlinked).await.unwrap();
            drop(usage);
            while Arc::strong_count(&monitor) > 1 {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    }
}
