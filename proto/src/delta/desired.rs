//! Deltas of the desired state. Their unit is the volume: a delta replaces everything that a node has of it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::{BuildHasher as _, RandomState};
use std::mem::take;

use prost::Message as _;

use crate::satellite::{Desired, DesiredDelta, Engine, Replica, SnapshotReplica};

/// The entries of one volume.
#[derive(Clone, PartialEq, Debug, Default)]
struct Entries {
    replicas: Vec<Replica>,
    engines: Vec<Engine>,
    snapshots: Vec<SnapshotReplica>,
}

impl Entries {
    fn append_to(self, desired: &mut Desired) {
        desired.replicas.extend(self.replicas);
        desired.engines.extend(self.engines);
        desired.snapshots.extend(self.snapshots);
    }

    fn digest(&self, hasher: &RandomState) -> u64 {
        let replicas: Vec<_> = self.replicas.iter().map(Replica::encode_to_vec).collect();
        let engines: Vec<_> = self.engines.iter().map(Engine::encode_to_vec).collect();
        let snapshots: Vec<_> = self
            .snapshots
            .iter()
            .map(SnapshotReplica::encode_to_vec)
            .collect();
        hasher.hash_one((replicas, engines, snapshots))
    }
}

/// Moves the entries out of a message, grouped by volume ID.
fn take_volumes(desired: &mut Desired) -> BTreeMap<String, Entries> {
    let mut volumes = BTreeMap::<String, Entries>::new();
    for replica in take(&mut desired.replicas) {
        let replicas = &mut volumes.entry(replica.volume_id.clone()).or_default().replicas;
        // There is nearly always one, and `push` would allocate for four.
        replicas.reserve_exact(1);
        replicas.push(replica);
    }
    for engine in take(&mut desired.engines) {
        let id = engine.volume.as_ref().map(|volume| volume.volume_id.clone());
        let engines = &mut volumes.entry(id.unwrap_or_default()).or_default().engines;
        engines.reserve_exact(1);
        engines.push(engine);
    }
    for copy in take(&mut desired.snapshots) {
        volumes
            .entry(copy.volume_id.clone())
            .or_default()
            .snapshots
            .push(copy);
    }
    volumes
}

/// A delta does not apply to the state that its receiver has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Mismatch;

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a change to the desired state does not follow the previous message")
    }
}

impl std::error::Error for Mismatch {}

impl DesiredDelta {
    /// Checks that the delta is well-formed and applies to the state of `revision`. Returns its changed part.
    pub fn check(&self, revision: u64) -> Result<&Desired, Mismatch> {
        let changed = self.changed.as_ref().ok_or(Mismatch)?;
        let listed: BTreeSet<&String> = self.volumes.iter().collect();
        let is_listed = |id: &String| listed.contains(id);
        let is_of_listed =
            |engine: &Engine| engine.volume.as_ref().is_some_and(|of| is_listed(&of.volume_id));
        let is_valid = self.base_revision == revision
            && changed
                .replicas
                .iter()
                .all(|replica| is_listed(&replica.volume_id))
            && changed.snapshots.iter().all(|copy| is_listed(&copy.volume_id))
            && changed.engines.iter().all(is_of_listed);
        is_valid.then_some(changed).ok_or(Mismatch)
    }
}

/// A desired state, indexed by volume so that the cost of a delta does not depend on the size of the state.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct DesiredState {
    node: Desired,
    volumes: BTreeMap<String, Entries>,
}

impl From<Desired> for DesiredState {
    fn from(mut node: Desired) -> Self {
        let volumes = take_volumes(&mut node);
        Self { node, volumes }
    }
}

impl DesiredState {
    /// The state without replicas, engines and snapshot replicas.
    pub fn node(&self) -> &Desired {
        &self.node
    }

    /// Applies a delta. An error changes nothing.
    pub fn apply(&mut self, delta: &DesiredDelta) -> Result<(), Mismatch> {
        self.node = delta.check(self.node.revision)?.clone();
        for volume in &delta.volumes {
            self.volumes.remove(volume);
        }
        self.volumes.extend(take_volumes(&mut self.node));
        Ok(())
    }

    /// The whole state as a message, ordered by volume ID.
    pub fn to_message(&self) -> Desired {
        let mut message = self.node.clone();
        for entries in self.volumes.values() {
            entries.clone().append_to(&mut message);
        }
        message
    }
}

/// The controller's record of the desired state that it has sent on a session. It holds only a keyed digest for
/// each volume, because the leader has one record for each node.
#[derive(Debug)]
pub struct DesiredTracker {
    node: Desired,
    digests: BTreeMap<String, u64>,
    hasher: RandomState,
}

impl DesiredTracker {
    /// Starts with the whole state that was sent.
    pub fn new(mut sent: Desired) -> Self {
        let hasher = RandomState::new();
        let volumes = take_volumes(&mut sent).into_iter();
        Self {
            digests: volumes
                .map(|(id, entries)| (id, entries.digest(&hasher)))
                .collect(),
            node: sent,
            hasher,
        }
    }

    /// The sent state without replicas, engines and snapshot replicas.
    pub fn node(&self) -> &Desired {
        &self.node
    }

    /// Whether the sent state has an entry of the volume.
    pub fn has_volume(&self, id: &str) -> bool {
        self.digests.contains_key(id)
    }

    /// Returns the delta that leads to `now` and records it as sent, or `None` if at most the revision differs.
    /// `now` has the entries of the volumes in `scope`, or of all volumes.
    pub fn update(&mut self, mut now: Desired, scope: Option<&[String]>) -> Option<DesiredDelta> {
        let present = take_volumes(&mut now);
        let mut volumes = scope.map_or_else(|| self.digests.keys().cloned().collect(), <[String]>::to_vec);
        volumes.retain(|id| !present.contains_key(id) && self.digests.remove(id).is_some());
        let mut changed = now.clone();
        for (id, entries) in present {
            let digest = entries.digest(&self.hasher);
            if self.digests.insert(id.clone(), digest) != Some(digest) {
                volumes.push(id);
                entries.append_to(&mut changed);
            }
        }
        let base_revision = self.node.revision;
        now.revision = base_revision;
        if volumes.is_empty() && now == self.node {
            return None;
        }
        now.revision = changed.revision;
        self.node = now;
        Some(DesiredDelta {
            base_revision,
            volumes,
            changed: Some(changed),
        })
    }
}
