//! The TLS handshake of a data connection, without I/O.
//!
//! Records are passed to rustls one at a time. In plaintext mode, the last handshake record is followed by
//! bytes that are not TLS, and rustls would try to parse them as a record.

use std::fmt;

use rustls::CertificateError;
use rustls::client::UnbufferedClientConnection;
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{ConnectionState, EncodeError, EncodeTlsData, UnbufferedStatus};
use stor_pki::{Trust, Wire, data_name, node_of};
use thiserror::Error;

use super::records::{HEADER_LEN, MAX_CONTENT, Records, Schedule};

/// Maximum length of a valid record, with its header.
pub(super) const MAX_RECORD: usize = HEADER_LEN + MAX_CONTENT + 256;

/// An error that closes a TLS connection.
#[derive(Debug, Error)]
pub enum TlsError {
    /// The handshake failed, or a record failed its integrity check.
    #[error("{}", describe(.0))]
    Tls(#[from] rustls::Error),
    /// The node name is not a valid TLS server name.
    #[error("{0}")]
    Name(#[source] std::io::Error),
    /// The received bytes are not a TLS record.
    #[error("the peer does not use TLS")]
    NotTls,
    /// The peer has a cluster certificate that is not a node's, or did not negotiate a data connection.
    #[error("the peer is not a node of this cluster")]
    NotANode,
    /// The peer sent valid but unsupported TLS traffic, such as a partial message between two data records.
    #[error("the peer sent an unexpected TLS message")]
    UnexpectedMessage,
    /// The peer sent a TLS close notification.
    #[error("the peer closed the connection")]
    Closed,
}

/// Formats a rustls error and appends a hint where the likely cause is known.
fn describe(error: &rustls::Error) -> String {
    use CertificateError as Invalid;
    let remedy = match error {
        rustls::Error::InvalidCertificate(Invalid::UnknownIssuer | Invalid::BadSignature) => {
            "; the peer belongs to another cluster, or one of the two nodes must rejoin the cluster"
        }
        rustls::Error::InvalidCertificate(
            Invalid::NotValidForName | Invalid::NotValidForNameContext { .. },
        ) => "; a different node is using this address: check --data-address on both nodes",
        rustls::Error::AlertReceived(_) => "; see the satellite log on the peer node for details",
        _ => "",
    };
    format!("{error}{remedy}")
}

enum Side {
    Client(UnbufferedClientConnection),
    Server(UnbufferedServerConnection),
}

/// The handshake of one data connection, as client or server.
pub struct Tls {
    side: Side,
    /// Length of the incomplete message at the start of the input, which must be passed to rustls again.
    pending: usize,
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let side = match self.side {
            Side::Client(_) => "client",
            Side::Server(_) => "server",
        };
        f.debug_tuple("Tls").field(&side).finish()
    }
}

/// The result of one processing step.
struct Processed {
    /// Number of input bytes consumed.
    consumed: usize,
    /// Another step on the same input may make progress.
    again: bool,
}

impl Tls {
    /// Creates the client side of a connection to `node`. With `plain`, it offers plaintext mode.
    pub fn client(trust: &Trust, node: &str, plain: bool) -> Result<Self, TlsError> {
        let name = data_name(node).map_err(TlsError::Name)?;
        let side = Side::Client(UnbufferedClientConnection::new(trust.data_client(plain), name)?);
        Ok(Self { side, pending: 0 })
    }

    /// Creates the server side of an accepted connection.
    pub fn server(trust: &Trust, plain: bool) -> Result<Self, TlsError> {
        let side = Side::Server(UnbufferedServerConnection::new(trust.data_server(plain))?);
        Ok(Self { side, pending: 0 })
    }

    /// Whether the handshake has completed.
    pub(super) fn is_complete(&self) -> bool {
        match &self.side {
            Side::Client(side) => !side.is_handshaking(),
            Side::Server(side) => !side.is_handshaking(),
        }
    }

    /// Returns the peer's node name and key, and the negotiated mode. Valid only after the handshake.
    pub(super) fn peer(&self) -> Result<((String, stor_pki::KeyId), Wire), TlsError> {
        let (certificates, protocol) = match &self.side {
            Side::Client(side) => (side.peer_certificates(), side.alpn_protocol()),
            Side::Server(side) => (side.peer_certificates(), side.alpn_protocol()),
        };
        node_of(certificates)
            .zip(Wire::from_alpn(protocol))
            .ok_or(TlsError::NotANode)
    }

