//! A directory as an object store.
//!
//! `object_store`'s own implementation is not used. It recreates a missing root, which would fill the mount
//! point of an unmounted share, creates world-readable files, and hides its abandoned temporary files.

use std::collections::BinaryHeap;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, BufWriter, ErrorKind as Io, Read as _, Seek as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use rustix::fs::OFlags;
use uuid::Uuid;

use super::{Backend, Mode, Object, ObjectPage, Part, REPOSITORY_FILE, too_large};
use crate::error::{Error, ErrorKind, Result, blocking};

/// Holds files while they are written.
const TEMPORARY: &str = "tmp";
/// Limits the retries when a concurrent deletion removes an empty directory.
const MAX_PLACE_ATTEMPTS: usize = 8;
/// No key has more levels below a listed directory.
const MAX_DEPTH: usize = 3;

#[derive(Clone, Debug)]
pub(super) struct Directory {
    root: PathBuf,
    swept: Arc<Once>,
}

fn present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == Io::NotFound => Ok(None),
        other => other.map(Some),
    }
}

fn create_directory(path: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == Io::AlreadyExists => Ok(()),
        other => other,
    }
}

fn sync_directory(path: &Path) -> io::Result<()> {
    match File::open(path).and_then(|directory| directory.sync_all()) {
        // Some network file systems cannot sync a directory. A missing one was deleted with its contents.
        Err(error) if matches!(error.kind(), Io::InvalidInput | Io::Unsupported | Io::NotFound) => Ok(()),
        other => other,
    }
}

fn classify(action: &str, path: &Path, error: &io::Error) -> Error {
    let kind = match error.kind() {
        Io::StorageFull | Io::QuotaExceeded | Io::FileTooLarge => ErrorKind::Full,
        Io::PermissionDenied | Io::ReadOnlyFilesystem => ErrorKind::Denied,
        Io::NotFound | Io::NotADirectory => ErrorKind::NoRepository,
        Io::InvalidFilename => ErrorKind::Invalid,
        Io::AlreadyExists => ErrorKind::Exists,
        Io::IsADirectory => ErrorKind::Damaged,
        _ => ErrorKind::Unavailable,
    };
    Error::new(kind, format!("cannot {action} {}: {error}", path.display()))
}

impl Directory {
    pub(super) fn new(root: PathBuf) -> Self {
        Self {
            root,
            swept: Arc::new(Once::new()),
        }
    }

