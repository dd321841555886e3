//! Tests of groups and successors. The tests of `stor-cluster` cover the steps of a mirror.

use stor_backup::lineage::Group;
use stor_backup::site::{Membership, Site};
use stor_catalogue::mirror::Point;
use stor_replication::ids::{SnapshotId, VolumeId};

use super::groups::{Knowledge, differences, members};
use super::*;
use crate::samples;

const OWN: Uuid = Uuid::max();

fn id(number: u128) -> Uuid {
    Uuid::from_u128(number)
}

/// The standby `vN`, with the data of instant `sequence` of the group `shop` in cluster 1.
fn standby(number: u128, sequence: u64, volumes: &[u128]) -> (Mirror, Volume) {
    let mut spec = crate::schedule::tests::nightly().spec;
    (spec.group, spec.retention.last) = (true, 1);
    let description = Description {
        cluster_id: id(1),
        volume_id: id(number),
        sequence: Some(sequence),
        created: format!("t{sequence}"),
        run: Some(stor_backup::Run {
            schedule_id: id(7),
            schedule: "shop".into(),
            planned: 0,
        }),
        schedule: serde_json::to_value(spec).ok(),
        group: Some(Group {
            id: id(sequence.into()),
            volumes: volumes.iter().copied().map(id).collect(),
        }),
        ..Description::default()
    };
    let point = Point {
        record: Record {
            description,
            manifest: "m".into(),
            ..Record::default()
        },
        snapshot: SnapshotId(id(number)),
        name: String::new(),
        is_diverged: false,
    };
    let mut volume = samples::volume();
    (volume.name, volume.row.volume) = (format!("v{number}"), VolumeId(id(number)));
    let mirror = Mirror {
        volume: id(number),
        remote: "r".into(),
        applied: Some(point),
        ..Mirror::default()
    };
    (mirror, volume)
}

fn site(cluster: u128, generation: u32, volumes: &[u128]) -> Site {
    let group = Membership {
        id: id(7),
        name: "shop".into(),
        generation,
        members: volumes
            .iter()
            .map(|number| (id(*number), format!("v{number}")))
            .collect(),
    };
    Site {
        cluster: id(cluster),
        groups: Vec::from_iter((!volumes.is_empty()).then_some(group)),
        ..Site::default()
    }
}

/// Records the group as the leader does, and returns its differences.
fn observe(recorded: &mut Vec<MirrorGroup>, mirrors: &[(Mirror, Volume)], others: &[Site]) -> String {
    let knowledge = Knowledge {
        cluster: OWN,
        remote: "r",
        mirrors,
        recorded,
        own: &[],
        others,
    };
    *recorded = knowledge.groups();
    let volumes: Vec<_> = mirrors.iter().map(|(_, volume)| volume.clone()).collect();
    let [group] = &recorded[..] else {
        panic!("{recorded:?}")
    };
    let found = differences(group, &members(group, mirrors, &volumes), mirrors, OWN);
    found
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join("\n")
}

#[test]
fn highest_generation_decides_the_members() {
    let (recorded, mirrors) = (&mut Vec::new(), [standby(1, 5, &[1, 2]), standby(2, 5, &[1, 2])]);
    for (others, expected) in [
        (vec![site(1, 0, &[1, 2])], ""),
        (vec![site(1, 0, &[1, 2, 3])], "member v3 has no standby"),
        // Neither an outage nor the applied backups take that back.
        (vec![], "member v3 has no standby"),
        (vec![site(1, 0, &[1, 2, 3]), site(2, 1, &[1, 2])], ""),
        (
            vec![site(1, 0, &[1, 2, 3]), site(2, 1, &[1])],
            "standby v2 is no longer a member",
        ),
        (
            vec![site(1, 0, &[1, 2]), site(2, 1, &[])],
            "standby v1 is no longer a member",
        ),
    ] {
        let found = observe(recorded, &mirrors, &others);
        assert!(
            found.starts_with(expected) && found.is_empty() == expected.is_empty(),
            "{expected}: {found}"
        );
    }
}

#[test]
fn newest_applied_backup_stands_in_for_a_missing_site_file() {
    let recorded = &mut Vec::new();
    let found = observe(recorded, &[standby(1, 6, &[1, 2]), standby(2, 5, &[1, 2])], &[]);
    assert!(
        found.contains("different instants: v2 of t5; v1 of t6"),
        "{found}"
    );
    let found = observe(recorded, &[standby(1, 7, &[1]), standby(2, 5, &[1, 2])], &[]);
    assert!(found.starts_with("standby v2 is no longer a member"), "{found}");
}

#[test]
fn one_cluster_must_be_able_to_take_over_all_volumes() {
    let reporting = |cluster, mirrors: &[(Mirror, Volume)]| Site {
        standbys: successor::standbys(mirrors, "r"),
        ..site(cluster, 0, &[])
    };
    let mut mirrors = [standby(1, 5, &[]), standby(2, 5, &[])];
    let (able, partial) = (reporting(1, &mirrors), reporting(2, &mirrors[..1]));
    mirrors[1].0.error = Some("no space".into());
    let failing = reporting(3, &mirrors);
    for (sites, successor, count) in [
        (vec![site(4, 0, &[])], None, 0),
        (vec![partial.clone(), failing.clone()], None, 2),
        (vec![partial, able.clone()], None, 0),
        (vec![able, failing], Some(id(3)), 1),
    ] {
        let found = successor::obstacles(
            &[(id(1), "v1"), (id(2), "v2")],
            successor,
            &sites,
            &Clusters::unnamed(OWN),
        );
        assert_eq!(found.len(), count, "{found:?}");
    }
}
