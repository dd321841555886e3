//! The start of a session: the connection to a controller, and the exchange of `Hello` and `Welcome`.

use std::time::Duration;

use stor_host::release::TooOld;
use stor_proto::Features;
use stor_proto::satellite::satellites_client::SatellitesClient;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;

use super::chunks::Delivery;
use super::error::SessionError;
use super::silence::Silence;
use super::{Connection, FromController, FromSatellite, RESPONSE_TIMEOUT, Session, channel, send};
use crate::agent::controller_selection::Route;
use crate::agent::status::StatusSender;

/// Capacity of the queue of outgoing messages.
const OUTGOING_QUEUE_CAPACITY: usize = 16;

/// Valid heartbeat intervals in milliseconds. A value from the controller is clamped to this range.
const HEARTBEAT_RANGE_MS: std::ops::RangeInclusive<u32> = 50..=60_000;

impl Session {
    pub(super) async fn connect(
        &mut self,
        route: &Route,
        silence: &Silence,
    ) -> Result<Connection, SessionError> {
        let silence = silence.clone();
        let channel = channel::open(route, &self.connector, move || silence.end()).await?;
        self.hello.is_relayed = route.relay.is_some();
        let mut client =
            SatellitesClient::new(channel).max_decoding_message_size(stor_proto::MAX_SESSION_MESSAGE_BYTES);
        let (outgoing, queue) = mpsc::channel(OUTGOING_QUEUE_CAPACITY);
        // Queue the hello first, because a controller may not respond to the call until it has read it. The
        // queue is empty, so this does not block.
        send(&outgoing, FromSatellite::Hello(self.hello.clone())).await?;
        let mut incoming = timeout(RESPONSE_TIMEOUT, client.session(ReceiverStream::new(queue)))
            .await
            .map_err(|_| SessionError::Timeout)??
            .into_inner();
        let first = timeout(RESPONSE_TIMEOUT, incoming.message())
            .await
            .map_err(|_| SessionError::Timeout)??
            .ok_or(SessionError::Ended)?;
        let Some(FromController::Welcome(welcome)) = first.kind else {
            return Err(SessionError::NoWelcome);
        };
        let features = Features::shared_with(welcome.features);
        if !features.contains(Features::PREVIOUS_RELEASE) {
            // `Welcome` has no release number.
            return Err(SessionError::TooOld(TooOld::new(
                format!("controller {}", route.address),
                "",
            )));
        }
        // Check the timeline before sending status or requests: this controller may belong to an abandoned
        // catalogue.
        if let Some(pin) = &mut self.pin {
            pin.admit(&welcome.timeline, welcome.generation)
                .map_err(SessionError::Timeline)?;
        }
        self.update_controllers(welcome.controllers).await;
        let heartbeat = welcome
            .heartbeat_ms
            .clamp(*HEARTBEAT_RANGE_MS.start(), *HEARTBEAT_RANGE_MS.end());
        // A follower carries only one tunnel for each node.
        let direct = (features.contains(Features::CHUNK_STREAM) && route.relay.is_none())
            .then(|| (route.address.clone(), self.connector.clone()));
        Ok(Connection {
            chunks: Delivery::start(outgoing.clone(), direct),
            outgoing,
            incoming,
            heartbeat: Duration::from_millis(heartbeat.into()),
            status: StatusSender::new(features.contains(Features::DELTAS)),
            revision: None,
        })
    }
}
