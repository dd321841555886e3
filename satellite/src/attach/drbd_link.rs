//! The symbolic links under which LINSTOR's clients expect a volume's device: `drbd/by-res/NAME/0`, beside the
//! device directory.
//!
//! Real DRBD may use the same directory, so an entry is never overwritten. Before a link is created, its name
//! and target are recorded in the engine's directory. The link can therefore be removed when neither the name
//! nor the device is known any more. Every call blocks.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::{Path, PathBuf};

use stor_replication::ids::VolumeId;

use super::device::{DeviceError, DrbdLink, Owner, failed};
use crate::state_dir::Paths;

/// The name of the link in a resource's directory. It is the number of the resource's only volume.
const VOLUME_NUMBER: &str = "0";

fn record_path(paths: &Paths, volume: VolumeId) -> PathBuf {
    paths.engine(volume).join("drbd-link")
}

/// Whether the volume may have a link.
pub(super) fn is_recorded(paths: &Paths, volume: VolumeId) -> bool {
    record_path(paths, volume).exists()
}

/// The DRBD links of this node's volumes.
#[derive(Debug)]
pub(super) struct DrbdLinks {
    paths: Paths,
    by_res: PathBuf,
}

impl DrbdLinks {
    pub(super) fn new(paths: Paths, device_dir: &Path) -> Self {
        let by_res = device_dir.parent().unwrap_or(device_dir).join("drbd/by-res");
        Self { paths, by_res }
    }

    /// Returns `None` for a name that could leave the directory.
    fn link(&self, name: &str, device: &Path) -> Option<DrbdLink> {
        stor_name::linstor::to_stor(name).map(|_| DrbdLink {
            path: self.by_res.join(name).join(VOLUME_NUMBER),
            device: device.to_owned(),
        })
    }

    fn recorded(&self, volume: VolumeId) -> Option<DrbdLink> {
        let record = fs::read_to_string(record_path(&self.paths, volume)).ok()?;
        let (name, device) = record.split_once(' ')?;
        self.link(name, Path::new(device))
    }

    /// Makes `name` the volume's only link. `owner` identifies the owner of an existing entry. Idempotent.
    pub(super) fn create(
        &self,
        volume: VolumeId,
        name: &str,
        device: &Path,
        owner: impl FnOnce(&Path) -> Result<Owner, DeviceError>,
    ) -> Result<DrbdLink, DeviceError> {
        let invalid = || DeviceError::Failed(format!("invalid DRBD resource name {name:?}"));
        let link = self.link(name, device).ok_or_else(invalid)?;
        if link.exists() && self.recorded(volume).as_ref() == Some(&link) {
            return Ok(link);
        }
        self.remove(volume)?;
        let directory = self.by_res.join(name);
        // DRBD 8 makes this a link to the device.
        if fs::symlink_metadata(&directory).is_ok_and(|found| !found.is_dir()) {
            return Err(occupied(&directory, "not a directory"));
        }
        match owner(&link.path)? {
            Owner::Absent => {}
            Owner::Us => unlink(&link.path)?,
            Owner::Other(description) => return Err(occupied(&link.path, &description)),
        }
        let record = record_path(&self.paths, volume);
        fs::write(&record, format!("{name} {}", device.display()))
            .map_err(|error| failed("write", &record, error))?;
        let created = DirBuilder::new().recursive(true).mode(0o755).create(&directory);
        created
            .and_then(|()| symlink(device, &link.path))
            .map_err(|error| failed("create", &link.path, error))?;
        Ok(link)
    }

    /// Removes the volume's recorded link, unless something else has replaced it.
    pub(super) fn remove(&self, volume: VolumeId) -> Result<(), DeviceError> {
        match self.recorded(volume) {
            Some(link) if link.exists() => unlink(&link.path)?,
            Some(link) => remove_empty_directory(&link.path),
            None => {}
        }
        remove_if_present(&record_path(&self.paths, volume))
    }

    /// Removes the links to these devices, which finds them even if the state directory was lost.
    pub(super) fn remove_by_target(&self, devices: &[PathBuf]) -> Result<(), DeviceError> {
        let resources = fs::read_dir(&self.by_res).into_iter().flatten().flatten();
        resources
            .map(|resource| resource.path().join(VOLUME_NUMBER))
            .filter(|link| fs::read_link(link).is_ok_and(|target| devices.contains(&target)))
            .try_for_each(|link| unlink(&link))
    }
}

