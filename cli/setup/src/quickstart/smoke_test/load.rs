//! Continuous write load. Each block identifies the write that produced it, so the last acknowledged write of
//! every slot can be verified later. The load also records the maximum write latency.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use stor_host::lock;

use super::nbd::Nbd;
use crate::error::{Exit, Failure};
use crate::quickstart::directory::io_failure;

/// Size of one write in bytes.
const BLOCK: usize = 16 << 10;
/// Number of slots, which are written round-robin: 256 MiB in total.
const SLOTS: usize = 16 << 10;
/// Offset of the load on a volume without a file system, beyond the test image.
const NBD_OFFSET: u64 = 256 << 20;
/// Delay between writes. The goal is a steady load that reveals stalls, not maximum throughput.
const WRITE_INTERVAL: Duration = Duration::from_millis(1);
/// Buffer alignment. `O_DIRECT` requires alignment to the disk's block size, which is at most this value.
const ALIGN: usize = 4096;
/// Time allowed for the in-flight write to complete when the load is stopped.
const STOP_TIMEOUT: Duration = Duration::from_mins(1);

/// The destination of the write load.
#[derive(Debug)]
pub(crate) enum Target {
    /// A file, written with `O_DIRECT`.
    File(File),
    /// A volume over NBD.
    Nbd(Box<Nbd>),
}

impl Target {
    /// Creates a file with space allocated for all slots.
    pub(crate) fn file(path: &Path) -> Result<Self, Failure> {
        let direct = i32::try_from(rustix::fs::OFlags::DIRECT.bits()).unwrap_or(0);
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .custom_flags(direct)
            .open(path)
            .map_err(|e| io_failure("open", path, &e))?;
        rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, offset(SLOTS))
            .map_err(|e| io_failure("allocate space for", path, &e.into()))?;
        file.sync_all().map_err(|e| io_failure("sync", path, &e))?;
        Ok(Self::File(file))
    }

    /// Opens the file of an earlier load for reading.
    pub(crate) fn read_file(path: &Path) -> Result<Self, Failure> {
        File::open(path)
            .map(Self::File)
            .map_err(|e| io_failure("open", path, &e))
    }

    pub(crate) fn nbd(nbd: Nbd) -> Self {
        Self::Nbd(Box::new(nbd))
    }

    fn write(&mut self, slot: usize, bytes: &[u8]) -> Result<(), Failure> {
        match self {
            Self::File(file) => file
                .write_all_at(bytes, offset(slot))
                .map_err(|e| Failure::failed("a write failed").detail(e.to_string())),
            Self::Nbd(nbd) => nbd.write(NBD_OFFSET + offset(slot), bytes),
        }
    }

    fn read(&mut self, slot: usize, bytes: &mut [u8]) -> Result<(), Failure> {
        match self {
            Self::File(file) => file
                .read_exact_at(bytes, offset(slot))
                .map_err(|e| Failure::failed("a read failed").detail(e.to_string())),
            Self::Nbd(nbd) => nbd.read(NBD_OFFSET + offset(slot), bytes),
        }
    }

    fn flush(&mut self) -> Result<(), Failure> {
        match self {
            Self::File(file) => file
                .sync_all()
                .map_err(|e| Failure::failed("a flush failed").detail(e.to_string())),
            Self::Nbd(nbd) => nbd.flush(),
        }
    }
}

fn offset(slot: usize) -> u64 {
    u64::try_from(slot * BLOCK).unwrap_or(u64::MAX)
}

/// Fills `block` with the pattern that write `number` stores in `slot`.
fn fill(block: &mut [u8], number: u64, slot: usize) {
    let mut pattern = [0_u8; 16];
    let (left, right) = pattern.split_at_mut(8);
    left.copy_from_slice(&number.to_le_bytes());
    right.copy_from_slice(&offset(slot).to_le_bytes());
    for piece in block.chunks_exact_mut(pattern.len()) {
        piece.copy_from_slice(&pattern);
    }
}

/// The progress of a load.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Progress {
    /// Number of acknowledged writes.
    pub(crate) writes: u64,
    /// Maximum write latency, including the write in flight.
    pub(crate) longest: Duration,
}

impl Progress {
    /// Returns the bytes written since the write count was `writes`.
    pub(crate) fn bytes_since(self, writes: u64) -> u64 {
        self.writes.saturating_sub(writes) * BLOCK as u64
    }
}

#[derive(Debug, Default)]
struct Shared {
    progress: Progress,
    in_flight_since: Option<Instant>,
    failed: Option<Failure>,
}

/// The number of the last acknowledged write of every slot, or 0 if the slot was never written.
#[derive(Clone, Debug)]
pub(crate) struct Written {
    slots: Vec<u64>,
}

/// A running write load. Dropping it stops the load after the write in flight.
#[derive(Debug)]
pub(crate) struct Load {
    stop: Arc<AtomicBool>,
    shared: Arc<Mutex<Shared>>,
    thread: Option<JoinHandle<Written>>,
}

