//! Tests of catalogue commands on a database without Raft: their effects, their rejections, and that
//! replaying them produces the same database.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic
)]

use std::collections::BTreeMap;

use sqlx::{AssertSqlSafe, Executor, SqlSafeStr};
use stor_replication::ids::{ConfigSeq, Epoch, Lineage, Milestone, ReplicaId, View, VolumeId};
use stor_replication::volume_row::{Change, EjectReason, Rejection, SyncState};
use uuid::Uuid;

use super::*;
use crate::attachment::{Attach, Detach};
use crate::class::{ClassTimeouts, StoredClassSpec};
use crate::feature_version::NEWEST;
use crate::node::NodeConnection;
use crate::pool::PoolsObserved;
use crate::recovery::{AdoptedReplica, Adoption};
use crate::replica::ReplicaPhase;
use crate::signing_key::AddSigningKey;
use crate::tenant::StoredTenantSpec;
use crate::volume::{DeleteVolume, ForcedDelete, NewVolume, StoredVolumeSpec, VolumePhase};

mod annotations;
mod audit_log;
mod clones;
mod conversion;
mod divergent_replicas;
mod dump;
mod engine_rollout;
mod enrollment;
mod fixture;
mod forced_delete;
mod guards;
mod logins;
mod multi_attach;
mod node_expiry;
mod objects;
mod placement_controls;
mod pool_disks;
mod pool_failure;
mod replicas;
mod resize_cancel;
mod restores;
mod revocation;
mod rollback;
mod scale;
mod schedules;
mod snapshot_replicas;
mod snapshots;
mod source_networks;
mod targets;
mod trash;
mod usage;
mod view;
mod volume_settings;

use dump::{dump, nothing};
use fixture::{
    Catalogue, GIB, attach, change, cluster, id, node, observed, pool_spec, replica_removed, row, volume,
    volume_spec, with_volume,
};

/// Returns the spec of a tenant without quotas.
fn tenant(name: &str) -> StoredTenantSpec {
    StoredTenantSpec {
        name: name.into(),
        pools: Vec::new(),
        max_bytes: None,
        max_volumes: None,
        max_snapshots: None,
        total: volume::RateLimits::default(),
    }
}

/// Checks that the named statements are valid for the schema.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn prepare(statements: &[(&str, &'static str)]) {
    let mut c = Catalogue::new().await;
    for (name, statement) in statements {
        let prepared = (&mut c.conn).prepare(statement.into_sql_str()).await;
        assert!(prepared.is_ok(), "{name}: {:?}", prepared.err());
    }
}

#[tokio::test]
async fn only_the_newest_events_are_retained() {
    let mut c = cluster().await;
    let first = event::last_event(&mut c.conn).await.unwrap();
    sqlx::query("UPDATE events SET seq = seq + ?")
        .bind(10_000_i64)
        .execute(&mut c.conn)
        .await
        .unwrap();
    c.run(Action::NodeConnection(NodeConnection {
        name: "s1".into(),
        online: true,
    }))
    .await
    .unwrap();
    let kept = event::events(&mut c.conn, 0, 100_000).await.unwrap();
    assert_eq!(kept.last().unwrap().seq, first + 10_001);
    assert!(
        kept.iter().all(|e| e.seq > first + 1),
        "older events must have been dropped"
    );
}

fn add_signer(controller: u64, key: u8) -> Action {
    Action::AddSigningKey(AddSigningKey {
        controller,
        name: format!("c{controller}"),
        key: stor_attach_token::PublicKey([key; 32]),
    })
}

/// Returns the controller id, first key byte and retired flag of each signing key, in catalogue order.
async fn signers(c: &mut Catalogue) -> Vec<(u64, u8, bool)> {
    let signers = signing_key::signing_keys(&mut c.conn).await.unwrap();
    signers
        .iter()
        .map(|one| (one.controller, one.key.0[0], one.retired))
        .collect()
}

#[tokio::test]
async fn signing_key_changes_update_every_nodes_desired_state() {
    let mut c = cluster().await;
    let before = c.desired("k1").await;
    assert_eq!(c.run(add_signer(1, 11)).await, Ok(Outcome::Created));
    assert!(c.desired("k1").await > before && c.desired("s1").await > before);
    assert_eq!(c.run(add_signer(1, 11)).await, Ok(Outcome::Unchanged));
    c.run(add_signer(2, 9)).await.unwrap();
    // Controller 1 lost its key and generated a new one.
    c.run(add_signer(1, 12)).await.unwrap();
    assert_eq!(
        signers(&mut c).await,
        [(1, 11, true), (2, 9, false), (1, 12, false)]
    );
    let before = c.desired("s2").await;
    let retire = Action::RetireSigningKeys { controller: 2 };
    assert_eq!(c.run(retire.clone()).await, Ok(Outcome::Changed));
    assert!(c.desired("s2").await > before);
    assert_eq!(c.run(retire).await, Ok(Outcome::Unchanged));
    assert_eq!(
        signers(&mut c).await,
        [(1, 11, true), (2, 9, true), (1, 12, false)]
    );
    // Controller 1 returns with its first key.
    c.run(add_signer(1, 11)).await.unwrap();
    assert_eq!(
        signers(&mut c).await,
        [(2, 9, true), (1, 12, true), (1, 11, false)]
    );
    for key in 100..200 {
        c.run(add_signer(3, key)).await.unwrap();
    }
    let kept = signers(&mut c).await;
    let retired = kept.iter().filter(|(_, _, retired)| *retired).count();
    assert_eq!((kept.len(), retired), (34, 32));
    assert_eq!(
        kept[0],
        (1, 11, false),
        "an active key must be retained regardless of its age"
    );
    assert_eq!(kept.last(), Some(&(3, 199, false)));
}

