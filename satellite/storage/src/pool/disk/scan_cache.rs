//! Cache of the last disk scan.
//!
//! `lsblk` collects all available information about every device, so it runs again only once per minute, or
//! when something indicates a change: different devices, holders, mounts or swap areas, or a different
//! fingerprint of an unused disk. The minute starts when two consecutive scans agree.
//!
//! A scan with a new result is repeated immediately. Data written during a scan can be in that scan's
//! fingerprint but missing from its description of the disk.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use stor_host::lock;
use stor_host::mountinfo;

use super::fingerprint::Fingerprint;
use super::inspect::read_fingerprint;
use super::links;
use super::lsblk::{self, Disk, DiskError, LSBLK_TIMEOUT, ScanOptions};
use crate::pool::serial_executor::SerialExecutor;

/// Maximum age of a cached scan.
const CACHE_TTL: Duration = Duration::from_mins(1);

/// Name prefixes of devices that are not disks. They change often, and these changes do not invalidate the
/// cache.
const IGNORED_PREFIXES: [&str; 6] = ["dm-", "mapper/", "nbd", "ublkb", "zram", "ram"];

/// Lists the node's disks and caches the result.
#[derive(Clone, Debug, Default)]
pub struct DiskScanCache {
    cached: Arc<Mutex<Option<CachedScan>>>,
    /// Runs one scan at a time, because a disk may hang.
    executor: SerialExecutor,
}

#[derive(Debug)]
struct CachedScan {
    at: Instant,
    /// Whether the previous scan had the same result.
    agreed: bool,
    scan: Scan,
}

#[derive(PartialEq, Eq, Debug)]
struct Scan {
    indicators: BTreeSet<String>,
    disks: Vec<Disk>,
}

/// Access to the host's disks. Tests substitute a fake.
trait Machine {
    /// See [`change_indicators`].
    fn indicators(&self) -> BTreeSet<String>;
    /// The current fingerprint of a disk, comparable with [`Disk::fingerprint`].
    fn fingerprint(&self, disk: &Disk) -> Option<Fingerprint>;
    /// See [`lsblk::scan`].
    fn scan(&self) -> Result<Vec<Disk>, DiskError>;
}

struct LocalMachine(ScanOptions);

impl Machine for LocalMachine {
    fn indicators(&self) -> BTreeSet<String> {
        change_indicators(self.0)
    }

    fn fingerprint(&self, disk: &Disk) -> Option<Fingerprint> {
        read_fingerprint(disk.path.as_ref()).ok().flatten()
    }

    fn scan(&self) -> Result<Vec<Disk>, DiskError> {
        lsblk::scan(self.0)
    }
}

impl DiskScanCache {
    /// Lists the disks. Cancel-safe: a scan that has started runs to completion on its own thread.
    pub async fn list(&self, options: ScanOptions) -> Result<Vec<Disk>, DiskError> {
        let disks = self.clone();
        let scan = move || {
            let (executor, limit) = (disks.executor.clone(), LSBLK_TIMEOUT * 2);
            executor.run(limit, move || {
                let mut found = disks.refresh(&LocalMachine(options))?;
                // No indicator shows a new link.
                links::add(&mut found);
                Ok(found)
            })
        };
        tokio::task::spawn_blocking(scan)
            .await
            .map_err(|_| DiskError::Interrupted)?
            .map_err(|_| DiskError::Timeout)?
    }

    fn refresh(&self, machine: &impl Machine) -> Result<Vec<Disk>, DiskError> {
        let indicators = machine.indicators();
        let is_valid = |cached: &CachedScan| {
            let is_same = |disk: &Disk| machine.fingerprint(disk) == disk.fingerprint;
            cached.agreed
                && cached.at.elapsed() < CACHE_TTL
                && cached.scan.indicators == indicators
                && cached.scan.disks.iter().all(is_same)
        };
        // Do not hold the lock during the scan, because a disk may hang.
        let before = self.lock_cached().take();
        let cached = match before {
            Some(cached) if is_valid(&cached) => cached,
            before => {
                let scan = || -> Result<Scan, DiskError> {
                    let indicators = indicators.clone();
                    let disks = machine.scan()?;
                    Ok(Scan { indicators, disks })
                };
                let mut found = scan()?;
                let agreed = before.is_some_and(|before| before.scan == found);
                if !agreed {
                    found = scan()?.after(&found);
                }
                CachedScan {
                    at: Instant::now(),
                    agreed: agreed && found.is_stable(),
                    scan: found,
                }
            }
        };
        let disks = cached.scan.disks.clone();
        *self.lock_cached() = Some(cached);
        Ok(disks)
    }

