//! Tests of the satellite's controller session, against fake controllers that each test scripts.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic
)]

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use stor_pki::Identity;
use stor_proto::satellite as proto;
use stor_proto::satellite::from_controller::Kind as FromController;
use stor_replication::ids::{Epoch, VolumeId};
use stor_replication::volume_row::Change;
use stor_satellite::agent::controller_selection::Dialer;
use stor_satellite::agent::session::{DesiredUpdate, Session, SessionChannels, spawn};
use stor_satellite::agent::status::SharedStatus;
use stor_satellite::catalogue_requests::{self, CatalogueClient, CatalogueRequest, Reply};
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use uuid::Uuid;

use crate::fake_controller::{self, Behavior, accept_session, controller, leader, trust};

/// The satellite's end of the session channels.
struct Satellite {
    client: CatalogueClient,
    status: watch::Sender<Option<SharedStatus>>,
    desired: mpsc::Receiver<DesiredUpdate>,
    directory: TempDir,
}

impl Satellite {
    fn dial(controllers: &[&str]) -> Self {
        let directory = TempDir::new().unwrap();
        let (client, requests) = catalogue_requests::channel();
        let (status, status_receiver) = watch::channel(None);
        let (desired_sender, desired) = mpsc::channel(4);
        let given = controllers.iter().map(|&address| address.to_owned()).collect();
        let dialer = Dialer::new(given, directory.path().join("controllers.json"));
        let hello = proto::Hello {
            protocol: 1,
            node: "s1".to_owned(),
            ..Default::default()
        };
        let session = Session::new(
            hello,
            dialer,
            &trust(&Identity::node("s1")),
            SessionChannels {
                status: status_receiver,
                requests,
                desired: desired_sender,
                commands: mpsc::channel(1).0,
                trust_updates: watch::channel(None).0,
                trust_digest: watch::channel("stored".to_owned()).1,
            },
        );
        tokio::spawn(session.run());
        Self {
            client,
            status,
            desired,
            directory,
        }
    }

    fn publish_status(&self, revision: u64) {
        let status = proto::Status {
            desired_revision: revision,
            ..Default::default()
        };
        self.status.send_replace(Some(status.into()));
    }
}

fn volume() -> VolumeId {
    VolumeId(Uuid::from_u128(1))
}

fn row(epoch: u64) -> proto::Volume {
    proto::Volume {
        volume_id: volume().to_string(),
        name: "db".to_owned(),
        size_bytes: 4096,
        epoch,
        lineage: Uuid::from_u128(2).to_string(),
        min_in_sync: 1,
        ..Default::default()
    }
}

fn restart() -> Change {
    Change::Restart {
        owner: "s1".to_owned(),
        expect: Epoch(4),
    }
}

fn response(id: u64, epoch: u64) -> FromController {
    FromController::Reply(proto::Reply {
        id,
        kind: Some(proto::reply::Kind::Volume(row(epoch))),
    })
}

fn rejection(id: u64, code: &str, volume: Option<proto::Volume>) -> FromController {
    let details = proto::Rejection {
        code: code.to_owned(),
        message: "no".to_owned(),
        volume,
    };
    FromController::Reply(proto::Reply {
        id,
        kind: Some(proto::reply::Kind::Rejected(details)),
    })
}

const SLOW_HEARTBEAT_MS: u32 = 60_000;

#[tokio::test]
async fn leader_is_found_through_followers() {
    let (leader_address, mut incoming) = leader().await;
    let follower = controller(Behavior::Redirect(leader_address.clone())).await;
    let leaderless = controller(Behavior::NoLeader).await;
    // No process listens on the first address.
    let dead = "https://127.0.0.1:1";
    let satellite = Satellite::dial(&[dead, &leaderless, &follower]);
    let mut connection = accept_session(&mut incoming).await;
    let hello = connection
        .welcome(&[&leader_address, &follower], SLOW_HEARTBEAT_MS)
        .await;
    assert_eq!((hello.protocol, hello.node.as_str()), (1, "s1"));
    // The first status after `Welcome` proves that the addresses have been stored.
    satellite.publish_status(1);
    connection.receive_status().await;
    let stored = std::fs::read_to_string(satellite.directory.path().join("controllers.json")).unwrap();
    assert_eq!(
        serde_json::from_str::<Vec<String>>(&stored).unwrap(),
        [leader_address, follower]
    );
}