#[tokio::test]
async fn replaying_the_log_produces_the_same_database() {
    let mut c = with_volume().await;
    c.init(Uuid::from_u128(5)).await;
    c.run(add_signer(1, 7)).await.unwrap();
    c.run(add_signer(1, 8)).await.unwrap();
    c.run(Action::RetireSigningKeys { controller: 1 }).await.unwrap();
    c.run(Action::CreateClass(StoredClassSpec {
        name: "fast".into(),
        replicas: 3,
        pool: None,
        tags: vec!["nvme".into()],
        transport: Some("fuse".into()),
        anti_affinity: Some("zone".into()),
        affinity: None,
        scrub_days: None,
        sector_size: None,
        timeouts: ClassTimeouts::default(),
        locality: false,
        keep_deleted: None,
        checksums: None,
    }))
    .await
    .unwrap();
    for n in 2..6 {
        let new = NewVolume {
            spec: StoredVolumeSpec {
                class: Some("fast".into()),
                ..volume_spec(GIB)
            },
            ..volume(n)
        };
        c.run(Action::CreateVolume(new)).await.unwrap();
        c.run(observed("s1", n, 0)).await.unwrap();
        c.run(observed("s2", n, 1)).await.unwrap();
        row(c.run(Action::Attach(attach(n, "k1", 0))).await);
    }
    let remove = Change::Remove {
        expect: View {
            epoch: Epoch(1),
            config: ConfigSeq::default(),
        },
        members: vec![(ReplicaId(0), EjectReason::CacheLost)],
        milestone: Milestone(0),
    };
    row(c.run(change(3, remove, "k1")).await);
    // Also attach one volume on several nodes.
    for node in ["k1", "s1", "s2"] {
        let attach = Attach {
            shared: true,
            force: node == "k1",
            ..attach(2, node, 1)
        };
        row(c.run(Action::Attach(attach)).await);
    }
    row(c
        .run(Action::Detach(Detach {
            volume: id(4),
            expect: Epoch(1),
            force: true,
        }))
        .await);
    c.run(Action::DeleteVolume(DeleteVolume {
        name: "v4".into(),
        expect: None,
        absent: false,
        force: None,
    }))
    .await
    .unwrap();
    c.run(replica_removed("s1", 4, 0)).await.unwrap();
    std::assert_matches!(
        c.run(Action::DeleteVolume(DeleteVolume {
            name: "v3".into(),
            expect: None,
            absent: false,
            force: None,
        }))
        .await,
        Err(Rejected::InUse { .. })
    );

    c.run(Action::PoolsObserved(PoolsObserved {
        node: "s1".into(),
        ready: vec!["sp01".into()],
    }))
    .await
    .unwrap();
    c.run(Action::DeleteVolume(DeleteVolume {
        name: "v5".into(),
        expect: None,
        absent: false,
        force: Some(ForcedDelete {
            expect: Epoch(1),
            allocated: vec![(ReplicaId(0), 4096)],
        }),
    }))
    .await
    .unwrap();
    c.run(replica_removed("s1", 5, 0)).await.unwrap();

    let written = dump(&mut c.conn, nothing).await;
    assert!(written.contains("cache-lost") && written.contains("v5"));
    for _ in 0..2 {
        let mut fresh = Catalogue::new().await;
        for (index, command) in (1_u64..).zip(&c.log) {
            // Pass the command through JSON, as it reaches a follower through the log.
            let text = serde_json::to_string(command).unwrap();
            let command: Command = serde_json::from_str(&text).unwrap();
            let reply = apply(&mut fresh.conn, index, &command).await.unwrap();
            let text = serde_json::to_string(&reply).unwrap();
            assert_eq!(serde_json::from_str::<Reply>(&text).unwrap(), reply);
        }
        assert_eq!(dump(&mut fresh.conn, nothing).await, written);
    }
}

/// Marks v1 as stale, and returns an adoption that leaves it detached, with its replica on s1.
async fn lock_for_adoption(c: &mut Catalogue) -> Adoption {
    let view = |n| View {
        epoch: Epoch(n),
        config: ConfigSeq(n),
    };
    let reported = vec![(id(1), view(5))];
    c.run(Action::MarkUnverified { reported }).await.unwrap();
    let before = c.volume("v1").await.row;
    Adoption {
        volume: id(1),
        name: "v1".into(),
        expect: Some(before.revision),
        size: before.size,
        lineage: before.lineage,
        view: view(6),
        min_in_sync: 1,
        tenant: None,
        format: volume::VolumeFormat::default(),
        newer_key: None,
        snapshot_replicas: Vec::new(),
        replicas: vec![AdoptedReplica {
            replica: ReplicaId(0),
            node: "s1".into(),
            pool: "sp01".into(),
            joined: Some(ConfigSeq(5)),
        }],
        owner: None,
    }
}
