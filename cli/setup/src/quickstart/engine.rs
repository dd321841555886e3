//! Discovery of a quickstart's engines and the users of their devices, from `/proc` and `/sys`. It queries no
//! daemon, because it must work after the daemons have exited.
//!
//! An engine whose device is in use must not be killed. While the engine lives, I/O on the device only
//! blocks, and it resumes after the next start. Without the engine, applications get I/O errors and lose
//! unwritten data.

use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use stor_host::mountinfo;
use stor_host::process::{self, CommandLine};

/// An engine whose volume is a block device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Engine {
    pub(crate) pid: i32,
    /// The id of the engine's volume.
    pub(crate) volume: String,
    /// The node that the engine runs on.
    pub(crate) node: String,
    pub(crate) device: PathBuf,
    /// The users of the device, such as "mounted on /mnt". Empty if none is visible.
    pub(crate) users: Vec<String>,
}

/// Returns every engine of the cluster in `dir` that has a block device.
pub(crate) fn with_device(dir: &Path) -> Vec<Engine> {
    let devices = devices(Path::new("/sys/block"));
    let find = |pid: i32| {
        let line = CommandLine::of(pid)?;
        let (volume, node) = volume_and_node(&line, dir)?;
        let by_volume = devices
            .iter()
            .find(|(_, backing)| belongs_to_volume(backing, &volume));
        let name = by_volume.map(|(name, _)| name.clone()).or_else(|| ublk_of(pid))?;
        Some(Engine {
            pid,
            volume,
            node,
            device: PathBuf::from(format!("/dev/{name}")),
            users: users(&name),
        })
    };
    super::process::all(dir).into_iter().filter_map(find).collect()
}

/// Extracts the volume id and node name from an engine's command line.
fn volume_and_node(line: &CommandLine, dir: &Path) -> Option<(String, String)> {
    if !line.has_subcommand("engine") {
        return None;
    }
    let volume = line.value_of("--volume")?.to_str()?.to_owned();
    let below = Path::new(line.value_of("--control")?).strip_prefix(dir).ok()?;
    let node = below.components().next()?.as_os_str().to_str()?.to_owned();
    Some((volume, node))
}

/// Returns the ublk device that a process serves, identified by its open files.
fn ublk_of(pid: i32) -> Option<String> {
    process::open_files(pid)
        .find_map(|file| Some(format!("ublkb{}", file.to_str()?.strip_prefix("/dev/ublkc")?)))
}

/// Lists loop devices with their backing files, and Stor's nbd devices with their volume ids. Other devices
/// are omitted.
fn devices(block: &Path) -> Vec<(String, PathBuf)> {
    let entries = fs::read_dir(block).into_iter().flatten().flatten();
    let inspect = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let is_kind = |kind| {
            name.strip_prefix(kind)
                .is_some_and(|n: &str| n.parse::<u32>().is_ok())
        };
        let read = |file| fs::read(entry.path().join(file)).ok();
        let backing = if is_kind("loop") {
            let file = read("loop/backing_file")?;
            PathBuf::from(std::ffi::OsStr::from_bytes(file.trim_ascii_end()))
        } else if is_kind("nbd") {
            // The format is `stor:VOLUME:NODE:STATE-DIRECTORY`.
            let backend = String::from_utf8(read("backend")?).ok()?;
            PathBuf::from(backend.strip_prefix("stor:")?.split(':').next()?)
        } else {
            return None;
        };
        Some((name, backing))
    };
    entries.filter_map(inspect).collect()
}

/// Whether a device belongs to `volume`. `backing` is the volume id for an nbd device, or a file in the FUSE
/// mount, which is named after the volume.
fn belongs_to_volume(backing: &Path, volume: &str) -> bool {
    backing.components().any(|part| part.as_os_str() == volume)
}

/// Lists the visible users of a device: mounts and stacked devices or, failing that, processes that have it
/// open.
fn users(name: &str) -> Vec<String> {
    let number = fs::read_to_string(format!("/sys/block/{name}/dev")).unwrap_or_default();
    let table = mountinfo::read().unwrap_or_default();
    let mut users = mounts(&table, number.trim());
    let holders = fs::read_dir(format!("/sys/block/{name}/holders"));
    users.extend(holders.into_iter().flatten().flatten().filter_map(|holder| {
        let name = holder.file_name().into_string().ok()?;
        Some(format!("held by /dev/{name}"))
    }));
    if users.is_empty() {
        users = openers(Path::new(&format!("/dev/{name}")));
    }
    users
}

/// Lists the mounts of the device with `number`, given as `major:minor` as in mountinfo.
fn mounts(table: &[u8], number: &str) -> Vec<String> {
    mountinfo::parse(table)
        .filter(|mount| mount.device_number() == number)
        .map(|mount| format!("mounted on {}", mount.mount_point))
        .collect()
}

/// Lists the processes that have the device open.
fn openers(device: &Path) -> Vec<String> {
    process::pids()
        .filter(|pid| process::has_open(*pid, device))
        .map(|pid| {
            format!(
                "opened by {} (process {pid})",
                process::name(pid).unwrap_or_default()
            )
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "0191d5b4-0000-7000-8000-000000000001";

    #[test]
    fn volume_and_node_are_parsed_from_engine_command_line() {
        let line =
            format!("stor-satellite\0engine\0--volume\0{ID}\0--control\0/d/k1/engines/{ID}/control.sock\0");
        let found = |dir: &str| volume_and_node(&CommandLine::parse(line.as_bytes()), Path::new(dir));
        assert_eq!(found("/d"), Some((ID.into(), "k1".into())));
        assert_eq!(found("/other"), None);
        let agent = b"stor-satellite\0run\0--node\0k1\0--state-dir\0/d/k1\0";
        assert_eq!(volume_and_node(&CommandLine::parse(agent), Path::new("/d")), None);
    }

    #[test]
    fn mounts_are_matched_by_device_number() {
        let info =
            b"30 1 7:3 / /mnt/db rw - ext4 /dev/loop3 rw\n31 1 7:33 / /mnt/x rw - ext4 /dev/loop33 rw\n";
        assert_eq!(mounts(info, "7:3"), ["mounted on /mnt/db"]);
        assert_eq!(mounts(info, "7:4").first(), None);
    }

    #[test]
    fn devices_are_identified_by_backing_file_or_nbd_backend() {
        let block = tempfile::tempdir().unwrap();
        for name in ["loop3/loop", "loop4", "sda", "nbd0", "nbd1", "nbd2"] {
            fs::create_dir_all(block.path().join(name)).unwrap();
        }
        let file = format!("/d/k1/fuse/{ID}/volume");
        fs::write(block.path().join("loop3/loop/backing_file"), format!("{file}\n")).unwrap();
        fs::write(block.path().join("nbd1/backend"), format!("stor:{ID}:/d/k1\n")).unwrap();
        fs::write(block.path().join("nbd2/backend"), "another's\n").unwrap();
        let mut found = devices(block.path());
        found.sort();
        let expected = [("loop3".into(), file.into()), ("nbd1".into(), ID.into())];
        assert_eq!(found, expected);
        assert!(
            found
                .iter()
                .all(|(_, backing)| belongs_to_volume(backing, ID) && !belongs_to_volume(backing, "0191d5b4"))
        );
    }
}
