//! Tests of what the leader records about checksums and damage.

use std::sync::Arc;
use std::time::Instant;

use stor_catalogue::checksums::ChecksumPhase;
use stor_catalogue::volume::Volume;
use stor_decisions::observed::{NodeReport, Observations, SatelliteSoftware};
use stor_proto::satellite::{
    ChecksumMode, EngineState, EngineStatus, PoolStatus, ReplicaChecksums, ReplicaState, ReplicaStatus,
    SnapshotReplicaState, SnapshotReplicaStatus, Status,
};
use stor_replication::ids::ScrubRun;
use stor_replication::scrub::{ScrubEnd, ScrubReport};
use stor_replication::volume_row::SyncState;

use super::*;
use crate::reconcile::checksums::{Recorder, conversions};

/// Has every node report `status` from the satellite `process`, and checks that a second scan has nothing to do.
async fn scan(c: &mut Catalogue, process: &str, status: Status) -> Volume {
    let software = Arc::new(SatelliteSoftware {
        process: process.into(),
        ..SatelliteSoftware::default()
    });
    let report = Arc::new(NodeReport {
        software,
        ..NodeReport::new(status, Instant::now(), String::new())
    });
    let observed = Observations::new(
        ["s1", "s2", "k1"]
            .map(|node| (node.to_owned(), Arc::clone(&report)))
            .into(),
        report.at,
    );
    for is_first in [true, false] {
        let volumes = [c.volume("v1").await];
        for action in Recorder::default()
            .decide(&mut c.conn, &volumes, &observed, 1 << 20)
            .await
            .unwrap()
        {
            assert!(is_first, "{action:?} is repeated");
            c.run(action).await.unwrap();
        }
    }
    c.volume("v1").await
}

fn set(enabled: bool) -> Action {
    Action::SetChecksums(SetChecksums {
        name: "v1".into(),
        expect: None,
        enabled,
    })
}

fn modes(modes: [ChecksumMode; 2]) -> Status {
    let replicas = (0..).zip(modes).map(|(replica, mode)| ReplicaStatus {
        volume_id: id(1).to_string(),
        replica,
        state: ReplicaState::Ready.into(),
        checksums: Some(ReplicaChecksums {
            mode: mode.into(),
            ..ReplicaChecksums::default()
        }),
        ..ReplicaStatus::default()
    });
    Status {
        replicas: replicas.collect(),
        ..Status::default()
    }
}

fn engine(lost: &[u64], disputed_offset: Option<u64>) -> Status {
    let engine = EngineStatus {
        volume_id: id(1).to_string(),
        epoch: 1,
        state: EngineState::Serving.into(),
        lost_offsets: lost.to_vec(),
        disputed_offset,
        ..EngineStatus::default()
    };
    Status {
        engines: vec![engine],
        ..Status::default()
    }
}

#[tokio::test]
async fn setting_follows_the_replicas_unless_a_user_turned_it_off() {
    use ChecksumMode::{Converting, Off, On};
    let mut c = with_volume().await;
    for (reported, expected) in [
        ([Off, Off], None),
        ([On, Off], Some(ChecksumPhase::Converting)),
        ([On, On], Some(ChecksumPhase::On)),
        ([On, Converting], Some(ChecksumPhase::Converting)),
    ] {
        assert_eq!(scan(&mut c, "", modes(reported)).await.checksums, expected);
    }
    c.run(set(false)).await.unwrap();
    assert!(!scan(&mut c, "", modes([On, On])).await.has_checksums());
}

#[tokio::test]
async fn lost_sectors_stay_until_overwritten_or_scrubbed() {
    let mut c = attached().await;
    c.run(set(true)).await.unwrap();
    for (status, expected) in [
        (engine(&[0, 4096], None), &[0, 4096][..]),
        (Status::default(), &[0, 4096]),
        (engine(&[0], None), &[0]),
        (engine(&[0], Some(8192)), &[0]),
    ] {
        assert!(scan(&mut c, "", status).await.damage.lost.keys().eq(expected));
    }
    // The dispute has started this scrub.
    let report = ScrubReport {
        run: ScrubRun(1),
        reports: 0,
        cursor: c.volume("v1").await.row.size,
        findings: Vec::new(),
        repaired: 0,
        unrepaired: 0,
        end: Some(ScrubEnd::Complete),
    };
    c.run(change_of(
        1,
        Change::Scrubbed {
            expect: Epoch(1),
            report,
        },
    ))
    .await
    .unwrap();
    assert!(c.volume("v1").await.damage.lost.is_empty());
}