    fn run<T: Send + 'static>(
        &self,
        action: &'static str,
        key: &str,
        work: impl FnOnce(&Self, &Path) -> io::Result<T> + Send + 'static,
    ) -> BoxFuture<'static, Result<T>> {
        let (this, path) = (self.clone(), self.root.join(key));
        Box::pin(blocking(move || {
            work(&this, &path).map_err(|error| classify(action, &path, &error))
        }))
    }

    /// Fails if the repository has vanished, so that an unmounted share does not look like deleted objects.
    fn check_mounted(&self, path: &Path) -> io::Result<()> {
        let marker = self.root.join(REPOSITORY_FILE);
        if path == marker || marker.try_exists()? {
            return Ok(());
        }
        Err(io::Error::new(
            Io::NotFound,
            format!("{REPOSITORY_FILE} is missing"),
        ))
    }

    /// Returns the directories between the root and a file, innermost first.
    fn parents<'a>(&self, path: &'a Path) -> Vec<&'a Path> {
        path.ancestors()
            .skip(1)
            .take_while(|parent| *parent != self.root)
            .collect()
    }

    fn write(&self, path: &Path, data: &[Bytes], mode: Mode) -> io::Result<()> {
        self.check_mounted(path)?;
        if path.ends_with(REPOSITORY_FILE) && !self.root.try_exists()? {
            create_directory(&self.root)?;
            self.root.parent().map_or(Ok(()), sync_directory)?;
        }
        create_directory(&self.root.join(TEMPORARY))?;
        self.sweep();
        let temporary = self.root.join(TEMPORARY).join(Uuid::new_v4().to_string());
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&temporary)?;
        let result = (|| {
            let mut writer = BufWriter::with_capacity(32 << 10, &file);
            data.iter().try_for_each(|part| writer.write_all(part))?;
            writer.flush()?;
            file.sync_all()
        })();
        drop(file);
        let result = result.and_then(|()| {
            for _ in 1..MAX_PLACE_ATTEMPTS {
                if present(self.place(&temporary, path, mode))?.is_some() {
                    return Ok(());
                }
            }
            self.place(&temporary, path, mode)
        });
        drop(fs::remove_file(&temporary));
        result?;
        self.parents(path).into_iter().try_for_each(sync_directory)?;
        sync_directory(&self.root)
    }

    fn place(&self, temporary: &Path, path: &Path, mode: Mode) -> io::Result<()> {
        self.parents(path)
            .into_iter()
            .rev()
            .try_for_each(create_directory)?;
        if mode == Mode::Create {
            match fs::hard_link(temporary, path) {
                Err(error) if lacks_hard_links(&error) => {}
                other => return other,
            }
            if path.try_exists()? {
                return Err(Io::AlreadyExists.into());
            }
        }
        fs::rename(temporary, path)
    }

    /// Removes the temporary files that crashed writers left behind.
    fn sweep(&self) {
        self.swept.call_once(|| {
            let (directory, mut files) = (self.root.join(TEMPORARY), Vec::new());
            drop(walk(&directory, "", "", 10_000, &mut files));
            for file in files {
                if file.is_expired() && Uuid::try_parse(&file.name).is_ok() {
                    drop(fs::remove_file(directory.join(file.name)));
                }
            }
        });
    }

    /// The inner error reports a file that is too large.
    fn read(&self, path: &Path, part: Part) -> io::Result<Option<Result<Bytes>>> {
        // Without the flag, opening a FIFO would block for ever.
        let flags = OFlags::NONBLOCK.bits().cast_signed();
        let Some(mut file) = present(OpenOptions::new().read(true).custom_flags(flags).open(path))? else {
            return self.check_mounted(path).map(|()| None);
        };
        let size = file.metadata()?.len();
        let range = match part {
            Part::AtMost(limit) if size > limit => {
                return Ok(Some(Err(too_large(&path.to_string_lossy(), limit))));
            }
            Part::AtMost(_) => 0..size,
            Part::Range(range) => range,
        };
        let length = range.end.min(size).saturating_sub(range.start);
        let mut data = Vec::with_capacity(usize::try_from(length).unwrap_or(0));
        if length > 0 {
            file.seek(io::SeekFrom::Start(range.start))?;
            file.take(length).read_to_end(&mut data)?;
        }
        Ok(Some(Ok(data.into())))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.check_mounted(path)?;
        self.sweep();
        present(fs::remove_file(path))?;
        // A record that came back after a power failure would refer to deleted packs.
        path.parent().map_or(Ok(()), sync_directory)?;
        drop(self.parents(path).into_iter().try_for_each(fs::remove_dir));
        Ok(())
    }
}

