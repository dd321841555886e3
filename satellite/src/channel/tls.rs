//! TLS without I/O: bytes of the network in, messages out, and the other way round.
//!
//! ```text
//! received --[open]--> what the peer said, and notes: TLS's own messages to it, which go before all else
//! pieces   --[seal]--> buffers of whole records
//! ```
//!
//! Records are handed to rustls one by one. In plain mode the handshake's last record is followed by bytes that are none,
//! and rustls would take them for one.

use std::fmt;

use rustls::CertificateError;
use rustls::client::UnbufferedClientConnection;
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{ConnectionState, EncodeError, EncodeTlsData, EncryptError, UnbufferedStatus};
use stor_device::{Buf, BufPool, Piece, Shared};
use stor_pki::{Trust, Wire, data_name, node_of};
use stor_replication::wire::WireError;
use thiserror::Error;

/// What one record carries: four of them fill a buffer of [`CHUNK`].
const RECORD: usize = (16 << 10) - 64;
/// What a record takes beside that: header, kind, tag.
const AROUND: usize = 5 + 1 + 16;
/// Room for messages of TLS itself between records, such as new keys.
const SPARE: usize = 96;
/// The largest buffer that records are put into.
const CHUNK: usize = 64 << 10;
/// The longest record there may be, without its header.
const LONGEST: u16 = (16 << 10) + 256;

const _: () = assert!(4 * (RECORD + AROUND) + SPARE <= CHUNK);

