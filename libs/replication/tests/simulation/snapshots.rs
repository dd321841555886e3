//! Simulated snapshot requests and the checks for ready snapshots. All replicas of a snapshot must be
//! identical. Each block must be a valid result of a read that started at the request and ended when the
//! snapshot became ready.

use std::collections::{BTreeMap, BTreeSet};

use stor_replication::engine::{self, SnapshotTask};
use stor_replication::ids::{ReplicaId, SnapshotId};
use stor_replication::range::ByteRange;
use stor_replication::replica::{self, SnapshotError, SnapshotProgress};
use stor_replication::volume_row::{Change, Rejection, VolumeRow};
use uuid::Uuid;

use super::disk::Running;
use super::snapshot_rebuilds::Rebuilds;
use super::unaligned::{block_of, value_of};
use super::world::{MS, SECOND, SIZE, World};

/// Time after which a pending snapshot request is cancelled.
const SNAPSHOT_TIMEOUT: u64 = 30 * SECOND;

/// A ready snapshot: the replicas that have it, and its expected content.
pub(crate) struct ReadySnapshot {
    pub(crate) replicas: Vec<ReplicaId>,
    pub(crate) content: Vec<u64>,
}

impl Snapshots {
    pub(crate) fn new(seed: u64) -> Self {
        let rebuilds = Rebuilds::new(seed);
        Self {
            rebuilds,
            ..Self::default()
        }
    }

    /// Returns the oracle time at which the pending snapshot was requested. It may contain any value that was
    /// readable since then.
    pub(crate) fn requested_at(&self) -> Option<u64> {
        self.requested.map(|(_, started, _)| started)
    }

    /// Cancels the pending snapshot request.
    pub(crate) fn cancel(&mut self) {
        self.requested = None;
    }

    /// Applies the catalogue's rules for repeated snapshots to a change of the row (S6).
    pub(crate) fn row_changed(&mut self, before: &VolumeRow, after: &VolumeRow) {
        if before.owner.is_some() && (after.owner.is_none() || after.view.epoch != before.view.epoch) {
            self.repeated
                .extend(self.requested.map(|(snapshot, ..)| snapshot));
        }
        let is_in_sync = |replica: ReplicaId| after.in_sync().any(|member| member == replica);
        for (snapshot, ready) in self.ready.iter_mut().filter(|(id, _)| self.repeated.contains(id)) {
            let left = before
                .in_sync()
                .filter(|id| !is_in_sync(*id) && ready.replicas.contains(id));
            self.outdated.extend(left.map(|replica| (*snapshot, replica)));
            if ready
                .replicas
                .iter()
                .any(|id| !self.outdated.contains(&(*snapshot, *id)))
            {
                ready
                    .replicas
                    .retain(|id| !(is_in_sync(*id) && self.outdated.remove(&(*snapshot, *id))));
            }
        }
    }
}

/// The catalogue's snapshot state.
#[derive(Default)]
pub(crate) struct Snapshots {
    /// The pending snapshot, with the time of its request in oracle time and in simulated time.
    requested: Option<(SnapshotId, u64, u64)>,
    pub(crate) ready: BTreeMap<SnapshotId, ReadySnapshot>,
    /// Replicas whose disk was rolled back before the catalogue recorded the snapshot as ready.
    rolled_back: BTreeSet<(SnapshotId, ReplicaId)>,
    /// The snapshots that more than one engine may have attempted.
    repeated: BTreeSet<SnapshotId>,
    /// Their replicas in pools whose volume replica has left the in-sync set since.
    outdated: BTreeSet<(SnapshotId, ReplicaId)>,
    pub(crate) failed: u64,
    /// Number of rebuilt snapshot replicas. `rebuilds` holds the rebuilds in progress.
    pub(crate) rebuilt: u64,
    pub(crate) rebuilds: Rebuilds,
    request_count: u128,
}