/// Appends files to `found` in the order of their keys, until it has `limit` entries.
fn walk(
    directory: &Path,
    prefix: &str,
    after: &str,
    limit: usize,
    found: &mut Vec<Object>,
) -> io::Result<()> {
    let Some(entries) = present(fs::read_dir(directory))? else {
        return Ok(());
    };
    let (mut files, mut names) = (BinaryHeap::new(), Vec::new());
    for entry in entries {
        let Some(entry) = present(entry)? else { break };
        let (Ok(name), Some(kind)) = (entry.file_name().into_string(), present(entry.file_type())?) else {
            continue;
        };
        if kind.is_dir() {
            let key = format!("{prefix}{name}/");
            if (key.as_str() > after || after.starts_with(&key)) && key.matches('/').count() <= MAX_DEPTH {
                names.push(format!("{name}/"));
            }
        } else if format!("{prefix}{name}").as_str() > after {
            files.push(name);
            // The margin replaces files that are deleted during the listing. A short page would end it.
            if files.len() > limit.saturating_mul(2) {
                files.pop();
            }
        }
    }
    names.extend(files);
    names.sort_unstable();
    for name in names {
        if found.len() >= limit {
            break;
        }
        let (path, key) = (directory.join(&name), format!("{prefix}{name}"));
        if name.ends_with('/') {
            walk(&path, &key, after, limit, found)?;
        } else if let Some(metadata) = present(fs::metadata(path))? {
            found.push(Object {
                name: key,
                size: metadata.len(),
                modified: metadata.modified()?,
            });
        }
    }
    Ok(())
}

fn lacks_hard_links(error: &io::Error) -> bool {
    matches!(error.kind(), Io::Unsupported | Io::PermissionDenied)
}

impl Backend for Directory {
    fn put<'a>(&'a self, key: &'a str, data: Vec<Bytes>, mode: Mode) -> BoxFuture<'a, Result<()>> {
        self.run("write", key, move |this, path| this.write(path, &data, mode))
    }

    fn get<'a>(&'a self, key: &'a str, part: Part) -> BoxFuture<'a, Result<Option<Bytes>>> {
        let read = self.run("read", key, move |this, path| this.read(path, part));
        Box::pin(async { read.await?.transpose() })
    }

    fn exists<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<bool>> {
        self.run("read", key, |this, path| {
            // NFS revalidates its cache when a file is opened, but not for `stat`.
            Ok(this.read(path, Part::Range(0..0))?.is_some())
        })
    }

    fn delete<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<()>> {
        self.run("delete", key, Self::remove)
    }

    fn list<'a>(
        &'a self,
        directory: &'a str,
        token: Option<String>,
        limit: usize,
    ) -> BoxFuture<'a, Result<ObjectPage>> {
        let after = token.unwrap_or_default();
        self.run("list", directory, move |this, path| {
            let mut found = Vec::new();
            walk(path, "", &after, limit, &mut found)?;
            if found.is_empty() {
                this.check_mounted(path)?;
            }
            let next = found
                .last()
                .filter(|_| found.len() >= limit)
                .map(|last| last.name.clone());
            Ok(ObjectPage { objects: found, next })
        })
    }

    fn directories<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, Result<Vec<String>>> {
        self.run("list", directory, |this, path| {
            this.check_mounted(path)?;
            let mut names = Vec::new();
            for entry in present(fs::read_dir(path))?.into_iter().flatten() {
                let Some(entry) = present(entry)? else { break };
                if present(entry.file_type())?.is_some_and(|kind| kind.is_dir()) {
                    names.extend(entry.file_name().into_string());
                }
            }
            Ok(names)
        })
    }

    fn creates_exclusively<'a>(&'a self, key: &'a str, _: Bytes) -> BoxFuture<'a, Result<bool>> {
        self.run("write", key, |this, path| {
            create_directory(&this.root.join(TEMPORARY))?;
            let link = this.root.join(TEMPORARY).join(Uuid::new_v4().to_string());
            match fs::hard_link(path, &link) {
                Err(error) if lacks_hard_links(&error) => Ok(false),
                linked => linked.and_then(|()| fs::remove_file(link)).map(|()| true),
            }
        })
    }

    /// Every request reads the whole directory, so pages are large.
    fn page_size(&self) -> usize {
        1 << 16
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    #[test]
    fn lack_of_space_is_reported_as_full() {
        for errno in [Errno::NOSPC, Errno::DQUOT] {
            assert_eq!(
                classify("write", Path::new("/x"), &errno.into()).kind(),
                ErrorKind::Full
            );
        }
    }
}
