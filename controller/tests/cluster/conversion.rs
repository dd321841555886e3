//! Tests of the conversion of an older release's catalogue and log, on the directories of three real controllers.
//! `tests/fixtures/make-controllers` describes them.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use futures_util::future::join_all;
use sqlx::sqlite::SqliteConnectOptions;
use sqlx::{Connection as _, SqliteConnection};
use stor_api::objects::MemberRole;
use stor_catalogue::api_token;
use stor_catalogue::cluster::feature_version;
use stor_catalogue::feature_version::NEWEST;
use stor_cluster::credentials;
use stor_controller::server::{self, StartError};
use stor_controller::settings::{Addresses, Settings};
use stor_pki::{Connector, Incoming};
use stor_proto::trust::{LevelReply, LevelRequest};
use stor_raft::Timing;
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};
use tonic::server::{Grpc, UnaryService};
use tonic::service::Routes;
use tonic::transport::Server;

use crate::callers::{CONVERSION_METHOD, call, is_denied};
use crate::controllers::{Controller, setup_options, token, until};
use crate::dump::{dump, nothing};
use crate::shared_machine::reserve_address;

/// The unpacked controllers c1 to c3, at new addresses.
struct Fixture {
    root: TempDir,
    peers: [SocketAddr; 3],
    /// Not so if different releases have applied one entry, because each has its own wording.
    has_same_events: bool,
}

impl Fixture {
    fn unpack(cluster: &str) -> Self {
        let root = tempfile::tempdir().unwrap();
        let archive =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fixtures/0.1.0/controllers.tar.gz");
        let mut tar = Command::new("tar");
        tar.args(["--no-same-owner", "--strip-components=1", "-xzf"]);
        assert!(
            tar.arg(archive)
                .arg(cluster)
                .current_dir(&root)
                .status()
                .unwrap()
                .success()
        );
        let peers = [(); 3].map(|()| reserve_address());
        Self {
            root,
            peers,
            has_same_events: cluster == "stopped",
        }
    }

    fn settings(&self, number: usize) -> (std::path::PathBuf, Settings) {
        let dir = self.root.path().join(format!("c{number}"));
        let addresses = Addresses {
            peer_listen: Some(self.peers[number - 1]),
            api_listen: Some(reserve_address()),
            seeds: self.peers.iter().map(ToString::to_string).collect(),
            ..Addresses::default()
        };
        let settings = Settings::load(&dir).unwrap().with_addresses(&addresses).unwrap();
        (dir, settings)
    }

    async fn start(&self, number: usize) -> Result<Controller, StartError> {
        let (dir, settings) = self.settings(number);
        let running = Box::pin(server::start(&dir, &settings, Timing::default().slowed(2))).await?;
        let peer = settings.peer_listen;
        Ok(Controller { running, dir, peer })
    }

    async fn start_all(&self) -> Vec<Controller> {
        let started = join_all([1, 2, 3].map(|number| self.start(number))).await;
        started.into_iter().map(Result::unwrap).collect()
    }

    /// The schema and the rows of a controller's catalogue, and the index of its last entry.
    async fn stored(&self, number: usize) -> (String, i64) {
        let exclude: fn(&str) -> bool = if self.has_same_events {
            nothing
        } else {
            |table| table == "events"
        };
        let path = self.root.path().join(format!("c{number}/catalogue.db"));
        let options = SqliteConnectOptions::new().filename(path).read_only(true);
        let mut conn = SqliteConnection::connect_with(&options).await.unwrap();
        let index = sqlx::query_scalar("SELECT applied_index FROM stor_raft_state");
        let stored = (
            dump(&mut conn, exclude).await,
            index.fetch_one(&mut conn).await.unwrap(),
        );
        conn.close().await.unwrap();
        stored
    }