/// Why TLS came to its end.
#[derive(Debug, Error)]
pub(crate) enum TlsError {
    /// The handshake failed, or a record is not what was sent.
    #[error("{}", told(.0))]
    Tls(#[from] rustls::Error),
    /// Its name.
    #[error("{0}")]
    Name(#[source] std::io::Error),
    /// The first bytes are no record.
    #[error("the other end does not speak TLS")]
    NotTls,
    /// It has a certificate of the cluster, but no node's; or it is no data connection.
    #[error("the other end is no node of the cluster")]
    NotANode,
    /// What is allowed and makes no sense, such as half a message between two records of data.
    #[error("the other end says something out of turn")]
    OutOfTurn,
    /// It said goodbye.
    #[error("the other end closed the connection")]
    Closed,
}

/// With what helps, where that can be said.
fn told(error: &rustls::Error) -> String {
    use CertificateError as Wrong;
    let remedy = match error {
        rustls::Error::InvalidCertificate(Wrong::UnknownIssuer | Wrong::BadSignature) => {
            "; it is of another cluster, or one of the two nodes has to join again"
        }
        rustls::Error::InvalidCertificate(Wrong::NotValidForName | Wrong::NotValidForNameContext { .. }) => {
            "; another node has this address: see the --data-address of both"
        }
        rustls::Error::AlertReceived(_) => "; the log of that node's satellite says more",
        _ => "",
    };
    format!("{error}{remedy}")
}

enum Side {
    Client(UnbufferedClientConnection),
    Server(UnbufferedServerConnection),
}

/// See the module.
pub(crate) struct Tls {
    side: Side,
    /// Bytes at the front of what was received that rustls has seen, and wants to see again: part of a message.
    seen: usize,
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

/// Takes what was opened.
pub(super) type Take<'a> = dyn FnMut(&[u8]) -> Result<(), WireError> + 'a;

/// What one look at the records came to.
struct Looked {
    /// Bytes that are done with.
    done: usize,
    /// There is more to be had of the same bytes.
    again: bool,
}

/// Why a look failed.
#[derive(Debug)]
pub(super) enum Failed {
    Tls(TlsError),
    Wire(WireError),
}

impl From<TlsError> for Failed {
    fn from(error: TlsError) -> Self {
        Self::Tls(error)
    }
}

impl Tls {
    /// For a connection to a node; `plain`: it need not be encrypted.
    pub(crate) fn client(trust: &Trust, node: &str, plain: bool) -> Result<Self, TlsError> {
        let name = data_name(node).map_err(TlsError::Name)?;
        let side = Side::Client(UnbufferedClientConnection::new(trust.data_client(plain), name)?);
        Ok(Self { side, seen: 0 })
    }

    /// For a connection that came in.
    pub(crate) fn server(trust: &Trust, plain: bool) -> Result<Self, TlsError> {
        let side = Side::Server(UnbufferedServerConnection::new(trust.data_server(plain))?);
        Ok(Self { side, seen: 0 })
    }

    /// The handshake is over.
    pub(super) fn is_ready(&self) -> bool {
        match &self.side {
            Side::Client(side) => !side.is_handshaking(),
            Side::Server(side) => !side.is_handshaking(),
        }
    }

    /// After the handshake: who the other end is, and what is spoken now.
    pub(super) fn peer(&self) -> Result<(String, Wire), TlsError> {
        let certificates = match &self.side {
            Side::Client(side) => side.peer_certificates(),
            Side::Server(side) => side.peer_certificates(),
        };
        node_of(certificates).zip(self.wire()).ok_or(TlsError::NotANode)
    }

    fn wire(&self) -> Option<Wire> {
        Wire::agreed(match &self.side {
            Side::Client(side) => side.alpn_protocol(),
            Side::Server(side) => side.alpn_protocol(),
        })
    }

    /// Takes the whole records at the front of what was received, and answers how many bytes are done with. What is to be
    /// said to the other end because of them is added to `notes`, also after an error. In plain mode it stops behind the
    /// handshake.
    pub(super) fn open(
        &mut self,
        received: &mut [u8],
        notes: &mut Vec<u8>,
        take: &mut Take<'_>,
    ) -> Result<usize, Failed> {
        let (mut start, mut end) = (0, self.seen);
        loop {
            loop {
                let part = received.get_mut(start..end).unwrap_or_default();
                let looked = self.look(part, notes, take)?;
                start += looked.done;
                if !looked.again {
                    break;
                }
            }
            self.seen = end - start;
            if self.is_ready() {
                // `seal` relies on it.
                if self.seen > 0 {
                    return Err(TlsError::OutOfTurn.into());
                }
                if self.wire() == Some(Wire::Plain) {
                    return Ok(start);
                }
            }
            match record(received.get(end..).unwrap_or_default())? {
                Some(length) => end += length,
                None => return Ok(start),
            }
        }
    }

    fn look(
        &mut self,
        records: &mut [u8],
        notes: &mut Vec<u8>,
        take: &mut Take<'_>,
    ) -> Result<Looked, Failed> {
        let (done, looked) = match &mut self.side {
            Side::Client(side) => {
                let status = side.process_tls_records(records);
                (status.discard, looked(status, notes, take))
            }
            Side::Server(side) => {
                let status = side.process_tls_records(records);
                (status.discard, looked(status, notes, take))
            }
        };
        if let Err(Failed::Tls(TlsError::Tls(_))) = &looked {
            let rest = records.get_mut(done..).unwrap_or_default();
            match &mut self.side {
                Side::Client(side) => last_note(side.process_tls_records(rest), notes),
                Side::Server(side) => last_note(side.process_tls_records(rest), notes),
            }
        }
        looked
    }

    /// Encrypts all of it, in order, and adds what came of it to `sealed`.
    pub(super) fn seal(
        &mut self,
        pieces: &[Piece],
        pool: &BufPool,
        sealed: &mut Vec<Piece>,
    ) -> Result<(), TlsError> {
        let left = pieces.iter().map(|piece| piece.as_slice().len()).sum();
        let mut sealing = Sealing {
            side: &mut self.side,
            pool,
            sealed,
            left,
            buf: None,
            at: 0,
        };
        // Headers and small payloads share a record; what fills records by itself is not copied before.
        let mut gathered = pool.take(RECORD.min(left));
        let mut have = 0;
        for piece in pieces {
            let mut bytes = piece.as_slice();
            while !bytes.is_empty() {
                if have == 0 && bytes.len() >= RECORD {
                    let (record, rest) = bytes.split_at(RECORD);
                    sealing.add(record)?;
                    bytes = rest;
                    continue;
                }
                let (now, rest) = bytes.split_at(bytes.len().min(gathered.len() - have));
                if let Some(room) = gathered.get_mut(have..have + now.len()) {
                    room.copy_from_slice(now);
                }
                (have, bytes) = (have + now.len(), rest);
                if have == gathered.len() {
                    sealing.add(&gathered)?;
                    have = 0;
                }
            }
        }
        if have > 0 {
            sealing.add(gathered.get(..have).unwrap_or_default())?;
        }
        sealing.next(0);
        Ok(())
    }
}

/// How long the record at the front is, if all of it is there.
fn record(bytes: &[u8]) -> Result<Option<usize>, TlsError> {
    let Some([kind, major, _, high, low]) = bytes.first_chunk::<5>() else {
        return Ok(None);
    };
    let length = u16::from_be_bytes([*high, *low]);
    if !(20..=23).contains(kind) || *major != 3 || length > LONGEST {
        return Err(TlsError::NotTls);
    }
    let whole = 5 + usize::from(length);
    Ok((bytes.len() >= whole).then_some(whole))
}

/// Does what rustls asks for next.
fn looked<D>(
    status: UnbufferedStatus<'_, '_, D>,
    notes: &mut Vec<u8>,
    take: &mut Take<'_>,
) -> Result<Looked, Failed> {
    let mut done = status.discard;
    let again = match status.state.map_err(TlsError::Tls)? {
        ConnectionState::ReadTraffic(mut traffic) => {
            while let Some(record) = traffic.next_record() {
                let record = record.map_err(TlsError::Tls)?;
                done += record.discard;
                take(record.payload).map_err(Failed::Wire)?;
            }
            true
        }
        ConnectionState::EncodeTlsData(mut data) => {
            encode(&mut data, notes);
            true
        }
        ConnectionState::TransmitTlsData(data) => {
            // They are sent before anything that is sealed later.
            data.done();
            true
        }
        ConnectionState::BlockedHandshake | ConnectionState::WriteTraffic(_) => false,
        ConnectionState::PeerClosed | ConnectionState::Closed => return Err(TlsError::Closed.into()),
        // Neither early data nor what a later release may add is asked for.
        _ => return Err(TlsError::OutOfTurn.into()),
    };
    Ok(Looked { done, again })
}

/// After an error: what rustls wants the other end to know of it comes first, before it looks at any byte.
fn last_note<D>(status: UnbufferedStatus<'_, '_, D>, notes: &mut Vec<u8>) {
    if let Ok(ConnectionState::EncodeTlsData(mut data)) = status.state {
        encode(&mut data, notes);
    }
}

/// Adds a message of TLS's own.
fn encode<D>(data: &mut EncodeTlsData<'_, D>, notes: &mut Vec<u8>) {
    // It says how much room it needs when there is none.
    if let Err(EncodeError::InsufficientSize(needed)) = data.encode(&mut []) {
        let from = notes.len();
        notes.resize(from + needed.required_size, 0);
        let written = data.encode(notes.get_mut(from..).unwrap_or_default());
        debug_assert!(written.is_ok(), "it has the room it asked for");
    }
}

/// Records on their way into buffers.
struct Sealing<'a> {
    side: &'a mut Side,
    pool: &'a BufPool,
    sealed: &'a mut Vec<Piece>,
    /// Bytes not yet sealed.
    left: usize,
    buf: Option<Buf>,
    /// So much of it is taken.
    at: usize,
}

impl Sealing<'_> {
    /// One record.
    fn add(&mut self, plain: &[u8]) -> Result<(), TlsError> {
        let needed = plain.len() + AROUND + SPARE;
        let room = self.buf.as_ref().map_or(0, |buf| buf.len() - self.at);
        if room < needed {
            let all = self.left + (self.left / RECORD + 1) * AROUND + SPARE;
            self.next(all.min(CHUNK).max(needed));
        }
        loop {
            let room = self.buf.as_mut().and_then(|buf| buf.get_mut(self.at..));
            let room = room.unwrap_or_default();
            let (written, done) = match &mut self.side {
                Side::Client(side) => sealed(side.process_tls_records(&mut []), plain, room),
                Side::Server(side) => sealed(side.process_tls_records(&mut []), plain, room),
            }?;
            self.at += written;
            if done {
                self.left = self.left.saturating_sub(plain.len());
                return Ok(());
            }
        }
    }

    /// Puts the buffer to the others and takes one of `size` bytes, if any.
    fn next(&mut self, size: usize) {
        let at = std::mem::take(&mut self.at);
        if let Some(mut buf) = self.buf.take().filter(|_| at > 0) {
            buf.set_len(at);
            self.sealed.push(Piece::whole(Shared::from(buf)));
        }
        self.buf = (size > 0).then(|| self.pool.take(size));
    }
}

/// Bytes written, and whether the record is among them.
fn sealed<D>(
    status: UnbufferedStatus<'_, '_, D>,
    plain: &[u8],
    room: &mut [u8],
) -> Result<(usize, bool), TlsError> {
    match status.state? {
        ConnectionState::WriteTraffic(mut traffic) => match traffic.encrypt(plain, room) {
            Ok(written) => Ok((written, true)),
            Err(EncryptError::InsufficientSize(_) | EncryptError::EncryptExhausted) => {
                Err(TlsError::OutOfTurn)
            }
        },
        ConnectionState::EncodeTlsData(mut data) => {
            let written = data.encode(room).map_err(|_| TlsError::OutOfTurn)?;
            Ok((written, false))
        }
        ConnectionState::TransmitTlsData(data) => {
            data.done();
            Ok((0, false))
        }
        _ => Err(TlsError::OutOfTurn),
    }
}
