//! An in-memory catalogue and builders for common commands. The tests of `stor-cluster` include this file too.

use std::collections::BTreeMap;

use sqlx::{Connection, SqliteConnection};
use stor_catalogue::attachment::{Attach, Purpose};
use stor_catalogue::command::{Action, Command};
use stor_catalogue::node::{self, NodeKind, StoredNodeSpec};
use stor_catalogue::pool::{PoolKind, StoredPoolSpec};
use stor_catalogue::replica::{ChangeView, ReplicasObserved};
use stor_catalogue::snapshot::{CreateSnapshots, NewSnapshot, RollBack};
use stor_catalogue::volume::{
    self, NewVolume, Placement, StoredVolumeSpec, Volume, VolumeFormat, VolumePhase,
};
use stor_catalogue::{MIGRATOR, Outcome, Reply, apply};
use stor_replication::ids::{ConfigSeq, Epoch, Lineage, Milestone, ReplicaId, SnapshotId, View, VolumeId};
use stor_replication::volume_row::Change;
use uuid::Uuid;

use super::dump::{dump, nothing};

pub(crate) const GIB: u64 = 1 << 30;

pub(crate) struct Catalogue {
    pub(crate) conn: SqliteConnection,
    pub(crate) index: u64,
    pub(crate) log: Vec<Command>,
}

impl Catalogue {
    pub(crate) async fn new() -> Self {
        let mut conn = SqliteConnection::connect("sqlite::memory:").await.unwrap();
        MIGRATOR.run(&mut conn).await.unwrap();
        Self {
            conn,
            index: 0,
            log: Vec::new(),
        }
    }

    /// Gives the cluster its ID and the newest feature version.
    pub(crate) async fn init(&mut self, id: Uuid) {
        let to = stor_catalogue::feature_version::NEWEST;
        for action in [Action::InitCluster { id }, Action::RaiseFeatureVersion { to }] {
            self.run(action).await.unwrap();
        }
    }

    /// The reply to an action whose writes are undone.
    pub(crate) async fn try_out(&mut self, action: Action) -> Reply {
        let command = Command {
            at: "2026-01-01T00:00:00Z".into(),
            principal: None,
            action,
        };
        let before = dump(&mut self.conn, nothing).await;
        let rehearsal = stor_catalogue::rehearse(&mut self.conn, self.index + 1, vec![command]).await;
        let after = dump(&mut self.conn, nothing).await;
        assert_eq!(before, after, "a dry run changed the database");
        rehearsal.unwrap().reply
    }

    pub(crate) async fn run(&mut self, action: Action) -> Reply {
        let before = dump(&mut self.conn, nothing).await;
        self.index += 1;
        let command = Command {
            at: format!("2026-01-01T00:00:{:02}Z", self.index % 60)
                .as_str()
                .into(),
            principal: None,
            action,
        };
        let reply = apply(&mut self.conn, self.index, &command).await.unwrap();
        if reply.is_err() {
            assert_eq!(
                before,
                dump(&mut self.conn, nothing).await,
                "a rejected command changed the database"
            );
        }
        assert_totals_are_exact(&mut self.conn).await;
        self.log.push(command);
        reply
    }

    pub(crate) async fn volume(&mut self, name: &str) -> Volume {
        volume::volume_named(&mut self.conn, name).await.unwrap().unwrap()
    }

    pub(crate) async fn desired(&mut self, node: &str) -> u64 {
        node::node(&mut self.conn, node).await.unwrap().unwrap().desired
    }
}

/// Compares the totals that triggers maintain with a full recomputation.
pub(crate) async fn assert_totals_are_exact(conn: &mut SqliteConnection) {
    let differences = "WITH v AS (SELECT *, MAX(size, COALESCE(grow_to, 0)) AS bytes FROM volumes \
        WHERE expendable = 0), \
        exact AS (SELECT r.node, r.pool, COUNT(*), COALESCE(SUM(bytes) FILTER (WHERE r.lost = 0), 0) \
        FROM replicas r JOIN v ON v.id = r.volume GROUP BY 1, 2 \
        UNION SELECT 'class', class, COUNT(*), 0 FROM v WHERE class NOTNULL GROUP BY 2 \
        UNION SELECT 'tenant', tenant, COUNT(*), SUM(bytes) FROM v WHERE tenant NOTNULL GROUP BY 2 \
        UNION SELECT 'snapshots', tenant, COUNT(*), 0 FROM snapshots WHERE tenant NOTNULL AND expendable = 0 GROUP BY 2 \
        UNION SELECT 'annotations', COALESCE(tenant, ''), COUNT(*), SUM(bytes) FROM annotations GROUP BY 2 \
        UNION SELECT 'audit', '', COUNT(*), 0 FROM audit GROUP BY 2), \
        kept AS (SELECT * FROM pool_totals UNION SELECT * FROM totals) \
        SELECT * FROM (SELECT * FROM exact EXCEPT SELECT * FROM kept) \
        UNION SELECT * FROM (SELECT * FROM kept EXCEPT SELECT * FROM exact)";
    let found: Vec<(String, String, i64, i64)> = sqlx::query_as(differences).fetch_all(conn).await.unwrap();
    assert_eq!(found, [], "the totals are wrong");
}

