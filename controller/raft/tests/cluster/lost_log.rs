//! Tests of members that have lost all or part of their log without knowing it. Their earlier
//! acknowledgements must no longer count, and they must not vote.

use std::path::Path;
use std::time::Duration;

use stor_raft::{JoinError, MembershipError};

use crate::pairs::{Cluster, WAIT_TIMEOUT, set};

async fn wait_unreachable(cluster: &Cluster, leader: u64, id: u64) {
    let node = &cluster.members[&leader].node;
    let unreachable = async {
        while node
            .members()
            .iter()
            .any(|member| member.peer.id == id && member.reachable == Some(true))
        {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, unreachable)
        .await
        .expect("timed out waiting for the leader to mark the member unreachable");
}

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn member_with_wiped_directory_is_excluded() {
    let mut cluster = Cluster::of(3).await;
    cluster.write(set("a", "1")).await;
    let leader = cluster.leader().await;
    let others: Vec<u64> = cluster
        .members
        .keys()
        .copied()
        .filter(|id| *id != leader)
        .collect();
    let options = cluster.stop(others[0]).await;
    std::fs::remove_dir_all(&options.dir).unwrap();
    cluster.start(options).await;
    wait_unreachable(&cluster, leader, others[0]).await;

    // Two of three members are running, but the wiped one does not count, so there is no majority.
    let third = cluster.stop(others[1]).await;
    let node = cluster.members[&leader].node.clone();
    node.propose_within(set("b", "2"), Duration::from_secs(2))
        .await
        .unwrap_err();
    assert!(
        !cluster.members[&others[0]].node.is_initialized().await,
        "the wiped member must not receive any entries"
    );
    cluster.start(third).await;

    let error = cluster.join(others[0]).await.unwrap_err();
    let JoinError::Rejected { reason, .. } = &error else {
        panic!("{error:?}")
    };
    assert!(reason.contains("has lost its Raft log"), "{reason}");
    cluster.write(set("c", "3")).await;
    let leader = cluster.leader().await;
    cluster.members[&leader]
        .node
        .remove_member(others[0])
        .await
        .unwrap();
    cluster.stop(others[0]).await;
    cluster.assert_equal().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_with_rolled_back_directory_is_excluded() {
    let mut cluster = Cluster::of(3).await;
    cluster.write(set("a", "1")).await;
    let leader = cluster.leader().await;
    let others: Vec<u64> = cluster
        .members
        .keys()
        .copied()
        .filter(|id| *id != leader)
        .collect();
    let options = cluster.stop(others[0]).await;
    let copy = tempfile::tempdir().unwrap();
    copy_dir(&options.dir, copy.path());
    cluster.start(options).await;
    cluster.write(set("b", "2")).await;
    cluster.assert_equal().await;

    let options = cluster.stop(others[0]).await;
    std::fs::remove_dir_all(&options.dir).unwrap();
    copy_dir(copy.path(), &options.dir);
    let third = cluster.stop(others[1]).await;
    cluster.start(options).await;
    wait_unreachable(&cluster, leader, others[0]).await;
    let node = cluster.members[&leader].node.clone();
    node.propose_within(set("c", "3"), Duration::from_secs(2))
        .await
        .unwrap_err();

    cluster.start(third).await;
    cluster.write(set("d", "4")).await;
    match node.remove_member(others[0]).await {
        Ok(()) => {}
        // The leader may have changed while there was no majority.
        Err(MembershipError::NotLeader { .. }) => {
            let leader = cluster.leader().await;
            cluster.members[&leader]
                .node
                .remove_member(others[0])
                .await
                .unwrap();
        }
        Err(error) => panic!("{error:?}"),
    }
    cluster.stop(others[0]).await;
    cluster.assert_equal().await;
    cluster.stop_all().await;
}
