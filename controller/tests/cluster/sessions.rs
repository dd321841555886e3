//! Tests of the session protocol between satellites and the leader.

mod attach_tokens;
mod duplicates;
mod node_address;

use stor_api::calls;
use stor_api::client::{Error, Filter};
use stor_api::objects::{NodeKind, PoolSpec, ReplicaState, VolumeState};
use stor_pki::{Credentials, Identity, Trust};
use stor_proto::satellite::{
    Add, ChangeView, Detach, Ejected, Remove, Restart, SnapshotReplicaState, SnapshotReplicaStatus,
    change_view, reply, request,
};

use crate::controllers::{cluster, diskless, node, pool, storage, trust, until};
use crate::satellite::{Satellite, identity};
use crate::tenants::{join_tenant_node, tenant_token};
use crate::volumes::{on, spec};

fn volume(reply: stor_proto::satellite::Reply) -> stor_proto::satellite::Volume {
    match reply.kind.unwrap() {
        // The attach token depends on the time, so exclude it from comparisons.
        reply::Kind::Volume(volume) => stor_proto::satellite::Volume {
            attach_token: Vec::new(),
            ..volume
        },
        reply::Kind::Rejected(refused) => panic!("{refused:?}"),
    }
}

/// A volume id that does not exist.
const UNKNOWN_VOLUME_ID: &str = "00000000-0000-0000-0000-000000000009";

fn detach(volume_id: &str) -> request::Kind {
    request::Kind::Change(ChangeView {
        volume_id: volume_id.into(),
        change: Some(change_view::Change::Detach(Detach::default())),
        lost_offsets: Vec::new(),
    })
}

