//! Property test of Raft snapshots. Installing a snapshot from any log position on a member with different
//! state, and then applying the rest of the log, must give the same catalogue as applying the whole log.

use std::collections::BTreeMap;
use std::path::Path;

use sqlx::{Connection, SqliteConnection};
use stor_catalogue::attachment::{Attach, ChangeSecondary, Detach, Purpose, SecondaryChange};
use stor_catalogue::node::{ChangeNode, NodeKind, StoredNodeSpec};
use stor_catalogue::pool::{PoolKind, StoredPoolSpec};
use stor_catalogue::recovery::{AdoptedReplica, Adoption, NewTimeline};
use stor_catalogue::replica::{ChangeView, PlaceReplica, ReplicasObserved};
use stor_catalogue::volume::{DeleteVolume, NewVolume, Placement, StoredVolumeSpec, VolumeFormat};
use stor_catalogue::{Action, Catalogue, Command};
use stor_raft::{install_copy, prepare, replay};
use stor_replication::ids::{ConfigSeq, Epoch, Lineage, Milestone, ReplicaId, View, VolumeId};
use stor_replication::volume_row::{Change, EjectReason};
use uuid::Uuid;

use crate::dump::{dump, nothing};
use crate::random::Random;

const COMMANDS: usize = 80;
/// Number of random logs, unless `STOR_SNAPSHOT_SEEDS` overrides it.
const DEFAULT_SEEDS: u64 = 24;

fn node(random: &mut Random) -> String {
    format!("s{}", random.below(3))
}

fn volume(random: &mut Random) -> VolumeId {
    VolumeId(Uuid::from_u128(u128::from(random.below(4)) + 1))
}

fn view(random: &mut Random) -> View {
    View {
        epoch: Epoch(random.below(6)),
        config: ConfigSeq(random.below(5)),
    }
}

fn volume_spec(size: u64) -> StoredVolumeSpec {
    StoredVolumeSpec {
        size,
        replicas: Some(2),
        ..StoredVolumeSpec::default()
    }
}

/// Returns a random action. Most are rejected because of the preceding state, but enough of them succeed.
fn action(random: &mut Random, index: u64) -> Action {
    let volume = volume(random);
    let name = format!("v{}", volume.0.as_u128());
    match random.below(18) {
        0 => Action::CreateVolume(NewVolume {
            id: volume,
            name,
            lineage: Lineage(Uuid::from_u128(u128::from(index))),
            spec: volume_spec(4096 * (1 + random.below(2))),
            min_in_sync: 1,
            placements: ["s0", "s1"]
                .iter()
                .zip([5, 6])
                .map(|(node, pool_revision)| Placement {
                    node: (*node).into(),
                    pool: "sp01".into(),
                    pool_revision,
                    provision_limit: u64::MAX >> 1,
                })
                .collect(),
            format: VolumeFormat::default(),
            properties: [].into(),
            checksums: false,
        }),
        1 | 2 => Action::ReplicasObserved(ReplicasObserved {
            node: node(random),
            ready: (0..2).map(|replica| (volume, ReplicaId(replica))).collect(),
            deleted: (0..2).map(|replica| (volume, ReplicaId(replica))).collect(),
        }),
        3..=5 => Action::Attach(Attach {
            volume,
            node: node(random),
            expect: Epoch(random.below(5)),
            force: random.below(2) == 0,
            transport: "socket".into(),
            read_only: false,
            purpose: Purpose::User,
            formats: false,
            max_volumes: None,
            shared: random.below(2) == 0,
        }),
        6 | 7 => Action::ChangeView(ChangeView {
            volume,
            change: Change::Remove {
                expect: view(random),
                members: vec![(ReplicaId(random.below(3) as u32), EjectReason::Unreachable)],
                milestone: Milestone(random.below(9)),
            },
            caller: node(random),
        }),
        8 => Action::ChangeView(ChangeView {
            volume,
            change: Change::Add {
                expect: view(random),
                member: ReplicaId(random.below(3) as u32),
                size: None,
            },
            caller: node(random),
        }),
        9 if random.below(2) == 0 => Action::ChangeSecondary(ChangeSecondary {
            volume,
            node: node(random),
            number: random.below(200),
            change: if random.below(2) == 0 {
                SecondaryChange::Detach {
                    force: random.below(2) == 0,
                }
            } else {
                SecondaryChange::Promote {
                    expect: Epoch(random.below(5)),
                }
            },
        }),
        9 => Action::Detach(Detach {
            volume,
            expect: Epoch(random.below(5)),
            force: true,
        }),
        10 => Action::DeleteVolume(DeleteVolume {
            name,
            expect: None,
            absent: random.below(2) == 0,
            force: None,
        }),
        11 => Action::ChangeNode(ChangeNode {
            name: node(random),
            expect: None,
            properties: BTreeMap::from([("zone".into(), random.below(9).to_string())]),
            address: None,
        }),
        12 => Action::MarkUnverified {
            reported: vec![(volume, view(random))],
        },
        13 => Action::MarkVerified {
            volumes: vec![(volume, view(random))],
        },
        15 => Action::PlaceReplica(PlaceReplica {
            volume,
            placement: Placement {
                node: "s2".into(),
                pool: "sp01".into(),
                pool_revision: 7,
                provision_limit: u64::MAX >> 1,
            },
            replaces: (random.below(2) == 0).then_some(ReplicaId(0)),
        }),
        // Rare, because a new timeline locks all volumes.
        14 if random.below(4) == 0 => Action::BeginTimeline(NewTimeline {
            holds_access: false,
            first_number: None,
            holds_requests: true,
            id: Uuid::from_u128(u128::from(index)),
            backup_index: index,
            backup_at: "t".into(),
            ca_certificate: String::new(),
        }),
        _ => Action::AdoptVolume(Adoption {
            volume,
            name,
            expect: None,
            size: 8192,
            lineage: Lineage(Uuid::from_u128(9)),
            view: View {
                epoch: Epoch(3),
                config: ConfigSeq(2),
            },
            min_in_sync: 1,
            replicas: vec![AdoptedReplica {
                replica: ReplicaId(0),
                node: "s2".into(),
                pool: "sp01".into(),
                joined: Some(ConfigSeq(1)),
            }],
            owner: None,
            tenant: None,
            format: VolumeFormat::default(),
            newer_key: None,
            snapshot_replicas: Vec::new(),
        }),
    }
}

