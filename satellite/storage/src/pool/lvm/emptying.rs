//! The emptying of a large thin volume before its removal.
//!
//! The kernel holds the pool's lock while it frees all mappings of a volume, about a second for each million, and every
//! other volume waits. Discards free them in steps, between which the others get their turn. The pool's job does that
//! for a limited time, and the next job continues.

use std::collections::BTreeMap;
use std::io;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use stor_device::blockdev;
use stor_host::lock;

use super::ThinError;
use super::report::Lv;
use super::thin_volumes::ThinStore;

/// A volume with up to this many chunks of its own is removed at once.
const MAX_CHUNKS_AT_ONCE: u64 = 128 << 10;
const CHUNKS_PER_STEP: u64 = 1024;
/// How long one call empties a volume.
const TIME_LIMIT: Duration = Duration::from_secs(3);

/// By UUID, the offset up to which a volume has been emptied. After a restart, the holes before it are passed quickly.
static PROGRESS: Mutex<BTreeMap<String, u64>> = Mutex::new(BTreeMap::new());

impl ThinStore {
    fn chunk(&self) -> Option<u64> {
        let status = self.status().ok()?;
        status.size.checked_div(status.data.1)
    }

    /// Whether the removal of a volume that frees `bytes` would stop the pool noticeably.
    pub(super) fn needs_emptying(&self, bytes: u64) -> bool {
        // No chunk is smaller, so most volumes need no query.
        bytes > MAX_CHUNKS_AT_ONCE << 16
            && self
                .chunk()
                .is_some_and(|chunk| bytes / chunk > MAX_CHUNKS_AT_ONCE)
    }

    /// Empties a volume whose deletion is recorded, until it can be removed. Fails with [`ThinError::Emptying`] before.
    pub(super) fn empty(&self, lv: &Lv) -> Result<(), ThinError> {
        let mut at = lock(&PROGRESS).remove(&lv.uuid).unwrap_or(0);
        let allocated = self.lvm.mapped(&self.group)?.allocated(&self.group, &lv.name);
        if !self.needs_emptying(allocated.unwrap_or(0)) {
            return Ok(());
        }
        self.ensure_node(&lv.name)?;
        if at == 0 {
            tracing::info!(
                volume = lv.name,
                "emptying a large thin volume before its removal"
            );
        }
        let (step, started) = (self.chunk().unwrap_or(lv.size) * CHUNKS_PER_STEP, Instant::now());
        let mut discard = || -> io::Result<()> {
            let device = blockdev::open_exclusive(&self.node(&lv.name))?;
            while at < lv.size && started.elapsed() < TIME_LIMIT {
                blockdev::discard(&device, at, step.min(lv.size - at))?;
                at += step;
            }
            Ok(())
        };
        if let Err(error) = discard() {
            tracing::warn!(volume = lv.name, %error, "cannot empty a thin volume in steps; its removal may pause the pool");
        } else if at < lv.size {
            lock(&PROGRESS).insert(lv.uuid.clone(), at);
            return Err(ThinError::Emptying {
                volume: self.qualified_name(&lv.name),
            });
        }
        Ok(())
    }
}
