use std::sync::Arc;
use std::time::{Duration, Instant};

use stor_catalogue::attachment::{Attachment, Purpose};
use stor_catalogue::replica::PlaceReplica;
use stor_proto::satellite::{DeviceUse, EngineStatus};
use stor_replication::ids::ReplicaId;

use super::{Cluster, GIB};
use crate::observed::{NodeReport, Observations};
use crate::placement::rebalance::locality::{LocalityPlanner, status};
use crate::placement::{Report, add_planned_replica};

type Change = fn(&mut Cluster);

fn attachment() -> Attachment {
    Attachment {
        transport: "nbd".into(),
        read_only: false,
        purpose: Purpose::User,
        detaching: false,
        shared: true,
        number: 7,
    }
}

/// Three pools of 100 GiB, and volumes with data locality that are attached on `node`.
fn used_on(node: &str, data: &[u64]) -> Cluster {
    let mut cluster = Cluster::new(&[100; 3], data);
    for volume in &mut cluster.volumes {
        volume.locality = true;
        volume.row.owner = Some(node.into());
        volume.attachment = Some(attachment());
    }
    cluster
}

/// The moves without a delay, and the status of the last volume.
fn plan_with(c: &Cluster, mut observed: Observations) -> (Vec<PlaceReplica>, String) {
    let mut planner = LocalityPlanner::new(Duration::ZERO);
    let (moves, obstacles) = planner.plan(&c.volumes, &c.classes, c.nodes.clone(), &observed, Instant::now());
    observed.locality_obstacles = Arc::new(obstacles);
    let status = status(c.volumes.last().unwrap(), &observed);
    (moves, status.map_or("off".into(), |status| status.to_string()))
}

fn plan(cluster: &Cluster) -> (Vec<PlaceReplica>, String) {
    plan_with(cluster, cluster.observed())
}

#[test]
fn replaced_replica_is_chosen_by_rules_then_by_load() {
    let cases: [(Change, u32); 5] = [
        (|c| c.nodes[0].unreachable = true, 0),
        (|_| {}, 1),
        (|c| c.nodes[0].excluded = Some("cordoned".into()), 0),
        (
            |c| {
                c.nodes[0].pools[0].report = Report::Space {
                    capacity: 100 * GIB,
                    free: 50 * GIB,
                }
            },
            0,
        ),
        (
            |c| {
                c.nodes[1].excluded = Some("cordoned".into());
                c.nodes[2].properties.insert("zone".into(), "z1".into());
                c.volumes[0].spec.anti_affinity = Some("zone".into());
            },
            0,
        ),
    ];
    for (change, replaced) in cases {
        let mut cluster = used_on("s3", &[1]);
        change(&mut cluster);
        let (moves, _) = plan(&cluster);
        assert_eq!(moves[0].replaces, Some(ReplicaId(replaced)));
        assert_eq!(moves[0].placement.node, "s3");
    }
}

#[test]
fn every_obstacle_prevents_the_move_and_is_shown() {
    let cases: [(Change, &str); 14] = [
        (|c| c.nodes[2].unreachable = true, "slow or unreachable"),
        (|c| c.volumes[0].locality = false, "off"),
        (|c| c.volumes[0].row.owner = None, "not in use"),
        (
            |c| c.volumes[0].attachment.as_mut().unwrap().detaching = true,
            "not in use",
        ),
        (|c| c.volumes[0].row.owner = Some("s4".into()), "not connected"),
        (
            |c| c.volumes[0].secondaries = [("s1".into(), attachment())].into(),
            "several nodes",
        ),
        (
            |c| c.volumes[0].row.replicas = crate::samples::volume().row.replicas,
            "degraded",
        ),
        (
            |c| c.volumes[0].spec.affinity = Some("zone".into()),
            "must be in zone=",
        ),
        (|c| c.volumes[0].spec.tags = vec!["nvme".into()], "tag nvme"),
        (
            |c| c.volumes[0].spec.pool = Some("fast".into()),
            "requires pool fast",
        ),
        (|c| c.nodes[2].excluded = Some("drained".into()), "drained"),
        (
            |c| c.nodes[2].pools[0].overprovision_milli = 100,
            "overprovisioning",
        ),
        (|c| c.data[0] = 80 * GIB, "80 % full"),
        (
            |c| {
                c.nodes[2].pools[0].name = "archive".into();
                c.nodes[2].pools[0].tags = vec!["hdd".into()];
            },
            "other tags",
        ),
    ];
    for (change, expected) in cases {
        let mut cluster = used_on("s3", &[1]);
        change(&mut cluster);
        let (moves, status) = plan(&cluster);
        assert!(
            moves.is_empty() && status.contains(expected),
            "{expected}: {status}"
        );
    }
    assert_eq!(plan(&used_on("s1", &[1])), (vec![], "local".into()));
}

#[test]
fn only_open_devices_count_as_use() {
    use DeviceUse::{Idle, Open};
    let mut cluster = used_on("s3", &[1]);
    cluster.volumes[0].secondaries.insert("s1".into(), attachment());
    for (secondary, primary, moves) in [(Idle, Open, 1), (Open, Open, 0), (Open, Idle, 0), (Idle, Idle, 0)] {
        let now = Instant::now();
        let reports = cluster
            .nodes
            .iter()
            .zip([secondary, Idle, primary])
            .map(|(node, device)| {
                let mut status = cluster.status(node);
                status.engines.push(EngineStatus {
                    volume_id: cluster.volumes[0].row.volume.to_string(),
                    attachment: 7,
                    device_use: device.into(),
                    ..EngineStatus::default()
                });
                (
                    node.name.clone(),
                    Arc::new(NodeReport::new(status, now, String::new())),
                )
            });
        assert_eq!(
            plan_with(&cluster, Observations::new(reports.collect(), now))
                .0
                .len(),
            moves
        );
    }
}

#[test]
fn delay_starts_again_after_an_attach_or_a_migration() {
    let (mut cluster, start) = (used_on("s3", &[1]), Instant::now());
    let mut planner = LocalityPlanner::new(Duration::from_mins(5));
    let steps: [(u64, Change, usize); 6] = [
        (0, |_| {}, 0),
        (5, |c| c.volumes[0].row.view.epoch.0 += 1, 0),
        (
            10,
            |c| c.volumes[0].secondaries = [("s1".into(), attachment())].into(),
            0,
        ),
        (11, |c| c.volumes[0].secondaries.clear(), 0),
        (15, |_| {}, 0),
        (16, |_| {}, 1),
    ];
    for (minute, change, expected) in steps {
        change(&mut cluster);
        let (c, now) = (&cluster, start + Duration::from_mins(minute));
        let (moves, _) = planner.plan(&c.volumes, &c.classes, c.nodes.clone(), &c.observed(), now);
        assert_eq!(moves.len(), expected, "minute {minute}");
    }
}

#[test]
fn planned_and_running_moves_count_towards_the_limits() {
    assert_eq!(plan(&used_on("s3", &[45, 45])).0.len(), 1);
    let mut cluster = used_on("s3", &[1; 4]);
    let (moves, status) = plan(&cluster);
    assert!(
        moves.len() == 2 && status.contains("other replica moves"),
        "{status}"
    );
    add_planned_replica(&mut cluster.volumes[0], &moves[0].placement, moves[0].replaces);
    assert_eq!(plan(&cluster).0.len(), 1);
}

#[test]
fn rebalance_leaves_local_replicas_in_place() {
    assert_eq!(used_on("s1", &[5; 6]).rebalance(), [6, 3, 3]);
}
