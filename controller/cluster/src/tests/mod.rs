//! Tests that run placement and the desired state against a real catalogue.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "tests"
)]

mod backups;
mod checksums;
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

use stor_catalogue::volume::VolumePhase;
use stor_catalogue::{Outcome, Rejected};
use stor_replication::ids::{Epoch, Milestone, ReplicaId};
use stor_replication::volume_row::{Change, EjectReason};

use fixture::*;
