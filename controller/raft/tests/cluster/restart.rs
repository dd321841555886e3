//! Tests that stopped or crashed nodes restart without losing data.

use sqlx::{Connection, SqliteConnection};
use stor_raft::{Node, Options, prepare, replay};

use crate::pairs::{Cluster, Command, Pairs, Reply, assert_closed, dump, set, value};

#[tokio::test(flavor = "multi_thread")]
async fn entire_cluster_restarts_from_disk() {
    let mut cluster = Cluster::of(3).await;
    for number in 0..20 {
        cluster.write(set(format!("key-{number}"), "v")).await;
    }
    let before = dump(cluster.members[&cluster.leader().await].node.reader()).await;
    let mut options: Vec<Options> = Vec::new();
    for id in [1, 2, 3] {
        options.push(cluster.stop(id).await);
    }
    for options in options {
        cluster.start(options).await;
    }
    cluster.assert_equal().await;
    assert_eq!(
        dump(cluster.members[&cluster.leader().await].node.reader()).await,
        before
    );
    assert!(cluster.members[&1].node.is_initialized().await);
    cluster.members[&1].node.initialize().await.unwrap_err();
    cluster.write(set("after", "restart")).await;
    cluster.stop_all().await;
}

/// A connection that closes after the shutdown deletes the write-ahead log of the directory's next user.
#[tokio::test(flavor = "multi_thread")]
async fn stopped_node_has_closed_its_files() {
    // With a snapshot after each entry, one is being written when the node stops.
    for snapshots in [None, Some((1, 0))] {
        let mut cluster = Cluster::with_snapshots(1, snapshots).await;
        for round in 0..10 {
            cluster
                .write(set(format!("key-{round}"), "v".repeat(200_000)))
                .await;
            // The files must be closed although a handle remains.
            let _handle = cluster.members[&1].node.clone();
            let options = cluster.stop(1).await;
            assert_closed(&options.dir);
            cluster.start(options).await;
        }
        cluster.stop_all().await;
    }
}

/// Simulates a crash by copying the files while the node is writing. A killed process leaves the same state
/// on disk.
#[tokio::test(flavor = "multi_thread")]
async fn node_recovers_all_acknowledged_writes_after_a_crash() {
    let mut cluster = Cluster::with_snapshots(1, Some((40, 5))).await;
    let node = cluster.members[&1].node.clone();
    for round in 0..6 {
        let writer = {
            let node = node.clone();
            tokio::spawn(async move {
                for number in 0..60 {
                    node.propose(set(format!("{round}-{number}"), "v")).await.unwrap();
                }
            })
        };
        node.applied()
            .wait_for(|at| *at >= round * 60 + 30)
            .await
            .unwrap();
        let acknowledged = value_count(&node).await;
        let crash_dir = tempfile::tempdir().unwrap();
        copy_in_order(&cluster.path(1), crash_dir.path());
        let mut options = cluster.options(1);
        options.dir = crash_dir.path().to_owned();
        let copy: Node<Pairs> = Node::open(options).await.unwrap();
        copy.leadership().wait_for(|view| view.is_self).await.unwrap();
        copy.linearize().await.unwrap();
        assert!(value_count(&copy).await >= acknowledged);
        copy.propose(set("after", "the cut")).await.unwrap();
        copy.shutdown().await;
        writer.await.unwrap();
    }
    cluster.stop_all().await;
}

async fn value_count(node: &Node<Pairs>) -> i64 {
    sqlx::query_scalar("SELECT count(*) FROM pair")
        .fetch_one(node.reader())
        .await
        .unwrap()
}

/// Copies a node's files as a crash would leave them. A crash captures all files at one instant, but copying
/// takes time, so the file that is written first (the log) is copied after the catalogue. Each database is
/// copied by SQLite, because copying the file and its write-ahead log separately could produce a torn copy.
fn copy_in_order(from: &std::path::Path, to: &std::path::Path) {
    std::fs::create_dir(to.join("snapshots")).unwrap();
    for name in ["catalogue.db", "log.db"] {
        let (from, to) = (from.join(name), to.join(name));
        tokio::task::block_in_place(|| {
            tokio::runtime::Handle::current().block_on(async {
                let options = sqlx::sqlite::SqliteConnectOptions::new()
                    .filename(&from)
                    .read_only(true);
                let mut conn = SqliteConnection::connect_with(&options).await.unwrap();
                let statement = sqlx::query("VACUUM INTO ?").bind(to.to_str().unwrap().to_owned());
                statement.execute(&mut conn).await.unwrap();
            });
        });
    }
    // If a snapshot is replaced before it is copied, the purged log needs its successor.
    let copy_snapshots = || {
        let files = std::fs::read_dir(from.join("snapshots")).unwrap();
        files
            .map(Result::unwrap)
            .filter(|entry| entry.path().extension().is_some_and(|end| end == "db"))
            .try_for_each(|entry| {
                std::fs::copy(entry.path(), to.join("snapshots").join(entry.file_name())).map(drop)
            })
    };
    while let Err(error) = copy_snapshots() {
        assert_eq!(error.kind(), std::io::ErrorKind::NotFound, "{error}");
    }
}

