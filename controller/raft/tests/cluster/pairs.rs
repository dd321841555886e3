//! The key-value application and the cluster fixture of these tests.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sqlx::{Row, SqliteConnection, SqlitePool};
use stor_pki::{CertificateAuthority, Credentials, Identity, Trust};
use stor_raft::join;
use stor_raft::{
    Application, HttpRequest, HttpResponse, Node, Options, PeerHandler, PeerInfo, ProposeError, Timing,
};
use tempfile::TempDir;
use tokio::task::JoinHandle;

use crate::shared_machine::{STABLE_LEADER, reserve_address};

/// Timeout for waits in tests. It is long enough for any disk; each wait ends as soon as its condition holds.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_mins(1);

#[derive(Debug)]
pub(crate) struct Pairs;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Command {
    /// Creates a key. Rejected if the key already exists.
    Create { key: String, value: String },
    /// Creates a key or replaces its value.
    Set { key: String, value: String },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reply {
    Done,
    Exists,
}

impl Application for Pairs {
    type Command = Command;
    type Reply = Reply;

    fn migrator() -> &'static sqlx::migrate::Migrator {
        static MIGRATOR: LazyLock<sqlx::migrate::Migrator> = LazyLock::new(|| {
            stor_raft::migrator(&[(1, "pairs", include_str!("../migrations/0001_pairs.sql"))])
        });
        &MIGRATOR
    }

    async fn apply(conn: &mut SqliteConnection, index: u64, command: &Command) -> Result<Reply, sqlx::Error> {
        let (statement, key, value) = match command {
            Command::Create { key, value } => (
                "INSERT INTO pair (key, value, written_by) VALUES (?, ?, ?) ON CONFLICT DO NOTHING",
                key,
                value,
            ),
            Command::Set { key, value } => (
                "INSERT INTO pair (key, value, written_by) VALUES (?, ?, ?) \
                 ON CONFLICT DO UPDATE SET value = excluded.value, written_by = excluded.written_by",
                key,
                value,
            ),
        };
        let done = sqlx::query(statement)
            .bind(key)
            .bind(value)
            .bind(i64::try_from(index).unwrap())
            .execute(conn)
            .await?;
        Ok(if done.rows_affected() == 1 {
            Reply::Done
        } else {
            Reply::Exists
        })
    }
}

pub(crate) fn set(key: impl Into<String>, value: impl Into<String>) -> Command {
    Command::Set {
        key: key.into(),
        value: value.into(),
    }
}

pub(crate) async fn value(pool: &SqlitePool, key: &str) -> Option<String> {
    sqlx::query_scalar("SELECT value FROM pair WHERE key = ?")
        .bind(key)
        .fetch_optional(pool)
        .await
        .unwrap()
}

/// Returns the schema, all application rows and the AUTOINCREMENT counters as text.
pub(crate) async fn dump(pool: &SqlitePool) -> Vec<String> {
    let mut lines = Vec::new();
    for statement in [
        "SELECT type || name || sql FROM sqlite_schema WHERE sql IS NOT NULL ORDER BY type, name",
        "SELECT key || '=' || value || '@' || written_by || twice FROM pair ORDER BY key",
        "SELECT id || ':' || key FROM history ORDER BY id",
        "SELECT name || seq FROM sqlite_sequence ORDER BY name",
    ] {
        let rows = sqlx::query(statement).fetch_all(pool).await.unwrap();
        lines.extend(rows.iter().map(|row| row.get::<String, _>(0)));
    }
    lines
}

/// Asserts that this process has no file of a node's directory open, except snapshots, which never change.
pub(crate) fn assert_closed(dir: &Path) {
    let dir = dir.canonicalize().unwrap();
    let is_snapshot = |path: &Path| {
        path.starts_with(dir.join("snapshots")) && path.extension().is_some_and(|end| end == "db")
    };
    let open: Vec<PathBuf> = std::fs::read_dir("/proc/self/fd")
        .unwrap()
        .filter_map(|entry| std::fs::read_link(entry.ok()?.path()).ok())
        .filter(|path| path.starts_with(&dir) && !is_snapshot(path))
        .collect();
    assert!(open.is_empty(), "still open: {open:?}");
}

/// Handler that proposes each forwarded request. The request body is `key=value`.
struct ForwardHandler {
    node: Node<Pairs>,
}

impl PeerHandler for ForwardHandler {
    fn forward(self: Arc<Self>, request: HttpRequest) -> JoinHandle<HttpResponse> {
        tokio::spawn(async move {
            let body = String::from_utf8(request.body).unwrap();
            let (key, value) = body.split_once('=').unwrap();
            let status = match self.node.propose(set(key, value)).await {
                Ok(_) => 200,
                Err(_) => 503,
            };
            let body = match key {
                "large" => vec![b' '; stor_raft::MAX_RESPONSE_BODY_BYTES],
                _ => self.node.me().name.clone().into_bytes(),
            };
            HttpResponse {
                status,
                headers: request.headers,
                body,
            }
        })
    }
}

pub(crate) struct Member {
    pub(crate) node: Node<Pairs>,
    pub(crate) options: Options,
    server: JoinHandle<()>,
}

impl Member {
    async fn start(options: Options) -> Self {
        let node: Node<Pairs> = Node::open(options.clone()).await.unwrap();
        let listener = node.bind().await.unwrap();
        let handler = Arc::new(ForwardHandler { node: node.clone() });
        let serving = node.clone().serve_on(listener, handler);
        let server = tokio::spawn(async move { serving.await.unwrap() });
        Self {
            node,
            options,
            server,
        }
    }