#[tokio::test]
async fn snapshot_damage_outlasts_a_restart_of_its_node() {
    let mut c = with_snapshot().await;
    let run = c.index + 1;
    for (damaged_sectors, verified_run, expected) in [(2, 0, 1), (0, 0, 1), (2, run, 1), (0, run, 0)] {
        let copy = SnapshotReplicaStatus {
            snapshot_id: of(1, 1).to_string(),
            state: SnapshotReplicaState::Present.into(),
            has_checksums: true,
            damaged_sectors,
            verified_run,
            ..SnapshotReplicaStatus::default()
        };
        let volume = scan(
            &mut c,
            "",
            Status {
                snapshots: vec![copy],
                ..Status::default()
            },
        )
        .await;
        assert_eq!(
            (volume.damaged_snapshots().count(), volume.snapshot_checks.len()),
            (expected, expected)
        );
    }
}

#[tokio::test]
#[expect(clippy::disallowed_fields, reason = "the test is about the recorded count")]
async fn pool_errors_add_up_across_restarts_and_stay_cleared() {
    let mut c = with_volume().await;
    let revision = stor_catalogue::pool::pool(&mut c.conn, "sp01", "s1")
        .await
        .unwrap()
        .unwrap()
        .revision;
    for (clears, process, checksum_errors, total) in [
        (false, "a", 2, 2),
        (false, "b", 2, 4),
        (true, "b", 2, 0),
        (false, "b", 3, 1),
    ] {
        if clears {
            c.run(Action::ClearPoolErrors(ClearPoolErrors {
                name: "sp01".into(),
                node: "s1".into(),
            }))
            .await
            .unwrap();
        }
        let pool = PoolStatus {
            name: "sp01".into(),
            revision,
            checksum_errors,
            ..PoolStatus::default()
        };
        scan(
            &mut c,
            process,
            Status {
                pools: vec![pool],
                ..Status::default()
            },
        )
        .await;
        assert_eq!(
            stor_catalogue::pool::pool(&mut c.conn, "sp01", "s1")
                .await
                .unwrap()
                .unwrap()
                .errors
                .errors,
            total
        );
    }
}

#[tokio::test]
async fn replica_of_a_repeated_snapshot_is_no_source_after_its_disk_has_left_the_in_sync_set() {
    for (is_repeated, expected) in [(false, &[0, 1][..]), (true, &[0])] {
        let mut c = attached().await;
        c.run(create_snapshots(1, "a", &[1])).await.unwrap();
        if is_repeated {
            let crash = Change::Detach {
                expect: Epoch(1),
                clean: false,
                milestone: Milestone(0),
            };
            c.run(change_of(1, crash)).await.unwrap();
            c.run(Action::Attach(attach(1, "k1", 1))).await.unwrap();
        }
        let expect = c.volume("v1").await.row.view;
        c.run(ready(of(1, 1), 1, expect)).await.unwrap();
        let members = vec![(ReplicaId(1), EjectReason::Unreachable)];
        c.run(change_of(
            1,
            Change::Remove {
                expect,
                members,
                milestone: Milestone(0),
            },
        ))
        .await
        .unwrap();

        let snapshot = stor_catalogue::snapshot::snapshot(&mut c.conn, of(1, 1))
            .await
            .unwrap()
            .unwrap();
        let observed = Observations::new([].into(), Instant::now());
        let readers = stor_decisions::verdict::snapshot::readers(&snapshot, None, &observed);
        assert_eq!(readers.iter().map(|one| one.id.0).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn a_node_converts_two_detached_volumes_at_a_time() {
    let mut volumes = Vec::new();
    let mut status = Status::default();
    for n in 1..=3 {
        let mut volume = crate::samples::volume();
        volume.row.volume = id(n);
        volume
            .row
            .replicas
            .values_mut()
            .for_each(|member| member.state = SyncState::InSync);
        let reports = modes([ChecksumMode::Converting; 2]).replicas.into_iter();
        status.replicas.extend(reports.map(|report| ReplicaStatus {
            volume_id: id(n).to_string(),
            ..report
        }));
        volumes.push(volume);
    }
    let report = Arc::new(NodeReport::new(status, Instant::now(), String::new()));
    let observed = Observations::new(
        ["s1", "s2"]
            .map(|node| (node.to_owned(), Arc::clone(&report)))
            .into(),
        report.at,
    );
    assert_eq!(conversions(volumes, &observed).len(), 2);
}