    fn lock_cached(&self) -> MutexGuard<'_, Option<CachedScan>> {
        lock(&self.cached)
    }
}

impl Scan {
    /// Compares this scan with `before`, which ran just before it. A disk that changed in between is marked
    /// as in use, because a user cannot confirm a wipe of contents that are still changing.
    fn after(mut self, before: &Self) -> Self {
        for disk in &mut self.disks {
            let is_same = |before: &Disk| before.path == disk.path && before.fingerprint == disk.fingerprint;
            if disk.leftover.is_some() && !before.disks.iter().any(is_same) {
                disk.exclude("is being written to".to_owned());
            }
        }
        self
    }

    /// Whether no disk was busy only briefly, for example because another process was scanning it.
    fn is_stable(&self) -> bool {
        let is_briefly_busy = |disk: &Disk| {
            disk.in_use.is_some()
                && !disk.is_unsuitable
                && disk.leftover.is_none()
                && disk.fingerprint.is_some()
        };
        !self.disks.iter().any(is_briefly_busy)
    }
}

/// Cheap indicators of change from `/proc` and `/sys`: disks and partitions with their sizes, holders,
/// sequence numbers, mounts and swap use.
fn change_indicators(options: ScanOptions) -> BTreeSet<String> {
    let table = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let mut indicators = devices(&table("/proc/partitions"), options);
    for name in indicators.clone() {
        let name = name.rsplit(' ').next().unwrap_or_default();
        let device = Path::new("/sys/class/block").join(name);
        let holders = fs::read_dir(device.join("holders"));
        for holder in holders.into_iter().flatten().flatten() {
            indicators.insert(format!("{name} held by {}", holder.file_name().display()));
        }
        // Each new disk gets a new `diskseq`, even if it replaces a disk of the same size. Partitions have
        // none.
        if let Ok(number) = fs::read_to_string(device.join("diskseq")) {
            indicators.insert(format!("{name} is disk {}", number.trim()));
        }
    }
    // Whole lines are compared, so a change in any field is detected.
    let mounts = mountinfo::read().unwrap_or_default();
    indicators.extend(uses(&String::from_utf8_lossy(&mounts), options).map(str::to_owned));
    // Use only the device name, because the later columns include the current swap usage.
    let swaps = table("/proc/swaps");
    indicators.extend(
        uses(&swaps, options).filter_map(|line| Some(line.split_ascii_whitespace().next()?.to_owned())),
    );
    indicators
}

fn is_ignored(name: &str, options: ScanOptions) -> bool {
    IGNORED_PREFIXES.iter().any(|kind| name.starts_with(kind)) || (name.starts_with("loop") && !options.loops)
}

/// The lines of `/proc/partitions` (major, minor, size, name) that describe disks and partitions.
fn devices(table: &str, options: ScanOptions) -> BTreeSet<String> {
    let device = |line: &str| {
        let words: Vec<_> = line.split_ascii_whitespace().collect();
        let name = words.get(3).filter(|name| !is_ignored(name, options))?;
        (**name != *"name").then(|| words.join(" "))
    };
    table.lines().filter_map(device).collect()
}

