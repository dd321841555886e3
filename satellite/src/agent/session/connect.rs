//! The start of a session: the connection to a controller, and the exchange of `Hello` and `Welcome`.

use std::time::Duration;

use hyper_util::rt::TokioIo;
use stor_host::release::TooOld;
use stor_host::root_cause;
use stor_proto::Features;
use stor_proto::satellite::satellites_client::SatellitesClient;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::InspectReader;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;

use super::error::SessionError;
use super::silence::Silence;
use super::{Connection, FromController, FromSatellite, RESPONSE_TIMEOUT, Session, send};
use crate::agent::status::StatusSender;

/// A controller is pinged when it has sent nothing for this long.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Capacity of the queue of outgoing messages.
const OUTGOING_QUEUE_CAPACITY: usize = 16;

/// Valid heartbeat intervals in milliseconds. A value from the controller is clamped to this range.
const HEARTBEAT_RANGE_MS: std::ops::RangeInclusive<u32> = 50..=60_000;

impl Session {
    pub(super) async fn connect(
        &mut self,
        address: &str,
        silence: &Silence,
    ) -> Result<Connection, SessionError> {
        let channel = self.dial(address, silence).await?;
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
                format!("controller {address}"),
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
        Ok(Connection {
            outgoing,
            incoming,
            heartbeat: Duration::from_millis(heartbeat.into()),
            status: StatusSender::new(features.contains(Features::DELTAS)),
            revision: None,
        })
    }

    async fn dial(&self, address: &str, silence: &Silence) -> Result<Channel, SessionError> {
        let endpoint = endpoint(address).map_err(|source| SessionError::Address {
            address: address.to_owned(),
            source,
        })?;
        let silence = silence.clone();
        let connector = self.connector.clone().map_response(move |stream| {
            TokioIo::new(InspectReader::new(stream.into_inner(), move |_| silence.end()))
        });
        let connecting = endpoint.connect_with_connector(connector);
        timeout(RESPONSE_TIMEOUT, connecting)
            .await
            .map_err(|_| SessionError::Timeout)?
            .map_err(|error| SessionError::Connect(root_cause(&error)))
    }
}

/// Parses a controller address of the form `https://host:port`.
pub fn endpoint(address: &str) -> Result<Endpoint, tonic::transport::Error> {
    Ok(Endpoint::from_shared(address.to_owned())?
        // Longer than the timeout in `dial`, which must expire first so that a timeout can be distinguished
        // from a refused connection.
        .connect_timeout(RESPONSE_TIMEOUT * 2)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(RESPONSE_TIMEOUT)
        .keep_alive_while_idle(true))
}
