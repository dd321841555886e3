//! Idempotent operations on configfs.

use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use rustix::mount::MountFlags;

use super::error::{Result, file_error};

const ROOT: &str = "/sys/kernel/config";
const MAGIC: rustix::fs::FsWord = 0x6265_6570;
/// The mode that marks a directory as Stor's, where its name cannot. The sticky bit has no other effect here.
const OWN_MODE: u32 = 0o1700;

/// Mounts configfs if the kernel has it. A container does not inherit the host's mount.
pub(super) fn mount() -> Result {
    if rustix::fs::statfs(ROOT).is_ok_and(|found| found.f_type == MAGIC) {
        return Ok(());
    }
    let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    match rustix::mount::mount("configfs", ROOT, "configfs", flags, None) {
        Ok(()) | Err(Errno::BUSY | Errno::NOENT | Errno::NODEV) => Ok(()),
        Err(error) => Err(file_error("mount", Path::new(ROOT))(error.into())),
    }
}

/// A directory or link in configfs, which need not exist.
#[derive(Debug)]
pub(super) struct Item(pub(super) PathBuf);

impl Item {
    pub(super) fn at(path: &str) -> Self {
        Self(Path::new(ROOT).join(path))
    }

    pub(super) fn join(&self, path: &str) -> Self {
        Self(self.0.join(path))
    }

    pub(super) fn exists(&self) -> bool {
        self.0.exists()
    }

    /// The names of the entries. Empty if the directory does not exist.
    pub(super) fn list(&self) -> Result<Vec<String>> {
        let name = |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
        let names = fs::read_dir(&self.0).and_then(|entries| entries.map(name).collect());
        self.tolerate("list", names, &[ErrorKind::NotFound])
    }

    /// Creates the directory and its parents.
    pub(super) fn create(&self) -> Result {
        fs::create_dir_all(&self.0).map_err(file_error("create", &self.0))
    }

    /// Creates the directory and marks it as Stor's. Returns `false` if it exists.
    pub(super) fn create_own(&self) -> Result<bool> {
        let is_new = self.tolerate(
            "create",
            fs::create_dir(&self.0).map(|()| true),
            &[ErrorKind::AlreadyExists],
        )?;
        if is_new {
            self.set_mode(OWN_MODE)?;
        }
        Ok(is_new)
    }

    pub(super) fn is_own(&self) -> bool {
        fs::metadata(&self.0).is_ok_and(|found| found.permissions().mode() & 0o7777 == OWN_MODE)
    }

    pub(super) fn set_mode(&self, mode: u32) -> Result {
        fs::set_permissions(&self.0, Permissions::from_mode(mode)).map_err(file_error("protect", &self.0))
    }

    pub(super) fn remove(&self) -> Result {
        self.tolerate("remove", fs::remove_dir(&self.0), &[ErrorKind::NotFound])
    }

    /// Removes the directory, unless it has children or a link points to it.
    pub(super) fn remove_if_unused(&self) -> Result {
        let harmless = [
            ErrorKind::NotFound,
            ErrorKind::ResourceBusy,
            ErrorKind::DirectoryNotEmpty,
        ];
        self.tolerate("remove", fs::remove_dir(&self.0), &harmless)
    }

    pub(super) fn link_to(&self, target: &Self) -> Result {
        self.tolerate("create", symlink(&target.0, &self.0), &[ErrorKind::AlreadyExists])
    }

    pub(super) fn unlink(&self) -> Result {
        self.tolerate("remove", fs::remove_file(&self.0), &[ErrorKind::NotFound])
    }

    /// Reads an attribute. It is empty if it does not exist.
    pub(super) fn get(&self, attribute: &str) -> Result<String> {
        let file = self.join(attribute);
        let text = file.tolerate("read", fs::read_to_string(&file.0), &[ErrorKind::NotFound])?;
        Ok(text.trim().to_owned())
    }

    /// Writes an attribute unless it has the value. The kernel refuses many writes to an object in use.
    pub(super) fn set(&self, attribute: &str, value: &str) -> Result {
        if self.get(attribute)? == value {
            return Ok(());
        }
        self.write(attribute, value)
    }

    pub(super) fn write(&self, attribute: &str, value: &str) -> Result {
        let path = self.0.join(attribute);
        let file = OpenOptions::new().write(true).open(&path);
        file.and_then(|mut file| file.write_all(value.as_bytes()))
            .map_err(file_error("write", &path))
    }

    fn tolerate<T: Default>(
        &self,
        action: &'static str,
        result: io::Result<T>,
        harmless: &[ErrorKind],
    ) -> Result<T> {
        match result {
            Err(error) if harmless.contains(&error.kind()) => Ok(T::default()),
            other => other.map_err(file_error(action, &self.0)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn existing_directory_does_not_become_stors() {
        let dir = tempfile::tempdir().unwrap();
        let [own, foreign] = ["own", "foreign"].map(|name| Item(dir.path().join(name)));
        foreign.create().unwrap();
        assert!(own.create_own().unwrap() && own.is_own());
        assert!(!foreign.create_own().unwrap() && !foreign.is_own());
    }

    #[test]
    fn failed_write_does_not_show_the_value() {
        let dir = tempfile::tempdir().unwrap();
        let error = Item(dir.path().to_owned()).set("password", "hidden").unwrap_err();
        assert!(!format!("{error} {error:?}").contains("hidden"));
    }
}