#[tokio::test]
async fn controller_of_an_old_release_is_refused_and_dialled_again() {
    let (address, mut incoming) = leader().await;
    let mut satellite = Satellite::dial(&[&address]);
    let mut old = accept_session(&mut incoming).await;
    old.receive_hello().await;
    let welcome = proto::Welcome {
        controllers: vec!["https://127.0.0.1:1".to_owned()],
        heartbeat_ms: SLOW_HEARTBEAT_MS,
        // Release 0.4.0 lacks this bit.
        features: stor_proto::Features::PREVIOUS_RELEASE.bits() & !(1 << 28),
        ..Default::default()
    };
    old.send(FromController::Welcome(welcome)).await;
    // The first session is still open on the controller's side, so the satellite has ended it.
    let mut upgraded = accept_session(&mut incoming).await;
    assert!(!satellite.directory.path().join("controllers.json").exists());
    upgraded.welcome(&[], SLOW_HEARTBEAT_MS).await;
    upgraded
        .send(FromController::Desired(proto::Desired::default()))
        .await;
    assert_eq!(
        satellite.desired.recv().await,
        Some(DesiredUpdate::Whole(proto::Desired::default()))
    );
}

#[tokio::test]
async fn stored_controller_addresses_are_also_dialled() {
    let (leader_address, mut incoming) = leader().await;
    let directory = TempDir::new().unwrap();
    let file = directory.path().join("controllers.json");
    std::fs::write(&file, serde_json::to_string(&[&leader_address]).unwrap()).unwrap();
    let dialer = Dialer::new(vec!["https://127.0.0.1:1".to_owned()], file);
    let (_client, requests) = catalogue_requests::channel();
    let (_status, status) = watch::channel(None);
    let (desired, _desired) = mpsc::channel(1);
    let hello = proto::Hello::default();
    tokio::spawn(
        Session::new(
            hello,
            dialer,
            &trust(&Identity::node("s1")),
            SessionChannels {
                status,
                requests,
                desired,
                commands: mpsc::channel(1).0,
                trust_updates: watch::channel(None).0,
                trust_digest: watch::channel("stored".to_owned()).1,
            },
        )
        .run(),
    );
    accept_session(&mut incoming).await.receive_hello().await;
}

/// Starts a TCP proxy for a controller that can be made to hang: it then accepts connections but holds their
/// data back. Returns its address, the switch that makes it hang, and its connection count.
async fn hanging_proxy(controller: &str) -> (String, watch::Sender<bool>, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("https://{}", listener.local_addr().unwrap());
    let upstream = controller.trim_start_matches("https://").to_owned();
    let (hang, hangs) = watch::channel(false);
    let dialled = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&dialled);
    tokio::spawn(async move {
        loop {
            let (mut client, _) = listener.accept().await.unwrap();
            count.fetch_add(1, Ordering::SeqCst);
            let (upstream, mut hangs) = (upstream.clone(), hangs.clone());
            tokio::spawn(async move {
                let mut server = TcpStream::connect(&upstream).await.unwrap();
                let mut copied = std::pin::pin!(tokio::io::copy_bidirectional(&mut client, &mut server));
                while hangs.wait_for(|hangs| !hangs).await.is_ok() {
                    tokio::select! {
                        _ = &mut copied => return,
                        _ = hangs.changed() => {}
                    }
                }
            });
        }
    });
    (address, hang, dialled)
}

