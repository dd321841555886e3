//! Fake controllers for the agent's tests. The test decides what they send.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic
)]

use std::pin::Pin;
use std::sync::LazyLock;
use std::time::Duration;

use stor_pki::{CertificateAuthority, Credentials, Identity, Incoming, Trust};
use stor_proto::Features;
use stor_proto::satellite as proto;
use stor_proto::satellite::from_controller::Kind as FromController;
use stor_proto::satellite::from_satellite::Kind as FromSatellite;
use stor_proto::satellite::satellites_server::{Satellites, SatellitesServer};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::adapters::Peekable;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt as _};
use tonic::{Request, Response, Status, Streaming};

/// Far longer than any step of these tests takes. It expires only if there is a bug.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_mins(1);

/// The controller's side of one satellite session.
pub(crate) struct FakeSession {
    incoming: Peekable<Streaming<proto::FromSatellite>>,
    outgoing: mpsc::Sender<Result<proto::FromController, Status>>,
}

impl FakeSession {
    pub(crate) async fn receive(&mut self) -> FromSatellite {
        let received = tokio::time::timeout(TEST_TIMEOUT, self.incoming.next())
            .await
            .expect("timed out waiting for a message from the satellite");
        received.unwrap().unwrap().kind.unwrap()
    }

    pub(crate) async fn receive_hello(&mut self) -> proto::Hello {
        match self.receive().await {
            FromSatellite::Hello(hello) => hello,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) async fn receive_request(&mut self) -> proto::Request {
        loop {
            match self.receive().await {
                FromSatellite::Request(request) => return request,
                FromSatellite::Status(_) => {}
                other => panic!("{other:?}"),
            }
        }
    }

    pub(crate) async fn receive_status(&mut self) -> proto::Status {
        loop {
            if let FromSatellite::Status(status) = self.receive().await {
                return status;
            }
        }
    }

    pub(crate) async fn send(&self, kind: FromController) {
        self.outgoing
            .send(Ok(proto::FromController { kind: Some(kind) }))
            .await
            .unwrap();
    }

    pub(crate) async fn welcome(&mut self, controllers: &[&str], heartbeat_ms: u32) -> proto::Hello {
        let hello = self.receive_hello().await;
        let controllers = controllers.iter().map(|&address| address.to_owned()).collect();
        self.send(FromController::Welcome(proto::Welcome {
            controllers,
            heartbeat_ms,
            features: Features::PREVIOUS_RELEASE.bits(),
            ..Default::default()
        }))
        .await;
        hello
    }
}

/// How a fake controller responds to a satellite that connects.
#[derive(Clone)]
pub(crate) enum Behavior {
    Lead(mpsc::Sender<FakeSession>),
    Redirect(String),
    NoLeader,
}

struct Service(Behavior);

#[tonic::async_trait]
impl Satellites for Service {
    type SessionStream = Pin<Box<dyn Stream<Item = Result<proto::FromController, Status>> + Send>>;

    async fn session(
        &self,
        request: Request<Streaming<proto::FromSatellite>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let mut rejection = Status::failed_precondition("this controller is not the leader");
        match &self.0 {
            Behavior::Redirect(leader) => {
                rejection
                    .metadata_mut()
                    .insert("stor-leader", leader.parse().unwrap());
                Err(rejection)
            }
            Behavior::NoLeader => Err(rejection),
            Behavior::Lead(sessions) => {
                let (outgoing, queue) = mpsc::channel(16);
                let mut incoming = request.into_inner().peekable();
                // A call without a message only asks whether this controller leads.
                if incoming.peek().await.is_some() {
                    sessions.send(FakeSession { incoming, outgoing }).await.unwrap();
                }
                Ok(Response::new(Box::pin(ReceiverStream::new(queue))))
            }
        }
    }

    async fn deliver_chunks(
        &self,
        _: Request<Streaming<proto::ChunkResponse>>,
    ) -> Result<Response<proto::ChunksDelivered>, Status> {
        Err(Status::unimplemented(
            "this controller has not announced the call",
        ))
    }
}

/// Issues credentials from the CA that all of these tests share.
pub(crate) fn credentials(identity: &Identity) -> Credentials {
    static CA: LazyLock<CertificateAuthority> = LazyLock::new(|| CertificateAuthority::generate().unwrap());
    Credentials::issue(&CA, identity, &[]).unwrap()
}

pub(crate) fn trust(identity: &Identity) -> Trust {
    Trust::new(credentials(identity)).unwrap()
}

pub(crate) async fn controller(behavior: Behavior) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("https://{}", listener.local_addr().unwrap());
    let incoming = Incoming::new(listener, trust(&Identity::controller("c1")));
    let server = tonic::transport::Server::builder()
        .add_service(SatellitesServer::new(Service(behavior)))
        .serve_with_incoming(incoming);
    tokio::spawn(server);
    address
}

pub(crate) async fn leader() -> (String, mpsc::Receiver<FakeSession>) {
    let (sender, receiver) = mpsc::channel(4);
    (controller(Behavior::Lead(sender)).await, receiver)
}

pub(crate) async fn accept_session(sessions: &mut mpsc::Receiver<FakeSession>) -> FakeSession {
    tokio::time::timeout(TEST_TIMEOUT, sessions.recv())
        .await
        .expect("timed out waiting for the satellite to connect")
        .unwrap()
}