impl Drop for Load {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

impl Load {
    /// Starts the writer thread.
    pub(crate) fn start(target: Target) -> Result<Self, Failure> {
        let (stop, shared) = (
            Arc::new(AtomicBool::new(false)),
            Arc::new(Mutex::new(Shared::default())),
        );
        let (stopped, thread_shared) = (Arc::clone(&stop), Arc::clone(&shared));
        let thread = std::thread::Builder::new()
            .name("load".to_owned())
            .spawn(move || write_loop(target, &stopped, &thread_shared))
            .map_err(|e| Failure::failed("cannot start the write load").detail(e.to_string()))?;
        Ok(Self {
            stop,
            shared,
            thread: Some(thread),
        })
    }

    /// Returns the progress, or an error if a write has failed.
    pub(crate) fn progress(&mut self) -> Result<Progress, Failure> {
        let shared = lock(&self.shared);
        if let Some(failure) = &shared.failed {
            return Err(failure.clone().with_context("write load"));
        }
        let mut progress = shared.progress;
        if let Some(since) = shared.in_flight_since {
            progress.longest = progress.longest.max(since.elapsed());
        }
        Ok(progress)
    }

    /// Stops the load and flushes. Returns an error if any write failed.
    pub(crate) async fn finish(mut self) -> Result<Written, Failure> {
        self.stop.store(true, Ordering::Relaxed);
        let Some(thread) = self.thread.take() else {
            return Err(Failure::failed("the write load has already stopped"));
        };
        let deadline = Instant::now() + STOP_TIMEOUT;
        while !thread.is_finished() {
            if Instant::now() >= deadline {
                return Err(Failure::new(
                    Exit::TimedOut,
                    "timed out waiting for the last write of the load",
                ));
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let written = thread
            .join()
            .map_err(|_| Failure::failed("the write load thread panicked"))?;
        self.progress()?;
        Ok(written)
    }
}

fn write_loop(mut target: Target, stop: &AtomicBool, shared: &Mutex<Shared>) -> Written {
    let mut written = Written {
        slots: vec![0; SLOTS],
    };
    let mut memory = vec![0_u8; BLOCK + ALIGN];
    let start = memory.as_ptr().align_offset(ALIGN).min(ALIGN);
    let Some(block) = memory.get_mut(start..start + BLOCK) else {
        return written;
    };
    for number in 1_u64.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let slot = usize::try_from(number).unwrap_or(0) % SLOTS;
        fill(block, number, slot);
        let begin = Instant::now();
        lock(shared).in_flight_since = Some(begin);
        let result = target.write(slot, block);
        let mut shared = lock(shared);
        shared.in_flight_since = None;
        shared.progress.longest = shared.progress.longest.max(begin.elapsed());
        if let Err(failure) = result {
            shared.failed = Some(failure);
            return written;
        }
        shared.progress.writes += 1;
        drop(shared);
        if let Some(last) = written.slots.get_mut(slot) {
            *last = number;
        }
        std::thread::sleep(WRITE_INTERVAL);
    }
    if let Err(failure) = target.flush() {
        lock(shared).failed = Some(failure);
    }
    written
}

impl Written {
    /// Reads and verifies every written slot. Returns the number of slots verified.
    pub(crate) fn check(&self, target: &mut Target) -> Result<usize, Failure> {
        let (mut found, mut expected) = (vec![0_u8; BLOCK], vec![0_u8; BLOCK]);
        let mut count = 0;
        for (slot, number) in self.slots.iter().enumerate().filter(|(_, number)| **number > 0) {
            target.read(slot, &mut found)?;
            fill(&mut expected, *number, slot);
            if found != expected {
                let found_number = found
                    .first_chunk::<8>()
                    .map_or(0, |bytes| u64::from_le_bytes(*bytes));
                return Err(Failure::failed("an acknowledged write is missing").detail(format!(
                    "block {slot} of the load should contain write {number}, but starts with write number \
                     {found_number}"
                )));
            }
            count += 1;
        }
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn acknowledged_writes_verify_and_a_lost_write_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("load");
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(&path)
            .unwrap();
        let mut load = Load::start(Target::File(file)).unwrap();
        while load.progress().unwrap().writes < 10 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let written = load.finish().await.unwrap();
        assert!(written.check(&mut Target::read_file(&path).unwrap()).unwrap() >= 10);

        let file = OpenOptions::new().write(true).open(&path).unwrap();
        file.write_all_at(&[0; 16], offset(3) + 512).unwrap();
        let failure = written.check(&mut Target::read_file(&path).unwrap()).unwrap_err();
        assert!(failure.title.contains("missing"), "{failure:?}");
    }

    #[tokio::test]
    async fn failed_write_stops_the_load_and_is_reported() {
        let mut load = Load::start(Target::read_file(Path::new("/proc/self/exe")).unwrap()).unwrap();
        while load.progress().is_ok() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert!(load.finish().await.unwrap_err().title.contains("write failed"));
    }
}
