mod locality;

use std::sync::Arc;
use std::time::Instant;

use stor_proto::satellite::{PoolStatus, ReplicaStatus, Status};
use uuid::Uuid;

use super::*;
use crate::observed::NodeReport;
use crate::placement::{Pool, Report, add_planned_replica};

const GIB: u64 = 1 << 30;

/// Nodes with one pool each, and volumes with two replicas.
struct Cluster {
    nodes: Vec<Node>,
    volumes: Vec<Volume>,
    classes: BTreeMap<String, StoredClassSpec>,
    /// Allocated bytes, by volume.
    data: Vec<u64>,
    /// Bytes on the first node that are not Stor's.
    foreign: u64,
    /// Bytes that all volumes have in common.
    image: u64,
}

impl Cluster {
    /// Creates pools of these capacities on s1, s2 and so on, and volumes with this much data on s1 and s2.
    /// All sizes are in GiB.
    fn new(capacities: &[u64], data: &[u64]) -> Self {
        let node = |(n, capacity): (u32, &u64)| Node {
            name: format!("s{n}"),
            diskless: false,
            online: true,
            excluded: None,
            unreachable: false,
            properties: BTreeMap::from([("zone".into(), format!("z{n}"))]),
            pools: vec![Pool {
                name: "sp01".into(),
                revision: 1,
                tags: Vec::new(),
                closed_to: Vec::new(),
                provisioned: 0,
                replicas: 0,
                overprovision_milli: 1_000_000,
                max_volume: None,
                is_failing: false,
                is_thin: false,
                report: Report::Space {
                    capacity: capacity * GIB,
                    free: capacity * GIB,
                },
            }],
        };
        let volume = |n: usize| {
            let mut volume = crate::samples::volume();
            (volume.name, volume.row.size) = (format!("v{n}"), 20 * GIB);
            volume.row.volume = VolumeId(Uuid::from_u128(n as u128));
            for member in volume.row.replicas.values_mut() {
                member.state = SyncState::InSync;
            }
            volume
        };
        Self {
            nodes: (1..).zip(capacities).map(node).collect(),
            volumes: (0..data.len()).map(volume).collect(),
            classes: BTreeMap::new(),
            data: data.iter().map(|gib| gib * GIB).collect(),
            foreign: 0,
            image: 0,
        }
    }

    fn status(&self, node: &Node) -> Status {
        let mut status = Status::default();
        for (volume, data) in self.volumes.iter().zip(&self.data) {
            let here = volume
                .row
                .replicas
                .iter()
                .filter(|(_, one)| one.node == node.name);
            status.replicas.extend(here.map(|(id, _)| ReplicaStatus {
                volume_id: volume.row.volume.to_string(),
                replica: id.0,
                state: ReplicaState::Ready.into(),
                allocated_bytes: *data,
                ..ReplicaStatus::default()
            }));
        }
        let Report::Space { capacity, .. } = node.pools[0].report else {
            panic!("{node:?}");
        };
        let own: u64 = status.replicas.iter().map(|one| one.allocated_bytes).sum();
        let own = own - self.image * (status.replicas.len() as u64).saturating_sub(1);
        status.pools.push(PoolStatus {
            name: node.pools[0].name.clone(),
            snapshots: "reflink".into(),
            capacity_bytes: capacity,
            free_bytes: capacity - own - if node.name == "s1" { self.foreign } else { 0 },
            ..PoolStatus::default()
        });
        status
    }

    fn observed(&self) -> Observations {
        let now = Instant::now();
        let node_report = |node: &Node| {
            let node_report = NodeReport::new(self.status(node), now, String::new());
            (node.name.clone(), Arc::new(node_report))
        };
        Observations::new(self.nodes.iter().map(node_report).collect(), now)
    }

    fn plan(&self) -> Plan {
        let observed = self.observed();
        plan(&self.volumes, &self.classes, self.nodes.clone(), &observed, 1000)
    }

    /// Carries out the first move of each new plan until a plan is empty. Returns the replicas on each node.
    fn rebalance(&mut self) -> Vec<usize> {
        for _ in 0..200 {
            let Some((one, _)) = self.plan().planned.into_iter().next() else {
                return self
                    .nodes
                    .iter()
                    .map(|node| self.status(node).replicas.len())
                    .collect();
            };
            let volume = self
                .volumes
                .iter_mut()
                .find(|volume| volume.name == one.name)
                .unwrap();
            assert!(volume.row.replicas.values().all(|member| member.node != one.to.0));
            volume.row.replicas.get_mut(&one.replica).unwrap().node = one.to.0;
        }
        panic!("the rebalance does not terminate");
    }
}

#[test]
fn new_nodes_get_their_share_with_fewest_moves() {
    for data in [0, 5] {
        let mut cluster = Cluster::new(&[100; 4], &[data; 8]);
        assert_eq!(cluster.plan().planned.len(), 8);
        assert_eq!(cluster.rebalance(), [4; 4]);
    }
}

