//! The LVM device filter that excludes Stor's volumes and the devices stacked on them.
//!
//! Every LVM command reads the start of each block device that the filter accepts. Reading a volume would
//! wait for its engine, which may itself be waiting for a replica in the same volume group.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use super::config::HostConfig;

/// The sysfs directory of block devices and partitions, indexed by name.
const BLOCKS: &str = "/sys/class/block";

/// Drivers that provide volume devices. Their devices can appear and disappear while LVM scans.
const DRIVERS: [&str; 2] = [NBD, "ublkb"];
/// Other programs also use nbd devices.
const NBD: &str = "nbd";

/// Pattern for the named links to volumes.
const VOLUME_LINKS: &str = "^/dev/stor/";

/// Maximum number of rejected links. The whole LVM configuration must fit in one argument of 128 KiB.
const MAX_LINKS: usize = 500;

/// The filter settings for the `devices` section. Patterns that reject volumes precede the host's own
/// patterns.
pub(super) fn setting(host_config: &HostConfig) -> String {
    let blocks = Path::new(BLOCKS);
    let found = on_volumes(blocks);
    let links = if host_config.accepts_in_both() {
        links(blocks, Path::new("/dev"), &found)
    } else {
        Vec::new()
    };
    compose(&patterns(blocks, &found), &links, host_config)
}

/// The filter settings that accept only the devices at `paths`, whatever the host's filters say.
pub(super) fn only(paths: &[&str]) -> String {
    let names = paths.iter().filter_map(|path| path.strip_prefix("/dev/"));
    let accepted: Vec<_> = names
        .map(|name| format!("\"a|{}|\",", exact_pattern(name)))
        .collect();
    format!(
        " global_filter=[{}\"r|.*|\"] filter=[\"a|.*|\"]",
        accepted.concat()
    )
}

/// Combines Stor's reject patterns with the host's filters.
///
/// A device has several names, and a filter accepts the device if it accepts any of them. An accept pattern
/// of the host could therefore override Stor's reject patterns. A device must pass both filters, and usually
/// at most one of them has accept patterns. If both do, one filter must also reject the device's other names,
/// which are given in `links`.
fn compose(patterns: &[String], links: &[String], host_config: &HostConfig) -> String {
    let list = |patterns: &[&[String]], host_config: &str| {
        let rejected = patterns.iter().copied().flatten();
        let rejected = rejected.map(|one| format!("\"r|{one}|\""));
        let all: Vec<_> = rejected
            .chain((!host_config.is_empty()).then(|| host_config.to_owned()))
            .collect();
        format!("[{}]", all.join(","))
    };
    format!(
        " global_filter={} filter={}",
        list(&[patterns, links], &host_config.global_filter),
        list(&[patterns], &host_config.filter)
    )
}

/// Patterns for the kernel names of the devices in `found`.
fn patterns(blocks: &Path, found: &BTreeSet<String>) -> Vec<String> {
    let has_foreign_nbd = names(blocks)
        .iter()
        .any(|name| is_foreign_nbd(&blocks.join(name)));
    let drivers = DRIVERS.iter().filter_map(|driver| {
        if *driver == NBD && has_foreign_nbd {
            return nbd_pattern(found);
        }
        Some(format!("^/dev/{driver}"))
    });
    let others = found.iter().filter(|name| !has_volume_driver(name));
    let others = others.flat_map(|name| [Some(name.clone()), mapped(blocks, name)]);
    let others = others.flatten().map(|name| exact_pattern(&name));
    drivers.chain([VOLUME_LINKS.to_owned()]).chain(others).collect()
}

/// The device-mapper name of a device, relative to /dev.
fn mapped(blocks: &Path, name: &str) -> Option<String> {
    let mapped = fs::read_to_string(blocks.join(name).join("dm/name")).ok()?;
    Some(format!("mapper/{}", mapped.trim()))
}

