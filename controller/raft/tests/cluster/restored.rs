//! Tests of restoring a new cluster from another cluster's catalogue backup.

use std::path::{Path, PathBuf};

use stor_raft::{MembershipError, Node, RestoreError, discard, examine, restore};

use crate::pairs::{Cluster, Pairs, set, value};

async fn backup(cluster: &Cluster, to: &Path) -> u64 {
    let leader = &cluster.members[&cluster.leader().await].node;
    leader.linearize().await.unwrap();
    let index = *leader.applied().borrow();
    leader.backup(to).await.unwrap();
    index
}

fn backup_path(cluster: &Cluster) -> PathBuf {
    cluster.path(0).with_file_name("copy.db")
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_creates_a_new_cluster_without_the_old_members() {
    let mut cluster = Cluster::of(3).await;
    // Try to move past the first term: the new cluster must elect its leader in a term after that of the
    // backup.
    let first = cluster.leader().await;
    let options = cluster.stop(first).await;
    cluster.start(options).await;
    cluster.write(set("a", "before")).await;
    let path = backup_path(&cluster);
    let index = backup(&cluster, &path).await;
    cluster.write(set("a", "after")).await;
    let origin = examine::<Pairs>(&path).await.unwrap();
    assert_eq!(origin.index, index);
    assert_eq!(origin.members.len(), 3);

    let options = cluster.options(11);
    restore::<Pairs>(&options.dir, &options.peer, &path)
        .await
        .unwrap();
    // A second restore is rejected and leaves the directory unchanged.
    let again = restore::<Pairs>(&options.dir, &options.peer, &path).await;
    assert!(matches!(again, Err(RestoreError::Occupied { .. })), "{again:?}");
    for id in [2, 3] {
        cluster.stop(id).await;
    }
    let old = cluster.stop(1).await;
    cluster.start(options).await;
    let node = cluster.members[&11].node.clone();
    node.wait_until_leader().await.unwrap();
    assert_eq!(value(node.reader(), "a").await.as_deref(), Some("before"));
    cluster.write(set("b", "1")).await;
    assert!(
        *node.applied().borrow() > index + (1 << 31),
        "new revisions must not overlap those of the old cluster"
    );

    // The ids of old members are rejected. New members can join and receive the data.
    let mut old_member = old.clone();
    old_member.dir = cluster.path(99);
    cluster.start(old_member).await;
    let result = node.add_member(old.peer).await;
    assert!(
        matches!(result, Err(MembershipError::Rejected { .. })),
        "{result:?}"
    );
    cluster.stop(1).await;
    for id in [12, 13] {
        cluster.start(cluster.options(id)).await;
        cluster.join(id).await.unwrap();
    }
    cluster.write(set("c", "1")).await;
    cluster.assert_equal().await;
    // The restored cluster survives restarts.
    for id in [11, 12, 13] {
        let options = cluster.stop(id).await;
        cluster.start(options).await;
    }
    assert_eq!(cluster.write(set("d", "1")).await, crate::pairs::Reply::Done);
    cluster.assert_equal().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_backup_is_rejected_and_interrupted_restore_is_discarded() {
    let mut cluster = Cluster::of(1).await;
    cluster.write(set("a", "before")).await;
    let path = backup_path(&cluster);
    backup(&cluster, &path).await;
    cluster.stop_all().await;
    let bytes = std::fs::read(&path).unwrap();

    let options = cluster.options(11);
    for broken in [
        bytes[..bytes.len() / 2].to_vec(),
        b"no database".to_vec(),
        Vec::new(),
    ] {
        std::fs::write(&path, broken).unwrap();
        let result = restore::<Pairs>(&options.dir, &options.peer, &path).await;
        assert!(result.is_err(), "{result:?}");
        discard(&options.dir).unwrap();
    }
    // Simulate a crash during a restore, which can leave any of these files in any state.
    for leftover in [
        "log.db",
        "catalogue.db",
        "catalogue.restored",
        "snapshots/restored.tmp",
    ] {
        std::fs::write(options.dir.join(leftover), b"half").unwrap();
    }
    discard(&options.dir).unwrap();
    std::fs::write(&path, bytes).unwrap();
    restore::<Pairs>(&options.dir, &options.peer, &path)
        .await
        .unwrap();
    let node: Node<Pairs> = Node::open(options).await.unwrap();
    node.wait_until_leader().await.unwrap();
    assert_eq!(value(node.reader(), "a").await.as_deref(), Some("before"));
    node.shutdown().await;
}
