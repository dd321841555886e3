//! The gRPC channel for a route to a controller: a connection of its own, or a tunnel through a follower.

use std::io;

use hyper_util::rt::TokioIo;
use stor_pki::{Connector, connect_tcp};
use stor_proto::LEADER_KEY;
use stor_proto::satellite::TunnelData;
use stor_proto::satellite::relay_client::RelayClient;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Duration, timeout};
use tokio_stream::StreamExt as _;
use tokio_util::either::Either;
use tokio_util::io::{InspectReader, ReaderStream, StreamReader};
use tonic::Request;
use tonic::transport::{Channel, Endpoint, Uri};

use super::RESPONSE_TIMEOUT;
use super::error::SessionError;
use crate::agent::controller_selection::Route;

/// A controller is pinged when it has sent nothing for this long.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// The bytes that may wait to enter a tunnel.
const TUNNEL_BUFFER_BYTES: usize = 64 << 10;

/// Parses a controller address of the form `https://host:port`.
pub fn endpoint(address: &str) -> Result<Endpoint, tonic::transport::Error> {
    Ok(Endpoint::from_shared(address.to_owned())?
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(RESPONSE_TIMEOUT)
        .keep_alive_while_idle(true))
}

/// Connects, and calls `on_receive` whenever the controller has sent something. Cancel-safe.
pub(super) async fn open(
    route: &Route,
    connector: &Connector,
    on_receive: impl Fn() + Clone + Send + Unpin + 'static,
) -> Result<Channel, SessionError> {
    let endpoint = endpoint(&route.address).map_err(|source| SessionError::Address {
        address: route.address.clone(),
        source,
    })?;
    let (route, connector) = (route.clone(), connector.clone());
    let connect = move |uri: Uri| {
        let (route, connector, on_receive) = (route.clone(), connector.clone(), on_receive.clone());
        async move {
            let stream = match &route.relay {
                None => Either::Left(connect_tcp(&uri).await?),
                Some(relay) => Either::Right(tunnel(relay, &route.address, &connector).await?),
            };
            let stream = connector.secure(stream).await?.into_inner();
            io::Result::Ok(TokioIo::new(InspectReader::new(stream, move |_| on_receive())))
        }
    };
    timeout(
        RESPONSE_TIMEOUT,
        endpoint.connect_with_connector(tower::service_fn(connect)),
    )
    .await
    .map_err(|_| SessionError::Timeout)?
    .map_err(|error| SessionError::Connect(stor_host::root_cause(&error)))
}

async fn tunnel(
    relay: &str,
    leader: &str,
    connector: &Connector,
) -> io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + use<>> {
    let endpoint = endpoint(relay).map_err(io::Error::other)?;
    let mut client = RelayClient::new(endpoint.connect_with_connector_lazy(connector.clone()));
    let (writer, written) = tokio::io::duplex(TUNNEL_BUFFER_BYTES);
    let outgoing = ReaderStream::new(written).map_while(|data| Some(TunnelData { data: data.ok()? }));
    let mut request = Request::new(outgoing);
    let leader = leader.parse().map_err(io::Error::other)?;
    request.metadata_mut().insert(LEADER_KEY, leader);
    let incoming = client.tunnel(request).await.map_err(io::Error::other)?;
    let incoming = incoming
        .into_inner()
        .map(|part| part.map(|part| part.data).map_err(io::Error::other));
    Ok(tokio::io::join(StreamReader::new(incoming), writer))
}