    pub(crate) async fn stop(self) -> Options {
        self.node.shutdown().await;
        self.server.await.unwrap();
        self.options
    }

    pub(crate) async fn wait_applied(&self, index: u64) {
        let mut applied = self.node.applied();
        tokio::time::timeout(WAIT_TIMEOUT, applied.wait_for(|at| *at >= index))
            .await
            .unwrap()
            .unwrap();
    }
}

pub(crate) struct Cluster {
    pub(crate) members: BTreeMap<u64, Member>,
    dir: TempDir,
    timing: Timing,
    snapshots: Option<(u64, u64)>,
}

impl Cluster {
    /// Starts a cluster of `count` voters with the ids 1 to `count`.
    pub(crate) async fn of(count: u64) -> Self {
        Self::with(count, Timing::default(), None).await
    }

    /// Like [`Cluster::of`], for a test that needs no election.
    pub(crate) async fn stable(count: u64) -> Self {
        Self::with(count, STABLE_LEADER, None).await
    }

    /// Like [`Cluster::stable`]. `snapshots` is the pair `(snapshot_every, keep_entries)`.
    pub(crate) async fn with_snapshots(count: u64, snapshots: Option<(u64, u64)>) -> Self {
        Self::with(count, STABLE_LEADER, snapshots).await
    }

    pub(crate) async fn with(count: u64, timing: Timing, snapshots: Option<(u64, u64)>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = Self {
            members: BTreeMap::new(),
            dir,
            timing,
            snapshots,
        };
        cluster.start(cluster.options(1)).await;
        cluster.members[&1].node.initialize().await.unwrap();
        for id in 2..=count {
            cluster.start(cluster.options(id)).await;
            cluster.join(id).await.unwrap();
        }
        cluster
    }

    pub(crate) fn options(&self, id: u64) -> Options {
        let listen = reserve_address();
        let peer = PeerInfo {
            id,
            name: format!("c{id}"),
            peer_address: listen.to_string(),
            api_address: format!("api-{id}"),
        };
        let trust = trust(&Identity::controller(&peer.name));
        let mut options = Options::new(self.path(id), listen, peer, trust);
        options.timing = self.timing;
        if let Some((every, keep)) = self.snapshots {
            options.snapshot_every = every;
            options.keep_entries = keep;
        }
        options
    }

    pub(crate) fn path(&self, id: u64) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    pub(crate) async fn start(&mut self, options: Options) {
        let id = options.peer.id;
        let member = Member::start(options).await;
        self.members.insert(id, member);
    }

    pub(crate) async fn join(&self, id: u64) -> Result<(), stor_raft::JoinError> {
        let others = self.members.iter().filter(|(other, _)| **other != id);
        let seeds: Vec<String> = others
            .map(|(_, member)| member.options.peer.peer_address.clone())
            .collect();
        let options = &self.members[&id].options;
        join(&seeds, &options.peer, &options.trust).await
    }

    pub(crate) async fn stop(&mut self, id: u64) -> Options {
        self.members.remove(&id).unwrap().stop().await
    }

    /// Waits for a leader that has a majority and returns its id.
    pub(crate) async fn leader(&self) -> u64 {
        let found = async {
            loop {
                for (id, member) in &self.members {
                    if member.node.leadership().borrow().is_self
                        && member.node.linearize_within(Duration::from_secs(2)).await.is_ok()
                    {
                        return *id;
                    }
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(WAIT_TIMEOUT, found)
            .await
            .expect("timed out waiting for a leader")
    }

    /// Proposes a command on the current leader, retrying until it is acknowledged. Use it only for commands
    /// that can safely be applied twice.
    pub(crate) async fn write(&self, command: Command) -> Reply {
        let writing = async {
            loop {
                let leader = self.leader().await;
                match self.members[&leader].node.propose(command.clone()).await {
                    Ok(reply) => return reply,
                    Err(
                        ProposeError::Encoding { .. }
                        | ProposeError::Decoding { .. }
                        | ProposeError::TooLarge { .. },
                    ) => {
                        panic!("{command:?}")
                    }
                    Err(_) => {}
                }
            }
        };
        tokio::time::timeout(WAIT_TIMEOUT, writing)
            .await
            .expect("timed out waiting for the command to be committed")
    }

    /// Waits until all members have caught up with the leader, and asserts that their databases are equal.
    pub(crate) async fn assert_equal(&self) {
        let leader = &self.members[&self.leader().await];
        let index = *leader.node.applied().borrow();
        let expected = dump(leader.node.reader()).await;
        for member in self.members.values() {
            member.wait_applied(index).await;
            assert_eq!(
                dump(member.node.reader()).await,
                expected,
                "{}",
                member.options.peer
            );
        }
    }

    pub(crate) async fn stop_all(&mut self) {
        for id in self.members.keys().copied().collect::<Vec<_>>() {
            self.stop(id).await;
        }
    }
}

/// Issues credentials from the CA that all clusters in this test process share.
pub(crate) fn trust(identity: &Identity) -> Trust {
    static AUTHORITY: LazyLock<CertificateAuthority> =
        LazyLock::new(|| CertificateAuthority::generate().unwrap());
    Trust::new(Credentials::issue(&AUTHORITY, identity, &[]).unwrap()).unwrap()
}
