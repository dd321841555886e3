//! Tests of joining, removing members and transferring leadership.

use stor_pki::Identity;
use stor_raft::join;
use stor_raft::{JoinError, MembershipError, Node};

use crate::pairs::{Cluster, Pairs, WAIT_TIMEOUT, set, trust};
use crate::shared_machine::reserve_address;

#[tokio::test(flavor = "multi_thread")]
async fn members_are_listed_with_their_roles() {
    let mut cluster = Cluster::stable(3).await;
    cluster.write(set("a", "1")).await;
    let leader = cluster.leader().await;
    let members = cluster.members[&leader].node.members();
    assert_eq!(
        members.iter().map(|member| member.peer.id).collect::<Vec<_>>(),
        [1, 2, 3]
    );
    for member in &members {
        assert!(member.voter);
        assert_eq!(member.leader, member.peer.id == leader);
        assert_eq!(member.peer, cluster.members[&member.peer.id].options.peer);
        assert!(member.matched.is_some(), "{member:?}");
        assert_eq!(member.reachable, Some(true), "{member:?}");
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_is_transferred() {
    let mut cluster = Cluster::stable(3).await;
    let first = cluster.leader().await;
    let second = *cluster.members.keys().find(|id| **id != first).unwrap();
    cluster.members[&first]
        .node
        .transfer_leader(second)
        .await
        .unwrap();
    assert_eq!(cluster.leader().await, second);
    cluster.write(set("a", "1")).await;

    let error = cluster.members[&second]
        .node
        .transfer_leader(99)
        .await
        .unwrap_err();
    assert!(matches!(error, MembershipError::Rejected { .. }), "{error:?}");
    let error = cluster.members[&first]
        .node
        .transfer_leader(second)
        .await
        .unwrap_err();
    assert!(matches!(error, MembershipError::NotLeader { .. }), "{error:?}");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn id_of_removed_member_cannot_be_reused() {
    let mut cluster = Cluster::stable(3).await;
    let leader = cluster.leader().await;
    let removed = *cluster.members.keys().find(|id| **id != leader).unwrap();
    cluster.members[&leader]
        .node
        .remove_member(removed)
        .await
        .unwrap();
    assert!(
        cluster.members[&leader]
            .node
            .members()
            .iter()
            .all(|member| member.peer.id != removed)
    );
    let options = cluster.stop(removed).await;
    cluster.write(set("a", "1")).await;

    std::fs::remove_dir_all(&options.dir).unwrap();
    cluster.start(options).await;
    let error = cluster.join(removed).await.unwrap_err();
    let JoinError::Rejected { reason, .. } = &error else {
        panic!("{error:?}")
    };
    assert!(reason.contains("new id"), "{reason}");
    cluster.stop(removed).await;

    // With a new id, the node can join under its old name.
    let mut options = cluster.options(7);
    options.peer.name = format!("c{removed}");
    options.trust = trust(&Identity::controller(&options.peer.name));
    cluster.start(options).await;
    cluster.join(7).await.unwrap();
    cluster.assert_equal().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_leader_is_elected_after_leader_removes_itself() {
    let mut cluster = Cluster::of(3).await;
    let first = cluster.leader().await;
    cluster.members[&first].node.remove_member(first).await.unwrap();
    let mut views = cluster.members[&first].node.leadership();
    tokio::time::timeout(WAIT_TIMEOUT, views.wait_for(|view| !view.is_self))
        .await
        .unwrap()
        .unwrap();
    cluster.stop(first).await;
    assert_ne!(cluster.leader().await, first);
    cluster.write(set("a", "1")).await;
    cluster.assert_equal().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn join_is_idempotent_and_identity_conflicts_are_rejected() {
    let mut cluster = Cluster::stable(2).await;
    cluster.join(2).await.unwrap();
    let leader = cluster.leader().await;
    let node = &cluster.members[&leader].node;
    let mut unknown_peer = cluster.options(9).peer;
    let mut duplicate = cluster.options(2).peer;
    let error = node.add_member(duplicate.clone()).await.unwrap_err();
    assert!(
        matches!(&error, MembershipError::Rejected { reason } if reason.contains("the id 2")),
        "{error:?}"
    );
    duplicate.id = 3;
    let error = node.add_member(duplicate).await.unwrap_err();
    assert!(
        matches!(&error, MembershipError::Rejected { reason } if reason.contains("name or address")),
        "{error:?}"
    );
    // A different controller responds at the given address.
    let mut other_cluster = Cluster::of(1).await;
    unknown_peer.peer_address = other_cluster.members[&1].options.peer.peer_address.clone();
    let error = node.add_member(unknown_peer.clone()).await.unwrap_err();
    assert!(
        matches!(&error, MembershipError::Rejected { reason } if reason.contains("has id 1, expected 9")),
        "{error:?}"
    );
    // The node belongs to another cluster.
    other_cluster.start(other_cluster.options(9)).await;
    other_cluster.join(9).await.unwrap();
    unknown_peer.peer_address = other_cluster.members[&9].options.peer.peer_address.clone();
    let error = node.add_member(unknown_peer).await.unwrap_err();
    assert!(
        matches!(&error, MembershipError::Rejected { reason } if reason.contains("another cluster")),
        "{error:?}"
    );
    other_cluster.stop_all().await;
    assert_eq!(node.members().len(), 2);
    cluster.stop_all().await;
}

/// Stops a member and waits until the leader marks it unreachable.
async fn stop_and_wait_unreachable(cluster: &mut Cluster, leader: &Node<Pairs>, id: u64) {
    cluster.stop(id).await;
    let unreachable = async {
        while leader
            .members()
            .iter()
            .any(|member| member.peer.id == id && member.reachable == Some(true))
        {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, unreachable).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn join_that_endangers_the_majority_is_rejected() {
    let mut cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let lost = *cluster.members.keys().find(|id| **id != leader).unwrap();
    let node = cluster.members[&leader].node.clone();
    stop_and_wait_unreachable(&mut cluster, &node, lost).await;
    cluster.start(cluster.options(4)).await;
    let error = cluster.join(4).await.unwrap_err();
    let JoinError::Rejected { reason, .. } = &error else {
        panic!("{error:?}")
    };
    assert!(reason.contains(&format!("bring them back: c{lost} ")), "{reason}");
    assert_eq!(
        node.members().len(),
        3,
        "the rejected node must not be in the membership"
    );
    node.remove_member(lost).await.unwrap();
    cluster.join(4).await.unwrap();
    // An existing voter can repeat its join request even while another member is offline.
    let other = *cluster
        .members
        .keys()
        .find(|id| ![leader, 4].contains(id))
        .unwrap();
    stop_and_wait_unreachable(&mut cluster, &node, other).await;
    cluster.join(4).await.unwrap();
    cluster.write(set("a", "1")).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removal_that_loses_the_majority_is_rejected() {
    let mut cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let others: Vec<u64> = cluster
        .members
        .keys()
        .copied()
        .filter(|id| *id != leader)
        .collect();
    let node = cluster.members[&leader].node.clone();
    stop_and_wait_unreachable(&mut cluster, &node, others[0]).await;
    let error = node.remove_member(others[1]).await.unwrap_err();
    assert!(
        matches!(&error, MembershipError::Rejected { reason } if reason.contains("not a majority")),
        "{error:?}"
    );
    node.remove_member(others[0]).await.unwrap();
    cluster.write(set("a", "1")).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_joins_succeed_via_follower_despite_unreachable_seed() {
    let mut cluster = Cluster::stable(2).await;
    let leader = cluster.leader().await;
    let follower = cluster.members[&(3 - leader)].options.peer.peer_address.clone();
    for id in [3, 4, 5] {
        cluster.start(cluster.options(id)).await;
    }
    let seeds = [reserve_address().to_string(), follower];
    let joining = [3, 4, 5].map(|id| {
        let options = &cluster.members[&id].options;
        join(&seeds, &options.peer, &options.trust)
    });
    for joined in futures_util::future::join_all(joining).await {
        joined.unwrap();
    }
    let members = cluster.members[&cluster.leader().await].node.members();
    assert_eq!(members.len(), 5);
    assert!(members.iter().all(|member| member.voter));
    cluster.write(set("a", "1")).await;
    cluster.assert_equal().await;
    cluster.stop_all().await;
}
