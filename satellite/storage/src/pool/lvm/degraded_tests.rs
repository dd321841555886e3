//! Tests for a missing volume group or disk, unexpected volumes or groups, and an unresponsive LVM.

#![allow(clippy::unwrap_used, reason = "tests")]

use super::fixture::{Machine, TIMEOUT, opener, replica, spec, thin};
use super::*;

/// Opens the pool without querying the kernel.
fn opened(store: ThinStore) -> ThinPool {
    let id = create::claim(&store, &thin(), &spec(&thin()), &opener()).unwrap();
    ThinPool {
        name: "sp01".to_owned(),
        path: store.path(),
        store,
        id,
        view: View::default(),
        lvm_error: None,
        drives: Vec::new(),
        tags: Vec::new(),
        automatic: growth::Automatic::default(),
    }
}

#[test]
fn releasing_non_empty_pool_fails_and_names_a_volume() {
    let (_machine, store) = Machine::with_replica();
    let message = Box::new(opened(store)).release().unwrap_err().to_string();
    let (volume, replica) = replica();
    assert!(
        message.contains(&ThinStore::name(volume, replica, Part::Data)),
        "{message}"
    );
}

#[test]
fn missing_volume_group_is_not_reported_as_missing_replica() {
    let (machine, store) = Machine::with_replica();
    let find = || store.find(replica().0, replica().1);
    assert!(find().unwrap().is_ready());
    machine.set_group_visible(false);
    store.invalidate();
    std::assert_matches!(find(), Err(ThinError::GroupMissing { .. }));
    std::assert_matches!(store.named("x"), Err(ThinError::GroupMissing { .. }));
    machine.set_group_visible(true);
    assert!(find().unwrap().is_ready(), "the missing group must not be cached");
    machine.set_missing_disks(1);
    store.invalidate();
    std::assert_matches!(find(), Err(ThinError::MissingDisks { count: 1, .. }));
    machine.set_missing_disks(0);
    assert!(find().unwrap().is_ready());
}

#[test]
fn last_report_is_used_while_lvm_is_unresponsive() {
    let (machine, store) = Machine::with_replica();
    let mut pool = opened(store);
    let usage = Usage {
        free: MIN_POOL_FREE_BYTES,
        ..Usage::default()
    };
    pool.view.status.mode = "rw".to_owned();
    pool.query_lvm().unwrap();
    assert!(pool.obstacle(usage).is_none());
    machine.break_lvm();
    pool.store.invalidate();
    pool.query_lvm().unwrap();
    assert!(pool.has_replica(replica()));
    let message = pool.obstacle(usage);
    assert!(
        matches!(message, Some(PoolError::Thin(ThinError::Command(_)))),
        "the pool must not accept new replicas: {message:?}"
    );
    pool.delete(replica()).unwrap_err();
    // Without an earlier report, the pool cannot be opened.
    let store = machine.store(TIMEOUT);
    let mut unscanned = ThinPool {
        store,
        view: View::default(),
        ..pool
    };
    unscanned.query_lvm().unwrap_err();
}

/// A disk from a failed machine was moved into this machine.
#[test]
fn duplicate_group_name_keeps_pool_served_and_suggests_rename() {
    let (machine, store) = Machine::with_replica();
    let mut pool = opened(store);
    pool.view.status.mode = "rw".to_owned();
    pool.query_lvm().unwrap();
    machine.set_duplicate_group(true);
    pool.store.invalidate();
    pool.query_lvm().unwrap();
    assert!(pool.has_replica(replica()));
    let remedy = "`stor-satellite lvm vgrename other NEWNAME` (of node s2)";
    let message = pool.obstacle(Usage::default()).unwrap().to_string();
    assert!(message.contains(remedy), "{message}");
    let claim = |pool: &ThinPool| create::claim(&pool.store, &thin(), &spec(&thin()), &opener());
    let message = claim(&pool).unwrap_err().to_string();
    assert!(message.contains(remedy), "{message}");
    machine.set_duplicate_group(false);
    assert_eq!(claim(&pool).unwrap(), pool.id);
}

/// Covers a pool that was adopted in a volume group with several disks.
#[test]
fn pool_is_served_when_unrelated_disks_are_missing() {
    let (machine, store) = Machine::with_replica();
    let claim = || create::claim(&store, &thin(), &spec(&thin()), &opener());
    let id = claim().unwrap();
    machine.set_missing_disks(1);
    std::assert_matches!(claim(), Err(ThinError::MissingDisks { count: 1, .. }));
    machine.keep_pool_off_missing_disks();
    assert_eq!(claim().unwrap(), id);
    let mut pool = opened(store.clone());
    pool.view.status.mode = "rw".to_owned();
    pool.store.invalidate();
    pool.query_lvm().unwrap();
    assert!(pool.has_replica(replica()));
    let usage = Usage {
        free: MIN_POOL_FREE_BYTES,
        ..Usage::default()
    };
    let message = pool.obstacle(usage).unwrap().to_string();
    assert!(
        message.contains("`stor-satellite lvm vgreduce --removemissing stor-sp01`"),
        "{message}"
    );
}
