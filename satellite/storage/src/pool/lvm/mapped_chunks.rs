//! The mapped chunks of a thin volume. The kernel does not report the holes of a thin volume, and reading
//! terabytes of them takes hours.
//!
//! The chunks come from a scan of the pool's metadata, which runs in the background. No hole is known until
//! it has succeeded. It fails if the volume allocates a chunk just as it starts, and is then repeated.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use stor_host::lock;
use stor_replication::range::ByteRange;

use super::change_bitmap::ChangeBitmap;
use super::thin_volumes::ThinStore;

/// A volume of at most this size is not scanned, because reading its holes takes only seconds.
const MAX_UNSCANNED_SIZE: u64 = 1 << 30;
/// Delay before a failed scan is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(30);

#[derive(Debug)]
enum Scan {
    Due(Instant),
    Running,
    Done(ChangeBitmap),
}

/// The chunks that a thin volume had mapped at some time after this value was created. Its user has to
/// account for later writes.
#[derive(Debug)]
pub struct MappedChunks {
    store: ThinStore,
    name: String,
    size: u64,
    scan: Arc<Mutex<Scan>>,
}

impl MappedChunks {
    /// Describes the first `size` bytes of the volume `name`, without any I/O. Returns `None` for a small
    /// volume.
    pub(crate) fn new(store: &ThinStore, name: String, size: u64) -> Option<Self> {
        (size > MAX_UNSCANNED_SIZE).then(|| Self {
            store: store.clone(),
            name,
            size,
            scan: Arc::new(Mutex::new(Scan::Due(Instant::now()))),
        })
    }

    /// Returns the length of the prefix of `range` that was unmapped. Starts the scan if it is due, and never
    /// waits for it.
    pub(crate) fn unmapped_prefix(&self, range: ByteRange) -> u64 {
        let mut scan = lock(&self.scan);
        match &*scan {
            Scan::Done(mapped) => return mapped.unmarked_prefix(range),
            Scan::Due(at) if *at <= Instant::now() => *scan = self.start(),
            Scan::Due(_) | Scan::Running => {}
        }
        0
    }

    /// Runs the scan on this thread, which may take minutes, and returns the mapped chunks if it succeeds.
    fn run(store: &ThinStore, name: &str, size: u64) -> Option<ChangeBitmap> {
        let scanned = store.changed_chunks(name, None, size).inspect_err(|error| {
            tracing::info!(volume = name, %error, "cannot list the mapped chunks of a thin volume; its holes are read");
        });
        scanned.ok()
    }

    /// Scans the pool's metadata and waits for that.
    pub(crate) fn scanned(&self) -> Option<ChangeBitmap> {
        Self::run(&self.store, &self.name, self.size)
    }

    fn start(&self) -> Scan {
        let (store, name, size) = (self.store.clone(), self.name.clone(), self.size);
        let scan = Arc::clone(&self.scan);
        let retry = || Scan::Due(Instant::now() + RETRY_DELAY);
        let thread = std::thread::Builder::new()
            .name("thin-scan".to_owned())
            .spawn(move || {
                let result = Self::run(&store, &name, size).map_or_else(retry, Scan::Done);
                *lock(&scan) = result;
            });
        thread.map_or_else(|_| retry(), |_| Scan::Running)
    }

    /// Replaces the scan by its result.
    #[cfg(test)]
    pub(crate) fn set_mapped(&self, ranges: &[ByteRange]) {
        let mut mapped = ChangeBitmap::new(self.size);
        for range in ranges {
            mapped.mark(*range);
        }
        *lock(&self.scan) = Scan::Done(mapped);
    }
}
