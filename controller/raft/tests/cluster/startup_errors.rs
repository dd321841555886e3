//! Tests of conditions under which a node must refuse to start.

use std::io::{Seek, SeekFrom, Write};
use std::path::Path;

use sqlx::{Connection, SqliteConnection};
use stor_raft::{DirectoryError, Node, OpenError, Options, ServeError};

use crate::pairs::{Cluster, Pairs, assert_closed, set};

/// Runs a single node, writes data and stops it. Returns the cluster and the node's options.
async fn stopped_with_data() -> (Cluster, Options) {
    let mut cluster = Cluster::of(1).await;
    for number in 0..200 {
        cluster.write(set(format!("key-{number}"), "v".repeat(500))).await;
    }
    let options = cluster.stop(1).await;
    // On a busy machine, a remaining reader may have left pages in the write-ahead log, which would hide
    // corruption in the main file.
    for name in ["log.db", "catalogue.db"] {
        execute(&options.dir.join(name), "PRAGMA wal_checkpoint(TRUNCATE)").await;
    }
    (cluster, options)
}

async fn open_error(options: &Options) -> OpenError {
    let error = Node::<Pairs>::open(options.clone()).await.unwrap_err();
    if !matches!(error, OpenError::Directory(_)) {
        assert_closed(&options.dir);
    }
    // A failed open must release the directory lock.
    let again = Node::<Pairs>::open(options.clone()).await.unwrap_err();
    assert_eq!(error.to_string(), again.to_string());
    error
}

pub(crate) async fn execute(path: &Path, statement: &'static str) {
    let options = sqlx::sqlite::SqliteConnectOptions::new().filename(path);
    let mut conn = SqliteConnection::connect_with(&options).await.unwrap();
    sqlx::raw_sql(statement).execute(&mut conn).await.unwrap();
    conn.close().await.unwrap();
}