#[tokio::test]
async fn commands_can_be_replayed_without_raft() {
    let commands = [
        Command::Create {
            key: "a".to_owned(),
            value: "1".to_owned(),
        },
        Command::Create {
            key: "a".to_owned(),
            value: "2".to_owned(),
        },
        set("b", "3"),
    ];
    let mut conn = SqliteConnection::connect("sqlite::memory:").await.unwrap();
    prepare::<Pairs>(&mut conn).await.unwrap();
    let replies = replay::<Pairs>(&mut conn, 5, &commands).await.unwrap();
    assert_eq!(replies, [Reply::Done, Reply::Exists, Reply::Done]);
    let written_by: i64 = sqlx::query_scalar("SELECT written_by FROM pair WHERE key = 'b'")
        .fetch_one(&mut conn)
        .await
        .unwrap();
    assert_eq!(written_by, 7);
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_is_a_complete_catalogue() {
    let mut cluster = Cluster::of(1).await;
    cluster.write(set("a", "1")).await;
    let target = cluster.path(1).join("backup.db");
    cluster.members[&1].node.backup(&target).await.unwrap();
    let pool = sqlx::SqlitePool::connect(&format!("sqlite://{}", target.display()))
        .await
        .unwrap();
    assert_eq!(value(&pool, "a").await.as_deref(), Some("1"));
    cluster.stop_all().await;
}

/// A leader may apply entries that its followers have on disk before its own disk has them. If it is killed
/// at that point, its log ends before its catalogue.
#[tokio::test(flavor = "multi_thread")]
async fn node_recovers_when_its_log_ends_before_the_catalogue() {
    let mut cluster = Cluster::of(3).await;
    for number in 0..10 {
        cluster.write(set(format!("key-{number}"), "v")).await;
    }
    cluster.assert_equal().await;
    let leader = cluster.leader().await;
    let options = cluster.stop(leader).await;
    let log = sqlx::sqlite::SqliteConnectOptions::new().filename(options.dir.join("log.db"));
    let mut conn = SqliteConnection::connect_with(&log).await.unwrap();
    let truncate = sqlx::raw_sql("DELETE FROM entry WHERE idx > (SELECT max(idx) - 2 FROM entry)");
    assert_eq!(truncate.execute(&mut conn).await.unwrap().rows_affected(), 2);
    conn.close().await.unwrap();
    cluster.start(options).await;
    cluster.write(set("after", "the cut")).await;
    cluster.assert_equal().await;
    let options = cluster.stop(leader).await;
    cluster.start(options).await;
    cluster.assert_equal().await;
    cluster.stop_all().await;
}

/// An entry can be committed by the followers' disks before the leader's own disk has it. A leader that
/// restarts without that entry must not resume its term, because it would assign the same log id to a
/// different entry.
#[tokio::test(flavor = "multi_thread")]
async fn leader_that_lost_unflushed_entries_does_not_resume_its_term() {
    let mut cluster = Cluster::of(3).await;
    cluster.write(set("a", "flushed everywhere")).await;
    cluster.assert_equal().await;
    let leader = cluster.leader().await;
    let before = tempfile::tempdir().unwrap();
    copy_in_order(&cluster.path(leader), before.path());
    cluster.write(set("b", "not on the leader's disk")).await;
    cluster.assert_equal().await;
    let mut all = Vec::new();
    for id in [1, 2, 3] {
        all.push(cluster.stop(id).await);
    }
    for options in &all {
        if options.dir == cluster.path(leader) {
            std::fs::remove_dir_all(&options.dir).unwrap();
            std::fs::create_dir(&options.dir).unwrap();
            copy_in_order(before.path(), &options.dir);
        }
    }
    for options in all {
        cluster.start(options).await;
    }
    cluster.write(set("c", "after the cut")).await;
    cluster.assert_equal().await;
    for id in [1, 2, 3] {
        let known = value(cluster.members[&id].node.reader(), "b").await;
        assert_eq!(known.as_deref(), Some("not on the leader's disk"), "node {id}");
    }
    cluster.stop_all().await;
}
