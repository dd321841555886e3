//! Pod workload that appends numbered lines to a file and syncs each line before it writes the next.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};

use crate::wait;

/// Name of the file in the pod's directory.
const FILE: &str = "diary";
/// Time limit for syncing one line while the disk is available.
const SYNC_TIMEOUT: Duration = Duration::from_secs(20);

/// A background thread that appends and syncs numbered lines.
#[derive(Debug)]
pub struct LineWriter {
    dir: PathBuf,
    written: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    writer: Option<JoinHandle<std::io::Result<()>>>,
}

impl LineWriter {
    /// Starts writing in a directory. Continues the existing file if it has one.
    pub fn start(dir: &Path) -> anyhow::Result<Self> {
        let existing = Self::lines(dir)?;
        let (written, stop) = (
            Arc::new(AtomicU64::new(existing)),
            Arc::new(AtomicBool::new(false)),
        );
        let mut file = OpenOptions::new()
            .append(true)
            .create(true)
            .open(dir.join(FILE))?;
        let (count, stop_requested) = (Arc::clone(&written), Arc::clone(&stop));
        let writer = std::thread::spawn(move || {
            while !stop_requested.load(Ordering::Relaxed) {
                let written = writeln!(file, "{:08}", count.load(Ordering::Relaxed));
                written
                    .and_then(|()| file.sync_data())
                    .inspect_err(|error| eprintln!("the pod got an error: {error}"))?;
                count.fetch_add(1, Ordering::Relaxed);
            }
            Ok(())
        });
        Ok(Self {
            dir: dir.to_owned(),
            written,
            stop,
            writer: Some(writer),
        })
    }

    /// Checks that the lines of the file in a directory are numbered correctly, and returns their count.
    pub fn lines(dir: &Path) -> anyhow::Result<u64> {
        let path = dir.join(FILE);
        if !path.exists() {
            return Ok(0);
        }
        let text = fs::read_to_string(path)?;
        let mut count = 0;
        for line in text.lines() {
            ensure!(line == format!("{count:08}"), "line {count} is {line:?}");
            count += 1;
        }
        Ok(count)
    }

    /// Returns the number of synced lines.
    pub fn written(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    /// Waits until `more` additional lines are synced.
    pub fn wait_for(&self, more: u64) -> anyhow::Result<()> {
        let wanted = self.written() + more;
        wait::until(wait::LONG, "the pod has written more lines", || {
            let ended = self.writer.as_ref().is_some_and(JoinHandle::is_finished);
            ensure!(!ended, "the pod got an error");
            Ok(self.written() >= wanted)
        })
    }

    /// Stops writing and checks that the file contains every line.
    pub fn finish(mut self) -> anyhow::Result<()> {
        let written = self.stop()?;
        ensure!(
            Self::lines(&self.dir)? == written,
            "the file does not contain exactly the {written} lines that were written"
        );
        Ok(())
    }

    fn stop(&mut self) -> anyhow::Result<u64> {
        self.stop.store(true, Ordering::Relaxed);
        let writer = self.writer.take().context("the writer was already stopped")?;
        writer.join().ok().context("the writer panicked")??;
        Ok(self.written())
    }

    /// For a writer whose disk is lost: waits until it fails with an error, and returns the number of lines
    /// that it had synced.
    pub fn wait_for_failure(self) -> anyhow::Result<u64> {
        wait::until(wait::LONG, "the pod gets an error", || {
            Ok(self.writer.as_ref().is_none_or(JoinHandle::is_finished))
        })?;
        Ok(self.written())
    }
}

impl Drop for LineWriter {
    /// Stops the writer of a failed test. A write issued after the volume's engine has exited would block the
    /// test from exiting.
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        let start = Instant::now();
        while self.writer.as_ref().is_some_and(|writer| !writer.is_finished())
            && start.elapsed() < SYNC_TIMEOUT
        {
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}
