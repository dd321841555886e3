//! Tests of cordoning, and of changes to a class and to a volume's replica count.

use reqwest::StatusCode;
use stor_api::calls;
use stor_api::client::{Client, Error};
use stor_api::objects::{
    ClassChange, ClassSpec, LOCALITY_PROPERTY, Limits, ReplicaCountChange, ReplicaSpec, Volume, VolumeChange,
    VolumeSpec, VolumeState,
};
use stor_api::problem::Problem;

use crate::controllers::{cluster, storage, until};
use crate::volumes::{on, spec};

fn nodes(volume: &Volume) -> Vec<&str> {
    let mut nodes: Vec<&str> = volume
        .replicas
        .iter()
        .map(|replica| replica.node.as_str())
        .collect();
    nodes.sort_unstable();
    nodes
}

async fn create(client: &Client, spec: &VolumeSpec) -> Volume {
    client.send(calls::create_volume(spec)).await.unwrap();
    until("the volume is healthy", async || {
        client.volume(&spec.name).await.unwrap().state == VolumeState::Healthy
    })
    .await;
    client.volume(&spec.name).await.unwrap()
}

fn problem(error: &Error) -> &Problem {
    error.problem().unwrap()
}

async fn is_audited(client: &Client, change: &str) -> bool {
    client
        .audit()
        .await
        .unwrap()
        .iter()
        .any(|entry| entry.change == change)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cordoned_node_keeps_its_replicas_and_gets_no_new_ones() {
    let (_root, mut controllers) = cluster(1).await;
    let client = controllers[0].client();
    let _satellites = storage(&controllers, 3).await;
    create(&client, &crate::volumes::pair("db1")).await;

    assert_eq!(
        client
            .send(calls::set_cordoned("s1", true).dry_run())
            .await
            .unwrap()
            .steps,
        ["cordon node s1"]
    );
    assert!(!client.node("s1").await.unwrap().cordoned);
    assert!(
        client
            .send(calls::set_cordoned("s1", true))
            .await
            .unwrap()
            .cordoned
    );
    assert_eq!(
        client
            .send(calls::set_cordoned("s1", true).dry_run())
            .await
            .unwrap()
            .steps
            .first(),
        None
    );
    assert!(client.nodes().await.unwrap()[0].cordoned);
    assert_eq!(client.pool("sp01", "s1").await.unwrap().room_bytes, 0);
    assert!(is_audited(&client, "cordon-node s1 cordoned=true").await);

    assert_eq!(nodes(&create(&client, &spec("db2")).await), ["s2", "s3"]);
    let error = client
        .send(calls::create_replica("db2", &ReplicaSpec::default()))
        .await
        .unwrap_err();
    assert!(
        problem(&error).detail.contains("s1: the node is cordoned"),
        "{error:?}"
    );
    let drain = client.send(calls::drain_node("s3").dry_run()).await.unwrap();
    assert!(drain.steps[0].contains("s1: the node is cordoned"), "{drain:?}");
    let moves = client.rebalance().await.unwrap().planned;
    assert!(
        moves
            .iter()
            .all(|one| one.to_node != "s1" && one.from_node != "s1")
    );
    client.send(calls::attach("db1", &on("s1"))).await.unwrap();
    assert_eq!(nodes(&client.volume("db1").await.unwrap()), ["s1", "s2"]);

    assert!(
        !client
            .send(calls::set_cordoned("s1", false))
            .await
            .unwrap()
            .cordoned
    );
    assert!(client.pool("sp01", "s1").await.unwrap().room_bytes > 0);
    client
        .send(calls::create_replica("db2", &ReplicaSpec::default()))
        .await
        .unwrap();
    controllers.remove(0).running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_count_changes_with_its_min_in_sync() {
    let (_root, mut controllers) = cluster(1).await;
    let client = controllers[0].client();
    let _satellites = storage(&controllers, 3).await;
    let set = async |name, count| {
        client
            .send(calls::set_replica_count(
                name,
                &ReplicaCountChange {
                    replicas: count,
                    min_in_sync: None,
                },
            ))
            .await
    };
    let three = |name| VolumeSpec {
        replicas: Some(3),
        ..spec(name)
    };
    let before = create(&client, &three("db1")).await;

    assert_eq!(set("db1", 3).await.unwrap().revision, before.revision);
    assert_eq!(problem(&set("db1", 0).await.unwrap_err()).status, 422);
    let error = set("db1", 4).await.unwrap_err();
    assert_eq!(problem(&error).code(), "no-placement");
    assert!(problem(&error).title.contains("only 3 of 4"), "{error:?}");
    client.send(calls::set_cordoned("s1", true)).await.unwrap();
    let plan = client
        .send(
            calls::set_replica_count(
                "db1",
                &ReplicaCountChange {
                    replicas: 2,
                    min_in_sync: None,
                },
            )
            .dry_run(),
        )
        .await;
    assert_eq!(
        plan.unwrap().steps,
        [
            "set the replica count of volume db1 to 2",
            "lower min-in-sync from 2 to 1",
            "remove the replica on node s1"
        ]
    );
    assert_eq!(client.volume("db1").await.unwrap().revision, before.revision);
    let volume = set("db1", 2).await.unwrap();
    assert_eq!((nodes(&volume), volume.min_in_sync), (vec!["s2", "s3"], 1));
    assert!(is_audited(&client, "set-replica-count db1 to 2").await);
    client.send(calls::set_cordoned("s1", false)).await.unwrap();
    for _ in 0..2 {
        assert_eq!(nodes(&set("db1", 3).await.unwrap()), ["s1", "s2", "s3"]);
    }

    // An explicit minimum is kept, even if it equals the default.
    create(&client, &three("db2")).await;
    let explicit = VolumeChange {
        min_in_sync: Some(2),
        ..VolumeChange::default()
    };
    client.send(calls::change_volume("db2", &explicit)).await.unwrap();
    assert_eq!(set("db2", 2).await.unwrap().min_in_sync, 2);
    let error = set("db2", 1).await.unwrap_err();
    assert!(
        problem(&error).remedy.ends_with("--replicas 1 --min-in-sync 1"),
        "{error:?}"
    );
    let both = ReplicaCountChange {
        replicas: 1,
        min_in_sync: Some(1),
    };
    let volume = client.send(calls::set_replica_count("db2", &both)).await.unwrap();
    assert_eq!((volume.replicas.len(), volume.min_in_sync), (1, 1));
    controllers.remove(0).running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_class_reaches_a_volume_when_it_is_applied_again() {
    let (_root, mut controllers) = cluster(1).await;
    let client = controllers[0].client();
    let _satellites = storage(&controllers, 3).await;
    let gold: ClassSpec =
        serde_json::from_str(r#"{"name": "gold", "replicas": 2, "pool": "sp01", "scrub_days": 7}"#).unwrap();
    let revision = client.send(calls::create_class(&gold)).await.unwrap().revision;
    let of_gold = |name| VolumeSpec {
        class: Some("gold".into()),
        ..spec(name)
    };
    create(&client, &of_gold("db1")).await;
    let change = |json| serde_json::from_str::<ClassChange>(json).unwrap();

    let tagged = change(r#"{"replicas": 3, "tags": ["nvme"]}"#);
    assert_eq!(
        client
            .send(calls::change_class("gold", &tagged).dry_run())
            .await
            .unwrap()
            .steps
            .len(),
        2
    );
    let class = client
        .send(calls::change_class("gold", &tagged))
        .await
        .unwrap()
        .spec;
    assert_eq!(
        (class.replicas, class.pool.as_deref(), class.scrub_days),
        (3, Some("sp01"), Some(7))
    );
    assert!(is_audited(&client, "change-class gold").await);
    let error = client
        .send(calls::create_volume(&of_gold("db2")))
        .await
        .unwrap_err();
    assert!(problem(&error).detail.contains("tag nvme"), "{error:?}");
    let drain = client.send(calls::drain_node("s1").dry_run()).await.unwrap();
    assert!(
        drain.steps[0].contains("from s1 to s3"),
        "db1 keeps its rules: {drain:?}"
    );

    let url = format!("{}/api/v1/classes/gold", controllers[0].url());
    let stale = controllers[0]
        .http()
        .patch(url)
        .header("if-match", format!("\"{revision}\""));
    let response = stale.body(r#"{"replicas": 1}"#).send().await.unwrap();
    assert_eq!(response.status(), StatusCode::PRECONDITION_FAILED);
    let error = client
        .send(calls::change_class("gold", &change(r#"{"transport": "iscsi"}"#)))
        .await;
    assert_eq!(problem(&error.unwrap_err()).status, 422);

    let timeouts = async |json| {
        let class = client.send(calls::change_class("gold", &change(json))).await;
        class.map(|class| (class.spec.silence_timeout_ms, class.spec.request_timeout_ms))
    };
    let error = timeouts(r#"{"silence_timeout_ms": 8000}"#).await.unwrap_err();
    assert_eq!(problem(&error).status, 422);
    for (json, expected) in [
        (r#"{"request_timeout_ms": 20000}"#, (None, Some(20_000))),
        (r#"{"silence_timeout_ms": 8000}"#, (Some(8000), Some(20_000))),
        (r#"{"silence_timeout_ms": null}"#, (None, Some(20_000))),
    ] {
        assert_eq!(timeouts(json).await.unwrap(), expected);
    }

    let cleared = change(r#"{"tags": [], "pool": "", "scrub_days": null}"#);
    let class = client
        .send(calls::change_class("gold", &cleared))
        .await
        .unwrap()
        .spec;
    assert_eq!((class.tags.len(), class.pool, class.scrub_days), (0, None, None));
    assert_eq!(client.volume("db1").await.unwrap().replicas.len(), 2);
    let apply = VolumeChange {
        class: Some("gold".into()),
        limits: Some(Limits {
            iops: Some(500),
            bytes_per_second: None,
        }),
        ..VolumeChange::default()
    };
    let before = client.volume("db1").await.unwrap();
    let with_bad_property = VolumeChange {
        properties: Some([(LOCALITY_PROPERTY.into(), "nowhere".into())].into()),
        ..apply.clone()
    };
    let error = client.send(calls::change_volume("db1", &with_bad_property)).await;
    assert_eq!(problem(&error.unwrap_err()).status, 422);
    assert_eq!(client.volume("db1").await.unwrap().revision, before.revision);
    let volume = client.send(calls::change_volume("db1", &apply)).await.unwrap();
    assert_eq!((volume.replicas.len(), volume.limits.iops), (3, Some(500)));
    controllers.remove(0).running.stop().await;
}
