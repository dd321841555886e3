//! Tests of the volume lifecycle: create, attach, move, detach and delete.

use stor_api::calls;
use stor_api::client::{Client, Error, Filter};
use stor_api::objects::{
    AttachmentSpec, AttachmentState, ClassSpec, Health, NodeKind, ReplicaState, TombstoneState, Volume,
    VolumeSpec, VolumeState,
};
use stor_proto::satellite::Orphan;

use crate::controllers::{cluster, diskless, node, pool, storage, trust, until};
use crate::satellite::Satellite;

pub(crate) fn spec(name: &str) -> VolumeSpec {
    VolumeSpec {
        name: name.into(),
        size_bytes: (1 << 30) - 1,
        ..VolumeSpec::default()
    }
}

/// A volume that leaves one of three storage nodes free.
pub(crate) fn pair(name: &str) -> VolumeSpec {
    VolumeSpec {
        replicas: Some(2),
        ..spec(name)
    }
}

pub(crate) fn on(node: &str) -> AttachmentSpec {
    AttachmentSpec {
        node: node.into(),
        ..AttachmentSpec::default()
    }
}

fn nodes(volume: &Volume) -> Vec<&str> {
    volume.replicas.iter().map(|r| r.node.as_str()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volume_lifecycle_from_create_to_delete() {
    let (_root, controllers) = cluster(1).await;
    let client = controllers[0].client();
    let satellites = storage(&controllers, 3).await;
    let k1 = diskless(&controllers, "k1").await;

    let volume = client.send(calls::create_volume(&pair("db1"))).await.unwrap();
    assert_eq!(
        (volume.size_bytes, volume.min_in_sync, nodes(&volume)),
        (1 << 30, 1, vec!["s1", "s2"])
    );
    // Attach immediately: the controller itself waits for the replicas.
    let attachment = client.send(calls::attach("db1", &on("k1"))).await.unwrap();
    assert_eq!(
        (attachment.transport.as_str(), attachment.epoch),
        ("socket", 1),
        "fuse is not available"
    );
    until("the volume is attached", async || {
        let volume = client.volume("db1").await.unwrap();
        volume.attachments[0].state == AttachmentState::Attached && volume.state == VolumeState::Healthy
    })
    .await;
    let volume = client.volume("db1").await.unwrap();
    assert_eq!(volume.attachments[0].nbd_uri, "nbd+unix:///db1?socket=/run/db1");
    assert!(
        volume
            .replicas
            .iter()
            .all(|r| r.state == ReplicaState::InSync && r.allocated_bytes == 4096)
    );
    let engine = &k1.desired().engines[0];
    let members = &engine.volume.as_ref().unwrap().members;
    assert_eq!(
        members.iter().map(|m| m.address.as_str()).collect::<Vec<_>>(),
        ["127.0.0.1:3s1", "127.0.0.1:3s2"]
    );

    let second = client.send(calls::create_volume(&spec("db2"))).await.unwrap();
    assert_eq!(nodes(&second)[0], "s3", "the emptiest pool is chosen first");

    assert_eq!(
        client.send(calls::attach("db1", &on("k1"))).await.unwrap().epoch,
        1,
        "a repeated attach keeps the epoch"
    );
    match client.send(calls::attach("db1", &on("s1"))).await.unwrap_err() {
        Error::Conflict(problem) => {
            assert_eq!(problem.code(), "attached");
            assert!(
                problem.title.contains("k1") && problem.remedy.contains("force"),
                "{problem:?}"
            );
        }
        other => panic!("{other:?}"),
    }
    let forced = client
        .send(calls::attach(
            "db1",
            &AttachmentSpec {
                force: true,
                ..on("s1")
            },
        ))
        .await
        .unwrap();
    assert_eq!((forced.node.as_str(), forced.epoch), ("s1", 2));
    until("the old engine is stopped", async || {
        k1.desired().engines.is_empty()
    })
    .await;

    std::assert_matches!(
        client.send(calls::delete_volume("db1", false)).await,
        Err(Error::Conflict(_))
    );
    until("the old node has released the volume", async || {
        matches!(
            client.send(calls::detach("db1", "k1", false)).await,
            Err(Error::NotFound { .. })
        )
    })
    .await;
    client.send(calls::detach("db1", "s1", false)).await.unwrap();
    until("the volume is detached", async || {
        client.volume("db1").await.unwrap().attachments.is_empty()
    })
    .await;
    client.send(calls::delete_volume("db1", false)).await.unwrap();
    until("the volume is deleted", async || {
        matches!(client.volume("db1").await, Err(Error::NotFound { .. }))
    })
    .await;
    client.send(calls::purge_volume("db1", false)).await.unwrap();
    until(
        "the satellites no longer have the volume in their desired state",
        async || {
            satellites
                .iter()
                .all(|s| s.desired().replicas.iter().all(|r| r.volume_name != "db1"))
        },
    )
    .await;
    let kinds: Vec<String> = client
        .events(0)
        .await
        .unwrap()
        .into_iter()
        .map(|e| e.kind)
        .collect();
    for kind in [
        "volume-created",
        "volume-ready",
        "volume-attached",
        "volume-fenced",
        "volume-detached",
        "volume-trashed",
        "volume-deleting",
    ] {
        assert!(kinds.iter().any(|k| k == kind), "{kind} is missing in {kinds:?}");
    }
    for controller in controllers {
        controller.running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejections_state_their_reason() {
    let (_root, controllers) = cluster(1).await;
    let client = controllers[0].client();
    let satellites = storage(&controllers, 2).await;
    let _k1 = diskless(&controllers, "k1").await;

    let three = VolumeSpec {
        replicas: Some(3),
        ..spec("db1")
    };
    match client.send(calls::create_volume(&three)).await.unwrap_err() {
        Error::Invalid(problem) => {
            assert_eq!(problem.code(), "no-placement");
            assert_eq!(
                problem.title,
                "cannot place volume db1: only 2 of 3 replicas can be placed"
            );
            let reasons: Vec<(&str, &str)> = problem
                .placement
                .iter()
                .map(|v| (v.node.as_str(), v.reason.as_str()))
                .collect();
            assert_eq!(
                reasons,
                [
                    ("k1", "the node is diskless"),
                    ("s1", "eligible, but there are not enough other eligible nodes"),
                    ("s2", "eligible, but there are not enough other eligible nodes"),
                ]
            );
        }
        other => panic!("{other:?}"),
    }
    std::assert_matches!(client.volume("db1").await, Err(Error::NotFound { .. }));

    client.send(calls::create_volume(&spec("db1"))).await.unwrap();
    client.send(calls::create_volume(&spec("db1"))).await.unwrap();
    let larger = VolumeSpec {
        size_bytes: 2 << 30,
        ..spec("db1")
    };
    std::assert_matches!(client.send(calls::create_volume(&larger)).await, Err(Error::Conflict(p)) if p.code() == "exists");
    for invalid in [
        VolumeSpec {
            size_bytes: 0,
            ..spec("db9")
        },
        VolumeSpec {
            size_bytes: u64::MAX,
            ..spec("db9")
        },
        VolumeSpec {
            replicas: Some(0),
            ..spec("db9")
        },
        VolumeSpec {
            replicas: Some(9),
            ..spec("db9")
        },
        VolumeSpec {
            min_in_sync: Some(3),
            ..spec("db9")
        },
        VolumeSpec {
            min_in_sync: Some(0),
            ..spec("db9")
        },
        VolumeSpec {
            name: "../x".into(),
            ..spec("db9")
        },
        VolumeSpec {
            name: String::new(),
            ..spec("db9")
        },
        VolumeSpec {
            tags: vec!["a b".into()],
            ..spec("db9")
        },
    ] {
        assert!(
            matches!(
                client.send(calls::create_volume(&invalid)).await,
                Err(Error::Invalid(_))
            ),
            "{invalid:?}"
        );
    }
    let unknown_class = VolumeSpec {
        class: Some("gold".into()),
        ..spec("db9")
    };
    std::assert_matches!(
        client.send(calls::create_volume(&unknown_class)).await,
        Err(Error::NotFound { .. })
    );

    std::assert_matches!(
        client.send(calls::attach("nope", &on("k1"))).await,
        Err(Error::NotFound { .. })
    );
    std::assert_matches!(
        client.send(calls::attach("db1", &on("k9"))).await,
        Err(Error::NotFound { .. })
    );
    let fuse = AttachmentSpec {
        transport: Some("fuse".into()),
        ..on("k1")
    };
    match client.send(calls::attach("db1", &fuse)).await.unwrap_err() {
        Error::Invalid(problem) => assert_eq!(problem.remedy, "load the module fuse"),
        other => panic!("{other:?}"),
    }
    let unknown = AttachmentSpec {
        transport: Some("tape".into()),
        ..on("k1")
    };
    std::assert_matches!(
        client.send(calls::attach("db1", &unknown)).await,
        Err(Error::Invalid(_))
    );
    client
        .send(calls::create_node(&node("k2", NodeKind::Diskless)))
        .await
        .unwrap();
    match client.send(calls::attach("db1", &on("k2"))).await.unwrap_err() {
        Error::Conflict(problem) => assert_eq!(problem.code(), "node-offline"),
        other => panic!("{other:?}"),
    }
    std::assert_matches!(client.send(calls::delete_node("s1", false)).await, Err(Error::Conflict(p)) if p.code() == "in-use");
    std::assert_matches!(
        client.send(calls::create_pool(&pool("k1"))).await,
        Err(Error::Conflict(_))
    );
    for dir in ["relative", "/", "/a/../b", "/a//b", ""] {
        let invalid = stor_api::objects::PoolSpec {
            dir: dir.into(),
            ..pool("s1")
        };
        assert!(
            matches!(
                client.send(calls::create_pool(&invalid)).await,
                Err(Error::Invalid(_))
            ),
            "{dir}"
        );
    }
    drop(satellites);
    for controller in controllers {
        controller.running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn class_supplies_defaults_and_dry_run_changes_nothing() {
    let (_root, controllers) = cluster(1).await;
    let client = controllers[0].client();
    let _satellites = storage(&controllers, 3).await;
    let class = ClassSpec {
        name: "safe".into(),
        replicas: 3,
        pool: Some("sp01".into()),
        transport: Some("socket".into()),
        // With a trash, the plan of the deletion would depend on whether the creation has finished.
        keep_deleted_seconds: Some(0),
        ..ClassSpec::default()
    };
    client.send(calls::create_class(&class)).await.unwrap();
    let safe = VolumeSpec {
        class: Some("safe".into()),
        ..spec("db1")
    };
    let plan = client.send(calls::create_volume(&safe).dry_run()).await.unwrap();
    assert_eq!(plan.steps.len(), 4, "{:?}", plan.steps);
    assert!(plan.placement.iter().all(|verdict| verdict.chosen));
    assert_eq!(client.volumes(&Filter::default()).await.unwrap().first(), None);
    let volume = client.send(calls::create_volume(&safe)).await.unwrap();
    assert_eq!((volume.replicas.len(), volume.min_in_sync), (3, 2));
    let plan = client.send(calls::create_volume(&safe).dry_run()).await.unwrap();
    assert!(
        plan.steps.is_empty(),
        "the volume already exists: {:?}",
        plan.steps
    );
    assert!(
        client
            .send(calls::delete_node("s1", false).dry_run())
            .await
            .is_err()
    );
    let plan = client
        .send(calls::delete_volume("db1", false).dry_run())
        .await
        .unwrap();
    assert_eq!(plan.steps.len(), 3);
    assert_eq!(client.class("safe").await.unwrap().volumes, 1);
    let on_s2 = Filter {
        node: Some("s2".into()),
        volume: None,
        tenant: None,
    };
    assert_eq!(client.volumes(&on_s2).await.unwrap().len(), 1);
    assert_eq!(client.replicas(&on_s2).await.unwrap().len(), 1);
    assert_eq!(client.disks(&on_s2).await.unwrap()[0].path, "/dev/sdb");
    for controller in controllers {
        controller.running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn offline_node_is_reported_and_does_not_block_forced_detach() {
    let (_root, controllers) = cluster(1).await;
    let client = controllers[0].client();
    let mut satellites = storage(&controllers, 2).await;
    let k1 = diskless(&controllers, "k1").await;
    client.send(calls::create_volume(&spec("db1"))).await.unwrap();
    client.send(calls::attach("db1", &on("k1"))).await.unwrap();
    until("the cluster is healthy", async || {
        client.status().await.unwrap().health == Health::Ok
    })
    .await;

    drop(k1);
    satellites.pop();
    until("both nodes are reported offline", async || {
        let checks = client.status().await.unwrap().checks;
        checks.iter().filter(|c| c.code == "NODE_OFFLINE").count() == 2
    })
    .await;
    let status = client.status().await.unwrap();
    assert_eq!(status.health, Health::Warn);
    assert!(
        status.checks.iter().any(|c| c.code == "VOLUME_DEGRADED"),
        "{:?}",
        status.checks
    );
    assert!(status.checks.iter().all(|c| !c.remedy.is_empty()));
    let volume = client.volume("db1").await.unwrap();
    assert_eq!(volume.attachments[0].state, AttachmentState::Unknown);
    assert_eq!(volume.replicas[1].state, ReplicaState::Offline);
    client.send(calls::detach("db1", "k1", false)).await.unwrap();
    let waiting = client.volume("db1").await.unwrap().attachments;
    assert!(
        waiting[0].reason.contains("immediately with --force"),
        "the engine may still be serving I/O: {waiting:?}"
    );
    let work = client.status().await.unwrap().work;
    assert!(
        work.iter().any(|line| line.contains("being detached from k1")),
        "{work:?}"
    );
    client.send(calls::detach("db1", "k1", true)).await.unwrap();
    until("the detach completes without the engine", async || {
        client.volume("db1").await.unwrap().attachments.is_empty()
    })
    .await;
    until("the node-offline event is recorded", async || {
        let events = client.events(0).await.unwrap();
        events
            .iter()
            .any(|e| e.kind == "node-offline" && e.object == "node/k1")
    })
    .await;
    for controller in controllers {
        controller.running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volume_in_use_is_not_deleted_and_detach_is_not_cancelled() {
    let (_root, controllers) = cluster(1).await;
    let client = controllers[0].client();
    let satellites = storage(&controllers, 2).await;
    let k1 = diskless(&controllers, "k1").await;
    client.send(calls::create_volume(&spec("db1"))).await.unwrap();
    k1.state.lock().unwrap().stuck = true;
    client.send(calls::attach("db1", &on("k1"))).await.unwrap();
    match client.send(calls::delete_volume("db1", true)).await.unwrap_err() {
        Error::Conflict(problem) => {
            assert_eq!(problem.code(), "attached");
            assert!(problem.remedy.contains("detach it from k1"), "{problem:?}");
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(client.volume("db1").await.unwrap().attachments.len(), 1);
    client.send(calls::detach("db1", "k1", false)).await.unwrap();
    for node in ["k1", "s1"] {
        match client.send(calls::attach("db1", &on(node))).await.unwrap_err() {
            Error::Conflict(problem) => {
                assert_eq!(problem.code(), "detaching");
                assert!(
                    problem.title.contains("being detached from node k1"),
                    "{problem:?}"
                );
            }
            other => panic!("{other:?}"),
        }
    }
    k1.state.lock().unwrap().stuck = false;
    until("the volume is detached", async || {
        client.volume("db1").await.unwrap().attachments.is_empty()
    })
    .await;
    client.send(calls::delete_volume("db1", true)).await.unwrap();
    assert_occupied_pool_is_not_deleted(&client, &satellites[0]).await;
    for controller in controllers {
        controller.running.stop().await;
    }
}

/// Checks that a pool with orphans or foreign logical volumes cannot be deleted. The node could not release
/// the pool, and these leftovers would no longer be listed.
async fn assert_occupied_pool_is_not_deleted(client: &Client, s1: &Satellite) {
    let rejection = async || match client
        .send(calls::delete_pool("sp01", "s1", false))
        .await
        .unwrap_err()
    {
        Error::Conflict(problem) => problem,
        other => panic!("{other:?}"),
    };
    let set_contents = async |count: usize, occupant: &str| {
        occupant.clone_into(&mut s1.state.lock().unwrap().occupant);
        let orphan = Orphan {
            name: "stor.x".into(),
            ..Orphan::default()
        };
        s1.state.lock().unwrap().orphans = vec![orphan; count];
        until("the orphans are reported", async || {
            client.orphans(&Filter::default()).await.unwrap().len() == count
        })
        .await;
    };
    set_contents(1, "vg/theirs").await;
    let problem = rejection().await;
    assert!(problem.title.contains("stor.x"), "{problem:?}");
    assert!(
        problem.remedy.contains("storctl pool check --remove"),
        "{problem:?}"
    );
    set_contents(0, "vg/theirs").await;
    let problem = rejection().await;
    assert!(
        problem.remedy.contains("`stor-satellite lvm lvremove vg/theirs`"),
        "{problem:?}"
    );
    set_contents(0, "").await;
    until("the pool's replica is removed", async || {
        client.send(calls::delete_pool("sp01", "s1", false)).await.is_ok()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_delete_leaves_a_tombstone_for_the_offline_node() {
    let (_root, controllers) = cluster(1).await;
    let client = controllers[0].client();
    let mut satellites = storage(&controllers, 2).await;
    let old = client.send(calls::create_volume(&spec("db1"))).await.unwrap();
    let no_trash = serde_json::from_str(r#"{"properties": {"stor/keep-deleted": "off"}}"#).unwrap();
    client.send(calls::change_volume("db1", &no_trash)).await.unwrap();
    until("the volume is healthy", async || {
        client.volume("db1").await.unwrap().state == VolumeState::Healthy
    })
    .await;
    drop(satellites.pop());
    until("s2 is reported offline", async || {
        client.volume("db1").await.unwrap().replicas[1].state == ReplicaState::Offline
    })
    .await;
    client.send(calls::delete_volume("db1", false)).await.unwrap();
    until("s1 has removed its replica", async || {
        let volume = client.volume("db1").await.unwrap();
        volume.state == VolumeState::Deleting && nodes(&volume) == ["s2"]
    })
    .await;
    let waiting = client.volume("db1").await.unwrap();
    assert_eq!(waiting.reason, "waiting: node s2 is not connected");
    let plan = client
        .send(calls::delete_volume("db1", true).dry_run())
        .await
        .unwrap();
    assert_eq!(
        plan.steps,
        ["leave the replica on node s2 (pool sp01, 4.0 KiB) to be removed when the node reconnects"]
    );

    client.send(calls::delete_volume("db1", true)).await.unwrap();
    std::assert_matches!(client.volume("db1").await, Err(Error::NotFound { .. }));
    let tombstones = client.tombstones(&Filter::default()).await.unwrap();
    assert_eq!(tombstones.len(), 1);
    assert_eq!(
        (
            tombstones[0].volume_id.as_str(),
            tombstones[0].node.as_str(),
            tombstones[0].pool.as_str()
        ),
        (old.id.as_str(), "s2", "sp01")
    );
    assert_eq!(
        (tombstones[0].allocated_bytes, tombstones[0].state),
        (Some(4096), TombstoneState::Offline)
    );
    let checks = client.status().await.unwrap().checks;
    assert!(checks.iter().any(|c| c.code == "LEFT_BEHIND"), "{checks:?}");
    // The name can be reused immediately.
    let single_replica = VolumeSpec {
        replicas: Some(1),
        ..spec("db1")
    };
    assert_ne!(
        client
            .send(calls::create_volume(&single_replica))
            .await
            .unwrap()
            .id,
        old.id
    );

    // After it reconnects, the node is instructed to remove its old replica and nothing else.
    let trust = trust(&client, &[controllers[0].peer], "s2").await;
    let reconnected = Satellite::start("s2", vec![controllers[0].peer], trust);
    until("s2 has removed its replica", async || {
        client.tombstones(&Filter::default()).await.unwrap().is_empty()
    })
    .await;
    until("the removal is no longer in the desired state", async || {
        reconnected.desired().replicas.is_empty()
    })
    .await;
    assert_eq!(client.volume("db1").await.unwrap().replicas.len(), 1);
    for controller in controllers {
        controller.running.stop().await;
    }
}
