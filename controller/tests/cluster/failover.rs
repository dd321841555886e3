//! Tests with several controllers: any controller serves requests, and no acknowledged change is lost in a
//! failover.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use stor_api::calls;
use stor_api::client::{Error, Filter};
use stor_api::objects::{ControllerRole, VolumeSpec};
use stor_controller::server;
use stor_controller::settings::Settings;
use stor_raft::Timing;

use crate::controllers::{Controller, client, cluster, cluster_with, storage, until};
use crate::volumes::spec;

async fn leader(controllers: &[Controller]) -> usize {
    let mut at = None;
    until("a leader is elected", async || {
        at = controllers.iter().position(|c| c.running.cluster().is_leader());
        at.is_some()
    })
    .await;
    at.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_controller_serves_requests_and_reads_earlier_writes() {
    let (_root, controllers) = cluster(3).await;
    let _satellites = storage(&controllers, 2).await;
    for n in 0..6 {
        let (writer, reader) = (&controllers[n % 3], &controllers[(n + 1) % 3]);
        let name = format!("v{n}");
        writer
            .client()
            .send(calls::create_volume(&spec(&name)))
            .await
            .unwrap();
        assert_eq!(reader.client().volume(&name).await.unwrap().name, name);
        assert_eq!(
            reader.client().volumes(&Filter::default()).await.unwrap().len(),
            n + 1
        );
    }
    let listed = controllers[1].client().controllers().await.unwrap();
    assert_eq!(
        listed.iter().map(|c| c.name.as_str()).collect::<Vec<_>>(),
        ["c1", "c2", "c3"]
    );
    assert!(listed.iter().all(|c| c.online));
    assert_eq!(
        listed.iter().filter(|c| c.role == ControllerRole::Leader).count(),
        1
    );
    for controller in controllers {
        controller.running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn acknowledged_creates_survive_a_leader_failure() {
    let (_root, mut controllers) = cluster_with(3, Timing::default()).await;
    let _satellites = storage(&controllers, 3).await;
    let urls: Vec<String> = controllers.iter().map(Controller::local).collect();
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..4)
        .map(|writer| {
            // Each writer starts with a different controller.
            let mut urls = urls.clone();
            urls.rotate_left(writer % 3);
            let (client, stop) = (client(&urls), Arc::clone(&stop));
            tokio::spawn(async move {
                let mut acknowledged = BTreeMap::new();
                for n in 0.. {
                    if stop.load(Ordering::SeqCst) {
                        break;
                    }
                    let volume = client
                        .send(calls::create_volume(&spec(&format!("w{writer}-{n}"))))
                        .await
                        .unwrap();
                    acknowledged.insert(volume.name, volume.id);
                }
                acknowledged
            })
        })
        .collect();
    let reader = client(&urls);
    let count = async || reader.volumes(&Filter::default()).await.unwrap().len();
    until("volumes are being created", async || count().await >= 20).await;
    let old_leader = controllers.remove(leader(&controllers).await);
    old_leader.running.stop_now().await;
    let before = count().await;
    until("volumes are being created again", async || {
        count().await >= before + 20
    })
    .await;
    stop.store(true, Ordering::SeqCst);
    let mut acknowledged = BTreeMap::new();
    for writer in writers {
        acknowledged.extend(writer.await.unwrap());
    }
    let mut stored = BTreeMap::new();
    for volume in reader.volumes(&Filter::default()).await.unwrap() {
        assert!(
            stored.insert(volume.name, volume.id).is_none(),
            "a volume is listed twice"
        );
    }
    assert_eq!(
        stored, acknowledged,
        "every acknowledged volume exists exactly once, with the returned id"
    );
    for controller in controllers {
        controller.running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_can_be_transferred_and_controllers_removed() {
    let (_root, controllers) = cluster(3).await;
    let satellites = storage(&controllers, 2).await;
    let urls: Vec<String> = controllers.iter().map(Controller::local).collect();
    let client = client(&urls);
    client.send(calls::transfer_leader("c2")).await.unwrap();
    until("c2 leads", async || controllers[1].running.cluster().is_leader()).await;
    until("the satellites have reconnected", async || {
        client
            .nodes()
            .await
            .unwrap()
            .iter()
            .all(crate::controllers::online)
    })
    .await;
    client
        .send(calls::create_volume(&VolumeSpec {
            replicas: Some(1),
            ..spec("db1")
        }))
        .await
        .unwrap();
    std::assert_matches!(
        client.send(calls::transfer_leader("c9")).await,
        Err(Error::NotFound { .. })
    );
    // c2 is the leader, so it transfers leadership before it is removed.
    client.send(calls::remove_controller("c2")).await.unwrap();
    let names: Vec<String> = client
        .controllers()
        .await
        .unwrap()
        .into_iter()
        .map(|c| c.name)
        .collect();
    assert_eq!(names, ["c1", "c3"]);
    assert_eq!(client.volume("db1").await.unwrap().name, "db1");
    drop(satellites);
    for controller in controllers {
        controller.running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_controller_keeps_its_state() {
    let (_root, controllers) = cluster(1).await;
    let satellites = storage(&controllers, 2).await;
    let client = controllers[0].client();
    let created = client.send(calls::create_volume(&spec("db1"))).await.unwrap();
    drop(satellites);
    let controller = controllers.into_iter().next().unwrap();
    let dir = controller.dir.clone();
    // A second start with the same directory fails and does not disturb the first.
    let settings = Settings::load(&dir).unwrap();
    let twice = server::start(&dir, &settings, Timing::default())
        .await
        .unwrap_err();
    assert!(twice.to_string().contains("--api-listen"), "{twice}");
    let mut elsewhere = settings.clone();
    elsewhere.api_listen = ([127, 0, 0, 1], 0).into();
    let locked = server::start(&dir, &elsewhere, Timing::default())
        .await
        .unwrap_err();
    assert_ne!(locked.to_string(), "");
    assert_eq!(client.volume("db1").await.unwrap().id, created.id);
    controller.running.stop().await;
    let again = server::start(&dir, &settings, Timing::default()).await.unwrap();
    assert_eq!(client.volume("db1").await.unwrap().id, created.id);
    again.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_without_a_quorum_fail_with_a_reason() {
    let (_root, mut controllers) = cluster_with(3, Timing::default()).await;
    let last = controllers.remove(1);
    for controller in controllers {
        controller.running.stop_now().await;
    }
    let http = last.http();
    let get = async |path: &str| http.get(format!("{}{path}", last.url())).send().await.unwrap();
    let response = get("/api/v1/status").await;
    assert_eq!(response.status().as_u16(), 503);
    let problem: stor_api::problem::Problem = response.json().await.unwrap();
    assert_eq!(problem.code(), "no-quorum");
    assert_eq!(problem.title, "no quorum: controller c2 cannot reach c1, c3");
    assert!(problem.remedy.contains("start the controllers"));
    let ready = get("/readyz").await;
    assert_eq!(ready.status().as_u16(), 503);
    assert!(ready.text().await.unwrap().contains("cannot reach c1, c3"));
    let create = http
        .post(format!("{}/api/v1/nodes", last.url()))
        .body("{\"name\":\"s1\",\"address\":\"a\",\"kind\":\"storage\"}")
        .send()
        .await
        .unwrap();
    let problem: stor_api::problem::Problem = create.json().await.unwrap();
    assert_eq!(
        problem.code(),
        "no-quorum",
        "the error must state that nothing was changed"
    );
    assert_eq!(get("/healthz").await.status(), 200);
    last.running.stop_now().await;
}