/// The lines of `table` that name a disk or partition.
fn uses(table: &str, options: ScanOptions) -> impl Iterator<Item = &str> {
    let names = move |line: &&str| {
        let mut devices = line
            .split_ascii_whitespace()
            .filter_map(|word| word.strip_prefix("/dev/"));
        devices.any(|name| !is_ignored(name, options))
    };
    table.lines().filter(names)
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use super::*;
    use crate::pool::disk::lsblk::Leftover;

    #[test]
    fn volume_devices_are_not_change_indicators() {
        let partitions = "major minor  #blocks  name\n\n   8        0   1048576 sda\n   8        1    524288 sda1\n\
             253        3     65536 dm-3\n  43        0     65536 nbd0\n   7        0      1024 loop0\n";
        let found = devices(partitions, ScanOptions::default());
        assert_eq!(
            found,
            ["8 0 1048576 sda", "8 1 524288 sda1"].map(str::to_owned).into()
        );
        assert_eq!(devices(partitions, ScanOptions { loops: true }).len(), 3);
        let mounts = "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n23 22 43:0 / /mnt rw - xfs /dev/nbd0 rw\n\
             24 22 0:41 / /proc rw - proc proc rw\n25 22 253:3 / /srv rw - xfs /dev/mapper/vg-lv rw\n";
        let found: Vec<_> = uses(mounts, ScanOptions::default()).collect();
        assert_eq!(found, ["22 1 8:1 / / rw - ext4 /dev/sda1 rw"]);
    }

    /// A fake machine with one disk. It counts the `lsblk` runs.
    #[derive(Default)]
    struct FakeMachine {
        contents: Cell<u8>,
        in_use: RefCell<Option<String>>,
        read_only: Cell<bool>,
        indicators: Cell<u8>,
        scans: Cell<u32>,
        /// The number of upcoming scans in which a write lands between `lsblk` and the fingerprint read.
        racing_writes: Cell<u8>,
    }

    impl FakeMachine {
        fn current_fingerprint(&self) -> Fingerprint {
            Fingerprint::from_text(self.contents.get().to_string())
        }
    }

    impl Machine for FakeMachine {
        fn indicators(&self) -> BTreeSet<String> {
            BTreeSet::from([self.indicators.get().to_string()])
        }

        fn fingerprint(&self, _: &Disk) -> Option<Fingerprint> {
            Some(self.current_fingerprint())
        }

        fn scan(&self) -> Result<Vec<Disk>, DiskError> {
            self.scans.set(self.scans.get() + 1);
            let has_data = self.contents.get() > 0;
            if let Some(remaining) = self.racing_writes.get().checked_sub(1) {
                self.racing_writes.set(remaining);
                self.contents.set(self.contents.get() + 1);
            }
            let leftover = has_data.then(|| Leftover::Signature("xfs".to_owned()));
            let reason = leftover.as_ref().map(|_| "has a signature (xfs)".to_owned());
            Ok(vec![Disk {
                path: "/dev/sdx".to_owned(),
                size: 1 << 30,
                is_unsuitable: self.read_only.get(),
                in_use: self.in_use.borrow().clone().or(reason),
                leftover,
                fingerprint: Some(self.current_fingerprint()),
                ..Disk::default()
            }])
        }
    }

    fn count_scans(disks: &DiskScanCache, machine: &FakeMachine) -> u32 {
        for _ in 0..5 {
            disks.refresh(machine).unwrap();
        }
        machine.scans.take()
    }

    #[test]
    fn scan_repeats_until_stable_and_after_changes() {
        let (disks, machine) = (DiskScanCache::default(), FakeMachine::default());
        assert_eq!(count_scans(&disks, &machine), 3);
        assert_eq!(count_scans(&disks, &machine), 0);
        machine.indicators.set(1);
        assert_eq!(
            count_scans(&disks, &machine),
            3,
            "a device, mount or holder changed"
        );
        machine.contents.set(2);
        assert_eq!(count_scans(&disks, &machine), 3, "the disk was written to");
        *machine.in_use.borrow_mut() = Some("any wording".to_owned());
        machine.read_only.set(true);
        machine.contents.set(0);
        assert_eq!(
            count_scans(&disks, &machine),
            3,
            "a read-only disk is a stable result"
        );
    }

    #[test]
    fn briefly_busy_disk_is_scanned_again() {
        let (disks, machine) = (DiskScanCache::default(), FakeMachine::default());
        *machine.in_use.borrow_mut() = Some("is used by the kernel".to_owned());
        assert_eq!(count_scans(&disks, &machine), 6);
    }

    /// A scan must not pair the description of one file system with the fingerprint of another.
    #[test]
    fn write_during_scan_is_detected_and_blocks_wipe_confirmation() {
        let (disks, machine) = (DiskScanCache::default(), FakeMachine::default());
        let scan = || disks.refresh(&machine).unwrap().remove(0);
        machine.racing_writes.set(1);
        assert_eq!(scan().in_use.as_deref(), Some("has a signature (xfs)"));
        machine.racing_writes.set(2);
        machine.indicators.set(1);
        let written = scan();
        assert_eq!(
            (written.in_use.as_deref(), written.leftover),
            (Some("is being written to"), None)
        );
        let then = scan();
        assert!(
            then.leftover.is_some() && then.fingerprint == Some(machine.current_fingerprint()),
            "{then:?}"
        );
    }
}
