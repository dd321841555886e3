//! A fuzz entry point that runs the record layer and the receive buffers against rustls as the peer.

#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a panic reports a violated invariant to the fuzzer"
)]

use std::collections::VecDeque;
use std::io::{Read as _, Write as _};
use std::sync::LazyLock;

use rustls::{ClientConnection, Connection, ServerConnection};
use stor_device::{Buf, BufPool, Segment, Shared};
use stor_pki::{CertificateAuthority, Credentials, Identity, Trust, data_name};
use stor_replication::body::Body;
use stor_replication::ids::{OpId, ReplicaId, View, VolumeId};
use stor_replication::wire::{Header, Kind, Status, crc32c};

use super::frames::{Frames, Messages};
use super::inbox::Inbox;
use super::records::Key;
use super::session::{Session, Stage};
use super::tls::Tls;

/// Bounds the work for one input.
const MAX_STEPS: usize = 12;
/// Payloads end near these lengths, at which the path of the data changes.
const LENGTHS: [usize; 8] = [0, 100, 4096, 16 << 10, 32 << 10, 48 << 10, 64 << 10, 128 << 10];

static TRUST: LazyLock<Trust> = LazyLock::new(|| {
    let ca = CertificateAuthority::generate().unwrap();
    Trust::new(Credentials::issue(&ca, &Identity::node("s1"), &[]).unwrap()).unwrap()
});
static BYTES: LazyLock<Vec<u8>> = LazyLock::new(|| (0..=250).cycle().take(132 << 10).collect());

/// Runs `input` as a script in which both ends send, change their keys and receive in arbitrary pieces. All data
/// must arrive. The script may end with a damaged or arbitrary record, and no wrong message may then be delivered.
pub fn records(input: &[u8]) {
    let mut link = Link::new(input.len().is_multiple_of(2));
    for (nth, &[action, kind, low, high]) in input.as_chunks().0.iter().take(MAX_STEPS).enumerate() {
        let number = usize::from(u16::from_le_bytes([low, high]));
        let len = (LENGTHS[usize::from(kind) % LENGTHS.len()] + usize::from(kind / 8)).saturating_sub(16);
        let payload = &BYTES[nth..nth + len];
        match action % 16 {
            0..5 => link.peer_sends(payload, 64 + number),
            5..9 => link.queue(payload, number % 100, number & 256 != 0),
            9 => link.flush(),
            10 => link.peer.refresh_traffic_keys().unwrap(),
            11 => {
                if let Stage::Encrypted(records) = &mut link.session.stage {
                    records.key_lifetime = 1 + u64::from(kind);
                }
            }
            12 => assert!(link.deliver(LENGTHS[usize::from(kind) % LENGTHS.len()] + number, 1 + number)),
            13 => link.hand_over(),
            14 if !link.wire.is_empty() => {
                let at = number % link.wire.len();
                link.wire[at] ^= 1 << (kind % 8);
                // A longer record remains incomplete.
                assert!(!link.deliver(usize::MAX, usize::MAX) || link.is_waiting_for_more());
                return;
            }
            14 => {}
            _ => return link.forge(kind, &input[4 * nth + 4..]),
        }
    }
    link.flush();
    assert!(link.deliver(usize::MAX, usize::MAX) && link.expected.is_empty());
}

/// The header of a write, or of a ping if `length` is zero.
pub(super) fn header(op: u64, length: usize) -> Header {
    Header {
        kind: if length == 0 { Kind::Ping } else { Kind::Write },
        flags: 0,
        volume: VolumeId::default(),
        replica: ReplicaId(1),
        view: View::default(),
        op: OpId(op),
        offset: 0,
        length: u32::try_from(length).unwrap(),
        status: Status::Ok,
    }
}

struct Link {
    pool: BufPool,
    session: Session,
    /// `None` after an error.
    inbox: Option<(Inbox, Buf)>,
    /// What this end has queued, and a copy of its bytes.
    queued: (Vec<Segment>, Vec<u8>),
    /// Buffers that are referred to elsewhere, with their contents.
    kept: Vec<(Shared, Vec<u8>)>,
    peer: Connection,
    /// What the peer has sent and this end has not received, and the payloads that were not delivered.
    wire: VecDeque<u8>,
    expected: VecDeque<&'static [u8]>,
}

