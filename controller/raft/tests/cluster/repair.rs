//! Tests of the detection of a damaged catalogue, and of its repair from another member.

use std::fs;
use std::time::Duration;

use stor_raft::{Node, OpenError, Options, RepairError, Repaired, Timing};

use crate::pairs::{Cluster, Pairs, WAIT_TIMEOUT, set, value};
use crate::startup_errors::execute;

/// Makes an index disagree with its table, which `PRAGMA quick_check` does not notice.
async fn damage(options: &Options) {
    let statements = "CREATE TABLE t (a, b); CREATE INDEX i ON t (a); INSERT INTO t VALUES (1, 2); \
        PRAGMA writable_schema = ON; UPDATE sqlite_schema SET sql = 'CREATE INDEX i ON t (b)' WHERE name = 'i'";
    execute(&options.dir.join("catalogue.db"), statements).await;
}

async fn repair(options: &Options) -> Result<Repaired, RepairError> {
    stor_raft::repair::<Pairs>(&options.dir, options.peer.id, &options.trust, &[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_leader_fails_and_is_repaired_from_a_peer() {
    // With two members, the peer has no leader.
    for (members, snapshots) in [(2, None), (3, Some((10, 2)))] {
        let mut cluster = Cluster::with(members, Timing::default(), snapshots).await;
        for number in 0..30 {
            cluster.write(set(format!("key-{number}"), "1")).await;
        }
        cluster.assert_equal().await;
        let leader = cluster.leader().await;
        let member = &cluster.members[&leader];
        damage(&member.options).await;
        let failed = tokio::time::timeout(WAIT_TIMEOUT, member.node.failed());
        let (reason, ()) = tokio::join!(biased; failed, async { stor_raft::suspect_damage() });
        assert!(reason.unwrap().contains("stor-controller repair"));
        let options = cluster.stop(leader).await;
        let refusal = Node::<Pairs>::open(options.clone()).await.unwrap_err();
        assert!(matches!(refusal, OpenError::Corrupt { .. }), "{refusal}");
        if members == 3 {
            cluster.write(set("meanwhile", "2")).await;
        }
        assert!(repair(&options).await.unwrap().kept.join("catalogue.db").exists());
        cluster.start(options).await;
        cluster.write(set("afterwards", "3")).await;
        cluster.assert_equal().await;
        cluster.stop_all().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn repair_drops_entries_that_were_never_committed() {
    let mut cluster = Cluster::of(3).await;
    let (leader, mut others) = (cluster.leader().await, Vec::new());
    for id in (1..=3).filter(|id| *id != leader) {
        others.push(cluster.stop(id).await);
    }
    let node = &cluster.members[&leader].node;
    let proposals = (0..20).map(|_| node.propose_within(set("lost", "1"), Duration::from_millis(500)));
    assert!(
        futures_util::future::join_all(proposals)
            .await
            .iter()
            .all(Result::is_err)
    );
    let options = cluster.stop(leader).await;
    for other in others {
        cluster.start(other).await;
    }
    cluster.write(set("kept", "2")).await;
    cluster.assert_equal().await;
    damage(&options).await;
    repair(&options).await.unwrap();
    cluster.start(options).await;
    cluster.write(set("afterwards", "3")).await;
    cluster.assert_equal().await;
    assert_eq!(value(cluster.members[&leader].node.reader(), "lost").await, None);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn repair_without_a_good_peer_changes_nothing() {
    let mut cluster = Cluster::of(2).await;
    let running = repair(&cluster.members[&1].options).await;
    std::assert_matches!(running, Err(RepairError::Open(OpenError::Directory(_))));
    let options = cluster.stop(1).await;
    std::assert_matches!(repair(&options).await, Err(RepairError::Intact(_)));
    damage(&options).await;
    let before = fs::read(options.dir.join("catalogue.db")).unwrap();
    damage(&cluster.members[&2].options).await;
    std::assert_matches!(repair(&options).await, Err(RepairError::NoCopy(why)) if why[0].contains("corrupted"));
    cluster.stop_all().await;
    std::assert_matches!(repair(&options).await, Err(RepairError::NoCopy(_)));
    assert_eq!(fs::read(options.dir.join("catalogue.db")).unwrap(), before);

    let mut single = Cluster::of(1).await;
    let options = single.stop(1).await;
    damage(&options).await;
    std::assert_matches!(repair(&options).await, Err(RepairError::NoPeers));
}