#[tokio::test]
async fn hung_controller_is_skipped_even_if_named_as_leader() {
    let (leader_address, mut incoming) = leader().await;
    let (hung, hang, dialled) = hanging_proxy(&leader_address).await;
    let follower = controller(Behavior::Redirect(hung.clone())).await;
    let (next, mut next_incoming) = leader().await;
    let satellite = Satellite::dial(&[&hung, &follower, &next]);
    let mut first = accept_session(&mut incoming).await;
    first.welcome(&[], SLOW_HEARTBEAT_MS).await;
    assert_eq!(dialled.load(Ordering::SeqCst), 1);
    hang.send(true).unwrap();
    let mut second = accept_session(&mut next_incoming).await;
    second.welcome(&[], SLOW_HEARTBEAT_MS).await;
    assert_eq!(
        dialled.load(Ordering::SeqCst),
        1,
        "the hung controller was dialled again"
    );
    satellite.publish_status(1);
    while second.receive_status().await.desired_revision != 1 {}
}

/// A full link delays the handshake, the admission and the keepalives.
#[tokio::test]
async fn slow_leader_is_kept_while_no_other_controller_leads() {
    const DELAY: Duration = Duration::from_millis(3200);
    let (leader_address, mut incoming) = leader().await;
    let (slow, hang, dialled) = hanging_proxy(&leader_address).await;
    let follower = controller(Behavior::Redirect(slow.clone())).await;
    let delay_traffic = async || {
        hang.send(true).unwrap();
        tokio::time::sleep(DELAY).await;
        hang.send(false).unwrap();
    };
    let satellite = Satellite::dial(&[&slow, &follower]);
    delay_traffic().await;
    let mut session = accept_session(&mut incoming).await;
    tokio::time::sleep(DELAY).await;
    session.welcome(&[], SLOW_HEARTBEAT_MS).await;
    satellite.publish_status(1);
    while session.receive_status().await.desired_revision != 1 {}
    delay_traffic().await;
    satellite.publish_status(2);
    while session.receive_status().await.desired_revision != 2 {}
    assert_eq!(dialled.load(Ordering::SeqCst), 1);
}

/// The session must not depend on the agent's runtime, whose threads may be blocked.
#[test]
fn session_thread_keeps_running_while_the_agent_hangs() {
    let controllers = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let (leader_address, mut incoming) = controllers.block_on(leader());
    let agent = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    agent.block_on(async {
        let directory = TempDir::new().unwrap();
        let (_client, requests) = catalogue_requests::channel();
        let (_status, status) = watch::channel(Some(SharedStatus::default()));
        let (desired, _desired) = mpsc::channel(1);
        let ends = SessionChannels {
            status,
            requests,
            desired,
            commands: mpsc::channel(1).0,
            trust_updates: watch::channel(None).0,
            trust_digest: watch::channel("stored".to_owned()).1,
        };
        let dialer = Dialer::new(vec![leader_address], directory.path().join("controllers.json"));
        let session = Session::new(
            proto::Hello::default(),
            dialer,
            &trust(&Identity::node("s1")),
            ends,
        );
        let _session_thread = spawn(session).unwrap();
        // From here on, the only thread of the agent's runtime is blocked.
        let (done_sender, done) = std::sync::mpsc::sync_channel(1);
        controllers.spawn(async move {
            let mut connection = accept_session(&mut incoming).await;
            connection.welcome(&[], 50).await;
            for _ in 0..5 {
                connection.receive_status().await;
            }
            done_sender.send(()).unwrap();
        });
        done.recv_timeout(fake_controller::TEST_TIMEOUT).unwrap();
    });
}

#[tokio::test]
async fn status_is_sent_on_every_change_and_heartbeat() {
    let (leader_address, mut incoming) = leader().await;
    let satellite = Satellite::dial(&[&leader_address]);
    let mut connection = accept_session(&mut incoming).await;
    connection.welcome(&[], SLOW_HEARTBEAT_MS).await;
    for revision in 1..4 {
        satellite.publish_status(revision);
        // The previous status may arrive once more, because the first heartbeat fires immediately.
        while connection.receive_status().await.desired_revision != revision {}
    }
    let mut connection = {
        drop(connection);
        let mut connection = accept_session(&mut incoming).await;
        connection.welcome(&[], 50).await;
        connection
    };
    for _ in 0..3 {
        assert_eq!(
            connection.receive_status().await.desired_revision,
            3,
            "an unchanged status must still be sent with each heartbeat"
        );
    }
}