/// Patterns for the links that udev and LVM create for these devices, by device number and by contents.
fn links(blocks: &Path, dev: &Path, found: &BTreeSet<String>) -> Vec<String> {
    let number = |name: &String| fs::read_to_string(blocks.join(name).join("dev")).ok();
    let numbers = found.iter().filter_map(number);
    let numbers: Vec<_> = numbers.map(|number| number.trim().to_owned()).collect();
    let numbers = (!numbers.is_empty()).then(|| format!("^/dev/block/({})$", numbers.join("|")));

    let mapped = found.iter().filter_map(|name| mapped(blocks, name));
    let targets: BTreeSet<_> = found.iter().cloned().chain(mapped).collect();
    // Search /dev/VG/LV, /dev/md/NAME, /dev/disk/by-…/NAME and /dev/drbd/by-res/NAME/0. The links in block/
    // and stor/ are already rejected.
    let mut directories = directories(dev, "");
    directories.retain(|name| !matches!(name.as_str(), "block/" | "stor/"));
    directories.extend(self::directories(dev, "disk/"));
    directories.extend(self::directories(dev, "drbd/by-res/"));
    let links = directories.iter().flat_map(|directory| {
        let names = names(&dev.join(directory)).into_iter();
        names.map(move |name| format!("{directory}{name}"))
    });
    let links = links.filter(|link| target(dev, link).is_some_and(|target| targets.contains(&target)));
    let links = links.take(MAX_LINKS).map(|link| exact_pattern(&link));
    numbers.into_iter().chain(links).collect()
}

/// The subdirectories of a directory in /dev, each with a trailing slash. Links to directories are skipped,
/// because LVM does not follow them.
fn directories(dev: &Path, within: &str) -> Vec<String> {
    let mut names = names(&dev.join(within));
    names.retain(|name| fs::symlink_metadata(dev.join(within).join(name)).is_ok_and(|found| found.is_dir()));
    names.iter().map(|name| format!("{within}{name}/")).collect()
}

/// The target of a link, relative to /dev. Reads only the link itself, because the target may be on a hung
/// file system.
fn target(dev: &Path, link: &str) -> Option<String> {
    let link = dev.join(link);
    let mut path = PathBuf::new();
    for part in link.parent()?.join(fs::read_link(&link).ok()?).components() {
        if part == Component::ParentDir {
            path.pop();
        } else {
            path.push(part);
        }
    }
    path.strip_prefix(dev).ok()?.to_str().map(str::to_owned)
}

/// The pattern for the nbd devices in `found`, including any partitions that they may get.
fn nbd_pattern(found: &BTreeSet<String>) -> Option<String> {
    let numbers: Vec<_> = found.iter().filter_map(|name| nbd_number(name)).collect();
    (!numbers.is_empty()).then(|| format!("^/dev/{NBD}({})(p[0-9]+)?$", numbers.join("|")))
}

/// The number of an nbd device; `None` for a partition.
fn nbd_number(name: &str) -> Option<&str> {
    let number = name.strip_prefix(NBD)?;
    number.parse::<u32>().is_ok().then_some(number)
}

/// The pattern for one name in /dev. Regular expression metacharacters are replaced by `.`.
fn exact_pattern(name: &str) -> String {
    let plain = |one: char| one.is_ascii_alphanumeric() || "/_-".contains(one);
    let name: String = name
        .chars()
        .map(|one| if plain(one) { one } else { '.' })
        .collect();
    format!("^/dev/{name}$")
}

/// Volume devices, their partitions, and all devices stacked on them, such as encryption, RAID or a virtual
/// machine's LVM.
fn on_volumes(blocks: &Path) -> BTreeSet<String> {
    let mut queue = names(blocks);
    queue.retain(|name| is_volume(name, &blocks.join(name)));
    let mut found = BTreeSet::new();
    while let Some(name) = queue.pop() {
        let device = blocks.join(&name);
        if found.insert(name) {
            queue.extend(names(&device.join("holders")));
            let mut parts = names(&device);
            parts.retain(|part| device.join(part).join("partition").exists());
            queue.extend(parts);
        }
    }
    found
}

