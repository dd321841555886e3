//! Test data for a mounted volume: a tree of real files, copied from this machine, hashed during the copy and
//! verified later.

use std::fs;
use std::path::{Path, PathBuf};

use crate::error::Failure;
use crate::quickstart::directory::io_failure;

/// Directories that hold many files of varying size on a typical machine.
const SOURCES: [&str; 5] = [
    "/usr/share/doc",
    "/usr/lib/python3",
    "/usr/share/perl",
    "/usr/share",
    "/usr/lib",
];
/// The copy stops after this many bytes, well below the volume size.
const MAX_BYTES: u64 = 128 << 20;
const MAX_FILES: usize = 20_000;
/// Larger files are skipped, so that a few files do not use up the byte limit.
const MAX_FILE_SIZE: u64 = 16 << 20;
const MAX_DEPTH: usize = 16;

/// The list of copied files and their total size.
#[derive(Clone, Debug, Default)]
pub(crate) struct Manifest {
    /// Each file's path, relative to the mount point, and its hash.
    files: Vec<(PathBuf, blake3::Hash)>,
    bytes: u64,
}

/// Copies files into the file system at `mount_point` and makes them durable.
pub(crate) fn copy(mount_point: &Path) -> Result<Manifest, Failure> {
    let mut manifest = Manifest::default();
    let root = mount_point.join("tree");
    for source in SOURCES {
        manifest.copy_tree(Path::new(source), mount_point, &root, 0)?;
    }
    if manifest.files.is_empty() {
        return Err(Failure::failed("no files found to copy into the volume")
            .detail(format!("searched in {}", SOURCES.join(", "))));
    }
    let handle = fs::File::open(mount_point).map_err(|e| io_failure("open", mount_point, &e))?;
    rustix::fs::syncfs(&handle).map_err(|e| io_failure("sync", mount_point, &e.into()))?;
    Ok(manifest)
}

impl Manifest {
    pub(crate) fn files(&self) -> usize {
        self.files.len()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    fn is_full(&self) -> bool {
        self.bytes >= MAX_BYTES || self.files.len() >= MAX_FILES
    }

    fn copy_tree(
        &mut self,
        source: &Path,
        mount_point: &Path,
        root: &Path,
        depth: usize,
    ) -> Result<(), Failure> {
        if depth > MAX_DEPTH || self.is_full() {
            return Ok(());
        }
        // Skip unreadable directories.
        let Ok(entries) = fs::read_dir(source) else {
            return Ok(());
        };
        let mut entries: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
        entries.sort();
        for path in entries {
            let Ok(metadata) = fs::symlink_metadata(&path) else {
                continue;
            };
            if metadata.is_dir() {
                self.copy_tree(&path, mount_point, root, depth + 1)?;
            } else if metadata.is_file() && metadata.len() <= MAX_FILE_SIZE && !self.is_full() {
                self.copy_file(&path, mount_point, root)?;
            }
        }
        Ok(())
    }

    fn copy_file(&mut self, path: &Path, mount_point: &Path, root: &Path) -> Result<(), Failure> {
        let target = root.join(path.strip_prefix("/").unwrap_or(path));
        if target.exists() {
            return Ok(()); // already copied: one source directory contains another
        }
        let Ok(content) = fs::read(path) else {
            return Ok(());
        };
        let parent = target.parent().unwrap_or(root);
        fs::create_dir_all(parent).map_err(|e| io_failure("create directory", parent, &e))?;
        fs::write(&target, &content).map_err(|e| io_failure("write", &target, &e))?;
        self.bytes += u64::try_from(content.len()).unwrap_or(0);
        let name = target.strip_prefix(mount_point).unwrap_or(&target).to_owned();
        self.files.push((name, blake3::hash(&content)));
        Ok(())
    }

    /// Reads every file back and verifies its hash.
    pub(crate) fn check(&self, mount_point: &Path) -> Result<(), Failure> {
        for (name, hash) in &self.files {
            let path = mount_point.join(name);
            let content = fs::read(&path).map_err(|e| io_failure("read", &path, &e))?;
            if blake3::hash(&content) != *hash {
                return Err(Failure::failed(format!("data mismatch in {}", name.display())));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_or_missing_file_is_detected() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::create_dir(from.path().join("d")).unwrap();
        fs::write(from.path().join("d/a"), "alpha").unwrap();
        fs::write(from.path().join("b"), "").unwrap();
        std::os::unix::fs::symlink("b", from.path().join("link")).unwrap();
        let mut manifest = Manifest::default();
        let root = to.path().join("tree");
        manifest.copy_tree(from.path(), to.path(), &root, 0).unwrap();
        assert_eq!((manifest.files(), manifest.bytes()), (2, 5));
        manifest.check(to.path()).unwrap();
        let copy = root.join(from.path().strip_prefix("/").unwrap()).join("d/a");
        fs::write(&copy, "alphA").unwrap();
        assert!(
            manifest
                .check(to.path())
                .unwrap_err()
                .title
                .contains("data mismatch")
        );
        fs::remove_file(&copy).unwrap();
        assert!(manifest.check(to.path()).is_err());
    }
}