/// A certificate that is not yet on disk would be lost in a crash.
#[tokio::test]
async fn status_reports_the_trust_bundle_stored_on_disk() {
    let (leader_address, mut incoming) = leader().await;
    let satellite = Satellite::dial(&[&leader_address]);
    let mut connection = accept_session(&mut incoming).await;
    connection.welcome(&[], SLOW_HEARTBEAT_MS).await;
    satellite.publish_status(1);
    assert_eq!(connection.receive_status().await.trust_digest, "stored");
}

#[tokio::test]
async fn desired_state_is_delivered() {
    let (leader_address, mut incoming) = leader().await;
    let mut satellite = Satellite::dial(&[&leader_address]);
    let mut connection = accept_session(&mut incoming).await;
    connection.welcome(&[], SLOW_HEARTBEAT_MS).await;
    connection
        .send(FromController::Desired(proto::Desired {
            revision: 7,
            ..Default::default()
        }))
        .await;
    let whole = satellite.desired.recv().await.unwrap();
    std::assert_matches!(whole, DesiredUpdate::Whole(whole) if whole.revision == 7);

    let delta = proto::DesiredDelta {
        base_revision: 7,
        volumes: Vec::new(),
        changed: Some(proto::Desired {
            revision: 8,
            ..Default::default()
        }),
    };
    connection.send(FromController::DesiredDelta(delta.clone())).await;
    assert_eq!(
        satellite.desired.recv().await,
        Some(DesiredUpdate::Delta(delta.clone()))
    );
    // A delta that does not follow the previous message ends the session.
    connection.send(FromController::DesiredDelta(delta)).await;
    accept_session(&mut incoming).await;
    assert!(satellite.desired.is_empty());
}