/// Inserts `count` attached volumes of tenant t and class c, each with a snapshot, without commands. The last
/// was created first.
pub(crate) async fn insert_volumes(conn: &mut SqliteConnection, count: u32) {
    let script = format!(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION SELECT i + 1 FROM n WHERE i < {count}) \
        INSERT INTO volumes (id, name, phase, size, epoch, config, owner, clean, clean_before, lineage, \
        min_in_sync, class, wish, created, revision, tenant) SELECT printf('f0000000-0000-0000-0000-%012d', i), \
        printf('x%05d', i), 'available', 4096, 1, 0, 'k1', 0, 1, '{nil}', 1, 'c', '{spec}', \
        strftime('%Y-%m-%dT%H:%M:%fZ', '2026-01-01', -i || ' hours'), 1, 't' FROM n; \
        INSERT INTO replicas (volume, replica, node, pool, phase, in_sync, joined) SELECT id, column1, column2, \
        'sp01', 'ready', 1, 0 FROM volumes, (VALUES (0, 's1'), (1, 's2')) WHERE tenant = 't'; \
        INSERT INTO attachments SELECT id, 'socket', 0, 'user', 0, 0, 0 FROM volumes WHERE tenant = 't'; \
        INSERT INTO snapshots (id, volume, volume_name, name, size, phase, reason, batch, go, queued, created, \
        revision, tenant) SELECT id, id, name, 'a', size, 'ready', '', id, 1, 1, created, 1, tenant \
        FROM volumes WHERE tenant = 't'; \
        INSERT INTO snapshot_copies (snapshot, replica, node, pool, phase) \
        SELECT volume, replica, node, pool, phase FROM replicas WHERE volume > 'f'; \
        INSERT INTO audit SELECT NULL, created, '', '', '', '', '' FROM volumes",
        nil = Uuid::nil(),
        spec = serde_json::to_string(&volume_spec(4096)).unwrap(),
    );
    sqlx::raw_sql(sqlx::AssertSqlSafe(script))
        .execute(conn)
        .await
        .unwrap();
}

pub(crate) fn node(name: &str, kind: NodeKind) -> Action {
    Action::RegisterNode(StoredNodeSpec {
        name: name.into(),
        address: "10.0.0.1".into(),
        kind,
        properties: BTreeMap::from([("zone".into(), "a".into())]),
        tenant: None,
    })
}

pub(crate) fn pool_spec(node: &str) -> StoredPoolSpec {
    StoredPoolSpec {
        name: "sp01".into(),
        node: node.into(),
        kind: PoolKind::File,
        dir: format!("/pools/{node}"),
        devices: Vec::new(),
        adopt: false,
        tags: vec!["nvme".into()],
        overprovision_milli: 20_000,
    }
}

pub(crate) fn volume_spec(size: u64) -> StoredVolumeSpec {
    StoredVolumeSpec {
        size,
        replicas: Some(2),
        ..StoredVolumeSpec::default()
    }
}

pub(crate) fn id(n: u128) -> VolumeId {
    VolumeId(Uuid::from_u128(n))
}

/// Volume n, `v<n>`, on s1 and s2, whose pools were created by entries 4 and 5.
pub(crate) fn volume(n: u128) -> NewVolume {
    let placement = |node: &str, pool_revision| Placement {
        node: node.into(),
        pool: "sp01".into(),
        pool_revision,
        provision_limit: 100 * GIB,
    };
    NewVolume {
        id: id(n),
        name: format!("v{n}"),
        lineage: Lineage(Uuid::from_u128(1000 + n)),
        spec: volume_spec(10 * GIB),
        min_in_sync: 1,
        placements: vec![placement("s1", 4), placement("s2", 5)],
        format: VolumeFormat::default(),
        properties: [].into(),
        checksums: false,
    }
}

pub(crate) fn attach(n: u128, node: &str, epoch: u64) -> Attach {
    Attach {
        volume: id(n),
        node: node.into(),
        expect: Epoch(epoch),
        force: false,
        transport: "socket".into(),
        read_only: false,
        purpose: Purpose::User,
        formats: false,
        shared: false,
        max_volumes: None,
    }
}