fn corrupt_bytes(path: &Path, offset: u64, length: usize) {
    let mut file = std::fs::File::options().write(true).open(path).unwrap();
    file.seek(SeekFrom::Start(offset)).unwrap();
    file.write_all(&vec![0xa5; length]).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn directory_in_use_is_rejected() {
    let mut cluster = Cluster::of(1).await;
    let error = open_error(&cluster.members[&1].options).await;
    assert!(
        matches!(error, OpenError::Directory(DirectoryError::InUse { .. })),
        "{error:?}"
    );
    assert!(error.to_string().contains("in use by another process"), "{error}");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn address_in_use_fails_to_bind() {
    let mut cluster = Cluster::of(1).await;
    let mut options = cluster.options(2);
    options.peer_listen = cluster.members[&1].options.peer_listen;
    let node: Node<Pairs> = Node::open(options).await.unwrap();
    let error = node.bind().await.unwrap_err();
    assert!(matches!(error, ServeError::Bind { .. }), "{error:?}");
    node.shutdown().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn catalogue_with_newer_schema_is_rejected() {
    let (_cluster, options) = stopped_with_data().await;
    execute(
        &options.dir.join("catalogue.db"),
        "INSERT INTO _sqlx_migrations (version, description, success, checksum, execution_time) \
         VALUES (9999, 'from the future', 1, x'00', 0)",
    )
    .await;
    let error = open_error(&options).await;
    assert!(
        matches!(
            error,
            OpenError::Newer {
                found: 9999,
                supported: 1,
                ..
            }
        ),
        "{error:?}"
    );
    assert!(error.to_string().contains("Start the newer version"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn log_with_newer_format_is_rejected() {
    let (_cluster, options) = stopped_with_data().await;
    execute(&options.dir.join("log.db"), "PRAGMA user_version = 2").await;
    let error = open_error(&options).await;
    assert!(
        matches!(
            error,
            OpenError::Newer {
                found: 2,
                supported: 1,
                ..
            }
        ),
        "{error:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_header_is_detected() {
    for name in ["log.db", "catalogue.db"] {
        let (_cluster, options) = stopped_with_data().await;
        corrupt_bytes(&options.dir.join(name), 0, 16);
        let error = open_error(&options).await;
        assert!(matches!(error, OpenError::Corrupt { .. }), "{error:?}");
        assert!(error.to_string().contains(name), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_pages_are_detected() {
    for name in ["log.db", "catalogue.db"] {
        let (_cluster, options) = stopped_with_data().await;
        let path = options.dir.join(name);
        let pages = std::fs::metadata(&path).unwrap().len() / 4096;
        for page in 1..pages {
            corrupt_bytes(&path, page * 4096, 200);
        }
        let error = open_error(&options).await;
        assert!(matches!(error, OpenError::Corrupt { .. }), "{name}: {error:?}");
        assert!(error.to_string().contains(name), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn truncated_catalogue_is_detected() {
    let (_cluster, options) = stopped_with_data().await;
    let path = options.dir.join("catalogue.db");
    let length = std::fs::metadata(&path).unwrap().len();
    std::fs::File::options()
        .write(true)
        .open(&path)
        .unwrap()
        .set_len(length / 2)
        .unwrap();
    let error = open_error(&options).await;
    assert!(matches!(error, OpenError::Corrupt { .. }), "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn modified_log_entry_is_detected() {
    let (_cluster, options) = stopped_with_data().await;
    execute(
        &options.dir.join("log.db"),
        "UPDATE entry SET payload = x'7b7d' WHERE idx = 20",
    )
    .await;
    let error = open_error(&options).await;
    assert!(
        matches!(&error, OpenError::Corrupt { detail: what, .. } if what.contains("entry 20")),
        "{error:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn gap_in_the_log_is_detected() {
    let (_cluster, options) = stopped_with_data().await;
    execute(&options.dir.join("log.db"), "DELETE FROM entry WHERE idx = 20").await;
    let error = open_error(&options).await;
    assert!(matches!(error, OpenError::Corrupt { .. }), "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_log_is_detected() {
    let (_cluster, options) = stopped_with_data().await;
    std::fs::remove_file(options.dir.join("log.db")).unwrap();
    let error = open_error(&options).await;
    assert!(matches!(error, OpenError::LogLost { .. }), "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_catalogue_without_snapshot_is_detected() {
    let (_cluster, options) = stopped_with_data().await;
    execute(
        &options.dir.join("log.db"),
        "DELETE FROM entry WHERE idx <= 50; UPDATE state SET purged_term = 1, purged_index = 50",
    )
    .await;
    std::fs::remove_file(options.dir.join("catalogue.db")).unwrap();
    let error = open_error(&options).await;
    assert!(
        matches!(error, OpenError::CatalogueBehind { purged: 50, .. }),
        "{error:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn directory_of_another_node_is_rejected() {
    let (_cluster, mut options) = stopped_with_data().await;
    options.peer.id = 2;
    let error = open_error(&options).await;
    assert!(
        matches!(error, OpenError::OtherNode { expected: 2, .. }),
        "{error:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn database_of_another_application_is_rejected() {
    let (_cluster, options) = stopped_with_data().await;
    let path = options.dir.join("catalogue.db");
    std::fs::remove_file(&path).unwrap();
    let foreign = sqlx::sqlite::SqliteConnectOptions::new()
        .filename(&path)
        .create_if_missing(true);
    let mut conn = SqliteConnection::connect_with(&foreign).await.unwrap();
    sqlx::raw_sql("CREATE TABLE theirs (x)")
        .execute(&mut conn)
        .await
        .unwrap();
    conn.close().await.unwrap();
    let error = open_error(&options).await;
    assert!(matches!(error, OpenError::Foreign { .. }), "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn failure_to_create_the_directory_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    std::fs::write(&file, "").unwrap();
    let cluster = Cluster::of(1).await;
    let mut options = cluster.options(2);
    options.dir = file.join("below");
    let error = open_error(&options).await;
    assert!(
        matches!(error, OpenError::Directory(DirectoryError::Create { .. })),
        "{error:?}"
    );
}