    /// Lets a fourth controller join, requires the same catalogue on all, and stops them. Returns, for each of the
    /// tokens t1 to t4, whether it has a creator. The rules of release 0.1.0 record none.
    async fn finish(&self, mut controllers: Vec<Controller>) -> Vec<bool> {
        let dir = self.root.path().join("c4");
        let settings = Settings::begin(&dir, setup_options("c4")).unwrap();
        let client = controllers[0].client();
        until("every controller is at its new address", async || {
            let members = controllers[0].running.cluster().raft.members();
            let is_new = |address: &String| self.peers.iter().any(|peer| peer.to_string() == *address);
            members.iter().all(|one| is_new(&one.peer.peer_address)) && client.nodes().await.is_ok()
        })
        .await;
        let (peer, seeds) = (settings.peer_listen, self.peers.map(|peer| peer.to_string()));
        let token = token(&client, MemberRole::Controller, "c4").await;
        let joined = Box::pin(server::join(
            &dir,
            settings,
            &seeds,
            &token,
            Timing::default().slowed(2),
        ))
        .await;
        let running = joined.unwrap();
        controllers.push(Controller { running, dir, peer });
        until("the feature version is raised", async || {
            let mut view = controllers[3].running.cluster().local_read_view().await.unwrap();
            feature_version(view.rows()).await.unwrap() == NEWEST
        })
        .await;
        until("all catalogues are equal", async || {
            let all = join_all([1, 2, 3, 4].map(|number| self.stored(number))).await;
            all.iter().all(|one| *one == all[0])
        })
        .await;

        let mut view = controllers[3].running.cluster().local_read_view().await.unwrap();
        let mut has_creator = Vec::new();
        for name in ["t1", "t2", "t3", "t4"] {
            let token = api_token::token(view.rows(), name).await.unwrap();
            has_creator.push(token.unwrap().creator.is_some());
        }
        drop(view);
        join_all(controllers.into_iter().map(|one| one.running.stop_now())).await;
        has_creator
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn controllers_with_unequal_indexes_convert_alike_and_a_new_one_gets_the_same() {
    let fixture = Fixture::unpack("stopped");
    let before = join_all([1, 3, 2].map(|number| fixture.stored(number))).await;
    assert!(before[0].1 < before[1].1 && before[1].1 < before[2].1);

    // A majority starts first, without the controller that has applied the most.
    let last = async {
        for peer in [fixture.peers[0], fixture.peers[2]] {
            until("the controller listens", async || {
                TcpStream::connect(peer).await.is_ok()
            })
            .await;
        }
        let (dir, settings) = fixture.settings(2);
        let pin = credentials::open(&dir, &settings.subject())
            .unwrap()
            .authority()
            .pin();
        let (address, public) = (fixture.peers[0].to_string(), Connector::pinned(pin).unwrap());
        assert!(is_denied(&call(&address, &public, CONVERSION_METHOD).await));
        // Long enough for them to find each other.
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(
            join_all([1, 3, 2].map(|number| fixture.stored(number))).await,
            before
        );
        fixture.start(2).await
    };
    let started = tokio::join!(fixture.start(1), last, fixture.start(3));
    let controllers = Vec::from([started.0, started.1, started.2].map(Result::unwrap));
    // Only the entry that no controller had applied gets today's rules.
    assert_eq!(fixture.finish(controllers).await, [false, false, false, true]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_controller_replays_no_old_entry_of_a_cluster_that_the_previous_release_upgraded() {
    let fixture = Fixture::unpack("raised");
    let controllers = fixture.start_all().await;
    assert_eq!(fixture.finish(controllers).await, [false; 4]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn controller_that_has_missed_the_upgrade_takes_the_catalogue_of_a_running_one() {
    let (fixture, old) = (Fixture::unpack("raised"), Fixture::unpack("stopped"));
    let dir = fixture.root.path().join("c1");
    std::fs::remove_dir_all(&dir).unwrap();
    std::fs::rename(old.root.path().join("c1"), dir).unwrap();
    let controllers = fixture.start_all().await;
    assert_eq!(fixture.finish(controllers).await, [false; 4]);
}

/// The reply of a controller of release 0.4.0 to the question about its version.
struct OldLevel;

impl UnaryService<LevelRequest> for OldLevel {
    type Response = LevelReply;
    type Future = std::future::Ready<Result<tonic::Response<LevelReply>, tonic::Status>>;

    fn call(&mut self, _: tonic::Request<LevelRequest>) -> Self::Future {
        let (newest, version) = (22, "0.4.0".into());
        std::future::ready(Ok(tonic::Response::new(LevelReply { newest, version })))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn controller_beside_one_of_an_older_release_is_refused_and_unchanged() {
    let fixture = Fixture::unpack("stopped");
    let (dir, settings) = fixture.settings(2);
    let trust = credentials::open(&dir, &settings.subject()).unwrap().trust;
    let level = axum::routing::post(async |request: axum::extract::Request| {
        Ok::<_, Infallible>(
            Grpc::new(tonic_prost::ProstCodec::default())
                .unary(OldLevel, request)
                .await,
        )
    });
    let routes = Routes::default()
        .into_axum_router()
        .route("/stor.trust.v1.Members/Level", level);
    let incoming = Incoming::new(TcpListener::bind(settings.peer_listen).await.unwrap(), trust);
    let old = tokio::spawn(
        Server::builder()
            .add_routes(routes.into())
            .serve_with_incoming(incoming),
    );

    let before = fixture.stored(1).await;
    let refusal = fixture.start(1).await.err().unwrap().to_string();
    let named = format!("controller at {} runs release 0.4.0", settings.peer_listen);
    assert!(
        refusal.contains(&named) && refusal.contains("stop it"),
        "{refusal}"
    );
    assert_eq!(fixture.stored(1).await, before);
    old.abort();
}
