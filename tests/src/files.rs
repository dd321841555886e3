//! File workload for a mounted file system. It writes files sequentially and makes each one durable before it
//! starts the next.
//!
//! The workload cycles through [`FILE_NAMES`] names. It replaces a file atomically: write a temporary file,
//! sync it, rename it, and sync the directory.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};

use crate::wait;

const FILE_NAMES: u64 = 128;
/// Upper limit for the length of a file's generated data, in bytes.
const MAX_FILE_LENGTH: u64 = 40_000;
/// Delay between two files, so that the cluster gets enough CPU time on a machine with two cores.
const WRITE_INTERVAL: Duration = Duration::from_millis(5);

/// A background thread that writes files.
#[derive(Debug)]
pub struct FileWriter {
    stop: Arc<AtomicBool>,
    synced: Arc<AtomicU64>,
    thread: Option<JoinHandle<io::Error>>,
}

/// The number of files that were synced. Files are numbered from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Synced(pub u64);

fn path(tree: &Path, number: u64) -> PathBuf {
    tree.join(format!("f{}", number % FILE_NAMES))
}

/// Returns the content of a file: its number, followed by bytes derived from it.
fn content(number: u64) -> Vec<u8> {
    let length = number.wrapping_mul(7919) % MAX_FILE_LENGTH;
    let bytes = (0..length).map(|offset| offset.wrapping_mul(number).to_le_bytes()[0]);
    number.to_le_bytes().into_iter().chain(bytes).collect()
}

fn write(tree: &Path, number: u64) -> io::Result<()> {
    let new = tree.join("new");
    let mut file = File::create(&new)?;
    file.write_all(&content(number))?;
    file.sync_all()?;
    fs::rename(&new, path(tree, number))?;
    File::open(tree)?.sync_all()
}

impl FileWriter {
    /// Starts writing in `tree`, which must not contain files of an earlier run.
    pub fn start(tree: &Path) -> anyhow::Result<Self> {
        let (stop, synced) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (stop_requested, count, tree) = (Arc::clone(&stop), Arc::clone(&synced), tree.to_owned());
        let thread = thread::Builder::new().name("files".to_owned()).spawn(move || {
            for number in 1.. {
                if stop_requested.load(Ordering::SeqCst) {
                    break;
                }
                if let Err(error) = write(&tree, number) {
                    return error;
                }
                count.store(number, Ordering::SeqCst);
                thread::sleep(WRITE_INTERVAL);
            }
            io::ErrorKind::Interrupted.into()
        })?;
        Ok(Self {
            stop,
            synced,
            thread: Some(thread),
        })
    }

    /// Waits until `more` additional files are durable.
    pub fn wait_for(&self, more: u64) -> anyhow::Result<()> {
        let goal = self.synced.load(Ordering::SeqCst) + more;
        wait::that(wait::LONG, &format!("{more} more files are durable"), || {
            ensure!(!self.has_ended(), "the writer failed to write a file");
            let now = self.synced.load(Ordering::SeqCst);
            Ok(if now >= goal {
                Ok(())
            } else {
                Err(format!("{} files remaining", goal - now))
            })
        })
    }

    fn has_ended(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }

    fn join(&mut self) -> anyhow::Result<(Synced, io::Error)> {
        wait::until(wait::LONG, "the last file write has completed or failed", || {
            Ok(self.has_ended())
        })?;
        let thread = self
            .thread
            .take()
            .context("the file writer was already stopped")?;
        let error = thread.join().ok().context("the file writer panicked")?;
        Ok((Synced(self.synced.load(Ordering::SeqCst)), error))
    }

    /// Stops the writer. Fails if any write has failed.
    pub fn stop(mut self) -> anyhow::Result<Synced> {
        self.stop.store(true, Ordering::SeqCst);
        match self.join()? {
            (synced, error) if error.kind() == io::ErrorKind::Interrupted => Ok(synced),
            (synced, error) => bail!("cannot write the file after {synced:?}: {error}"),
        }
    }

    /// Waits until a write fails, and returns the error.
    pub fn wait_for_failure(mut self) -> anyhow::Result<(Synced, io::Error)> {
        self.join()
    }
}

impl Drop for FileWriter {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
    }
}

impl Synced {
    /// Checks that every name has the content that was last synced under it. The name that was being replaced
    /// may have the next file instead.
    pub fn verify(self, tree: &Path) -> anyhow::Result<()> {
        let Self(last) = self;
        ensure!(last > 0, "no file was synced");
        for number in (last + 1).saturating_sub(FILE_NAMES).max(1)..=last {
            let path = path(tree, number);
            let found = fs::read(&path)
                .with_context(|| format!("cannot read file {number} at {}", path.display()))?;
            let next = number + FILE_NAMES;
            let is_next = next == last + 1 && found == content(next);
            ensure!(
                found == content(number) || is_next,
                "{} does not match synced file {number}: it has {} bytes and starts with {:?}",
                path.display(),
                found.len(),
                found.get(..8)
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verify_accepts_synced_files_and_detects_stale_or_missing_ones() -> anyhow::Result<()> {
        let tree = tempfile::tempdir()?;
        let files = FileWriter::start(tree.path())?;
        files.wait_for(FILE_NAMES + 3)?;
        let synced = files.stop()?;
        synced.verify(tree.path())?;
        let Synced(last) = synced;
        // Put back the previous file of this name.
        fs::write(path(tree.path(), last), content(last - FILE_NAMES))?;
        ensure!(
            synced.verify(tree.path()).is_err(),
            "a stale file passed the check"
        );
        fs::remove_file(path(tree.path(), last))?;
        ensure!(
            synced.verify(tree.path()).is_err(),
            "a missing file passed the check"
        );
        Ok(())
    }
}
