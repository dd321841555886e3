//! Tests of the warnings about overload.

use stor_proto::satellite::PoolLoad;

use super::*;

/// Returns the overload checks while the engine has a backlog. Each argument is how long a node's pool has been
/// saturated, or `None` for a satellite that does not report it.
fn checks(s1: Option<u32>, s2: Option<u32>) -> Vec<(String, String)> {
    let load = |saturated_seconds| PoolLoad {
        queue: 40.0,
        latency_us: 250_000,
        saturated_seconds,
        busiest_volume_ids: vec![id().to_string()],
        demands: Vec::new(),
    };
    let mut cluster = Cluster::new();
    (cluster.s1.pools[0].load, cluster.s2.pools[0].load) = (s1.map(load), s2.map(load));
    cluster.k1.engines[0].backlog = 100;
    let checks = status(&volume(), &cluster.observations(), Vec::new()).checks;
    let checks = checks
        .into_iter()
        .filter(|check| check.code.ends_with("_SATURATED"));
    checks.map(|check| (check.code, check.message)).collect()
}

#[test]
fn saturated_pool_is_named_with_its_busiest_volumes() {
    let message = "pool sp01 on node s2 is saturated: a request takes 250 ms; the busiest volumes: db1";
    assert_eq!(
        checks(Some(0), Some(10)),
        [("POOL_SATURATED".to_owned(), message.to_owned())]
    );
}

#[test]
fn node_is_saturated_only_if_no_disk_can_explain_its_backlog() {
    let found = checks(Some(0), Some(0));
    assert!(
        matches!(&found[..], [(code, message)] if code == "NODE_SATURATED" && message.starts_with("node k1") && message.ends_with("db1")),
        "{found:?}"
    );
    assert_eq!(
        (checks(Some(0), Some(5)), checks(Some(0), None)),
        (vec![], vec![])
    );
}