impl World {
    /// Forgets the snapshot replicas that the disk of `replica` lacks after a rollback. Its node reports them as missing.
    pub(crate) fn forget_missing_snapshots(&mut self, replica: ReplicaId) {
        let mut all = std::mem::take(&mut self.snapshots.ready);
        for (snapshot, ready) in &mut all {
            if self.snapshot_content(replica, *snapshot).is_none() {
                ready.replicas.retain(|member| *member != replica);
                self.snapshots.outdated.remove(&(*snapshot, replica));
            }
        }
        self.snapshots.ready = all;
        let pending = self.snapshots.requested.map(|(snapshot, ..)| (snapshot, replica));
        self.snapshots.rolled_back.extend(pending);
    }

    /// Whether the controllers let anything read this snapshot replica. Only then must it have the right content.
    pub(crate) fn is_snapshot_trusted(&self, snapshot: SnapshotId, replica: ReplicaId) -> bool {
        let is_rolled_back = self
            .node_of(replica)
            .is_some_and(|node| self.is_rolled_back(node));
        !(self.snapshots.outdated.contains(&(snapshot, replica))
            || is_rolled_back && self.snapshots.repeated.contains(&snapshot))
    }

    /// Requests snapshots at random, and sends the current task to a random subset of the engines. The others
    /// keep an outdated task.
    pub(crate) fn poll_snapshots(&mut self) {
        if self.finished {
            return;
        }
        let next = self.rng.log_uniform(20 * MS, SECOND);
        self.after(next, super::world::SimEvent::Snapshot);
        self.poll_rebuilds();
        let now = self.now;
        if let Some((snapshot, _, since)) = self.snapshots.requested
            && now - since > SNAPSHOT_TIMEOUT
        {
            self.log(|| format!("snapshot {snapshot} timed out"));
            self.snapshots.requested = None;
        }
        if self.snapshots.requested.is_none()
            && !self.io_paused
            && !self.scrubs.corruption_active
            && self.rng.chance(self.plan.snapshots)
        {
            self.snapshots.request_count += 1;
            let id = SnapshotId(Uuid::from_u128(self.snapshots.request_count));
            self.log(|| format!("snapshot {id} requested"));
            self.snapshots.requested = Some((id, self.tick(), now));
        }
        let hold = self.rng.chance(20);
        let task = self
            .snapshots
            .requested
            .map(|(snapshot, ..)| SnapshotTask { snapshot, hold });
        let engines: Vec<u64> = self.engines.keys().copied().collect();
        for engine in engines {
            if self.rng.chance(70) && self.violation.is_none() {
                self.engine_event(engine, engine::Event::Snapshot(task));
            }
        }
    }

    pub(crate) fn snapshot_done(&mut self, node: usize, op: u64, running: &Running) {
        let (_, disk) = self.nodes[node].store.as_mut().unwrap();
        let result = if disk.full {
            Err(SnapshotError::NoSpace)
        } else if disk.failed_since.is_some() {
            Err(SnapshotError::Failed)
        } else if self.rng.chance(2) {
            Err(SnapshotError::Unknown)
        } else {
            disk.finish(&mut self.rng, running)
                .map_or(Err(SnapshotError::Failed), |_| Ok(SnapshotProgress::Complete))
        };
        self.replica_event(node, replica::Event::SnapshotDone { op, result });
    }

    /// Rejects a snapshot result unless it is for the pending snapshot or repeats an accepted result.
    pub(crate) fn validate_snapshot_result(&self, change: &Change) -> Result<(), Rejection> {
        let (Change::SnapshotReady { snapshot, .. } | Change::SnapshotFailed { snapshot, .. }) = change
        else {
            return Ok(());
        };
        let is_ready = self.snapshots.ready.contains_key(snapshot);
        match self.snapshots.requested {
            Some((requested, ..)) if requested == *snapshot => Ok(()),
            // The engine retries the proposal because the response was lost.
            _ if is_ready && matches!(change, Change::SnapshotReady { .. }) => Ok(()),
            _ => Err(Rejection::NoSuchSnapshot { snapshot: *snapshot }),
        }
    }