fn names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect()
}

fn has_volume_driver(name: &str) -> bool {
    DRIVERS.iter().any(|driver| name.starts_with(driver))
}

/// Whether a device belongs to a volume or may be assigned to one at any time. Partitions are found through
/// their parent device.
fn is_volume(name: &str, device: &Path) -> bool {
    if name.starts_with(NBD) {
        return nbd_number(name).is_some() && !is_foreign_nbd(device);
    }
    has_volume_driver(name) || is_volume_loop_device(device)
}

/// Time to wait for the `backend` file of a connecting nbd device. The kernel creates it microseconds after
/// `pid`.
const NBD_BACKEND_DELAY: Duration = Duration::from_millis(5);

/// Whether another program has connected this nbd device. The host's own storage may be on such a device.
fn is_foreign_nbd(device: &Path) -> bool {
    let backend = || fs::read_to_string(device.join("backend"));
    // Only a connected device has a `pid` file.
    if !device.join("pid").exists() {
        return false;
    }
    // For Stor's devices, the `backend` file appears slightly later.
    let backend = backend().or_else(|_| {
        std::thread::sleep(NBD_BACKEND_DELAY);
        backend()
    });
    !backend.is_ok_and(|backend| backend.starts_with("stor:"))
}

/// Whether the device is a loop device backed by a volume's FUSE file.
fn is_volume_loop_device(device: &Path) -> bool {
    let file = fs::read_to_string(device.join("loop/backing_file")).unwrap_or_default();
    file.contains("/fuse/") && file.trim_end().ends_with("/volume")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn reject_patterns_precede_host_filters() {
        let rejected = ["^/dev/nbd".to_owned(), "^/dev/loop3$".to_owned()];
        assert_eq!(
            compose(
                &rejected,
                &[],
                &HostConfig::read("devices {\n\tdir=\"/dev\"\n}\n")
            ),
            " global_filter=[\"r|^/dev/nbd|\",\"r|^/dev/loop3$|\"] filter=[\"r|^/dev/nbd|\",\"r|^/dev/loop3$|\"]"
        );
        let host_config =
            "devices {\n\tfilter=[\"a|/dev/sd.*|\",\"r|.*|\"]\n\tglobal_filter=\"r|/dev/zd.*|\"\n}\n";
        assert_eq!(
            compose(&rejected[..1], &rejected[1..], &HostConfig::read(host_config)),
            " global_filter=[\"r|^/dev/nbd|\",\"r|^/dev/loop3$|\",\"r|/dev/zd.*|\"] filter=[\"r|^/dev/nbd|\",\"a|/dev/sd.*|\",\"r|.*|\"]"
        );
    }

    fn put(sys: &Path, path: &str, text: &str) {
        let path = sys.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn reject_patterns(sys: &Path) -> Vec<String> {
        patterns(sys, &on_volumes(sys))
    }

    #[test]
    fn devices_stacked_on_volumes_are_rejected_by_every_name() {
        let sys = tempfile::tempdir().unwrap();
        let put = |path: &str, text: &str| put(sys.path(), path, text);
        // LUKS on a partition, with a partitioned RAID on top. Also a disk with the host's own LVM.
        put("nbd0/nbd0p1/partition", "1");
        put("nbd0p1/holders/dm-7", "");
        put("dm-7/dm/name", "luks-a.b\n");
        put("dm-7/holders/md127", "");
        put("md127/md127p1/partition", "1");
        put("sda/holders/dm-1", "");
        put("dm-1/dm/name", "vg-root");
        put("loop3/loop/backing_file", "/var/lib/stor/s1/fuse/x/volume\n");
        put("loop3/loop3p1/partition", "1");
        put("loop4/loop/backing_file", "/srv/disk.img\n");
        assert_eq!(
            reject_patterns(sys.path()),
            [
                "^/dev/nbd",
                "^/dev/ublkb",
                "^/dev/stor/",
                "^/dev/dm-7$",
                "^/dev/mapper/luks-a.b$",
                "^/dev/loop3$",
                "^/dev/loop3p1$",
                "^/dev/md127$",
                "^/dev/md127p1$",
            ]
        );
    }

    /// The host's volume group may be on a RAID that has an nbd device as a member.
    #[test]
    fn foreign_nbd_device_and_its_holders_are_not_rejected() {
        let sys = tempfile::tempdir().unwrap();
        let put = |path: &str, text: &str| put(sys.path(), path, text);
        // One device of Stor and one free device.
        put("nbd0/pid", "7");
        put("nbd0/backend", "stor:x:/run/stor\n");
        put("nbd0/holders/dm-3", "");
        put("nbd1/size", "0");
        let before = ["^/dev/nbd", "^/dev/ublkb", "^/dev/stor/", "^/dev/dm-3$"];
        assert_eq!(reject_patterns(sys.path()), before);
        // qemu-nbd does not set a backend identifier.
        put("nbd12/pid", "8");
        put("nbd12/nbd12p1/partition", "1");
        put("nbd12p1/partition", "1");
        put("nbd12p1/holders/md0", "");
        put("md0/size", "9");
        assert_eq!(
            reject_patterns(sys.path()),
            [
                "^/dev/nbd(0|1)(p[0-9]+)?$",
                "^/dev/ublkb",
                "^/dev/stor/",
                "^/dev/dm-3$"
            ]
        );
        put("nbd12/backend", "theirs\n");
        assert_eq!(reject_patterns(sys.path()).len(), 4);
    }

    #[test]
    fn links_are_rejected_when_both_host_filters_accept() {
        let accepts_in_both = |global: &str| {
            let accepts_in_both =
                "devices {\n\tfilter=[\"r|/dev/x|\",\"a|.*|\"]\n\tglobal_filter=[GLOBAL]\n}\n";
            HostConfig::read(&accepts_in_both.replace("GLOBAL", global)).accepts_in_both()
        };
        assert!(accepts_in_both("\"a|.*|\"") && !accepts_in_both("\"r|/dev/a|\"") && !accepts_in_both(""));

        let machine = tempfile::tempdir().unwrap();
        let (sys, dev) = (machine.path().join("sys"), machine.path().join("dev"));
        put(&sys, "nbd0/dev", "43:0\n");
        put(&sys, "nbd0/holders/dm-7", "");
        put(&sys, "dm-7/dev", "253:7\n");
        put(&sys, "dm-7/dm/name", "guest-root\n");
        put(&sys, "sda/dev", "8:0\n");
        // The third link is absolute, as LVM creates it without udev.
        let root = dev.join("mapper/guest-root");
        for (link, target) in [
            ("disk/by-uuid/a-1", Path::new("../../nbd0")),
            ("disk/by-uuid/b-2", Path::new("../../sda")),
            ("guest/root", &root),
            ("drbd/by-res/db1/0", &dev.join("nbd0")),
            ("drbd/by-res/real/0", Path::new("../../../drbd1000")),
            ("stor/db1", Path::new("../nbd0")),
        ] {
            let link = dev.join(link);
            fs::create_dir_all(link.parent().unwrap()).unwrap();
            std::os::unix::fs::symlink(target, link).unwrap();
        }
        let mut found = links(&sys, &dev, &on_volumes(&sys));
        found.sort();
        assert_eq!(
            found,
            [
                "^/dev/block/(253:7|43:0)$",
                "^/dev/disk/by-uuid/a-1$",
                "^/dev/drbd/by-res/db1/0$",
                "^/dev/guest/root$"
            ]
        );
    }
}
