//! The satellite's record of its status and of the parts that it has not sent yet.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use super::{Change, Counters};
use crate::satellite::{EngineStatus, ReplicaStatus, SnapshotReplicaStatus, Status, StatusDelta, StatusKey};

/// Volume ID, snapshot ID and replica.
type Key = (String, String, u32);

trait Entry: Counters {
    fn key(&self) -> Key;
}

impl Entry for ReplicaStatus {
    fn key(&self) -> Key {
        (self.volume_id.clone(), String::new(), self.replica)
    }
}

impl Entry for EngineStatus {
    fn key(&self) -> Key {
        (self.volume_id.clone(), String::new(), 0)
    }
}

impl Entry for SnapshotReplicaStatus {
    fn key(&self) -> Key {
        (self.volume_id.clone(), self.snapshot_id.clone(), self.replica)
    }
}

#[derive(Debug, Default)]
struct Table<T> {
    entries: BTreeMap<Key, T>,
    unsent: BTreeSet<Key>,
}

impl<T: Entry> Table<T> {
    /// Replaces the entries of one volume, or of all volumes.
    fn replace(&mut self, volume: Option<&str>, entries: Vec<T>) -> Change {
        let entries: BTreeMap<Key, T> = entries.into_iter().map(|entry| (entry.key(), entry)).collect();
        let first = (volume.unwrap_or_default().to_owned(), String::new(), 0);
        let removed: Vec<Key> = (self.entries.range(first..).map(|(key, _)| key))
            .take_while(|key| volume.is_none_or(|volume| key.0 == volume))
            .filter(|key| !entries.contains_key(*key))
            .cloned()
            .collect();
        let mut largest = Change::None;
        for key in removed {
            self.entries.remove(&key);
            self.unsent.insert(key);
            largest = Change::State;
        }
        for (key, entry) in entries {
            let earlier = self.entries.get(&key);
            let change = earlier.map_or(Change::State, |earlier| entry.change_since(earlier));
            if change != Change::None {
                self.unsent.insert(key.clone());
                self.entries.insert(key, entry);
            }
            largest = largest.max(change);
        }
        largest
    }

    fn take_all(&mut self) -> Vec<T> {
        self.unsent.clear();
        self.entries.values().cloned().collect()
    }

    /// Returns the changed entries and the keys of the removed ones.
    fn take_unsent(&mut self) -> (Vec<T>, Vec<StatusKey>) {
        let (mut changed, mut removed) = (Vec::new(), Vec::new());
        for key in take(&mut self.unsent) {
            match self.entries.get(&key) {
                Some(entry) => changed.push(entry.clone()),
                None => removed.push(StatusKey {
                    volume_id: key.0,
                    snapshot_id: key.1,
                    replica: key.2,
                }),
            }
        }
        (changed, removed)
    }
}

/// A node's status. A session sends [`Self::take_whole`] first, and then [`Self::take_delta`] for each change
/// and each heartbeat.
#[derive(Debug, Default)]
pub struct StatusTracker {
    node: Status,
    node_unsent: bool,
    replicas: Table<ReplicaStatus>,
    engines: Table<EngineStatus>,
    snapshots: Table<SnapshotReplicaStatus>,
    sequence: u64,
}

impl StatusTracker {
    /// Replaces the whole status.
    pub fn set(&mut self, mut status: Status) -> Change {
        let replicas = self.replicas.replace(None, take(&mut status.replicas));
        let snapshots = self.snapshots.replace(None, take(&mut status.snapshots));
        replicas.max(snapshots).max(self.set_node(status))
    }

    /// Replaces everything but the replicas and the snapshot replicas, which `status` must not list.
    pub fn set_node(&mut self, mut status: Status) -> Change {
        let engines = self.engines.replace(None, take(&mut status.engines));
        let node = status.change_since(&self.node);
        self.node_unsent |= node != Change::None;
        self.node = status;
        engines.max(node)
    }

    /// Replaces the replicas and the snapshot replicas of one volume.
    pub fn set_volume(
        &mut self,
        volume: &str,
        replicas: Vec<ReplicaStatus>,
        snapshots: Vec<SnapshotReplicaStatus>,
    ) -> Change {
        let replicas = self.replicas.replace(Some(volume), replicas);
        replicas.max(self.snapshots.replace(Some(volume), snapshots))
    }

    /// The status without replicas, engines and snapshot replicas.
    pub fn node(&self) -> &Status {
        &self.node
    }

    /// The status of a volume's engine.
    pub fn engine(&self, volume: &str) -> Option<&EngineStatus> {
        self.engines.entries.get(&(volume.to_owned(), String::new(), 0))
    }

    /// Returns the whole status, and marks it as sent.
    pub fn take_whole(&mut self) -> Status {
        (self.sequence, self.node_unsent) = (0, false);
        Status {
            replicas: self.replicas.take_all(),
            engines: self.engines.take_all(),
            snapshots: self.snapshots.take_all(),
            ..self.node.clone()
        }
    }

    /// Returns the changes since the previous message, and marks them as sent.
    pub fn take_delta(&mut self) -> StatusDelta {
        self.sequence += 1;
        let (replicas, removed_replicas) = self.replicas.take_unsent();
        let (engines, removed_engines) = self.engines.take_unsent();
        let (snapshots, removed_snapshots) = self.snapshots.take_unsent();
        StatusDelta {
            sequence: self.sequence,
            node: take(&mut self.node_unsent).then(|| self.node.clone()),
            replicas,
            engines,
            snapshots,
            removed_replicas,
            removed_engines,
            removed_snapshots,
        }
    }
}