#[test]
fn clones_move_only_for_their_own_data() {
    for (data, replicas) in [(11, [6, 6, 0, 0]), (24, [3; 4])] {
        let mut cluster = Cluster::new(&[200; 4], &[data; 6]);
        cluster.image = 10 * GIB;
        assert_eq!(cluster.rebalance(), replicas);
    }
}

#[test]
fn a_failing_disk_gets_no_share() {
    let mut cluster = Cluster::new(&[100; 4], &[5; 6]);
    cluster.nodes[3].pools[0].is_failing = true;
    assert_eq!(cluster.rebalance(), [4, 4, 4, 0]);
}

#[test]
fn share_of_replicas_is_proportional_to_capacity() {
    assert_eq!(
        Cluster::new(&[100, 100, 200, 200], &[2; 12]).rebalance(),
        [4, 4, 8, 8]
    );
}

#[test]
fn move_that_only_shifts_imbalance_is_not_planned() {
    assert_eq!(Cluster::new(&[100; 3], &[5]).plan(), Plan::default());
}

#[test]
fn rebalance_always_terminates() {
    let mut seed = 1_u64;
    let mut random = |below: u64| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (seed >> 33) % below
    };
    for _ in 0..100 {
        let capacities: Vec<u64> = (0..5)
            .map(|n| if n < 2 { 100 } else { 10 + random(200) })
            .collect();
        let data: Vec<u64> = (0..10).map(|_| random(9)).collect();
        let mut cluster = Cluster::new(&capacities, &data);
        cluster.foreign = random(20) * GIB;
        assert_eq!(cluster.rebalance().iter().sum::<usize>(), 20);
    }
}

#[test]
fn replicas_move_out_of_pool_filled_by_foreign_data() {
    let mut cluster = Cluster::new(&[100; 3], &[5]);
    cluster.foreign = 85 * GIB;
    assert_eq!(cluster.rebalance(), [0, 1, 1]);
}

#[test]
fn rebalance_respects_every_placement_rule() {
    let changes: [fn(&mut Node, &mut Volume, &mut StoredClassSpec); 8] = [
        |node, _, _| node.excluded = Some("the node is being drained".into()),
        |node, _, _| node.online = false,
        |node, _, _| node.pools[0].max_volume = Some(GIB),
        |_, _, class| class.tags = vec!["nvme".into()],
        |_, _, class| class.affinity = Some("zone".into()),
        |node, _, class| (node.pools[0].name, class.pool) = ("other".into(), Some("sp01".into())),
        |node, _, _| (node.pools[0].name, node.pools[0].tags) = ("slow".into(), vec!["hdd".into()]),
        |node, volume, _| {
            (node.pools[0].closed_to, volume.spec.tenant) = (vec!["a".into()], Some("a".into()));
        },
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let mut cluster = Cluster::new(&[100; 3], &[5; 6]);
        assert_ne!(cluster.plan().planned.len(), 0);
        let mut class = StoredClassSpec {
            name: "gold".into(),
            replicas: 2,
            pool: None,
            tags: Vec::new(),
            transport: None,
            anti_affinity: None,
            affinity: None,
            scrub_days: None,
            sector_size: None,
            timeouts: stor_catalogue::class::ClassTimeouts::default(),
            locality: false,
            keep_deleted: None,
            checksums: None,
        };
        for volume in &mut cluster.volumes {
            volume.spec.class = Some("gold".into());
            change(&mut cluster.nodes[2], volume, &mut class);
        }
        cluster.classes.insert("gold".into(), class);
        assert_eq!(cluster.plan(), Plan::default(), "rule {index}");
    }
}

#[test]
fn rebalance_keeps_replicas_spread_over_zones() {
    let mut cluster = Cluster::new(&[100; 3], &[5; 6]);
    cluster.nodes[2].properties.insert("zone".into(), "z1".into());
    for volume in &mut cluster.volumes {
        volume.spec.anti_affinity = Some("zone".into());
    }
    assert_eq!(cluster.rebalance(), [3, 6, 3]);
}

#[test]
fn degraded_volumes_are_skipped_and_running_moves_counted() {
    let mut cluster = Cluster::new(&[100; 3], &[5; 3]);
    let planned = cluster.plan().planned;
    assert_eq!(planned.len(), 2);
    for (one, placement) in &planned {
        let volume = cluster.volumes.iter_mut().find(|volume| volume.name == one.name);
        add_planned_replica(volume.unwrap(), placement, Some(one.replica));
    }
    let plan = cluster.plan();
    assert_eq!((plan.moving.len(), plan.planned.len()), (2, 0));

    let mut cluster = Cluster::new(&[100; 3], &[5; 3]);
    for volume in &mut cluster.volumes {
        volume.row.replicas = crate::samples::volume().row.replicas;
    }
    assert_eq!(cluster.plan(), Plan::default());
}
