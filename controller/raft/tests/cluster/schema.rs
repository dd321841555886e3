//! Test of a cluster with members of two schema versions, as during a rolling upgrade.

use std::sync::{Arc, LazyLock};

use sqlx::SqliteConnection;
use stor_raft::join;
use stor_raft::{Application, HttpRequest, HttpResponse, Node, PeerHandler};

use crate::pairs::{Cluster, Command, Pairs, Reply, WAIT_TIMEOUT, set};

/// The next version of [`Pairs`], which has one more migration.
#[derive(Debug)]
struct PairsV2;

impl Application for PairsV2 {
    type Command = Command;
    type Reply = Reply;

    fn migrator() -> &'static sqlx::migrate::Migrator {
        static MIGRATOR: LazyLock<sqlx::migrate::Migrator> = LazyLock::new(|| {
            stor_raft::migrator(&[
                (1, "pairs", include_str!("../migrations_later/0001_pairs.sql")),
                (2, "note", include_str!("../migrations_later/0002_note.sql")),
            ])
        });
        &MIGRATOR
    }

    async fn apply(conn: &mut SqliteConnection, index: u64, command: &Command) -> Result<Reply, sqlx::Error> {
        Pairs::apply(conn, index, command).await
    }
}

struct NoopHandler;

impl PeerHandler for NoopHandler {
    fn forward(self: Arc<Self>, _: HttpRequest) -> tokio::task::JoinHandle<HttpResponse> {
        tokio::spawn(async { HttpResponse::default() })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn newer_member_migrates_snapshot_from_older_leader() {
    let mut cluster = Cluster::with_snapshots(1, Some((50, 5))).await;
    for number in 0..130 {
        cluster.write(set(format!("key-{number}"), "v")).await;
    }
    let options = cluster.options(2);
    let trust = options.trust.clone();
    let node: Node<PairsV2> = Node::open(options).await.unwrap();
    let listener = node.bind().await.unwrap();
    let server = tokio::spawn(node.clone().serve_on(listener, Arc::new(NoopHandler)));
    let seed = cluster.members[&1].options.peer.peer_address.clone();
    join(&[seed], node.me(), &trust).await.unwrap();
    cluster.write(set("last", "v")).await;
    let index = *cluster.members[&1].node.applied().borrow();
    let mut applied = node.applied();
    tokio::time::timeout(WAIT_TIMEOUT, applied.wait_for(|at| *at >= index))
        .await
        .unwrap()
        .unwrap();
    let notes: i64 = sqlx::query_scalar("SELECT count(*) FROM pair WHERE note = 'none'")
        .fetch_one(node.reader())
        .await
        .unwrap();
    assert_eq!(notes, 131);
    node.shutdown().await;
    server.await.unwrap().unwrap();
    cluster.stop_all().await;
}