fn occupied(path: &Path, description: &str) -> DeviceError {
    DeviceError::Failed(format!(
        "{} already exists ({description}) and does not belong to this volume; take down the DRBD resource of \
         that name on this node (drbdadm down), or move the entry",
        path.display()
    ))
}

fn unlink(link: &Path) -> Result<(), DeviceError> {
    remove_if_present(link)?;
    remove_empty_directory(link);
    Ok(())
}

fn remove_empty_directory(link: &Path) {
    // A directory with other entries stays.
    drop(link.parent().map(fs::remove_dir));
}

fn remove_if_present(path: &Path) -> Result<(), DeviceError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed("remove", path, error)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::attach::device::{Devices as _, Teardown};
    use crate::attach::kernel::KernelDevices;
    use crate::state_dir::StateDir;

    struct Node {
        devices: KernelDevices,
        links: DrbdLinks,
        _directory: tempfile::TempDir,
    }

    impl Node {
        fn new() -> Self {
            let directory = tempfile::tempdir().unwrap();
            let state = StateDir::open(&directory.path().join("state"), "k1").unwrap();
            let (paths, device_dir) = (state.paths().clone(), directory.path().join("dev/stor"));
            paths.create_engine_dirs(VolumeId::default()).unwrap();
            Self {
                links: DrbdLinks::new(paths.clone(), &device_dir),
                devices: KernelDevices::new(paths, device_dir),
                _directory: directory,
            }
        }

        /// Links a loop device that does not exist.
        fn create(&self, name: &str, number: u32) -> Result<DrbdLink, DeviceError> {
            let (volume, device) = (
                VolumeId::default(),
                PathBuf::from(format!("/dev/loop9000{number}")),
            );
            (self.links).create(volume, name, &device, |link| self.devices.owner(volume, link))
        }

        fn plant(&self, entry: &str, target: &str) -> PathBuf {
            let path = self.links.by_res.join(entry);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            drop(fs::remove_file(&path));
            symlink(target, &path).unwrap();
            path
        }

        fn take_down(&self) {
            let removed = self.devices.take_down(VolumeId::default(), "", Teardown::Forced);
            removed.unwrap();
        }

        fn resources(&self) -> usize {
            fs::read_dir(&self.links.by_res).unwrap().count()
        }
    }

    #[test]
    fn link_follows_the_name_and_the_device_and_is_removed_without_either() {
        let node = Node::new();
        let first = node.create("Db_1", 1).unwrap();
        assert!(first.exists() && first.path.ends_with("dev/drbd/by-res/Db_1/0"));
        assert_eq!(node.create("Db_1", 1).unwrap(), first);
        assert!(node.create("Db_1", 2).unwrap().exists() && !first.exists());
        assert!(node.create("DB_1", 2).unwrap().exists());
        assert_eq!(node.resources(), 1);
        node.take_down();
        assert_eq!(node.resources(), 0);
        assert!(!is_recorded(&node.links.paths, VolumeId::default()));
    }

    #[test]
    fn unrecorded_link_is_replaced_if_it_dangles_and_is_found_by_its_target() {
        let node = Node::new();
        node.plant("db/0", "/dev/loop90007");
        let link = node.create("db", 1).unwrap();
        assert!(link.exists());
        node.plant("other/0", "/dev/loop90008");
        node.links.remove_by_target(&[link.device]).unwrap();
        assert!(node.resources() == 1 && !link.path.is_symlink());
    }

    #[test]
    fn entries_of_drbd_are_never_replaced_or_removed() {
        let node = Node::new();
        node.create("db", 1).unwrap();
        let entries = [("db", "db/0"), ("old", "old")];
        for (name, entry) in entries {
            let path = node.plant(entry, "../../../drbd1000");
            node.take_down();
            let error = node.create(name, 1).unwrap_err().to_string();
            assert!(error.contains("drbdadm down"), "{error}");
            node.take_down();
            assert_eq!(fs::read_link(path).unwrap(), Path::new("../../../drbd1000"));
        }
        for name in ["", "..", "../x", "a b"] {
            assert!(node.create(name, 1).is_err(), "{name:?}");
        }
    }
}
