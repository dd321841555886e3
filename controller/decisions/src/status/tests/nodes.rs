//! Tests of the status of nodes and pools.

use super::*;

#[test]
fn node_and_pool_status_reflect_the_reports() {
    let cluster = Cluster::new();
    let node = |name, version| status::node(&node_row(name, version), &cluster.observations());
    assert_eq!(node("s1", Some("0.1.0")).state, NodeState::Online);
    assert_eq!(node("s9", Some("0.1.0")).state, NodeState::Offline);
    assert_eq!(node("s9", None).state, NodeState::New);
    assert_eq!(node("s1", None).last_seen.as_deref(), Some("then"));
    let actual = status::pool(&pool_row("s1"), &cluster.observations());
    assert_eq!(
        (actual.state, actual.capacity_bytes, actual.free_bytes),
        (PoolState::Ready, 1000, 500)
    );
    assert!((actual.overprovision - 1.5).abs() < f64::EPSILON);
    let offline = status::pool(&pool_row("s1"), &cluster.without("s1"));
    assert_eq!(
        (offline.state, offline.capacity_bytes),
        (PoolState::Offline, 1000),
        "an offline pool keeps its last reported capacity"
    );
    assert_eq!(
        status::pool(&pool_row("k1"), &cluster.observations()).state,
        PoolState::Pending
    );
    let mut broken = Cluster::new();
    broken.s1.pools[0].error = "read-only".into();
    let actual = status::pool(&pool_row("s1"), &broken.observations());
    assert_eq!(
        (actual.state, actual.error.as_str()),
        (PoolState::Failed, "read-only")
    );
}

#[test]
fn recreated_pool_ignores_reports_of_its_predecessor() {
    let new = Pool {
        ready: false,
        revision: 5,
        ..pool_row("s1")
    };
    let mut cluster = Cluster::new();
    cluster.s1.pools[0].error = "does not exist".into();
    cluster.s1.pools[0].revision = 4;
    assert_eq!(
        status::pool(&new, &cluster.observations()).state,
        PoolState::Pending
    );
    cluster.s1.pools[0].revision = 5;
    assert_eq!(
        status::pool(&new, &cluster.observations()).state,
        PoolState::Failed
    );
}

#[test]
fn file_system_shared_by_pools_is_counted_once() {
    let capacity = |s1: &str, s2: &str| {
        let mut cluster = Cluster::new();
        cluster.s1.pools[0].filesystem = s1.into();
        cluster.s2.pools[0].filesystem = s2.into();
        let status = status(&volume(), &cluster.observations(), Vec::new());
        let pool = &status.pools[0];
        (pool.nodes, pool.filesystems, pool.capacity_bytes, pool.free_bytes)
    };
    assert_eq!(capacity("m1/fd", "m1/fd"), (2, 1, 1000, 500));
    assert_eq!(
        capacity("m1/fd", "m2/fd"),
        (2, 2, 2000, 1000),
        "same device number on different machines"
    );
    assert_eq!(capacity("", ""), (2, 2, 2000, 1000), "file system not reported");
}
