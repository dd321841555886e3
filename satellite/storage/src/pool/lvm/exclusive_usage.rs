//! Exclusive space usage of thin volumes.
//!
//! The kernel does not report it, so `thin_ls` computes it from a snapshot of the pool's metadata. The scan
//! reads all of the metadata. It therefore runs in the background, only after usage has changed, and less
//! often the longer it takes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use stor_host::lock;

use super::dm_status::DmStatus;
use super::thin_volumes::ThinStore;

/// Minimum interval between scans. The interval is also at least `SCAN_INTERVAL_FACTOR` times the duration of
/// the last scan.
const MIN_SCAN_INTERVAL: Duration = Duration::from_secs(20);
const SCAN_INTERVAL_FACTOR: u32 = 20;

/// Exclusive bytes by thin device id.
pub type ExclusiveBytes = BTreeMap<u32, u64>;

/// See [`DmStatus::used`].
type Used = Vec<(String, u64)>;

/// Caches the result of the last metadata scan of a thin pool.
#[derive(Debug, Default)]
pub struct ExclusiveUsage(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    is_scanning: bool,
    not_before: Option<Instant>,
    /// The space usage at the start of the last two successful scans.
    used: [Option<Used>; 2],
    found: ExclusiveBytes,
    /// The error of the last scan, logged only when it changes.
    last_error: String,
}

impl ExclusiveUsage {
    /// Returns the last result, and starts a new scan if one is due. The result is empty if `thin_ls` is not
    /// installed.
    pub fn of(&self, store: &ThinStore, mapped: &DmStatus) -> ExclusiveBytes {
        let mut state = lock(&self.0);
        let due = !state.is_scanning && state.not_before.is_none_or(|time| time <= Instant::now());
        let used = mapped.used(&store.group);
        // Require two scans with the same usage, because a discard changes chunk ownership shortly after the
        // usage reflects it.
        let is_known = state.used.iter().all(|before| before.as_ref() == Some(&used));
        if due && !is_known {
            state.is_scanning = true;
            let (shared, store) = (Arc::clone(&self.0), store.clone());
            let started = thread::Builder::new()
                .name("thin-ls".to_owned())
                .spawn(move || scan_metadata(&shared, &store, used));
            if let Err(error) = started {
                tracing::warn!(%error, "cannot start the thread that scans the exclusive usage of thin volumes");
                state.is_scanning = false;
            }
        }
        state.found.clone()
    }
}

fn scan_metadata(shared: &Mutex<State>, store: &ThinStore, used: Used) {
    let start = Instant::now();
    let found = store.lvm.exclusive(&store.group, &store.pool);
    let interval = (start.elapsed() * SCAN_INTERVAL_FACTOR).max(MIN_SCAN_INTERVAL);
    let mut state = lock(shared);
    state.is_scanning = false;
    state.not_before = Some(Instant::now() + interval);
    let last_error = match found {
        Ok(found) => {
            state.found = found;
            let before = state.used[0].replace(used);
            state.used[1] = before;
            String::new()
        }
        Err(error) => error.to_string(),
    };
    if last_error != state.last_error && !last_error.is_empty() {
        let pool = store.path();
        tracing::warn!(pool = %pool.display(), error = last_error, "cannot determine the exclusive usage of snapshots");
    }
    state.last_error = last_error;
}