impl Link {
    /// Stops as soon as the peer is ready, so that a server receives data together with the end of its handshake.
    fn new(is_client: bool) -> Self {
        let (tls, mut peer): (_, Connection) = if is_client {
            let peer = ServerConnection::new(TRUST.data_server(false));
            (Tls::client(&TRUST, "s1", false), peer.unwrap().into())
        } else {
            let peer = ClientConnection::new(TRUST.data_client(false), data_name("s1").unwrap());
            (Tls::server(&TRUST, false), peer.unwrap().into())
        };
        peer.set_buffer_limit(None);
        let pool = BufPool::new();
        let mut link = Self {
            session: Session::new(tls.unwrap()).unwrap(),
            inbox: Some(Inbox::new(Frames::new(), &[], &pool)),
            pool,
            queued: Default::default(),
            kept: Vec::new(),
            peer,
            wire: VecDeque::new(),
            expected: VecDeque::new(),
        };
        while link.peer.is_handshaking() {
            assert!(link.deliver(usize::MAX, usize::MAX));
            link.send();
        }
        link
    }

    fn peer_sends(&mut self, payload: &'static [u8], record_len: usize) {
        let header = header(0, payload.len());
        let frame = [&header.encode(header.length, crc32c(payload)), payload].concat();
        for content in frame.chunks(record_len) {
            self.peer.writer().write_all(content).unwrap();
        }
        while self.peer.write_tls(&mut self.wire).unwrap() > 0 {}
        self.expected.push_back(payload);
    }

    /// Receives up to `total` bytes, at most `step` at a time. Returns false after an error.
    fn deliver(&mut self, mut total: usize, step: usize) -> bool {
        while self.peer.write_tls(&mut self.wire).unwrap() > 0 {}
        while total > 0 && !self.wire.is_empty() {
            let (mut inbox, mut buf) = self.inbox.take().unwrap();
            let space = &mut buf[inbox.receive_offset()..];
            let limit = space.len().min(step).min(total);
            let count = self.wire.read(&mut space[..limit]).unwrap();
            assert!(count > 0, "the receive buffer has no space");
            total -= count;
            let mut messages = Messages::new();
            let decoded = inbox.decode(buf, count, &mut self.session, &self.pool, &mut messages);
            for (_, body) in &messages {
                let payload = if let Body::Data(data) = body {
                    data.bytes()
                } else {
                    &[]
                };
                assert!(
                    Some(payload) == self.expected.pop_front(),
                    "a wrong message was delivered"
                );
            }
            let Ok(buf) = decoded else { return false };
            self.inbox = Some((inbox, buf));
        }
        true
    }

    fn is_waiting_for_more(&mut self) -> bool {
        let (inbox, buf) = self.inbox.take().unwrap();
        !inbox.into_parts(buf).1.is_empty()
    }

    fn hand_over(&mut self) {
        let (inbox, buf) = self.inbox.take().unwrap();
        let (frames, unread) = inbox.into_parts(buf);
        self.inbox = Some(Inbox::new(
            frames.detach().attach(&self.pool),
            &unread,
            &self.pool,
        ));
    }

    fn queue(&mut self, payload: &[u8], offset: usize, is_kept: bool) {
        let bytes = [&BYTES[..offset], payload].concat();
        let buffer = Shared::from(self.pool.copy_of(&bytes));
        let range = offset..bytes.len();
        self.queued.1.extend(&bytes);
        self.kept.extend(is_kept.then(|| (buffer.clone(), bytes)));
        self.queued
            .0
            .extend([Segment::copy(&BYTES[..offset]), Segment::Shared(buffer, range)]);
    }

    fn flush(&mut self) {
        while self.session.peer.is_none() {
            assert!(self.deliver(512, usize::MAX));
        }
        self.send();
    }

    fn send(&mut self) {
        let (pieces, sent) = std::mem::take(&mut self.queued);
        let (mut output, mut received) = (Vec::new(), Vec::new());
        self.session
            .send(pieces.into_iter(), sent.len(), &self.pool, &mut output)
            .unwrap();
        for mut bytes in output.iter().map(Segment::as_slice) {
            while !bytes.is_empty() {
                self.peer.read_tls(&mut bytes).unwrap();
                let ready = self.peer.process_new_packets().unwrap().plaintext_bytes_to_read();
                self.peer
                    .reader()
                    .take(ready as u64)
                    .read_to_end(&mut received)
                    .unwrap();
            }
        }
        assert!(received == sent, "the peer received other data");
        assert!(self.kept.drain(..).all(|(buffer, bytes)| *buffer == *bytes));
    }

    /// Sends a record that is authentic but has any type and content. The content has no valid frame checksum.
    fn forge(mut self, kind: u8, content: &[u8]) {
        assert!(self.deliver(usize::MAX, usize::MAX));
        let unused = ServerConnection::new(TRUST.data_server(false)).unwrap().into();
        let secrets = std::mem::replace(&mut self.peer, unused).dangerous_extract_secrets();
        let mut record = Vec::new();
        let mut key = Key::new(secrets.unwrap().tx).unwrap();
        key.seal_message(kind, &content[..content.len().min(64)], &mut record)
            .unwrap();
        self.wire.extend(record);
        self.deliver(usize::MAX, usize::MAX);
    }
}
