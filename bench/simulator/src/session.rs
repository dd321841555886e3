//! The session of one simulated satellite. Its timeouts, keepalives and backoff are those of
//! `satellite/src/agent/`, because they decide the leader's idle load and the duration of a leader change.
//! It lacks their search for the successor of a silent leader.

use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use stor_pki::{Connector, Role, Trust};
use stor_proto::Features;
use stor_proto::satellite::from_controller::Kind as Received;
use stor_proto::satellite::from_satellite::Kind as Sent;
use stor_proto::satellite::satellites_client::SatellitesClient;
use stor_proto::satellite::{FromController, FromSatellite, Welcome};
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Endpoint;

use crate::node::Node;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(6);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_millis(500);
const MAX_CONSECUTIVE_HINTS: u32 = 3;
const OUTGOING_QUEUE_CAPACITY: usize = 16;

struct Session {
    outgoing: mpsc::Sender<FromSatellite>,
    incoming: Streaming<FromController>,
    welcome: Welcome,
}

/// Keeps the node connected to the leader. Never returns. Cancel-safe.
pub(crate) async fn maintain(mut node: Node, controllers: Vec<String>, trust: Trust) {
    let connector = Connector::to_any(&trust, Role::Controller);
    let mut failures = 0;
    for controller in controllers.iter().cycle() {
        failures += 1;
        let mut address = controller.clone();
        for _ in 0..=MAX_CONSECUTIVE_HINTS {
            match connect(&node, address, &connector).await {
                Ok(session) => {
                    if let Err(error) = serve(&mut node, session).await {
                        eprintln!("session lost: {}: {}", node.name(), error.root_cause());
                    }
                    failures = 0;
                    break;
                }
                Err(error) => match leader_hint(&error) {
                    Some(leader) => address = leader,
                    None => break,
                },
            }
        }
        let is_first_round = failures < controllers.len();
        let backoff = if is_first_round {
            INITIAL_BACKOFF
        } else {
            MAX_BACKOFF
        };
        let percent = 50 + u32::try_from(RandomState::new().hash_one(()) % 51).unwrap_or_default();
        tokio::time::sleep(backoff * percent / 100).await;
    }
}

fn leader_hint(error: &anyhow::Error) -> Option<String> {
    let leader = error
        .downcast_ref::<tonic::Status>()?
        .metadata()
        .get(stor_proto::LEADER_KEY)?;
    leader.to_str().ok().map(str::to_owned)
}

async fn connect(node: &Node, address: String, connector: &Connector) -> Result<Session> {
    let endpoint = Endpoint::from_shared(address)?
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(RESPONSE_TIMEOUT)
        .keep_alive_while_idle(true);
    let channel = timeout(
        RESPONSE_TIMEOUT,
        endpoint.connect_with_connector(connector.clone()),
    )
    .await??;
    let mut client =
        SatellitesClient::new(channel).max_decoding_message_size(stor_proto::MAX_SESSION_MESSAGE_BYTES);
    let (outgoing, queue) = mpsc::channel(OUTGOING_QUEUE_CAPACITY);
    send(&outgoing, Sent::Hello(node.hello())).await?;
    let response = timeout(RESPONSE_TIMEOUT, client.session(ReceiverStream::new(queue))).await??;
    let mut incoming = response.into_inner();
    let first = timeout(RESPONSE_TIMEOUT, incoming.message()).await??;
    let Some(Received::Welcome(welcome)) = first.and_then(|message| message.kind) else {
        bail!("the first message was not Welcome");
    };
    Ok(Session {
        outgoing,
        incoming,
        welcome,
    })
}

async fn serve(node: &mut Node, mut session: Session) -> Result<()> {
    let has_deltas = Features::shared_with(session.welcome.features).contains(Features::DELTAS);
    let period = Duration::from_millis(session.welcome.heartbeat_ms.max(1).into());
    let mut heartbeat = tokio::time::interval(period);
    heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
    heartbeat.reset();
    send(&session.outgoing, node.whole_status()).await?;
    loop {
        let received = tokio::select! {
            message = session.incoming.message() => Some(message?.context("the controller closed the session")?),
            _ = heartbeat.tick() => None,
        };
        let must_report = match received {
            Some(FromController {
                kind: Some(Received::ProbeRequest(request)),
            }) => {
                send(&session.outgoing, node.probe(&request)).await?;
                false
            }
            Some(message) => node.receive(message)?,
            None => true,
        };
        if must_report {
            let status = if has_deltas {
                node.status_delta()
            } else {
                node.whole_status()
            };
            send(&session.outgoing, status).await?;
        }
    }
}

async fn send(outgoing: &mpsc::Sender<FromSatellite>, kind: Sent) -> Result<()> {
    let message = FromSatellite { kind: Some(kind) };
    let sent = timeout(RESPONSE_TIMEOUT, outgoing.send(message)).await?;
    sent.ok().context("the connection is closed")
}
