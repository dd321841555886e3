//! Tests of members that lag too far to catch up from the log and need a snapshot.

use std::path::Path;

use futures_util::StreamExt;
use futures_util::stream;
use sqlx::{Connection, SqliteConnection};

use crate::pairs::{Cluster, Reply, WAIT_TIMEOUT, set};

async fn first_index_in_log(dir: &Path) -> i64 {
    let options = sqlx::sqlite::SqliteConnectOptions::new()
        .filename(dir.join("log.db"))
        .read_only(true);
    let mut conn = SqliteConnection::connect_with(&options).await.unwrap();
    sqlx::query_scalar("SELECT coalesce(min(idx), 0) FROM entry")
        .fetch_one(&mut conn)
        .await
        .unwrap()
}

async fn write_many(cluster: &Cluster, prefix: &str, count: usize) {
    let node = cluster.members[&cluster.leader().await].node.clone();
    let replies: Vec<Reply> = stream::iter(0..count)
        .map(|number| {
            let node = node.clone();
            // Use large values, so that a snapshot spans several chunks.
            async move {
                node.propose(set(format!("{prefix}-{number}"), "v".repeat(4_000)))
                    .await
                    .unwrap()
            }
        })
        .buffer_unordered(32)
        .collect()
        .await;
    assert!(replies.iter().all(|reply| *reply == Reply::Done));
}

async fn wait_purged(cluster: &Cluster, id: u64, beyond: i64) {
    let purged = async || (first_index_in_log(&cluster.path(id)).await > beyond).then_some(());
    stor_test_support::wait::eventually(WAIT_TIMEOUT, "the log is purged", purged).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_member_is_initialized_from_a_snapshot() {
    let mut cluster = Cluster::with_snapshots(1, Some((100, 10))).await;
    write_many(&cluster, "a", 350).await;
    wait_purged(&cluster, 1, 100).await;
    let kept = || {
        let files = std::fs::read_dir(cluster.path(1).join("snapshots")).unwrap();
        let paths = files.map(|entry| entry.unwrap().path());
        paths
            .filter(|path| path.extension().is_some_and(|e| e == "db"))
            .count()
    };
    // A later snapshot may be replacing the previous one right now.
    let replaced = async {
        while kept() != 1 {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, replaced)
        .await
        .expect("exactly one snapshot must be kept");

    cluster.start(cluster.options(2)).await;
    cluster.join(2).await.unwrap();
    assert!(
        first_index_in_log(&cluster.path(2)).await > 100,
        "the new member must have received a snapshot, not the entire log"
    );
    cluster.assert_equal().await;

    // The new member continues from the log, and can restart from the data that it received.
    write_many(&cluster, "b", 20).await;
    let options = cluster.stop(2).await;
    cluster.start(options).await;
    cluster.assert_equal().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn long_offline_member_catches_up_from_a_snapshot() {
    let mut cluster = Cluster::with_snapshots(3, Some((100, 10))).await;
    let leader = cluster.leader().await;
    let offline = *cluster.members.keys().find(|id| **id != leader).unwrap();
    write_many(&cluster, "before", 30).await;
    let options = cluster.stop(offline).await;
    write_many(&cluster, "meanwhile", 400).await;
    for id in cluster.members.keys() {
        wait_purged(&cluster, *id, 100).await;
    }
    cluster.start(options).await;
    cluster.assert_equal().await;
    write_many(&cluster, "after", 20).await;
    cluster.assert_equal().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_catalogue_is_recovered_from_snapshot_and_log() {
    let mut cluster = Cluster::with_snapshots(1, Some((100, 10))).await;
    write_many(&cluster, "a", 250).await;
    wait_purged(&cluster, 1, 100).await;
    write_many(&cluster, "b", 20).await;
    let before = crate::pairs::dump(cluster.members[&1].node.reader()).await;
    let options = cluster.stop(1).await;
    // A power failure can lose any unsynced part of the catalogue. This test removes all of it.
    for name in ["catalogue.db", "catalogue.db-wal", "catalogue.db-shm"] {
        let path = options.dir.join(name);
        if path.exists() {
            std::fs::remove_file(path).unwrap();
        }
    }
    cluster.start(options).await;
    cluster.leader().await;
    assert_eq!(
        crate::pairs::dump(cluster.members[&1].node.reader()).await,
        before
    );
    cluster.stop_all().await;
}
