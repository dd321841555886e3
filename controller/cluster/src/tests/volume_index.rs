//! Tests that the scans which load only some volumes have the same results as those of all volumes.

use std::sync::Arc;
use std::time::Instant;

use sqlx::{Connection, Executor, SqliteConnection};
use stor_catalogue::snapshot::{self, Snapshot, SnapshotFilter};
use stor_catalogue::volume::{Volume, VolumeFilter};
use stor_decisions::observed::{NodeReport, Observations};
use stor_decisions::policy::Policy;
use stor_decisions::status;
use stor_decisions::wait_clock::{OVERDUE_AFTER, WaitClock};
use stor_proto::satellite::{
    EngineState, EngineStatus, PoolStatus, ReplicaFault, ReplicaState, ReplicaStatus, Status,
};

use super::*;
use crate::cluster::ids;
use crate::reconcile::scrubs;
use crate::volume_index::VolumeIndex;

const VOLUME: &str = "f0000000-0000-0000-0000-000000000001";

/// Changes to a catalogue with one steady volume.
const ROW_CHANGES: &[&str] = &[
    "SELECT 1",
    "UPDATE volumes SET phase = 'creating'",
    "UPDATE volumes SET phase = 'deleting'",
    "UPDATE volumes SET doubt = 1",
    "UPDATE volumes SET retired = 1",
    "UPDATE volumes SET grow_to = 8192",
    "UPDATE volumes SET epoch = 2",
    "UPDATE volumes SET owner = 's1'",
    "UPDATE volumes SET owner = NULL; DELETE FROM attachments",
    "DELETE FROM replicas; DELETE FROM volumes",
    "UPDATE attachments SET detaching = 1",
    "UPDATE attachments SET purpose = 'healing'",
    "INSERT INTO guests SELECT id, 's1', 1, 'socket', 0, 0, 0 FROM volumes",
    "UPDATE replicas SET in_sync = 0, reason = 'new' WHERE replica = 1",
    "UPDATE replicas SET leaving = 1 WHERE replica = 1",
    "UPDATE replicas SET phase = 'creating' WHERE replica = 1",
    "UPDATE replicas SET milestone = 9 WHERE replica = 1",
    "DELETE FROM replicas WHERE replica = 1",
    "DELETE FROM replicas",
    "UPDATE scrubs SET phase = 'running'",
    "UPDATE scrubs SET phase = 'overdue'",
    "UPDATE scrubs SET open = 1",
    "DELETE FROM snapshot_copies WHERE replica = 1",
    "UPDATE snapshot_copies SET phase = 'creating' WHERE replica = 1",
    "INSERT INTO snapshot_copies SELECT id, 2, 's3', 'sp01', 'ready', 0, 0 FROM snapshots",
];

type Reports = BTreeMap<&'static str, Status>;

fn of_node<'a>(reports: &'a mut Reports, node: &str) -> &'a mut Status {
    reports.get_mut(node).unwrap()
}

/// Changes to the reports about that volume.
const REPORT_CHANGES: &[fn(&mut Reports)] = &[
    |_| {},
    BTreeMap::clear,
    |all| drop(all.remove("s1")),
    |all| drop(all.remove("k1")),
    |all| of_node(all, "s1").replicas.clear(),
    |all| of_node(all, "s1").replicas[0].set_state(ReplicaState::Missing),
    |all| of_node(all, "s1").replicas[0].set_state(ReplicaState::Found),
    |all| of_node(all, "s1").replicas[0].stored_epoch = 7,
    |all| of_node(all, "s1").replicas[0].milestone = 1,
    |all| {
        let replica = &mut of_node(all, "s1").replicas[0];
        replica.volume_id = id(9).to_string();
        replica.set_state(ReplicaState::Found);
    },
    |all| {
        for node in ["s1", "s2"] {
            of_node(all, node).pools[0].error = "gone".into();
        }
    },
    |all| of_node(all, "k1").engines.clear(),
    |all| of_node(all, "k1").engines[0].set_state(EngineState::Suspended),
    |all| of_node(all, "k1").engines[0].unresponsive = true,
    |all| of_node(all, "k1").engines[0].io_wait_seconds = 15,
    |all| of_node(all, "k1").engines[0].faults.push(ReplicaFault::default()),
];

fn observations(change: fn(&mut Reports)) -> Observations {
    let storage = |replica| Status {
        pools: vec![PoolStatus {
            name: "sp01".into(),
            ..PoolStatus::default()
        }],
        replicas: vec![ReplicaStatus {
            volume_id: VOLUME.into(),
            replica,
            state: ReplicaState::Ready.into(),
            ..ReplicaStatus::default()
        }],
        ..Status::default()
    };
    let client = Status {
        engines: vec![EngineStatus {
            volume_id: VOLUME.into(),
            epoch: 1,
            state: EngineState::Serving.into(),
            ..EngineStatus::default()
        }],
        ..Status::default()
    };
    let mut reports = Reports::from([("s1", storage(0)), ("s2", storage(1)), ("k1", client)]);
    change(&mut reports);
    let now = Instant::now();
    let report = |(node, status): (&str, _)| {
        (
            node.to_owned(),
            Arc::new(NodeReport::new(status, now, String::new())),
        )
    };
    Observations::new(reports.into_iter().map(report).collect(), now)
}