    pub(crate) fn record_snapshot_result(&mut self, change: &Change) {
        let Some((requested, started, _)) = self.snapshots.requested else {
            return;
        };
        match change {
            Change::SnapshotReady {
                snapshot, members, ..
            } if *snapshot == requested => {
                self.snapshots.requested = None;
                self.snapshot_ready(requested, started, members);
            }
            Change::SnapshotFailed { snapshot, .. } if *snapshot == requested => {
                self.snapshots.requested = None;
                self.snapshots.failed += 1;
            }
            _ => {}
        }
    }

    fn snapshot_ready(&mut self, snapshot: SnapshotId, started: u64, members: &[ReplicaId]) {
        let at = self.tick();
        let copy = members
            .iter()
            .filter(|member| self.is_snapshot_trusted(snapshot, **member))
            .find_map(|member| self.snapshot_content(*member, snapshot));
        let Some(content) = copy.map(<[u64]>::to_vec) else {
            return self.violate(format!("snapshot {snapshot} is ready, but no replica has it"));
        };
        let keys: Vec<_> = self.unaligned.keys(ByteRange::new(0, SIZE)).collect();
        for (key, _) in keys {
            let value = value_of(key, content[block_of(key) as usize]);
            if let Err(violation) = self.check_read(started, at, key, value) {
                return self.violate(format!("snapshot {snapshot} of {members:?}: {violation}"));
            }
        }
        let members = members.to_vec();
        self.snapshots.ready.insert(
            snapshot,
            ReadySnapshot {
                replicas: members,
                content,
            },
        );
        self.check_snapshot(snapshot);
    }

    fn snapshot_content(&self, replica: ReplicaId, snapshot: SnapshotId) -> Option<&[u64]> {
        let node = self.node_of(replica)?;
        self.nodes[node].store.as_ref()?.1.snapshot(snapshot)
    }

    /// Checks that every replica of every ready snapshot still has the content with which the snapshot became
    /// ready.
    pub(crate) fn check_snapshots(&mut self) {
        let all: Vec<SnapshotId> = self.snapshots.ready.keys().copied().collect();
        for snapshot in all {
            self.check_snapshot(snapshot);
        }
    }

    /// Checks the snapshots of which a replica was created or lost data since the last check.
    pub(crate) fn check_changed_snapshots(&mut self) {
        let mut changed = BTreeSet::new();
        for (_, disk) in self.nodes.iter_mut().filter_map(|node| node.store.as_mut()) {
            changed.append(&mut disk.changed);
        }
        for snapshot in changed {
            self.check_snapshot(snapshot);
        }
    }

    pub(crate) fn check_snapshot(&mut self, snapshot: SnapshotId) {
        let rolled_back = self.snapshots.rolled_back.iter();
        let lost: Vec<ReplicaId> = rolled_back
            .filter(|(of, replica)| *of == snapshot && self.snapshot_content(*replica, snapshot).is_none())
            .map(|(_, replica)| *replica)
            .collect();
        if let Some(ready) = self.snapshots.ready.get_mut(&snapshot) {
            ready.replicas.retain(|member| !lost.contains(member));
            self.snapshots.rolled_back.retain(|(of, _)| *of != snapshot);
        }
        let Some(ready) = self.snapshots.ready.get(&snapshot) else {
            return;
        };
        let mut violation = None;
        for member in ready
            .replicas
            .iter()
            .filter(|member| self.node_of(**member).is_some() && self.is_snapshot_trusted(snapshot, **member))
        {
            let Some(copy) = self.snapshot_content(*member, snapshot) else {
                violation = Some(format!(
                    "snapshot {snapshot} is ready, but missing on replica {member}"
                ));
                continue;
            };
            if copy == ready.content {
                continue;
            }
            let both = copy.iter().zip(&ready.content);
            if let Some((block, (actual, expected))) = (0..)
                .zip(both)
                .find(|(block, (a, b))| a != b && !self.oracle.exempt.contains(block))
            {
                violation = Some(format!(
                    "snapshot {snapshot}: block {block} is {actual} on replica {member}, but was {expected} when it \
                     became ready"
                ));
            }
        }
        if let Some(violation) = violation {
            self.violate(violation);
        }
    }
}
