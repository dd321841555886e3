use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use stor_catalogue::checksums::{CheckState, ChecksumPhase, Sighting};
use stor_catalogue::snapshot::Snapshot;
use stor_proto::satellite::{SnapshotReplicaState, SnapshotReplicaStatus, Status};

use super::snapshot::{judge, readers, sources_to_check};
use super::*;
use crate::observed::NodeReport;
use crate::samples;

const BOTH: [ReplicaId; 2] = [ReplicaId(0), ReplicaId(1)];

/// A volume with checksums. Each word is what is known about one of its two replicas, which are in sync.
fn volume(known: [&str; 2]) -> Volume {
    let mut volume = Volume {
        checksums: Some(ChecksumPhase::On),
        ..samples::volume()
    };
    for (id, known) in BOTH.into_iter().zip(known) {
        volume.row.replicas.get_mut(&id).unwrap().state = SyncState::InSync;
        match known {
            "good" => {}
            "two errors" => volume.pool_errors.extend([(id, 2)]),
            "failing" => volume.pool_errors.extend([(id, 3)]),
            "unchecked" => volume.damage.unchecked.extend([id]),
            "damaged" => volume.damage.replicas.extend([(id, 1)]),
            other => panic!("{other}"),
        }
    }
    volume
}

/// A snapshot with the reports of its nodes. Each word describes one replica; digits are its damaged sectors.
fn snapshot(known: [&str; 2]) -> (Snapshot, Observations) {
    let (mut snapshot, now, mut nodes) = (samples::snapshot(), Instant::now(), BTreeMap::new());
    for ((id, copy), known) in snapshot.replicas.iter_mut().zip(known) {
        let offsets: Vec<u64> = known
            .chars()
            .filter_map(|digit| digit.to_digit(10))
            .map(u64::from)
            .collect();
        let pending = known == "half checked";
        copy.condition.check = CheckState {
            pending,
            damaged: offsets.len() as u64,
            offsets,
        };
        copy.condition.is_outdated = known == "outdated";
        let status = SnapshotReplicaStatus {
            snapshot_id: snapshot.id.to_string(),
            replica: id.0,
            state: SnapshotReplicaState::Present.into(),
            has_checksums: known != "no table",
            unconfirmed: known == "unconfirmed",
            repaired_sectors: pending.into(),
            ..SnapshotReplicaStatus::default()
        };
        let status = Status {
            snapshots: vec![status],
            ..Status::default()
        };
        let report = NodeReport::new(status, now, String::new());
        nodes.extend((known != "offline").then(|| (copy.node.clone(), Arc::new(report))));
    }
    (snapshot, Observations::new(nodes, now))
}

#[test]
fn a_replica_is_given_up_only_for_a_good_one() {
    let observed = Observations::new(BTreeMap::new(), Instant::now());
    for (stays, goes, expected) in [
        ("good", "good", None),
        ("good", "damaged", None),
        ("two errors", "good", None),
        (
            "failing",
            "good",
            Some("replica on node s1 is on a disk that may be failing"),
        ),
        ("failing", "failing", None),
        ("failing", "damaged", None),
        (
            "unchecked",
            "good",
            Some("replica on node s1 may be damaged where no scrub has looked yet"),
        ),
        (
            "unchecked",
            "damaged",
            Some("replica on node s1 may be damaged where no scrub has looked yet"),
        ),
        ("damaged", "damaged", Some("replica on node s1 is damaged")),
    ] {
        let found = objection(
            &volume([stays, goes]),
            &[ReplicaId(0)],
            &[ReplicaId(1)],
            &observed,
        );
        assert_eq!(
            found.map(|one| one.reason).as_deref(),
            expected,
            "{stays} stays, {goes} goes"
        );
    }
}

#[test]
fn a_replica_that_was_away_is_kept_while_the_others_lack_sectors() {
    let observed = Observations::new(BTreeMap::new(), Instant::now());
    for (stays, has_lost, is_kept) in [
        ("good", false, false),
        ("unchecked", false, false),
        ("damaged", false, true),
        ("good", true, true),
    ] {
        let mut volume = Volume {
            row: samples::volume().row,
            ..volume([stays, "good"])
        };
        volume
            .damage
            .lost
            .extend(has_lost.then(|| (0, Sighting::default())));
        let found = objection(&volume, &[ReplicaId(0)], &[ReplicaId(1)], &observed);
        assert_eq!(found.is_some(), is_kept, "{stays} {has_lost}");
    }
}

#[test]
fn a_snapshot_replica_is_given_up_only_for_one_that_has_all_of_its_good_sectors() {
    let volume = volume(["good"; 2]);
    for (stays, goes, expected) in [
        ("good", "good", true),
        ("good", "12", true),
        ("1", "12", true),
        ("12", "12", true),
        ("1", "2", false),
        ("1", "good", false),
        ("1", "offline", false),
        ("no table", "good", false),
        ("unconfirmed", "good", false),
        ("unconfirmed", "no table", true),
        ("no table", "offline", true),
        ("half checked", "1", false),
        ("outdated", "1", false),
        ("outdated", "outdated", true),
    ] {
        let (snapshot, observed) = snapshot([stays, goes]);
        let mut all = judge(&snapshot, Some(&volume), &observed);
        all.sort_by_key(|one| one.id);
        assert_eq!(
            all[0].can_replace(&all[1]),
            expected,
            "{stays} stays, {goes} goes"
        );
    }
}

#[test]
fn the_best_snapshot_replica_is_read_first_and_an_outdated_one_only_if_all_are() {
    let volume = volume(["good"; 2]);
    for (known, expected) in [
        (["good", "good"], &[0, 1][..]),
        (["no table", "good"], &[1, 0]),
        (["1", "unconfirmed"], &[1, 0]),
        (["outdated", "1"], &[1]),
        (["outdated", "outdated"], &[0, 1]),
    ] {
        let (snapshot, observed) = snapshot(known);
        let order: Vec<_> = readers(&snapshot, Some(&volume), &observed)
            .iter()
            .map(|one| one.id.0)
            .collect();
        assert_eq!(order, expected, "{known:?}");
    }
}

#[test]
fn a_source_is_checked_if_it_is_alone_or_not_good_and_another_can_repair_it() {
    let volume = volume(["good"; 2]);
    for (known, sources, expected) in [
        (["good", "good"], &BOTH[..], &[][..]),
        (["good", "no table"], &BOTH, &BOTH[1..]),
        (["good", "good"], &BOTH[..1], &BOTH[..1]),
        (["good", "offline"], &BOTH[..1], &BOTH[..1]),
    ] {
        let (snapshot, observed) = snapshot(known);
        assert_eq!(
            sources_to_check(&snapshot, Some(&volume), sources, &observed),
            expected,
            "{known:?}"
        );
    }
}
