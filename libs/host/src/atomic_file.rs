//! Atomic replacement of small files: write a temporary file, sync it, rename it, sync the directory.
//!
//! After a crash at any point a reader finds either the old content or the new content. A crash may leave the
//! temporary file behind; the next replacement removes it. Concurrent writers of one path are not supported.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

/// Suffix that turns the name of a file into the name of its temporary file.
pub const TEMPORARY_SUFFIX: &str = ".new";

/// Mode of a file that only its owner may read and write.
pub const OWNER_ONLY: u32 = 0o600;

/// Replaces the content of `path`. When this returns, the new content is durable.
///
/// The new file has `mode`, less the umask.
pub fn replace(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    Draft::create(path, mode)?.write(content)?.commit()
}

/// Makes the creations, renames and removals in a directory durable.
pub fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

/// An empty temporary file: the first step of [`replace`], for callers that act between the steps.
#[derive(Debug)]
pub struct Draft<'a> {
    path: &'a Path,
    temporary: PathBuf,
    file: File,
}

impl<'a> Draft<'a> {
    /// Creates the temporary file for `path` with `mode`, less the umask. Removes a leftover one first.
    pub fn create(path: &'a Path, mode: u32) -> io::Result<Self> {
        let Some(name) = path.file_name() else {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "the path has no file name",
            ));
        };
        let mut name = name.to_owned();
        name.push(TEMPORARY_SUFFIX);
        let temporary = path.with_file_name(name);
        match fs::remove_file(&temporary) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Self::create_at(path, temporary, mode),
        }
    }

    /// Like [`Draft::create`], with a temporary file that the caller names. It must be in the directory of
    /// `path` and must not exist.
    pub fn create_at(path: &'a Path, temporary: PathBuf, mode: u32) -> io::Result<Self> {
        // The content may be a secret. An existing file could have a wider mode, or be open in another process.
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(&temporary)?;
        Ok(Self {
            path,
            temporary,
            file,
        })
    }

    /// The temporary file, for setting its owner or permissions.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Writes and syncs the content.
    pub fn write(mut self, content: &[u8]) -> io::Result<SyncedDraft<'a>> {
        self.file.write_all(content)?;
        // Otherwise the rename could reach the disk first, and a power cut would leave an empty file.
        self.file.sync_all()?;
        Ok(SyncedDraft(self))
    }
}

/// A temporary file whose content is durable.
#[derive(Debug)]
#[must_use = "the file is only replaced by `commit`"]
pub struct SyncedDraft<'a>(Draft<'a>);

impl SyncedDraft<'_> {
    /// The path of the temporary file.
    pub fn temporary(&self) -> &Path {
        &self.0.temporary
    }

    /// Renames the temporary file over the target and syncs the directory.
    pub fn commit(self) -> io::Result<()> {
        let Draft { path, temporary, .. } = self.0;
        fs::rename(temporary, path)?;
        // The parent of a bare file name is the empty path.
        let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
        sync_directory(parent.unwrap_or(Path::new(".")))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn leftover_temporary_file_does_not_affect_content_or_mode() {
        let dir = tempfile::tempdir().unwrap();
        let (path, leftover) = (dir.path().join("state.json"), dir.path().join("state.json.new"));
        fs::write(&leftover, "half of a longer file").unwrap();
        fs::set_permissions(&leftover, fs::Permissions::from_mode(0o666)).unwrap();
        replace(&path, b"new", OWNER_ONLY).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(!leftover.exists());
    }

    #[test]
    fn old_content_is_kept_until_commit() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.json");
        fs::write(&path, "old").unwrap();
        let draft = Draft::create(&path, OWNER_ONLY).unwrap().write(b"new").unwrap();
        assert_eq!(draft.temporary(), dir.path().join("state.json.new"));
        assert_eq!(fs::read(&path).unwrap(), b"old");
        draft.commit().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
    }

    #[test]
    fn path_without_file_name_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let error = replace(&dir.path().join(".."), b"", OWNER_ONLY).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
    }
}
