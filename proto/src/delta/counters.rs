//! The distinction between state and counters in a status. A change of state is sent at once and wakes the
//! reconciler. Counters change continuously, travel with the heartbeat and wake nothing.

use crate::satellite::{EngineStatus, ReplicaStatus, SnapshotReplicaStatus, Status};

/// How much a part of the status has changed, in ascending order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Change {
    /// Nothing has changed.
    None,
    /// Only counters have changed.
    Counters,
    /// The state has changed.
    State,
}

/// A part of the status that contains counters.
pub trait Counters: Clone + PartialEq {
    /// Resets the counters, and leaves the state.
    fn clear_counters(&mut self);

    /// Compares this value with an earlier one.
    fn change_since(&self, earlier: &Self) -> Change {
        if self == earlier {
            return Change::None;
        }
        let (mut now, mut earlier) = (self.clone(), earlier.clone());
        now.clear_counters();
        earlier.clear_counters();
        if now == earlier {
            Change::Counters
        } else {
            Change::State
        }
    }
}

impl Counters for Status {
    fn clear_counters(&mut self) {
        for mount in &mut self.mounts {
            mount.free_bytes = 0;
        }
        if let Some(directory) = &mut self.state_directory {
            directory.free_bytes = 0;
        }
        for pool in &mut self.pools {
            (pool.free_bytes, pool.metadata_used_bytes, pool.load) = (0, 0, None);
        }
        for job in &mut self.backup_jobs {
            job.done_bytes = 0;
            if job.state() == crate::satellite::BackupJobState::Running {
                job.summary.clear();
            }
        }
        self.replicas.iter_mut().for_each(Counters::clear_counters);
        self.engines.iter_mut().for_each(Counters::clear_counters);
        self.snapshots.iter_mut().for_each(Counters::clear_counters);
    }
}

impl Counters for ReplicaStatus {
    fn clear_counters(&mut self) {
        (self.allocated_bytes, self.engine_activity) = (0, 0);
        if let Some(checksums) = &mut self.checksums {
            checksums.unconfirmed_bytes = checksums.unconfirmed_bytes.min(1);
        }
    }
}

impl Counters for SnapshotReplicaStatus {
    fn clear_counters(&mut self) {
        (self.allocated_bytes, self.exclusive_bytes, self.exclusive_unknown) = (0, 0, false);
    }
}

impl Counters for EngineStatus {
    fn clear_counters(&mut self) {
        (self.counters, self.io_wait_seconds, self.backlog) = (None, 0, 0);
        for delay in &mut self.resync_delays {
            delay.seconds = 0;
        }
        for fault in &mut self.faults {
            (fault.latency_ms, fault.fastest_ms) = (0, 0);
        }
        for progress in &mut self.syncing {
            (progress.total_bytes, progress.done_bytes) = (0, 0);
        }
    }
}
