//! Tests for the consistency check between the catalogue and node reports.

use super::*;

fn codes(row: &Volume, observed: &Observations) -> Vec<String> {
    let nodes = ["s1", "s2", "k1"].map(|name| node_row(name, Some("0.1.0")));
    let found = status::consistency_findings(&nodes, std::slice::from_ref(row), &[], observed);
    assert!(
        found
            .iter()
            .all(|one| !one.remedy.is_empty() && one.objects.len() == 1)
    );
    found
        .into_iter()
        .map(|one| format!("{} {}", one.objects[0], one.code))
        .collect()
}

/// A cluster whose pools are scanned and whose replicas match the catalogue.
fn consistent_cluster() -> Cluster {
    let mut cluster = Cluster::new();
    for report in [&mut cluster.s1, &mut cluster.s2] {
        report.pools[0].checked = true;
        report.replicas[0].size_bytes = 1 << 20;
        report.replicas[0].lineage = Uuid::from_u128(2).to_string();
    }
    cluster
}

#[test]
fn each_inconsistency_has_its_own_code() {
    let row = volume();
    assert_eq!(codes(&row, &consistent_cluster().observations()).first(), None);
    assert_eq!(
        codes(&row, &consistent_cluster().without("s2")),
        ["node/s2 NODE_UNHEARD"]
    );
    let with = |change: &dyn Fn(&mut Cluster)| {
        let mut cluster = consistent_cluster();
        change(&mut cluster);
        codes(&row, &cluster.observations())
    };
    let on_s2 = |code: &str| vec![format!("replica/db1/s2 {code}")];
    let replica = |change: &dyn Fn(&mut ReplicaStatus)| with(&|cluster| change(&mut cluster.s2.replicas[0]));
    assert_eq!(
        replica(&|one| one.state = Reported::Missing.into()),
        on_s2("REPLICA_MISSING")
    );
    assert_eq!(
        replica(&|one| one.state = Reported::Failed.into()),
        on_s2("REPLICA_FAILED")
    );
    assert_eq!(replica(&|one| one.size_bytes = 4096), on_s2("REPLICA_SIZE"));
    assert_eq!(
        replica(&|one| one.lineage = "other".into()),
        on_s2("REPLICA_LINEAGE")
    );
    assert_eq!(replica(&|one| one.stored_epoch = 4), on_s2("CATALOGUE_BEHIND"));
    assert_eq!(
        with(&|cluster| cluster.s2.replicas.clear()),
        on_s2("REPLICA_UNREPORTED")
    );
    assert_eq!(
        with(&|cluster| cluster.k1.engines.clear()),
        ["volume/db1 ATTACHMENT_UNSERVED"]
    );
    assert_eq!(
        with(&|cluster| cluster.s1.engines.push(engine(EngineState::Serving))),
        ["volume/db1 ENGINE_STRAY"]
    );
    let mut shared = volume();
    shared.secondaries = shared
        .attachment
        .iter()
        .map(|of| ("s1".to_owned(), of.clone()))
        .collect();
    let mut cluster = consistent_cluster();
    cluster.s1.engines.push(engine(EngineState::Serving));
    assert_eq!(
        codes(&shared, &cluster.observations()),
        Vec::<String>::new(),
        "the engine of a secondary is not a stray"
    );
    let orphan = stor_proto::satellite::Orphan::default();
    assert_eq!(
        with(&|cluster| cluster.s1.pools[0].orphans.push(orphan.clone())),
        ["pool/sp01/s1 ORPHANS"]
    );
    assert_eq!(
        with(&|cluster| cluster.s1.pools[0].checked = false),
        ["pool/sp01/s1 POOL_UNCHECKED"]
    );
}