    /// Takes the keys of a completed handshake.
    pub(super) fn into_records(self) -> Result<Records, rustls::Error> {
        match self.side {
            Side::Client(side) => {
                let (secrets, rest) = side.dangerous_into_kernel_connection()?;
                Records::new(secrets, Schedule::Client(rest))
            }
            Side::Server(side) => {
                let (secrets, rest) = side.dangerous_into_kernel_connection()?;
                Records::new(secrets, Schedule::Server(rest))
            }
        }
    }

    /// Processes the complete records at the start of `received`, up to the end of the handshake, and returns the
    /// number of bytes consumed. Messages for the peer are appended to `tls_output`, even after an error.
    pub(super) fn feed(&mut self, received: &mut [u8], tls_output: &mut Vec<u8>) -> Result<usize, TlsError> {
        let (mut start, mut end) = (0, self.pending);
        loop {
            loop {
                let part = received.get_mut(start..end).unwrap_or_default();
                let processed = self.process_records(part, tls_output)?;
                start += processed.consumed;
                if !processed.again {
                    break;
                }
            }
            self.pending = end - start;
            match (self.is_complete(), self.pending) {
                (true, 0) => return Ok(start),
                (true, _) => return Err(TlsError::UnexpectedMessage),
                (false, _) => {}
            }
            match record_len(received.get(end..).unwrap_or_default())? {
                Some(length) if end + length <= received.len() => end += length,
                _ => return Ok(start),
            }
        }
    }

    fn process_records(
        &mut self,
        records: &mut [u8],
        tls_output: &mut Vec<u8>,
    ) -> Result<Processed, TlsError> {
        let (done, processed) = match &mut self.side {
            Side::Client(side) => {
                let status = side.process_tls_records(records);
                (status.discard, handle_state(status, tls_output))
            }
            Side::Server(side) => {
                let status = side.process_tls_records(records);
                (status.discard, handle_state(status, tls_output))
            }
        };
        if let Err(TlsError::Tls(_)) = &processed {
            let rest = records.get_mut(done..).unwrap_or_default();
            match &mut self.side {
                Side::Client(side) => collect_alert(side.process_tls_records(rest), tls_output),
                Side::Server(side) => collect_alert(side.process_tls_records(rest), tls_output),
            }
        }
        processed
    }
}

/// Returns the length of the first record, or `None` if its header is incomplete.
pub(super) fn record_len(bytes: &[u8]) -> Result<Option<usize>, TlsError> {
    let Some([kind, major, _, high, low]) = bytes.first_chunk::<HEADER_LEN>() else {
        return Ok(None);
    };
    let length = HEADER_LEN + usize::from(u16::from_be_bytes([*high, *low]));
    if !(20..=23).contains(kind) || *major != 3 || length > MAX_RECORD {
        return Err(TlsError::NotTls);
    }
    Ok(Some(length))
}

/// Performs the action that rustls requests next.
fn handle_state<D>(
    status: UnbufferedStatus<'_, '_, D>,
    tls_output: &mut Vec<u8>,
) -> Result<Processed, TlsError> {
    let again = match status.state? {
        ConnectionState::EncodeTlsData(mut data) => {
            encode(&mut data, tls_output);
            true
        }
        ConnectionState::TransmitTlsData(data) => {
            // These messages are sent before any data that is encrypted later.
            data.done();
            true
        }
        ConnectionState::BlockedHandshake | ConnectionState::WriteTraffic(_) => false,
        ConnectionState::PeerClosed | ConnectionState::Closed => return Err(TlsError::Closed),
        // No data is passed to rustls. Early data and any states of later releases are not used.
        _ => return Err(TlsError::UnexpectedMessage),
    };
    Ok(Processed {
        consumed: status.discard,
        again,
    })
}

/// Collects the alert after an error. rustls returns it first, before it processes further input.
fn collect_alert<D>(status: UnbufferedStatus<'_, '_, D>, tls_output: &mut Vec<u8>) {
    if let Ok(ConnectionState::EncodeTlsData(mut data)) = status.state {
        encode(&mut data, tls_output);
    }
}

/// Appends a TLS protocol message to `tls_output`.
fn encode<D>(data: &mut EncodeTlsData<'_, D>, tls_output: &mut Vec<u8>) {
    // Encoding into an empty buffer returns the required size.
    if let Err(EncodeError::InsufficientSize(needed)) = data.encode(&mut []) {
        let from = tls_output.len();
        tls_output.resize(from + needed.required_size, 0);
        let written = data.encode(tls_output.get_mut(from..).unwrap_or_default());
        debug_assert!(written.is_ok(), "the buffer has the size that rustls requested");
    }
}