pub(crate) fn observed(node: &str, n: u128, replica: u32) -> Action {
    Action::ReplicasObserved(ReplicasObserved {
        node: node.into(),
        ready: vec![(id(n), ReplicaId(replica))],
        deleted: Vec::new(),
    })
}

pub(crate) fn replica_removed(node: &str, n: u128, replica: u32) -> Action {
    Action::ReplicasObserved(ReplicasObserved {
        node: node.into(),
        ready: Vec::new(),
        deleted: vec![(id(n), ReplicaId(replica))],
    })
}

pub(crate) fn change(n: u128, change: Change, caller: &str) -> Action {
    Action::ChangeView(ChangeView {
        volume: id(n),
        change,
        caller: caller.into(),
    })
}

pub(crate) fn row(reply: Reply) -> stor_replication::volume_row::VolumeRow {
    match reply {
        Ok(Outcome::Row(row)) => *row,
        other => panic!("expected a row, got {other:?}"),
    }
}

/// A catalogue with two storage nodes that have pools, and one diskless node.
pub(crate) async fn cluster() -> Catalogue {
    let mut c = Catalogue::new().await;
    for (name, kind) in [
        ("s1", NodeKind::Storage),
        ("s2", NodeKind::Storage),
        ("k1", NodeKind::Diskless),
    ] {
        assert_eq!(c.run(node(name, kind)).await, Ok(Outcome::Created));
    }
    for name in ["s1", "s2"] {
        assert_eq!(
            c.run(Action::CreatePool(pool_spec(name))).await,
            Ok(Outcome::Created)
        );
    }
    c
}

/// The catalogue of `cluster` with the available volume v1.
pub(crate) async fn with_volume() -> Catalogue {
    let mut c = cluster().await;
    assert_eq!(c.run(Action::CreateVolume(volume(1))).await, Ok(Outcome::Created));
    c.run(observed("s1", 1, 0)).await.unwrap();
    c.run(observed("s2", 1, 1)).await.unwrap();
    assert_eq!(c.volume("v1").await.phase, VolumePhase::Available);
    c
}

pub(crate) fn snap(n: u128) -> SnapshotId {
    SnapshotId(Uuid::from_u128(500 + n))
}

/// Requests one snapshot group, with a snapshot of volume `v<n>` for each n in `volumes`.
pub(crate) fn create_snapshots(group: u128, name: &str, volumes: &[u128]) -> Action {
    Action::CreateSnapshots(CreateSnapshots {
        group: Uuid::from_u128(group),
        snapshots: volumes
            .iter()
            .map(|n| NewSnapshot {
                id: SnapshotId(Uuid::from_u128(500 + 10 * group + n)),
                volume: format!("v{n}"),
                name: name.into(),
            })
            .collect(),
        freeze: false,
    })
}

pub(crate) fn of(group: u128, n: u128) -> SnapshotId {
    snap(10 * group + n)
}

pub(crate) fn ready(id: SnapshotId, n: u128, expect: View) -> Action {
    let change = Change::SnapshotReady {
        expect,
        snapshot: id,
        members: vec![ReplicaId(0), ReplicaId(1)],
        copying: Vec::new(),
    };
    change_of(n, change)
}

pub(crate) fn change_of(n: u128, change: Change) -> Action {
    self::change(n, change, "k1")
}

/// A catalogue with volume v1 attached on k1 under epoch 1.
pub(crate) async fn attached() -> Catalogue {
    let mut c = with_volume().await;
    row(c.run(Action::Attach(attach(1, "k1", 0))).await);
    c
}

pub(crate) fn view() -> View {
    View {
        epoch: Epoch(1),
        config: ConfigSeq(0),
    }
}

/// A catalogue with the detached volume v1 and its ready snapshot v1@a.
pub(crate) async fn with_snapshot() -> Catalogue {
    let mut c = attached().await;
    assert_eq!(c.run(create_snapshots(1, "a", &[1])).await, Ok(Outcome::Created));
    row(c.run(ready(of(1, 1), 1, view())).await);
    let detach = Change::Detach {
        expect: Epoch(1),
        clean: true,
        milestone: Milestone(0),
    };
    row(c.run(change_of(1, detach)).await);
    c
}

pub(crate) fn back(expect: u64, lineage: u128, copies: &[u32]) -> Action {
    Action::RollBack(RollBack {
        volume: id(1),
        snapshot: of(1, 1),
        expect: Epoch(expect),
        lineage: Lineage(Uuid::from_u128(lineage)),
        sources: copies.iter().copied().map(ReplicaId).collect(),
        keep_previous: true,
        keep_seconds: 0,
        check: Vec::new(),
    })
}
