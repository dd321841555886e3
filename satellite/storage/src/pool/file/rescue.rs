//! Closing of a replica whose files have a fault, without losing what only its descriptors can still reach.
//!
//! The node cannot know whether another replica is good, so it treats each as the last. It stops serving, keeps
//! the descriptors, and lets the next open decide:
//!
//! | the files | the descriptors |
//! |---|---|
//! | were removed, renamed or replaced | are copied back to their paths, and stay open until that succeeds |
//! | have left together with their pool, or their disk has failed | are closed, so that it can be unmounted |
//! | were truncated | are closed, and the open reports the damage |

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use stor_device::file::fsync_dir;

use crate::pool::data::ReplicaData;
use crate::pool::file::replica_files::unfinished;
use crate::pool::file::snapshot::{self, RestoreProgress};
use crate::pool::marker;
use crate::pool::opened_files::{FileFault, OpenedFile, OpenedFiles};
use crate::pool::replica::ReplicaSpec;
use crate::pool::replica::open::{self, Files, OpenError, at};

/// A fault in the files of a served replica.
#[derive(Debug)]
pub struct Finding {
    /// The files that were checked.
    pub files: Arc<OpenedFiles>,
    /// What is wrong with them.
    pub fault: FileFault,
    /// Delays the satellite's exit for as long as it is held.
    pub exit_guard: Option<Arc<()>>,
}

/// What a replica keeps from a [`Finding`] until it is served again.
#[derive(Debug)]
pub struct Rescue {
    finding: Finding,
    /// The data file and the metadata file.
    held: Option<[File; 2]>,
    /// Unflushed writes may be lost, and the superblock may not say so.
    pub disk_failed: bool,
    copied: bool,
}

impl Rescue {
    /// Keeps the open files of a replica that is being closed.
    pub fn new(finding: Finding, data: ReplicaData, meta: OwnedFd) -> Self {
        Self {
            finding,
            held: Some([data.file, meta.into()]),
            disk_failed: false,
            copied: false,
        }
    }

    /// Puts the files back if necessary, and opens the replica. Blocks for as long as the copy takes.
    pub fn reopen(&mut self, spec: &ReplicaSpec, progress: &RestoreProgress) -> Result<Files, OpenError> {
        let pool = spec.store.location();
        if let Some(held @ [data, meta]) = &self.held {
            self.disk_failed |= data.sync_data().is_err();
            match put_back(&pool, &self.finding.files, held, progress) {
                Ok(copied) => self.copied = copied,
                // A file that has a name, or whose file system is dead, gains nothing from staying open.
                Err(source) if held.iter().any(is_unlinked) => {
                    let path = spec.data.clone();
                    return Err(OpenError::Unrescued {
                        path,
                        data: proc_path(data),
                        meta: proc_path(meta),
                        source,
                    });
                }
                Err(error) => {
                    tracing::warn!(path = %spec.data.display(), %error, "closing the replica's files");
                }
            }
        }
        (self.held, self.finding.exit_guard) = (None, None);
        // In an empty mount point the replica would look lost.
        if let Some((expected, _)) = &self.finding.files.pool
            && !matches!(marker::read(&pool), Ok(Some(found)) if found.id == expected.id)
        {
            return Err(at("find the pool in", &pool)(io::Error::other(
                "check that its file system is mounted",
            )));
        }
        let mut files = open::open(spec)?;
        if self.disk_failed {
            files.metadata.assume_disk_failed();
        }
        if self.copied {
            files.repair = format!(
                "{}; the replica was copied back from its open files",
                self.finding.fault
            );
        }
        Ok(files)
    }
}

fn is_unlinked(file: &File) -> bool {
    file.metadata().is_ok_and(|about| about.nlink() == 0)
}

fn proc_path(file: &File) -> PathBuf {
    let process = fs::canonicalize("/proc/self").unwrap_or_else(|_| "/proc/self".into());
    process.join(format!("fd/{}", file.as_raw_fd()))
}

/// Copies the displaced files to their paths. Returns whether there were any.
fn put_back(
    pool: &Path,
    files: &OpenedFiles,
    held: &[File; 2],
    progress: &RestoreProgress,
) -> io::Result<bool> {
    let mut displaced = Vec::new();
    for (opened, file) in [&files.data, &files.meta].into_iter().zip(held) {
        match opened.check(0) {
            Err(FileFault::Displaced(_)) => displaced.push((opened, file)),
            result => result.map_err(io::Error::other)?,
        }
    }
    if displaced.is_empty() {
        return Ok(false);
    }
    restore_pool(pool, files, held)?;
    let directory = files.data.path.parent().unwrap_or(pool);
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    fsync_dir(pool)?;
    // Other files go first, so that a crash during the copy cannot leave them to be served.
    for (opened, _) in &displaced {
        if opened.path.try_exists()? {
            let aside = format!("displaced-{}", fs::metadata(&opened.path)?.ino());
            fs::rename(&opened.path, opened.path.with_added_extension(aside))?;
            fsync_dir(directory)?;
        }
    }
    let copy = |(opened, file): &(&OpenedFile, &File)| {
        let target = unfinished(&opened.path);
        snapshot::remove(&target)?;
        snapshot::restore(&proc_path(file), &target, file.metadata()?.len(), progress, None)
    };
    displaced.iter().try_for_each(copy)?;
    // As at the creation, the metadata gets its name last.
    for (opened, _) in &displaced {
        fs::rename(unfinished(&opened.path), &opened.path)?;
        fsync_dir(directory)?;
    }
    Ok(true)
}

/// Makes sure that `pool` is the pool of the files. Creates its directory and marker if they were removed too.
fn restore_pool(pool: &Path, files: &OpenedFiles, held: &[File; 2]) -> io::Result<()> {
    let gone = || {
        io::Error::other(format!(
            "{} is no longer the pool; mount it again",
            pool.display()
        ))
    };
    let (expected, inode) = files.pool.as_ref().ok_or_else(gone)?;
    let nearest = pool
        .ancestors()
        .find_map(|path| fs::metadata(path).ok())
        .ok_or_else(gone)?;
    let was_removed = held.iter().any(is_unlinked);
    if nearest.dev() != held[0].metadata()?.dev() || !(was_removed || nearest.ino() == *inode) {
        return Err(gone());
    }
    match marker::read(pool).map_err(io::Error::other)? {
        Some(found) if found.id == expected.id => Ok(()),
        None if was_removed => {
            DirBuilder::new().recursive(true).mode(0o700).create(pool)?;
            fsync_dir(pool.parent().unwrap_or(pool))?;
            marker::write(pool, expected).map_err(io::Error::other)
        }
        Some(_) | None => Err(gone()),
    }
}
