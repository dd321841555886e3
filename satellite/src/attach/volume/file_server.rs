//! Holding back a fenced device's errors from a file server, whose clients must wait for its replacement instead.
//!
//! `stor-csi nfs-server` locks a file for as long as it answers clients. It stops and unlocks when its I/O stalls.

use std::fs::{File, TryLockError};
use std::time::Duration;

use tokio::time::Instant;

use super::VolumeTask;
use crate::attach::next_step::Step;

/// In the engine's directory. Servers of other releases use this path too.
const LOCK_FILE: &str = "server.lock";
/// Three times the stall after which a server stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl VolumeTask {
    pub(super) fn has_file_server(&self) -> bool {
        let file = File::open(self.context.paths.engine(self.volume).join(LOCK_FILE));
        file.is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
    }

    /// Returns `step`, or a wait if it would fail the I/O of a running server.
    pub(super) fn after_file_server(&mut self, step: Step, now: Instant) -> Step {
        if matches!(step, Step::TakeDown { force: true } | Step::DropConnection) {
            if !self.has_file_server() {
                self.file_server_deadline = None;
            } else if now < *self.file_server_deadline.get_or_insert(now + STOP_TIMEOUT) {
                return Step::Wait(Some(now + POLL_INTERVAL));
            }
        }
        step
    }
}
