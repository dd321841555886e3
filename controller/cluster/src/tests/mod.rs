//! Tests that run placement and the desired state against a real catalogue.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "tests"
)]

mod backups;
mod class_change;
mod desired_deltas;
mod drbd_devices;
#[path = "../../../catalogue/src/tests/dump.rs"]
mod dump;
mod engine_rollout;
#[path = "../../../catalogue/src/tests/fixture.rs"]
mod fixture;
mod replica_count;
mod rollback;
mod schedules;
mod volume_index;

use std::collections::BTreeMap;

use stor_catalogue::command::*;
use stor_catalogue::row::VolumePhase;
use stor_catalogue::{Outcome, Rejected, load};
use stor_replication::ids::{Epoch, Milestone, ReplicaId};
use stor_replication::volume_row::{Change, EjectReason};

use fixture::*;

/// Wraps `row` in a volume without replica locations or attachment. Tests override fields with `..`.
pub(crate) fn volume_of(row: stor_replication::volume_row::VolumeRow) -> stor_catalogue::row::Volume {
    stor_catalogue::row::Volume {
        name: "db1".into(),
        phase: VolumePhase::Available,
        spec: StoredVolumeSpec {
            size: row.size,
            ..StoredVolumeSpec::default()
        },
        row,
        created: String::new(),
        locations: BTreeMap::new(),
        attachment: None,
        secondaries: BTreeMap::new(),
        fenced: BTreeMap::new(),
        unverified: false,
        grow_to: None,
        scrub: None,
        unformatted: false,
        deletion_deferred: false,
        protected: false,
        has_import: false,
        rolling_back: false,
        properties: BTreeMap::new(),
        limits: RateLimits::default(),
        timeouts: ClassTimeouts::default(),
        pinned_class: None,
        min_in_sync_policy: stor_catalogue::row::MinInSyncPolicy::default(),
        format: VolumeFormat::default(),
    }
}