#[tokio::test]
async fn request_is_resent_on_every_session_until_answered() {
    let (leader_address, mut incoming) = leader().await;
    let satellite = Satellite::dial(&[&leader_address]);
    let client = satellite.client.clone();
    let pending = tokio::spawn(async move {
        client
            .request(volume(), CatalogueRequest::Change(restart()))
            .await
    });
    let mut ids = Vec::new();
    for _ in 0..3 {
        let mut connection = accept_session(&mut incoming).await;
        connection.welcome(&[], SLOW_HEARTBEAT_MS).await;
        let request = connection.receive_request().await;
        let change = proto::ChangeView {
            volume_id: volume().to_string(),
            change: Some(proto::change_view::Change::Restart(proto::Restart {
                expect_epoch: 4,
            })),
            lost_offsets: Vec::new(),
        };
        assert_eq!(request.kind, Some(proto::request::Kind::Change(change)));
        ids.push(request.id);
    }
    assert!(
        ids.iter().all(|id| *id == ids[0]),
        "a resent request must keep its ID: {ids:?}"
    );
    let mut connection = accept_session(&mut incoming).await;
    connection.welcome(&[], SLOW_HEARTBEAT_MS).await;
    let id = connection.receive_request().await.id;
    // A response with an unknown ID and a malformed response are both ignored.
    connection.send(response(id + 100, 9)).await;
    let mut unreadable = row(9);
    unreadable.lineage = "x".to_owned();
    let kind = Some(proto::reply::Kind::Volume(unreadable));
    connection
        .send(FromController::Reply(proto::Reply { id, kind }))
        .await;
    connection.send(response(id, 5)).await;
    match pending.await.unwrap().unwrap() {
        Reply::Row(volume) => assert_eq!(volume.row.view.epoch, Epoch(5)),
        other @ Reply::Rejected { .. } => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn not_leader_rejection_is_retried_on_the_next_session() {
    let (leader_address, mut incoming) = leader().await;
    let satellite = Satellite::dial(&[&leader_address]);
    let client = satellite.client.clone();
    let pending = tokio::spawn(async move {
        client
            .request(volume(), CatalogueRequest::Change(restart()))
            .await
    });
    let mut first = accept_session(&mut incoming).await;
    first.welcome(&[], SLOW_HEARTBEAT_MS).await;
    let id = first.receive_request().await.id;
    first.send(rejection(id, "not-leader", None)).await;
    let mut second = accept_session(&mut incoming).await;
    second.welcome(&[], SLOW_HEARTBEAT_MS).await;
    assert_eq!(second.receive_request().await.id, id);
    second.send(rejection(id, "not-found", None)).await;
    let rejected = Reply::Rejected {
        code: "not-found".to_owned(),
        message: "no".to_owned(),
        volume: None,
    };
    assert_eq!(pending.await.unwrap(), Ok(rejected));
}

#[tokio::test]
async fn cancelled_request_is_not_resent() {
    let (leader_address, mut incoming) = leader().await;
    let satellite = Satellite::dial(&[&leader_address]);
    let client = satellite.client.clone();
    let pending = tokio::spawn(async move {
        client
            .request(volume(), CatalogueRequest::Change(restart()))
            .await
    });
    let mut first = accept_session(&mut incoming).await;
    first.welcome(&[], SLOW_HEARTBEAT_MS).await;
    let cancelled_id = first.receive_request().await.id;
    pending.abort();
    assert!(pending.await.unwrap_err().is_cancelled());
    drop(first);
    let mut second = accept_session(&mut incoming).await;
    second.welcome(&[], SLOW_HEARTBEAT_MS).await;
    let client = satellite.client.clone();
    tokio::spawn(async move {
        client
            .request(volume(), CatalogueRequest::Change(restart()))
            .await
    });
    assert_ne!(second.receive_request().await.id, cancelled_id);
}

/// Sending a replica removal that was cancelled while no controller was reachable could destroy the last
/// replica.
#[tokio::test]
async fn request_cancelled_before_any_session_is_never_sent() {
    let (leader_address, mut incoming) = leader().await;
    let satellite = Satellite::dial(&[&leader_address]);
    tokio::select! {
        biased;
        reply = satellite.client.request(volume(), CatalogueRequest::Change(restart())) => panic!("{reply:?}"),
        // The request has been polled once, so it is in the queue.
        () = std::future::ready(()) => {}
    }
    let client = satellite.client.clone();
    let used = CatalogueRequest::Contents {
        epoch: Epoch(4),
        used: true,
    };
    tokio::spawn(async move { client.request(volume(), used).await });
    let mut connection = accept_session(&mut incoming).await;
    connection.welcome(&[], SLOW_HEARTBEAT_MS).await;
    let first = connection.receive_request().await.kind;
    assert!(
        matches!(first, Some(proto::request::Kind::Contents(_))),
        "{first:?}"
    );
}

#[tokio::test]
async fn rejection_includes_the_current_row() {
    let (leader_address, mut incoming) = leader().await;
    let satellite = Satellite::dial(&[&leader_address]);
    let client = satellite.client.clone();
    let pending = tokio::spawn(async move {
        client
            .request(volume(), CatalogueRequest::Change(restart()))
            .await
    });
    let mut connection = accept_session(&mut incoming).await;
    connection.welcome(&[], SLOW_HEARTBEAT_MS).await;
    let id = connection.receive_request().await.id;
    connection.send(rejection(id, "view-changed", Some(row(6)))).await;
    match pending.await.unwrap().unwrap() {
        Reply::Rejected {
            code,
            volume: Some(volume),
            ..
        } => {
            assert_eq!((code.as_str(), volume.row.view.epoch), ("view-changed", Epoch(6)));
        }
        other => panic!("{other:?}"),
    }
}
