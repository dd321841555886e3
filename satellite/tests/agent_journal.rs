//! Large state files are changed by appending to them.

#![allow(clippy::unwrap_used)]

use std::fs;

use stor_proto::delta::DesiredTracker;
use stor_proto::satellite as proto;
use stor_replication::ids::{ReplicaId, VolumeId};
use stor_satellite::agent::inventory::{Inventory, InventoryChange};
use stor_satellite::desired::{Desired, Store, StoreError};
use tempfile::TempDir;
use uuid::Uuid;

fn desired(revision: u64, volumes: std::ops::Range<u128>) -> proto::Desired {
    let replica = |number| proto::Replica {
        volume_id: Uuid::from_u128(number).to_string(),
        pool: "sp01".into(),
        size_bytes: 1 << 20,
        lineage: Uuid::nil().to_string(),
        ..Default::default()
    };
    proto::Desired {
        revision,
        replicas: volumes.map(replica).collect(),
        ..Default::default()
    }
}

#[test]
fn desired_delta_is_appended_and_survives_a_restart() {
    let directory = TempDir::new().unwrap();
    let path = directory.path().join("desired");
    let mut store = Store::load(&path).unwrap();
    store
        .accept::<StoreError>(desired(1, 0..300), |_| Ok(()))
        .unwrap();
    let before = fs::read(&path).unwrap();
    let delta = DesiredTracker::new(desired(1, 0..300)).update(desired(2, 1..301), None);
    assert_eq!(store.accept_delta(&delta.unwrap()).unwrap().len(), 2);
    assert!(
        fs::read(&path)
            .unwrap()
            .strip_prefix(before.as_slice())
            .unwrap()
            .len()
            < 256
    );

    let expected = Desired::try_from(desired(2, 1..301)).unwrap();
    assert_eq!(store.desired(), Some(&expected));
    assert_eq!(Store::load(&path).unwrap().desired(), Some(&expected));
}

#[test]
fn delta_of_a_stale_catalogue_removes_nothing() {
    let directory = TempDir::new().unwrap();
    let mut store = Store::load(&directory.path().join("desired")).unwrap();
    for revision in [9, 5] {
        store
            .accept::<StoreError>(desired(revision, 0..2), |_| Ok(()))
            .unwrap();
    }
    let delta = DesiredTracker::new(desired(5, 0..2)).update(desired(6, 0..1), None);
    assert_eq!(store.accept_delta(&delta.unwrap()), None);
    assert_eq!(store.desired().unwrap().replicas.len(), 2);
}

#[test]
fn inventory_change_is_appended_and_survives_a_restart() {
    let directory = TempDir::new().unwrap();
    let path = directory.path().join("known.json");
    let volume = |number| VolumeId(Uuid::from_u128(number));
    let created = |number| InventoryChange::Created(volume(number), ReplicaId(1));
    let mut inventory = Inventory::load(&path).unwrap();
    inventory.change((0..500).map(created)).unwrap();
    let before = fs::read(&path).unwrap();
    inventory.change([created(1), created(500)]).unwrap();
    inventory
        .change([InventoryChange::Deleted(volume(0), ReplicaId(1))])
        .unwrap();
    assert!(
        fs::read(&path)
            .unwrap()
            .strip_prefix(before.as_slice())
            .unwrap()
            .len()
            < 256
    );

    let inventory = Inventory::load(&path).unwrap();
    assert!(
        inventory
            .created_replicas()
            .map(|key| key.0)
            .eq((1..501).map(volume))
    );
}
