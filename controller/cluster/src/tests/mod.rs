//! Tests that run placement and the desired state against a real catalogue.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "tests"
)]

mod class_change;
#[path = "../../../catalogue/src/tests/dump.rs"]
mod dump;
#[path = "../../../catalogue/src/tests/fixture.rs"]
mod fixture;
mod rollback;

use std::collections::BTreeMap;

use stor_catalogue::command::*;
use stor_catalogue::row::VolumePhase;
use stor_catalogue::{Outcome, Refused, load};
use stor_replication::ids::{Epoch, Milestone, ReplicaId};
use stor_replication::volume_row::{Change, EjectReason};

use fixture::*;

/// A volume without replicas or attachment around `row`, for tests to change with `..`.
pub(crate) fn volume_of(row: stor_replication::volume_row::VolumeRow) -> stor_catalogue::row::Volume {
    stor_catalogue::row::Volume {
        name: "db1".into(),
        phase: VolumePhase::Available,
        wish: VolumeWish {
            size: row.size,
            ..VolumeWish::default()
        },
        row,
        created: String::new(),
        places: BTreeMap::new(),
        attachment: None,
        guests: BTreeMap::new(),
        cut_off: BTreeMap::new(),
        doubt: false,
        grow_to: None,
        scrub: None,
        blank: false,
        retired: false,
        goes_back: false,
        properties: BTreeMap::new(),
        limits: Limits::default(),
    }
}
