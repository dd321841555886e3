//! Tests of replication, forwarding and leader failover. No acknowledged write may be lost.

use std::time::Duration;

use stor_raft::{ForwardError, Header, HttpRequest, ProposeError};

use crate::pairs::{Cluster, Command, Reply, WAIT_TIMEOUT, set, value};

fn request(body: &str) -> HttpRequest {
    HttpRequest {
        method: "PUT".to_owned(),
        path_and_query: "/pairs".to_owned(),
        headers: vec![Header {
            name: "x-from".to_owned(),
            value: b"client".to_vec(),
        }],
        body: body.as_bytes().to_vec(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn command_is_applied_on_all_members_and_returns_its_reply() {
    let mut cluster = Cluster::stable(3).await;
    let leader = &cluster.members[&cluster.leader().await].node;
    let create = Command::Create {
        key: "a".to_owned(),
        value: "1".to_owned(),
    };
    assert_eq!(leader.propose(create.clone()).await.unwrap(), Reply::Done);
    assert_eq!(leader.propose(create).await.unwrap(), Reply::Exists);
    assert_eq!(
        value(leader.reader(), "a").await.as_deref(),
        Some("1"),
        "a write must be visible as soon as it is acknowledged"
    );
    cluster.assert_equal().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_rejects_proposals_and_names_the_leader() {
    let mut cluster = Cluster::stable(3).await;
    let leader = cluster.leader().await;
    let follower = cluster
        .members
        .values()
        .find(|member| member.options.peer.id != leader)
        .unwrap();
    follower.wait_applied(1).await;
    for error in [
        follower.node.propose(set("a", "1")).await.unwrap_err(),
        follower.node.linearize().await.unwrap_err(),
    ] {
        let ProposeError::NotLeader { leader: Some(named) } = &error else {
            panic!("{error:?}")
        };
        assert_eq!(named.id, leader);
        assert!(error.is_safe_to_retry());
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_forwards_requests_to_the_leader() {
    let mut cluster = Cluster::stable(3).await;
    let leader = cluster.leader().await;
    for (id, member) in &cluster.members {
        let response = member.node.forward(request(&format!("from-{id}=x"))).await;
        if *id == leader {
            let error = response.unwrap_err();
            assert!(matches!(error, ForwardError::LocalIsLeader), "{error:?}");
            assert!(error.is_safe_to_retry());
        } else {
            let response = response.unwrap();
            assert_eq!(response.status, 200);
            assert_eq!(response.body, format!("c{leader}").into_bytes());
            assert_eq!(response.headers[0].value, b"client");
            let stored = value(cluster.members[&leader].node.reader(), &format!("from-{id}")).await;
            assert_eq!(stored.as_deref(), Some("x"));
            let response = member.node.forward(request("large=1")).await.unwrap();
            assert_eq!(response.body.len(), stor_raft::MAX_RESPONSE_BODY_BYTES);
        }
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_acknowledged_write_is_lost_when_loaded_leader_stops() {
    let mut cluster = Cluster::of(3).await;
    let first = cluster.leader().await;
    let node = cluster.members[&first].node.clone();
    let writer = tokio::spawn(async move {
        let mut acknowledged = Vec::new();
        for number in 0.. {
            let key = format!("key-{number}");
            match node.propose(set(&key, "v")).await {
                Ok(_) => acknowledged.push(key),
                Err(_) => break,
            }
        }
        acknowledged
    });
    cluster.members[&first].wait_applied(50).await;
    let options = cluster.stop(first).await;
    let acknowledged = writer.await.unwrap();
    assert!(acknowledged.len() >= 20, "{}", acknowledged.len());

    let second = cluster.leader().await;
    assert_ne!(second, first);
    cluster.write(set("after", "failover")).await;
    for key in &acknowledged {
        let stored = value(cluster.members[&second].node.reader(), key).await;
        assert_eq!(stored.as_deref(), Some("v"), "{key} was acknowledged");
    }
    cluster.start(options).await;
    cluster.assert_equal().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_keeps_forwarding_after_a_leader_change() {
    let mut cluster = Cluster::of(3).await;
    let first = cluster.leader().await;
    let follower = *cluster.members.keys().find(|id| **id != first).unwrap();
    let node = cluster.members[&follower].node.clone();
    assert_eq!(node.forward(request("before=1")).await.unwrap().status, 200);
    cluster.stop(first).await;
    // The follower either finds the new leader or becomes the leader. The outcome is never unknown, because
    // no request was in flight when the old leader stopped.
    match node.forward(request("after=1")).await {
        Ok(response) => assert_eq!(response.status, 200),
        Err(error) => assert!(matches!(error, ForwardError::LocalIsLeader), "{error:?}"),
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_acknowledged_without_a_majority() {
    let mut cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let others: Vec<u64> = cluster
        .members
        .keys()
        .copied()
        .filter(|id| *id != leader)
        .collect();
    let mut stopped = Vec::new();
    for id in others {
        stopped.push(cluster.stop(id).await);
    }
    let node = cluster.members[&leader].node.clone();
    let limit = Duration::from_secs(3);
    let error = node.propose_within(set("a", "1"), limit).await.unwrap_err();
    assert!(
        matches!(
            error,
            ProposeError::OutcomeUnknown { .. } | ProposeError::NoLeader { .. }
        ),
        "{error:?}"
    );
    assert!(
        node.linearize_within(limit).await.is_err(),
        "a linearizable read must fail without a majority"
    );
    for options in stopped {
        cluster.start(options).await;
    }
    assert_eq!(cluster.write(set("b", "2")).await, Reply::Done);
    cluster.assert_equal().await;
    cluster.stop_all().await;
}

/// An `Err` from the application means that its storage failed. Continuing would make the members diverge.
#[tokio::test(flavor = "multi_thread")]
async fn apply_failure_stops_the_node_and_reports_the_reason() {
    let mut cluster = Cluster::of(1).await;
    let node = cluster.members[&1].node.clone();
    node.propose(set("a", "1")).await.unwrap();
    // The value violates a CHECK constraint, which this application does not handle.
    let error = node.propose(set("b", "v".repeat(1_000_000))).await.unwrap_err();
    assert!(matches!(error, ProposeError::Stopped { .. }), "{error:?}");
    assert!(!error.is_safe_to_retry());
    let reason = tokio::time::timeout(WAIT_TIMEOUT, node.failed()).await.unwrap();
    assert!(reason.contains("applying a command"), "{reason}");
    assert_eq!(
        value(node.reader(), "b").await,
        None,
        "the batch must have been rolled back"
    );
    assert_eq!(value(node.reader(), "a").await.as_deref(), Some("1"));
    let mut views = node.leadership();
    tokio::time::timeout(WAIT_TIMEOUT, views.wait_for(|view| !view.is_self))
        .await
        .unwrap()
        .unwrap();
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_command_is_rejected() {
    let mut cluster = Cluster::of(1).await;
    let error = cluster.members[&1]
        .node
        .propose(set("a", "v".repeat(2 << 20)))
        .await
        .unwrap_err();
    assert!(matches!(error, ProposeError::TooLarge { .. }), "{error:?}");
    assert!(error.is_safe_to_retry());
    cluster.stop_all().await;
}
