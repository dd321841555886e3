//! Sample rows and times for tests. The tests of `stor-cluster` include this file too.

use std::collections::BTreeMap;

use jiff::Timestamp;
use stor_catalogue::checksums::{CopyCondition, Damage};
use stor_catalogue::class::ClassTimeouts;
use stor_catalogue::replica::{ReplicaLocation, ReplicaPhase};
use stor_catalogue::snapshot::{Snapshot, SnapshotPhase, SnapshotReplica, SnapshotReplicaPhase};
use stor_catalogue::volume::{
    MinInSyncPolicy, RateLimits, StoredVolumeSpec, Volume, VolumeFormat, VolumePhase,
};
use stor_replication::ids::{ConfigSeq, Epoch, Lineage, Milestone, ReplicaId, SnapshotId, View, VolumeId};
use stor_replication::volume_row::{EjectReason, ReplicaEntry, SyncState, VolumeRow};
use uuid::Uuid;

/// Wraps `row` in a volume without replica locations or attachment. Tests override fields with `..`.
pub(crate) fn volume_of(row: VolumeRow) -> Volume {
    Volume {
        name: "db1".into(),
        phase: VolumePhase::Available,
        spec: StoredVolumeSpec {
            size: row.size,
            ..StoredVolumeSpec::default()
        },
        row,
        created: "".into(),
        locations: BTreeMap::new(),
        attachment: None,
        secondaries: BTreeMap::new(),
        fenced: BTreeMap::new(),
        maybe_stale: false,
        grow_to: None,
        scrub: None,
        unformatted: false,
        deletion_deferred: false,
        trash: None,
        former_names: Vec::new(),
        protected: false,
        standby: false,
        restore: None,
        fill: None,
        view_ends: None,
        target: None,
        has_import: false,
        rolling_back: false,
        rollback_source: None,
        family: Uuid::nil(),
        overwritten: Vec::new(),
        expendable: None,
        properties: BTreeMap::new(),
        limits: RateLimits::default(),
        ceiling: RateLimits::default(),
        tenant_total: RateLimits::default(),
        timeouts: ClassTimeouts::default(),
        locality: false,
        pinned_class: None,
        min_in_sync_policy: MinInSyncPolicy::default(),
        format: VolumeFormat::default(),
        checksums: None,
        damage: Damage::default(),
        pool_errors: BTreeMap::new(),
        snapshot_checks: Vec::new(),
    }
}

/// A detached volume with replicas on s1 (in sync) and s2 (stale).
pub(crate) fn volume() -> Volume {
    let member = |node: &str, state| ReplicaEntry {
        node: node.into(),
        joined: Some(ConfigSeq(0)),
        state,
        pending_removal: false,
        milestone: Milestone(0),
    };
    let stale = SyncState::Stale {
        since: Some(ConfigSeq(1)),
        reason: EjectReason::Unreachable,
    };
    let location = ReplicaLocation {
        pool: "sp01".into(),
        phase: ReplicaPhase::Ready,
        replaces: None,
    };
    Volume {
        locations: BTreeMap::from([(ReplicaId(0), location.clone()), (ReplicaId(1), location)]),
        ..volume_of(VolumeRow {
            volume: VolumeId(Uuid::from_u128(1)),
            size: 4096,
            revision: 9,
            view: View {
                epoch: Epoch(3),
                config: ConfigSeq(1),
            },
            owner: None,
            clean: true,
            clean_before: true,
            lineage: Lineage(Uuid::from_u128(2)),
            min_in_sync: 1,
            replicas: BTreeMap::from([
                (ReplicaId(0), member("s1", SyncState::InSync)),
                (ReplicaId(1), member("s2", stale)),
            ]),
        })
    }
}

/// The snapshot db1@a of [`volume`], ready on s1 and s2.
pub(crate) fn snapshot() -> Snapshot {
    let copy = |node: &str| SnapshotReplica {
        node: node.into(),
        pool: "sp01".into(),
        phase: SnapshotReplicaPhase::Ready,
        condition: CopyCondition::default(),
    };
    Snapshot {
        id: SnapshotId(Uuid::from_u128(5)),
        volume: volume().row.volume,
        volume_name: "db1".into(),
        name: "a".into(),
        size: 4096,
        phase: SnapshotPhase::Ready,
        reason: String::new(),
        group: Uuid::from_u128(6),
        group_size: 1,
        is_group_incomplete: false,
        committed: true,
        queued: 1,
        created: "".into(),
        revision: 1,
        clone: None,
        clone_created: false,
        freeze: None,
        replicas: BTreeMap::from([(ReplicaId(0), copy("s1")), (ReplicaId(1), copy("s2"))]),
        tenant: None,
        mismatches: None,
        inherited_loss: [].into(),
        is_repeated: false,
    }
}

/// Parses a time in UTC.
pub(crate) fn at(time: &str) -> Timestamp {
    format!("{time}Z").parse().unwrap()
}