/// The status after the reports have stayed the same for a while. `waiting` holds the rows for the wait scan.
fn status_of(
    (rows, snapshots): (&[Volume], &[Snapshot]),
    waiting: &[Volume],
    quiet_volumes: u64,
    mut observed: Observations,
) -> String {
    let (mut clock, start) = (WaitClock::default(), Instant::now());
    for now in [start, start + OVERDUE_AFTER] {
        observed.overdue = Arc::new(status::scan_waits(&mut clock, waiting, &observed, now));
    }
    let volumes: Vec<_> = rows.iter().map(|row| status::volume(row, &observed)).collect();
    let status = status::status(status::StatusInputs {
        backups_ended: &[],
        standbys_left: &[],
        cluster_id: String::new(),
        controllers: Vec::new(),
        nodes: &[],
        pools: &[],
        rows,
        quiet_volumes,
        volumes: &volumes,
        tombstones: &[],
        snapshots,
        schedules: &[],
        targets: &[],
        mirrors: &[],
        mirror_groups: &[],
        damaged_backups: &[],
        webhook_deliveries: &[],
        observed: &observed,
        node_rows: &[],
        evacuation: &[],
        timeline: None,
        ca_rotation: None,
        engine_rollout: stor_api::objects::EngineRollout::default(),
        pool_rows: &[],
    });
    format!("{status:?} {:?}", observed.overdue)
}

async fn insert_scrubs(conn: &mut SqliteConnection) {
    let insert = "INSERT INTO scrubs (volume, run, phase, scheduled, mend, rate, cursor, reports, found, chosen, \
        mended, remaining, begun, open, open_bad) \
        SELECT id, 1, 'complete', 1, 1, 0, 0, 0, 0, 0, 0, 0, created, 0, 0 FROM volumes";
    conn.execute(insert).await.unwrap();
}

#[tokio::test]
async fn status_of_the_notable_volumes_equals_that_of_all() {
    let mut c = Catalogue::new().await;
    insert_volumes(&mut c.conn, 1).await;
    insert_scrubs(&mut c.conn).await;
    for change in ROW_CHANGES {
        let conn = &mut c.conn.begin().await.unwrap();
        let mut index = VolumeIndex::load(conn).await.unwrap();
        let unchanged = observations(|_| {});
        assert!(index.notable(&unchanged).is_empty());
        conn.execute(*change).await.unwrap();
        index.update(conn).await.unwrap();
        assert_eq!(index, VolumeIndex::load(conn).await.unwrap(), "{change}");
        let rows = stor_catalogue::volume::volumes_matching(conn, VolumeFilter::All)
            .await
            .unwrap();
        let snapshots = snapshot::snapshots(conn, SnapshotFilter::All).await.unwrap();
        let misplaced = snapshot::snapshots(conn, SnapshotFilter::Misplaced(&[VOLUME.into()]))
            .await
            .unwrap();
        assert!(misplaced.is_empty() || index.unsteady().count() == 1, "{change}");
        for (number, report_change) in REPORT_CHANGES.iter().enumerate() {
            // The index has compared the first reports before, with the old rows.
            let observed = if number == 0 {
                unchanged.clone()
            } else {
                observations(*report_change)
            };
            let selected = |found: std::collections::BTreeSet<_>| match ids(found) {
                ids if ids.iter().any(|id| id == VOLUME) => (&rows[..], &snapshots[..]),
                _ => (&[][..], &[][..]),
            };
            let (notable, waiting) = (
                selected(index.notable(&observed)),
                selected(index.deviating(&observed)).0,
            );
            let quiet = index.count() - notable.0.len() as u64;
            assert_eq!(
                status_of(notable, waiting, quiet, observed.clone()),
                status_of((&rows, &snapshots), &rows, 0, observed),
                "{change}, report change {number}"
            );
        }
    }
}

#[tokio::test]
async fn scrubs_start_as_if_all_volumes_were_loaded() {
    let conn = &mut cluster().await.conn;
    insert_volumes(conn, 300).await;
    insert_scrubs(conn).await;
    let classes = BTreeMap::new();
    let observed = observations(|all| drop(all.insert("s3", Status::default())));
    let now = "2026-03-01T00:00:00Z".parse().unwrap();
    for (change, starts) in [
        // Only the last volume in the queue can start beside the first.
        (
            "UPDATE replicas SET node = IIF(replica, 's3', 'k1') WHERE volume LIKE '%0001'",
            2,
        ),
        (
            "UPDATE scrubs SET phase = 'running', begun = '2026-02-28T00:00:00.000Z' WHERE volume LIKE '%0007'",
            1,
        ),
        (
            "UPDATE scrubs SET begun = '2026-02-28T00:00:00.000Z' WHERE volume LIKE '%0001'",
            0,
        ),
    ] {
        conn.execute(change).await.unwrap();
        let all = stor_catalogue::volume::volumes_matching(conn, VolumeFilter::All)
            .await
            .unwrap();
        let expected = scrubs::decide(&all, &classes, &observed, Policy::default(), now);
        assert_eq!(expected.len(), starts, "{change}");
        assert_eq!(
            scrubs::reconcile(conn, &observed, Policy::default(), now)
                .await
                .unwrap(),
            expected
        );
    }
}
