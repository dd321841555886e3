//! Publication of replica state to the agent.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use stor_host::lock;
use stor_replication::ids::{Epoch, Milestone, View};

use super::event_loop::{Key, Loop, Slot};
use super::replica::Served;
use super::{EngineActivity, ReplicaReport, ReplicaState, SuperblockInfo};

impl Loop<'_> {
    /// Publishes the state of the replicas that have changed.
    pub(super) fn publish(&mut self) {
        let changed = std::mem::take(&mut self.changed);
        if changed.is_empty() {
            return;
        }
        for key in &changed {
            let has_cow = |served: &Served| {
                !served.cow.is_idle() || served.cow.reserved() > 0 || served.cow.can_reclaim_space()
            };
            if matches!(self.slots.get(key), Some(Slot::Served(served)) if has_cow(served)) {
                self.with_cow.insert(*key);
            } else {
                self.with_cow.remove(key);
            }
        }
        let cow_space = self.cow_space();
        let mut published = lock(&self.mailbox.published);
        (published.generation, published.sessions, published.cow_space) =
            (self.generation, self.sessions, cow_space);
        for key in changed {
            let slot = self.slots.get(&key);
            match slot {
                Some(Slot::Opening(restored)) => published.restoring.insert(key, Arc::clone(restored)),
                Some(Slot::Served(_) | Slot::Failed { .. }) | None => published.restoring.remove(&key),
            };
            match slot {
                Some(slot) => published
                    .report
                    .insert(key, report(key, slot, self.last_errors.get(&key))),
                None => published.report.remove(&key),
            };
            published.unread.insert(key);
        }
    }

    /// Records why a replica cannot be served, until it is served again. Returns `true` if the reason has
    /// changed.
    pub(super) fn record_error(&mut self, key: Key, state: &ReplicaState) -> bool {
        self.last_errors.insert(key, state.clone()).as_ref() != Some(state)
    }
}

/// The state of a replica whose disk failed.
pub(super) fn disk_failed() -> ReplicaState {
    let reason = "a write or flush to the replica's disk failed (see the satellite's log); the replica is reopened \
         when the disk accepts writes again";
    ReplicaState::Failed(reason.to_owned())
}

fn report(key: Key, slot: &Slot, last_error: Option<&ReplicaState>) -> ReplicaReport {
    let (state, superblock) = match slot {
        // During a retry, keep reporting the previous error.
        Slot::Opening(_) => (last_error.cloned().unwrap_or(ReplicaState::Opening), None),
        Slot::Served(served) => (
            if let Some(error) = last_error {
                error.clone()
            } else if served.core().superblock().failed {
                disk_failed()
            } else {
                ReplicaState::Ready
            },
            Some(served.core().superblock()),
        ),
        Slot::Failed { state, .. } => (state.clone(), None),
    };
    let checksums = match slot {
        Slot::Served(served) => Some(&served.checksums),
        Slot::Opening(_) | Slot::Failed { .. } => None,
    };
    ReplicaReport {
        volume: key.0,
        replica: key.1,
        state,
        stored: superblock.map_or(View::default(), |superblock| superblock.view),
        superblock: superblock_info(slot),
        files: match slot {
            Slot::Served(served) => (!served.closing).then(|| Arc::clone(&served.files)),
            Slot::Opening(_) | Slot::Failed { .. } => None,
        },
        snapshots: match slot {
            Slot::Served(served) => served.snapshots(),
            Slot::Opening(_) | Slot::Failed { .. } => BTreeSet::new(),
        },
        cow_progress: match slot {
            Slot::Served(served) => served.cow.progress(),
            Slot::Opening(_) | Slot::Failed { .. } => BTreeMap::new(),
        },
        // `Server::report` fills this in on each call.
        restore_progress: None,
        repair: match slot {
            Slot::Served(served) => served.repair.clone(),
            Slot::Opening(_) | Slot::Failed { .. } => String::new(),
        },
        grow_error: match slot {
            Slot::Served(served) => served.grow_error.clone(),
            Slot::Opening(_) | Slot::Failed { .. } => String::new(),
        },
        checksums: checksums.map(|checksums| checksums.status),
        checksum_error: checksums.map_or_default(|checksums| checksums.error.clone()),
        engine_activity: match slot {
            Slot::Served(served) => Some(served.activity.current),
            Slot::Opening(_) | Slot::Failed { .. } => None,
        },
        repaired_at: match slot {
            Slot::Served(served) => served.opened_at,
            Slot::Opening(_) | Slot::Failed { .. } => 0,
        },
    }
}

/// The superblock fields to report. The size is the durable size.
fn superblock_info(slot: &Slot) -> Option<SuperblockInfo> {
    let Slot::Served(served) = slot else {
        return None;
    };
    let size = served.core().size();
    let mut info = SuperblockInfo {
        size,
        ..SuperblockInfo::from(served.core().superblock())
    };
    if !served.conns.is_empty() {
        info.milestone = Milestone(0);
    }
    Some(info)
}

/// The report fields that a step can change, limited to those that are cheap to copy.
pub(super) fn change_key(served: &Served) -> (View, Epoch, usize, [bool; 2], u64, EngineActivity) {
    let superblock = served.core().superblock();
    (
        superblock.view,
        superblock.fence,
        superblock.in_sync.len(),
        [superblock.failed, superblock.source.is_some()],
        served.core().size(),
        served.activity.current,
    )
}
