//! The file that an export writes. It has its final name only once it is complete and durable.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use stor_host::atomic_file::{OWNER_ONLY, sync_directory};
use stor_input::disk_image::Format;

use crate::error::{Exit, Failure};
use crate::output::note;

/// A sparse file under a temporary name, which is removed on drop.
#[derive(Debug)]
pub struct ImageFile {
    path: PathBuf,
    temporary: PathBuf,
    overwrite: bool,
}

fn exists(path: &Path) -> Failure {
    Failure::new(Exit::Conflict, format!("{} already exists", path.display()))
        .help("pass --force to replace it")
}

pub fn write_failure(path: &Path, error: &io::Error) -> Failure {
    Failure::failed(format!("cannot write {}: {error}", path.display()))
}

/// The extensions of image formats, compressions and archives.
const FORMAT_EXTENSIONS: &str =
    "qcow2 qcow qed vmdk vhd vhdx vdi hdd dmg ova tar tgz zip 7z gz xz zst zstd bz2 lz4 lzo";

/// Warns if the name of an image promises another format than `format`.
pub fn warn_of_extension(path: &Path, format: Format) {
    let (extension, format) = (
        path.extension()
            .unwrap_or_default()
            .to_string_lossy()
            .to_lowercase(),
        format.name(),
    );
    if extension != format && FORMAT_EXTENSIONS.split(' ').any(|known| known == extension) {
        let path = path.display();
        note(&format!(
            "warning: {path} will be an uncompressed {format} image, although its name ends in .{extension}"
        ));
    }
}

impl ImageFile {
    /// Fails if an export may not replace what is at `path`.
    pub fn check(path: &Path, overwrite: bool) -> Result<(), Failure> {
        match path.symlink_metadata() {
            // A rename would replace a device node or a link, instead of writing to what it stands for.
            Ok(found) if !found.is_file() => Err(Failure::new(
                Exit::Usage,
                format!("{} is not a regular file", path.display()),
            )
            .help("export to a new file; `dd` can then copy it to a device")),
            Ok(_) if !overwrite => Err(exists(path)),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(write_failure(path, &error)),
            _ => Ok(()),
        }
    }

    /// Creates the temporary file as one hole of `size` bytes.
    pub fn create(path: &Path, size: u64, overwrite: bool) -> Result<(Self, File), Failure> {
        let temporary = path.with_file_name(format!("stor-export.{}.part", std::process::id()));
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(OWNER_ONLY)
            .open(&temporary);
        let file = file.map_err(|error| write_failure(&temporary, &error))?;
        let image = Self {
            path: path.to_owned(),
            temporary,
            overwrite,
        };
        file.set_len(size).map_err(|error| write_failure(path, &error))?;
        Ok((image, file))
    }

    /// The name of the file until it is committed.
    pub fn temporary(&self) -> &Path {
        &self.temporary
    }

    /// Gives the file its final name. The caller has synced its data.
    pub fn commit(self) -> Result<(), Failure> {
        let (from, to) = (&self.temporary, &self.path);
        let renamed = if self.overwrite {
            fs::rename(from, to)
        } else {
            match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
                Err(Errno::EXIST) => return Err(exists(to)),
                // NFS does not support the flag.
                Err(Errno::INVAL | Errno::NOSYS) => Self::check(to, false).map(|()| fs::rename(from, to))?,
                result => result.map_err(io::Error::from),
            }
        };
        let directory = to.parent().filter(|parent| !parent.as_os_str().is_empty());
        renamed
            .and_then(|()| sync_directory(directory.unwrap_or(Path::new("."))))
            .map_err(|error| write_failure(to, &error))
    }
}

impl Drop for ImageFile {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_file(&self.temporary)
            && error.kind() != io::ErrorKind::NotFound
        {
            note(&format!("cannot remove {}: {error}", self.temporary.display()));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn only_a_committed_image_remains() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("image");
        let create = |overwrite| ImageFile::create(&path, 1 << 30, overwrite).unwrap().0;
        let count = || fs::read_dir(&directory).unwrap().count();
        drop(create(false));
        assert_eq!(count(), 0);

        let image = create(false);
        fs::write(&path, "written meanwhile").unwrap();
        assert_eq!(image.commit().unwrap_err().exit, Exit::Conflict);
        assert_eq!(ImageFile::check(&path, false).unwrap_err().exit, Exit::Conflict);
        assert_eq!(
            ImageFile::check(directory.path(), true).unwrap_err().exit,
            Exit::Usage
        );

        create(true).commit().unwrap();
        let found = path.metadata().unwrap();
        assert_eq!((count(), found.len(), found.mode() & 0o777), (1, 1 << 30, 0o600));
        assert!(found.blocks() < 64);
    }
}