fn expect_rejection(reply: stor_proto::satellite::Reply) -> stor_proto::satellite::Rejection {
    match reply.kind.unwrap() {
        reply::Kind::Rejected(mut rejection) => {
            if let Some(volume) = &mut rejection.volume {
                volume.attach_token.clear();
            }
            rejection
        }
        reply::Kind::Volume(volume) => panic!("{volume:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unregistered_node_is_rejected_with_a_remedy() {
    let (_root, controllers) = cluster(1).await;
    // The node has a cluster certificate, like a node that was deleted.
    let ca = controllers[0].running.cluster().credentials.authority();
    let old_credentials = Credentials::issue(&ca, &Identity::node("s7"), &[]).unwrap();
    let peers = vec![controllers[0].peer];
    let unregistered = Satellite::start("s7", peers.clone(), Trust::new(old_credentials).unwrap());
    until("the session is rejected", async || {
        let rejection = unregistered.state.lock().unwrap().rejection.clone();
        // Earlier attempts may fail differently, because the controller may not be the leader yet.
        rejection.is_some_and(|status| status.code() == tonic::Code::NotFound)
    })
    .await;
    let status = unregistered.state.lock().unwrap().rejection.clone().unwrap();
    assert!(status.message().contains("storctl node create s7"), "{status:?}");
    let client = controllers[0].client();
    client
        .send(calls::create_node(&node("s7", NodeKind::Storage)))
        .await
        .unwrap();
    until("the old certificate is rejected for the new node", async || {
        let rejection = unregistered.state.lock().unwrap().rejection.clone();
        rejection.is_some_and(|status| status.message().contains("storctl node token s7"))
    })
    .await;
    let trust = trust(&client, &peers, "s7").await;
    let joined = Satellite::start("s7", peers, trust);
    until("the enrolled node is accepted", async || {
        joined.state.lock().unwrap().desired.is_some()
    })
    .await;
    assert!(unregistered.state.lock().unwrap().desired.is_none());
    client.send(calls::delete_node("s7", false)).await.unwrap();
    for controller in controllers {
        controller.running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_redirects_a_satellite_to_the_leader() {
    let (_root, controllers) = cluster(3).await;
    let client = controllers[0].client();
    client
        .send(calls::create_node(&node("s1", NodeKind::Storage)))
        .await
        .unwrap();
    let trust = trust(&client, &[controllers[2].peer], "s1").await;
    let first = Satellite::start("s1", vec![controllers[2].peer], trust);
    until("the satellite has found the leader", async || {
        first.state.lock().unwrap().desired.is_some()
    })
    .await;
    let status = first.state.lock().unwrap().rejection.clone().unwrap();
    assert_eq!(status.code(), tonic::Code::FailedPrecondition);
    assert_eq!(
        status.metadata().get("stor-leader").unwrap().to_str().unwrap(),
        format!("https://{}", controllers[0].peer)
    );
    for controller in controllers {
        controller.running.stop().await;
    }
}

/// Every status report is complete and fits in one message. A tenant's node has little to report, and the
/// leader keeps each report in memory, so its size is limited.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_status_is_accepted_only_from_storage_nodes() {
    const SNAPSHOT_REPLICAS: u128 = 60_000;
    let (_root, controllers) = cluster(1).await;
    let satellites = storage(&controllers, 1).await;
    tenant_token(&controllers, "a", 1, 1).await;
    let tenant_node = join_tenant_node(&controllers, "a", "kube-a").await;
    let copy = |number| SnapshotReplicaStatus {
        volume_id: uuid::Uuid::from_u128(number).to_string(),
        snapshot_id: uuid::Uuid::from_u128(number).to_string(),
        state: SnapshotReplicaState::Present.into(),
        allocated_bytes: 1 << 40,
        exclusive_bytes: 1 << 40,
        ..SnapshotReplicaStatus::default()
    };
    let copies: Vec<_> = (1..=SNAPSHOT_REPLICAS).map(copy).collect();
    tenant_node
        .state
        .lock()
        .unwrap()
        .snapshot_replicas
        .clone_from(&copies);
    satellites[0].state.lock().unwrap().snapshot_replicas = copies;
    let observed = &controllers[0].running.cluster().observed;
    until("all snapshot replicas are reported", async || {
        let observations = observed.snapshot();
        observations
            .node("s1")
            .is_some_and(|report| report.copies.len() == 60_000)
    })
    .await;
    until("the tenant's node is rejected", async || {
        let rejection = tenant_node.state.lock().unwrap().rejection.clone();
        rejection.is_some_and(|status| status.code() == tonic::Code::OutOfRange)
    })
    .await;
    for controller in controllers {
        controller.running.stop().await;
    }
}

/// The node compares the recorded identity and fingerprint with the actual disk when it creates the pool.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn desired_pool_carries_the_reported_disk_identity() {
    let (_root, controllers) = cluster(1).await;
    let satellites = storage(&controllers, 1).await;
    let client = controllers[0].client();
    let mut pool_spec = PoolSpec {
        name: "sp02".into(),
        dir: String::new(),
        devices: vec!["/dev/sdb".into(), "/dev/sdc".into()],
        wipe: true,
        ..pool("s1")
    };
    // A satellite that reports no disk fingerprint could not verify that the disk is unchanged.
    let error = client.send(calls::create_pool(&pool_spec)).await.unwrap_err();
    assert!(error.to_string().contains("has a signature"), "{error}");
    let disk_versions = async || {
        let disks = client.disks(&Filter::default()).await.unwrap();
        disks.into_iter().map(|disk| disk.version).collect::<Vec<_>>()
    };
    for content in ["a-0", "b-0"] {
        pool_spec.shown = disk_versions().await;
        satellites[0].state.lock().unwrap().content = content.into();
        until("the node has reported the new fingerprint", async || {
            disk_versions().await != pool_spec.shown
        })
        .await;
    }
    let changed = client.send(calls::create_pool(&pool_spec)).await.unwrap_err();
    assert!(
        matches!(&changed, Error::Conflict(problem) if problem.kind.ends_with("disk-changed")),
        "{changed:?}"
    );
    pool_spec.shown = disk_versions().await;
    client.send(calls::create_pool(&pool_spec)).await.unwrap();
    let desired_pool = || {
        let pools = satellites[0].desired().pools;
        pools.into_iter().find(|pool| pool.name == "sp02")
    };
    until("the pool is in the node's desired state", async || {
        desired_pool().is_some()
    })
    .await;
    let devices = desired_pool().unwrap().devices;
    assert_eq!(devices.len(), 2, "{devices:?}");
    assert_eq!(devices[0].identity, Some(identity()));
    assert_eq!(
        devices[0].wipe_confirmation, None,
        "a blank disk needs no wipe confirmation"
    );
    let confirmation = devices[1].wipe_confirmation.clone().unwrap();
    assert_eq!(
        (
            confirmation.confirmed_reason.as_str(),
            confirmation.fingerprint.as_str()
        ),
        ("has a signature (ext4)", "b-0")
    );
    for controller in controllers {
        controller.running.stop().await;
    }
}

/// If the list were sent only at the start of a session, the satellite could not reconnect when the leader
/// fails after all other controllers were replaced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn satellite_receives_changes_to_the_controller_list() {
    let (_root, controllers) = cluster(3).await;
    let satellite = diskless(&controllers, "k1").await;
    let received = || satellite.state.lock().unwrap().controllers.clone();
    until("the satellite has received the list", async || {
        received().len() == 3
    })
    .await;
    let sessions = satellite.state.lock().unwrap().sessions;
    controllers[0]
        .client()
        .send(calls::remove_controller("c3"))
        .await
        .unwrap();
    let mut remaining = [0, 1].map(|n: usize| format!("https://{}", controllers[n].peer));
    remaining.sort();
    until("the satellite has received the new list", async || {
        let mut received = received();
        received.sort();
        received == remaining
    })
    .await;
    assert_eq!(satellite.state.lock().unwrap().sessions, sessions);
    for controller in controllers {
        controller.running.stop_now().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn engine_view_changes_return_their_outcomes() {
    let (_root, controllers) = cluster(1).await;
    let client = controllers[0].client();
    let satellites = storage(&controllers, 2).await;
    let k1 = diskless(&controllers, "k1").await;
    client.send(calls::create_volume(&spec("db1"))).await.unwrap();
    client.send(calls::attach("db1", &on("k1"))).await.unwrap();
    let id = client.volume("db1").await.unwrap().id;

    let remove = |config| {
        let members = vec![Ejected {
            replica: 1,
            reason: "timed-out".into(),
        }];
        change_view::Change::Remove(Remove {
            expect_epoch: 1,
            expect_config: config,
            members,
            milestone: 7,
        })
    };
    let by_other = expect_rejection(satellites[0].change(&id, remove(0)).await);
    assert_eq!(by_other.code, "not-owner");
    let row = volume(k1.change(&id, remove(0)).await);
    let ejected = &row.members[1];
    assert_eq!(
        (
            row.config,
            ejected.in_sync,
            ejected.reason.as_str(),
            ejected.milestone
        ),
        (1, false, "timed-out", 7)
    );
    let again = expect_rejection(k1.change(&id, remove(0)).await);
    assert_eq!(
        (again.code.as_str(), again.volume.unwrap()),
        ("view-changed", row.clone())
    );
    let actual = client.volume("db1").await.unwrap();
    assert_eq!(
        (actual.state, actual.replicas[1].state),
        (VolumeState::Degraded, ReplicaState::Stale)
    );

    let too_few = change_view::Change::Remove(Remove {
        expect_epoch: 1,
        expect_config: 1,
        members: vec![Ejected {
            replica: 0,
            reason: "timed-out".into(),
        }],
        milestone: 0,
    });
    assert_eq!(
        expect_rejection(k1.change(&id, too_few).await).code,
        "too-few-in-sync"
    );
    let add = change_view::Change::Add(Add {
        expect_epoch: 1,
        expect_config: 1,
        replica: 1,
        size_bytes: None,
    });
    let row = volume(k1.change(&id, add).await);
    assert_eq!((row.config, row.members[1].joined_config), (2, 2));
    let row = volume(
        k1.change(&id, change_view::Change::Restart(Restart { expect_epoch: 1 }))
            .await,
    );
    assert_eq!(row.epoch, 2);
    until("the new epoch is desired", async || {
        k1.desired()
            .engines
            .first()
            .is_some_and(|e| e.volume.as_ref().unwrap().epoch == 2)
    })
    .await;
    assert_eq!(
        expect_rejection(k1.request(detach(UNKNOWN_VOLUME_ID)).await).code,
        "not-found"
    );
    assert_eq!(
        expect_rejection(k1.request(detach("db1")).await).code,
        "malformed"
    );
    let revisions = k1.state.lock().unwrap().revisions.clone();
    assert!(revisions.is_sorted(), "{revisions:?}");
    for controller in controllers {
        controller.running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn offline_resync_runs_and_yields_to_a_user_attach() {
    let (_root, controllers) = cluster(1).await;
    let client = controllers[0].client();
    let satellites = storage(&controllers, 2).await;
    let k1 = diskless(&controllers, "k1").await;
    client.send(calls::create_volume(&spec("db1"))).await.unwrap();
    client.send(calls::attach("db1", &on("k1"))).await.unwrap();
    let id = client.volume("db1").await.unwrap().id;
    // The engine is fenced without a clean detach, so the replicas may differ.
    client.send(calls::detach("db1", "k1", true)).await.unwrap();
    let resyncing = || {
        satellites[0]
            .desired()
            .engines
            .first()
            .is_some_and(|e| e.transport == "none")
    };
    until("s1 runs an offline resync", async || resyncing()).await;
    let volume = client.volume("db1").await.unwrap();
    assert!(
        volume.attachments.iter().all(|listed| listed.node == "k1"),
        "a maintenance attachment is not shown to users"
    );
    until("k1 is fenced", async || {
        client.volume("db1").await.unwrap().attachments.is_empty()
    })
    .await;
    assert!(
        client
            .status()
            .await
            .unwrap()
            .work
            .iter()
            .any(|line| line.contains("is resyncing its replicas"))
    );
    until("the resync ends automatically", async || !resyncing()).await;
    until("the volume is cleanly detached", async || {
        // The request is rejected because the volume is not attached, and the rejection contains the row.
        let row = expect_rejection(k1.request(detach(&id)).await).volume.unwrap();
        row.clean && row.owner.is_empty()
    })
    .await;

    client.send(calls::attach("db1", &on("k1"))).await.unwrap();
    client.send(calls::detach("db1", "k1", true)).await.unwrap();
    until("s1 runs another offline resync", async || resyncing()).await;
    let attachment = client.send(calls::attach("db1", &on("k1"))).await.unwrap();
    assert_eq!(attachment.node, "k1", "a user attach preempts the resync");
    until("the resync engine has stopped", async || !resyncing()).await;
    for controller in controllers {
        controller.running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volume_with_data_newer_than_the_catalogue_is_locked() {
    let (_root, controllers) = cluster(1).await;
    let client = controllers[0].client();
    let satellites = storage(&controllers, 2).await;
    let k1 = diskless(&controllers, "k1").await;
    let id = client.send(calls::create_volume(&spec("db1"))).await.unwrap().id;
    satellites[1].state.lock().unwrap().stored_epoch = 7;
    until("the stale catalogue is detected", async || {
        let checks = client.status().await.unwrap().checks;
        checks.iter().any(|check| check.code == "CATALOGUE_BEHIND")
    })
    .await;
    match client.send(calls::attach("db1", &on("k1"))).await.unwrap_err() {
        Error::Conflict(problem) => assert_eq!(problem.code(), "catalogue-behind"),
        other => panic!("{other:?}"),
    }
    satellites[1].state.lock().unwrap().stored_epoch = 0;
    until("the volume can be attached again", async || {
        client.send(calls::attach("db1", &on("k1"))).await.is_ok()
    })
    .await;
    // The controller also does not advance to an epoch that may already be in use.
    satellites[1].state.lock().unwrap().stored_epoch = 7;
    until("the stale catalogue is detected again", async || {
        let checks = client.status().await.unwrap().checks;
        checks.iter().any(|check| check.code == "CATALOGUE_BEHIND")
    })
    .await;
    let restart = change_view::Change::Restart(Restart { expect_epoch: 1 });
    assert_eq!(
        expect_rejection(k1.change(&id, restart).await).code,
        "catalogue-behind"
    );
    for controller in controllers {
        controller.running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bursts_beyond_the_request_limit_are_served() {
    let (_root, controllers) = cluster(1).await;
    let satellites = storage(&controllers, 1).await;
    let send_burst = async |node: &Satellite, times| {
        let mut open = times;
        while open > 0 {
            let requests = (0..open).map(|_| node.request(detach(UNKNOWN_VOLUME_ID)));
            let sent = std::mem::take(&mut open);
            for reply in futures_util::future::join_all(requests).await {
                let rejection = expect_rejection(reply);
                // A proposal has a deadline, which the end of a burst can miss. A satellite then asks again.
                if rejection.message.contains("no majority acknowledged it within") {
                    open += 1;
                } else {
                    assert_eq!(rejection.code, "not-found", "{rejection:?}");
                }
            }
            assert!(open < sent, "none of {sent} requests was served");
        }
    };
    send_burst(&satellites[0], 1000).await;
    tenant_token(&controllers, "a", 1, 1).await;
    let tenant_node = join_tenant_node(&controllers, "a", "kube-a").await;
    send_burst(&tenant_node, 200).await;
    for controller in controllers {
        controller.running.stop().await;
    }
}
