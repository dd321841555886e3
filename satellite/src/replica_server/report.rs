//! What the agent is told of the replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError};

use stor_replication::ids::{Epoch, Milestone, View};

use super::event_loop::{Key, Loop, Slot};
use super::replica::Served;
use super::{About, ReplicaReport, ReplicaState};

impl Loop<'_> {
    /// Tells it, when something has changed.
    pub(super) fn publish(&mut self) {
        if !std::mem::take(&mut self.changed) {
            return;
        }
        let report = self
            .slots
            .iter()
            .map(|(key, slot)| report(*key, slot, self.troubles.get(key)))
            .collect();
        let restoring = self.slots.iter().filter_map(|(key, slot)| match slot {
            Slot::Making(restored) => Some((*key, Arc::clone(restored))),
            Slot::Served(_) | Slot::Failed { .. } => None,
        });
        let restoring = restoring.collect();
        let mut shared = self.shared.lock().unwrap_or_else(PoisonError::into_inner);
        shared.report = report;
        shared.restoring = restoring;
        shared.sessions = self.sessions;
    }

    /// Remembers why a replica can't be served, until it is. `true`: that is news.
    pub(super) fn note_trouble(&mut self, key: Key, state: &ReplicaState) -> bool {
        self.troubles.insert(key, state.clone()).as_ref() != Some(state)
    }
}

/// What a replica is whose disk failed.
pub(super) fn disk_failed() -> ReplicaState {
    let why = "its disk failed a write or a flush, see the satellite's log; it is opened anew when the disk takes writes again";
    ReplicaState::Failed(why.to_owned())
}

fn report(key: Key, slot: &Slot, trouble: Option<&ReplicaState>) -> ReplicaReport {
    let (state, superblock) = match slot {
        // Tried again: until that is over, what was wrong still is.
        Slot::Making(_) => (trouble.cloned().unwrap_or(ReplicaState::Opening), None),
        Slot::Served(served) => (
            if served.core().superblock().failed {
                disk_failed()
            } else {
                ReplicaState::Ready
            },
            Some(served.core().superblock()),
        ),
        Slot::Failed { state, .. } => (state.clone(), None),
    };
    ReplicaReport {
        volume: key.0,
        replica: key.1,
        state,
        stored: superblock.map_or(View::default(), |superblock| superblock.view),
        about: about(slot),
        snapshots: match slot {
            Slot::Served(served) => served.snapshots(),
            Slot::Making(_) | Slot::Failed { .. } => BTreeSet::new(),
        },
        filling: match slot {
            Slot::Served(served) => served.fillings.progress(),
            Slot::Making(_) | Slot::Failed { .. } => BTreeMap::new(),
        },
        // Filled in whenever somebody asks.
        restored: None,
        mended: match slot {
            Slot::Served(served) => served.mended.clone(),
            Slot::Making(_) | Slot::Failed { .. } => String::new(),
        },
        grow_error: match slot {
            Slot::Served(served) => served.grow_error.clone(),
            Slot::Making(_) | Slot::Failed { .. } => String::new(),
        },
        mended_at: match slot {
            Slot::Served(served) => served.opened_at,
            Slot::Making(_) | Slot::Failed { .. } => 0,
        },
    }
}

/// What it says of itself; of its size what is durable.
fn about(slot: &Slot) -> Option<About> {
    let Slot::Served(served) = slot else {
        return None;
    };
    let size = served.core().size();
    let mut about = About {
        size,
        ..About::from(served.core().superblock())
    };
    if !served.conns.is_empty() {
        about.milestone = Milestone(0);
    }
    Some(about)
}

/// What of a report can change by a step; without what would have to be copied.
pub(super) fn stored(served: &Served) -> (View, Epoch, usize, bool, u64) {
    let superblock = served.core().superblock();
    (
        superblock.view,
        superblock.fence,
        superblock.in_sync.len(),
        superblock.failed,
        served.core().size(),
    )
}
