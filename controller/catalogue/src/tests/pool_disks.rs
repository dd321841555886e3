//! The identity and the extension of pools.

use super::fixture::{pool_spec, with_volume};
use super::*;
use crate::pool::{
    self, Device, ExtendPool, ExtensionSpec, PoolExtended, PoolIdentified, PoolIdentity, PoolKind,
    ReplacePool, StoredPoolSpec,
};

fn device(path: &str) -> Device {
    Device {
        path: path.into(),
        size: 1 << 30,
        model: String::new(),
        serial: String::new(),
        identity: None,
        wipe_confirmation: None,
    }
}

fn thin_spec(name: &str, path: &str) -> StoredPoolSpec {
    StoredPoolSpec {
        name: name.into(),
        kind: PoolKind::LvmThin,
        dir: format!("{name}/thin"),
        devices: vec![device(path)],
        ..pool_spec("s1")
    }
}

/// A catalogue with the ready pool `thin` on /dev/sdb.
async fn with_thin_pool() -> Catalogue {
    let mut c = with_volume().await;
    c.run(Action::CreatePool(thin_spec("thin", "/dev/sdb")))
        .await
        .unwrap();
    let (node, ready) = ("s1".into(), vec!["thin".into()]);
    c.run(Action::PoolsObserved(PoolsObserved { node, ready }))
        .await
        .unwrap();
    c
}

async fn thin(c: &mut Catalogue) -> pool::Pool {
    pool::pool(&mut c.conn, "thin", "s1").await.unwrap().unwrap()
}

fn identify(expect: u64) -> Action {
    Action::PoolIdentified(PoolIdentified {
        name: "thin".into(),
        node: "s1".into(),
        expect,
        identity: PoolIdentity {
            id: Uuid::from_u128(1),
            uuids: Vec::new(),
        },
    })
}

fn extend(name: &str, path: &str) -> Action {
    Action::ExtendPool(ExtendPool {
        name: name.into(),
        node: "s1".into(),
        spec: ExtensionSpec {
            devices: vec![device(path)],
            capacity: None,
            bytes_before: 1,
        },
    })
}

#[tokio::test]
async fn path_of_an_identified_pool_is_free_for_another_disk() {
    let mut c = with_thin_pool().await;
    let second = || Action::CreatePool(thin_spec("second", "/dev/sdb"));
    std::assert_matches!(c.run(second()).await, Err(Rejected::Exists { .. }));
    let revision = thin(&mut c).await.revision;
    assert_eq!(c.run(identify(revision)).await, Ok(Outcome::Changed));
    assert_eq!(c.run(second()).await, Ok(Outcome::Created));
}

#[tokio::test]
async fn replacement_ends_the_identity_and_the_extension() {
    let mut c = with_thin_pool().await;
    let expect = thin(&mut c).await.revision;
    c.run(identify(expect)).await.unwrap();
    c.run(extend("thin", "/dev/sdc")).await.unwrap();
    let (spec, force) = (thin_spec("thin", "/dev/sdd"), false);
    c.run(Action::ReplacePool(ReplacePool { spec, expect, force }))
        .await
        .unwrap();
    assert_eq!(
        c.run(identify(expect)).await,
        Ok(Outcome::Unchanged),
        "a late report"
    );
    let pool = thin(&mut c).await;
    assert_eq!((pool.identity, pool.extension), (None, None));
}

#[tokio::test]
async fn one_extension_runs_at_a_time() {
    let mut c = with_thin_pool().await;
    assert!(c.run(extend("sp01", "/dev/sdc")).await.is_err(), "a file pool");
    assert_eq!(c.run(extend("thin", "/dev/sdc")).await, Ok(Outcome::Changed));
    assert_eq!(c.run(extend("thin", "/dev/sdc")).await, Ok(Outcome::Unchanged));
    assert!(c.run(extend("thin", "/dev/sdd")).await.is_err());
    assert!(
        c.run(Action::CreatePool(thin_spec("second", "/dev/sdc")))
            .await
            .is_err()
    );
    let running = thin(&mut c).await.extension.unwrap().revision;
    for (revision, outcome) in [(running - 1, Outcome::Unchanged), (running, Outcome::Changed)] {
        let ended = Action::PoolExtended(PoolExtended {
            name: "thin".into(),
            node: "s1".into(),
            revision,
            result: Ok(2),
        });
        assert_eq!(c.run(ended).await, Ok(outcome));
    }
    assert_eq!(c.run(extend("thin", "/dev/sdd")).await, Ok(Outcome::Changed));
}
