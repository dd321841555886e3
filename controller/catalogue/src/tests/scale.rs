//! Tests that frequent commands and queries cost the same with few and with many volumes, and of the totals
//! and the log of changes that make this possible. The fixture checks the totals after every command.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use sqlx::{Connection, SqliteConnection};

use super::fixture::{assert_totals_are_exact, insert_volumes};
use super::*;
use crate::command::By;
use crate::snapshot::SnapshotFilter;
use crate::volume::{VolumeFilter, changes, outline, unfinished};

/// Counts the instructions that SQLite executes from now on.
async fn count_steps(conn: &mut SqliteConnection) -> Arc<AtomicU64> {
    let steps = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&steps);
    conn.lock_handle()
        .await
        .unwrap()
        .set_progress_handler(1, move || {
            counter.fetch_add(1, Ordering::Relaxed);
            true
        });
    steps
}

/// The instructions for each step in the life of a volume, and for each query of a pass or a page.
async fn costs(volumes: u32) -> Vec<(String, u64)> {
    let mut c = cluster().await;
    c.run(Action::CreateTenant(tenant("t"))).await.unwrap();
    let conn = &mut c.conn;
    insert_volumes(conn, volumes).await;
    let position = changes::position(conn).await.unwrap();
    let (steps, mut costs) = (count_steps(conn).await, Vec::new());
    let mut record = |name: String| costs.push((name, steps.swap(0, Ordering::Relaxed)));
    let mut new = volume(1);
    new.spec.tenant = Some("t".into());
    let actions = [
        Action::CreateVolume(new),
        observed("s1", 1, 0),
        observed("s2", 1, 1),
        Action::Attach(attach(1, "k1", 0)),
        fixture::create_snapshots(1, "a", &[1]),
    ];
    for (index, action) in (100..).zip(actions) {
        let principal = Some(By {
            actor: "admin".into(),
            origin: String::new(),
            request: String::new(),
            tenant: None,
        });
        let command = Command {
            at: "".into(),
            principal,
            action,
        };
        apply(conn, index, &command).await.unwrap().unwrap();
        record(format!("{:?}", command.action));
    }
    let (after, limit) = ("x00002", 3);
    for filter in [
        VolumeFilter::Page { after, limit },
        VolumeFilter::TenantPage {
            tenant: "t",
            after,
            limit,
        },
        VolumeFilter::AttachedPage { after, limit },
        VolumeFilter::FirstInUse(limit),
        VolumeFilter::ScrubRunning,
        VolumeFilter::MaybeStale,
    ] {
        volume::volumes_matching(conn, filter).await.unwrap();
        record(format!("{filter:?}"));
    }
    unfinished::unfinished(conn).await.unwrap();
    record("unfinished".to_owned());
    let ids = [id(1).to_string()];
    for filter in [
        SnapshotFilter::Pending,
        SnapshotFilter::Clones,
        SnapshotFilter::VolumeName("v1"),
        SnapshotFilter::Volumes(&ids),
        SnapshotFilter::Misplaced(&ids),
        SnapshotFilter::Page {
            after,
            limit,
            volume: None,
            tenant: Some("t"),
            node: Some("s1"),
        },
    ] {
        snapshot::snapshots(conn, filter).await.unwrap();
        record(format!("snapshots {filter:?}"));
    }
    pool::pools(conn).await.unwrap();
    tenant::all(conn).await.unwrap();
    record("placement".into());
    replica::pending_replicas(conn).await.unwrap();
    pool::lost_replicas(conn).await.unwrap();
    recovery::must_retain(conn).await.unwrap();
    crate::engine_rollout::rollout(conn).await.unwrap();
    crate::engine_rollout::changing_on(conn, "k1").await.unwrap();
    record("pass".into());
    let (changed, _) = changes::since(conn, position).await.unwrap().unwrap();
    assert_eq!(changed, BTreeSet::from([id(1)]));
    outline::of(conn, &changed).await.unwrap();
    record("changes".into());
    costs
}

#[tokio::test]
async fn cost_does_not_grow_with_the_number_of_volumes() {
    for ((name, few), (_, many)) in costs(10).await.into_iter().zip(costs(210).await) {
        // A scan takes several instructions for each row.
        assert!(few > 0 && many < few + 100, "{name}: {few} steps, then {many}");
    }
}

#[tokio::test]
async fn migration_computes_the_totals_of_existing_rows() {
    let mut conn = SqliteConnection::connect("sqlite::memory:").await.unwrap();
    for migration in MIGRATOR.iter() {
        if migration.description == "totals and changes" {
            insert_volumes(&mut conn, 3).await;
            let change = "UPDATE volumes SET grow_to = 8192; UPDATE replicas SET lost = 1 WHERE node = 's1'";
            conn.execute(change).await.unwrap();
        }
        conn.execute(migration.sql.clone()).await.unwrap();
    }
    assert_eq!(volume::counts(&mut conn).await.unwrap(), (3, 6));
    assert_totals_are_exact(&mut conn).await;
}

#[tokio::test]
async fn log_of_changes_is_bounded_and_reports_a_gap() {
    let conn = &mut with_volume().await.conn;
    let old = changes::position(conn).await.unwrap();
    assert_eq!(
        changes::since(conn, old).await.unwrap(),
        Some((BTreeSet::new(), old))
    );
    assert_eq!(changes::since(conn, old + 1).await.unwrap(), None);
    let later = "INSERT INTO volume_changes SELECT 40959, id FROM volumes; UPDATE volumes SET revision = 99";
    conn.execute(later).await.unwrap();
    assert_eq!(changes::since(conn, old).await.unwrap(), None);
    assert_eq!(
        changes::since(conn, 40_959).await.unwrap(),
        Some(([id(1)].into(), 40_960))
    );
    let kept = sqlx::query_scalar::<_, u64>("SELECT COUNT(*) FROM volume_changes");
    assert_eq!(kept.fetch_one(conn).await.unwrap(), 2);
}