fn log(seed: u64) -> Vec<Command> {
    let mut random = Random::of(seed);
    let mut actions = vec![
        Action::InitCluster {
            id: Uuid::from_u128(1),
        },
        Action::RaiseFeatureVersion {
            to: stor_catalogue::feature_version::NEWEST,
        },
    ];
    for number in 0..3 {
        actions.push(Action::RegisterNode(StoredNodeSpec {
            name: format!("s{number}"),
            address: "a".into(),
            kind: NodeKind::Storage,
            properties: BTreeMap::new(),
            tenant: None,
        }));
    }
    for number in 0..3 {
        actions.push(Action::CreatePool(StoredPoolSpec {
            name: "sp01".into(),
            node: format!("s{number}"),
            kind: PoolKind::File,
            dir: "/p".into(),
            devices: Vec::new(),
            adopt: false,
            tags: Vec::new(),
            overprovision_milli: 20_000,
        }));
    }
    while actions.len() < COMMANDS {
        let index = actions.len() as u64 + 1;
        actions.push(action(&mut random, index));
    }
    let at = |(index, action)| Command {
        at: format!("2026-01-01T00:{:02}:00Z", index % 60).as_str().into(),
        principal: None,
        action,
    };
    actions.into_iter().enumerate().map(at).collect()
}

async fn open(path: &Path) -> SqliteConnection {
    let options = sqlx::sqlite::SqliteConnectOptions::new()
        .filename(path)
        .create_if_missing(true);
    let mut conn = SqliteConnection::connect_with(&options).await.unwrap();
    prepare::<Catalogue>(&mut conn).await.unwrap();
    conn
}

#[tokio::test]
async fn snapshot_plus_log_suffix_equals_full_replay() {
    let seeds = std::env::var("STOR_SNAPSHOT_SEEDS")
        .ok()
        .and_then(|text| text.parse().ok());
    let dir = tempfile::tempdir().unwrap();
    let mut applied = 0;
    for seed in 1..=seeds.unwrap_or(DEFAULT_SEEDS) {
        let log = log(seed);
        let mut random = Random::of(seed + (1 << 32));
        let (cut, other) = (
            random.below(COMMANDS as u64) as usize,
            random.below(COMMANDS as u64) as usize,
        );
        let path = |name: &str| dir.path().join(format!("{name}-{seed}"));
        let mut leader = open(&path("leader")).await;
        let first = replay::<Catalogue>(&mut leader, 1, &log[..cut]).await.unwrap();
        let copy = path("copy");
        sqlx::query("VACUUM INTO ?")
            .bind(copy.to_str().unwrap())
            .execute(&mut leader)
            .await
            .unwrap();
        let rest = replay::<Catalogue>(&mut leader, cut as u64 + 1, &log[cut..])
            .await
            .unwrap();
        applied += first.iter().chain(&rest).filter(|reply| reply.is_ok()).count();

        // The member's previous state must not matter, even if it comes from a different log.
        let mut member = open(&path("member")).await;
        let before = self::log(seed + 1000);
        replay::<Catalogue>(&mut member, 1, &before[..other])
            .await
            .unwrap();
        install_copy(&mut member, &copy).await.unwrap();
        let replies = replay::<Catalogue>(&mut member, cut as u64 + 1, &log[cut..])
            .await
            .unwrap();
        assert_eq!(replies, rest, "seed {seed}, snapshot after {cut}");
        assert_eq!(
            dump(&mut member, nothing).await,
            dump(&mut leader, nothing).await,
            "seed {seed}, snapshot after {cut}"
        );
    }
    println!("{applied} commands were applied");
    assert!(
        applied > 20 * usize::try_from(seeds.unwrap_or(DEFAULT_SEEDS)).unwrap(),
        "too few commands were applied: {applied}"
    );
}
