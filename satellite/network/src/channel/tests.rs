//! In-memory tests of both ends of a connection. The test controls the bytes on the wire.

#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "tests"
)]

use std::sync::Arc;

use proptest::prelude::*;
use rustls::{AlertDescription, CertificateError, ClientConnection, Error};
use stor_device::{BufPool, Segment, Shared};
use stor_pki::{CertificateAuthority, Credentials, Identity, Trust, Wire, data_name};
use stor_replication::wire::crc32c;

use super::frames::Frames;
use super::fuzzing::header;
use super::records::Key;
use super::session::Stage;
use super::tls::{Tls, TlsError};
use super::*;

pub(super) fn trust(ca: &CertificateAuthority, identity: &Identity) -> Trust {
    Trust::new(Credentials::issue(ca, identity, &[]).unwrap()).unwrap()
}

pub(super) fn node(ca: &CertificateAuthority, name: &str) -> Trust {
    trust(ca, &Identity::node(name))
}

struct Endpoint {
    session: Session,
    inbox: Vec<u8>,
    received: Vec<u8>,
}

impl Endpoint {
    fn new(tls: Result<Tls, TlsError>) -> Self {
        Self {
            session: Session::new(tls.unwrap()).unwrap(),
            inbox: Vec::new(),
            received: Vec::new(),
        }
    }

    fn receive(&mut self, bytes: &[u8]) -> Result<(), TlsError> {
        self.inbox.extend(bytes);
        let (mut filled, mut unread) = (0, 0..self.inbox.len());
        let result = self.session.receive(&mut self.inbox, &mut filled, &mut unread);
        self.received.extend(&self.inbox[..filled]);
        self.inbox = self.inbox[unread].to_vec();
        result
    }

    fn seal(&mut self, pieces: Vec<Segment>) -> Vec<Segment> {
        let (len, mut output) = (
            pieces.iter().map(|piece| piece.as_slice().len()).sum(),
            Vec::new(),
        );
        self.session
            .send(pieces.into_iter(), len, &BufPool::new(), &mut output)
            .unwrap();
        output
    }

    fn send(&mut self, pieces: &[Segment]) -> Vec<u8> {
        joined(&self.seal(pieces.to_vec()))
    }

    /// The peer's name and the negotiated mode.
    fn peer(&self) -> Option<(&str, Wire)> {
        let is_plain = matches!(self.session.stage, Stage::Plaintext);
        Some((
            self.session.peer.as_deref()?,
            if is_plain { Wire::Plain } else { Wire::Encrypted },
        ))
    }
}

fn joined(pieces: &[Segment]) -> Vec<u8> {
    pieces.iter().map(Segment::as_slice).collect::<Vec<_>>().concat()
}

/// Creates the endpoints of an engine on k1 and a replica server on s1.
fn endpoints(ca: &CertificateAuthority, plain: (bool, bool)) -> (Endpoint, Endpoint) {
    let client = Tls::client(&node(ca, "k1"), "s1", plain.0);
    let server = Tls::server(&node(ca, "s1"), plain.1);
    (Endpoint::new(client), Endpoint::new(server))
}

/// Runs the handshake in chunks of `chunk_size` bytes. Returns the first error and the side that raised it.
fn handshake(
    client: &mut Endpoint,
    server: &mut Endpoint,
    chunk_size: usize,
) -> Result<(), (&'static str, TlsError)> {
    while !client.session.output.is_empty() || !server.session.output.is_empty() {
        for part in std::mem::take(&mut client.session.output).chunks(chunk_size) {
            server.receive(part).map_err(|error| ("server", error))?;
        }
        for part in std::mem::take(&mut server.session.output).chunks(chunk_size) {
            client.receive(part).map_err(|error| ("client", error))?;
        }
    }
    Ok(())
}

#[test]
fn handshake_authenticates_both_peers_at_any_chunk_size() {
    let ca = CertificateAuthority::generate().unwrap();
    for chunk_size in [1, 4, 5, 6, 100, 1000, usize::MAX] {
        let (mut client, mut server) = endpoints(&ca, (false, false));
        handshake(&mut client, &mut server, chunk_size).unwrap();
        assert_eq!(client.peer().unwrap(), ("s1", Wire::Encrypted));
        assert_eq!(server.peer().unwrap(), ("k1", Wire::Encrypted));
    }
}

#[test]
fn data_arrives_intact_and_is_encrypted_on_the_wire() {
    let ca = CertificateAuthority::generate().unwrap();
    let (mut client, mut server) = endpoints(&ca, (false, false));
    handshake(&mut client, &mut server, usize::MAX).unwrap();
    let pool = BufPool::new();
    for length in [1, 80, 4096, 16_319, 16_320, 16_321, 70_000, 1 << 20] {
        let bytes: Vec<u8> = (0..length).map(|at| u8::try_from(at % 251).unwrap()).collect();
        let pieces = [
            Segment::copy(b"head"),
            Segment::whole(Shared::from(pool.copy_of(&bytes))),
            Segment::Bytes(bytes.clone().into()),
        ];
        let encrypted = client.send(&pieces);
        let expected: Vec<u8> = [b"head".as_slice(), &bytes, &bytes].concat();
        assert!(length < 80 || !encrypted.windows(16).any(|part| part == &bytes[..16]));
        // A large payload starts a new record.
        assert!(encrypted.len() <= expected.len() + 22 * (expected.len() / 16_000 + 2));
        for part in encrypted.chunks(30_000) {
            server.receive(part).unwrap();
        }
        assert!(std::mem::take(&mut server.received) == expected, "{length} bytes");
    }
    let response = server.send(&[Segment::copy(b"done")]);
    client.receive(&response).unwrap();
    assert_eq!(client.received, b"done");
}

#[test]
fn unexpected_peers_are_rejected_with_an_alert() {
    let (ca, foreign) = (
        CertificateAuthority::generate().unwrap(),
        CertificateAuthority::generate().unwrap(),
    );
    let (k1, s1) = (node(&ca, "k1"), node(&ca, "s1"));
    let c1 = trust(&ca, &Identity::controller("c1"));
    let connect = |client: &Trust, server: &Trust| {
        let mut client = Endpoint::new(Tls::client(client, "s1", false));
        let mut server = Endpoint::new(Tls::server(server, false));
        let failed = handshake(&mut client, &mut server, usize::MAX);
        (client, server, failed)
    };
    // The server is a different node, or not a node at all.
    for other in [&node(&ca, "s2"), &c1] {
        let (client, mut server, failed) = connect(&k1, other);
        let Err(("client", TlsError::Tls(Error::InvalidCertificate(wrong)))) = failed else {
            panic!("{failed:?}");
        };
        assert!(
            matches!(wrong, CertificateError::NotValidForNameContext { .. }),
            "{wrong}"
        );
        let result = server.receive(&client.session.output);
        assert!(
            matches!(result, Err(TlsError::Tls(Error::AlertReceived(_)))),
            "{result:?}"
        );
    }
    // The server or the client belongs to another cluster. All CAs have the same name, so the error is a bad
    // signature.
    let unknown = Error::InvalidCertificate(CertificateError::BadSignature);
    let (_, _, failed) = connect(&k1, &node(&foreign, "s1"));
    assert!(
        matches!(&failed, Err(("client", TlsError::Tls(error))) if *error == unknown),
        "{failed:?}"
    );
    let mut client = Endpoint::new(Tls::client(&k1, "s1", false));
    // This client trusts this cluster's CA but presents a certificate from another cluster.
    let impostor = Credentials::issue(&foreign, &Identity::node("k1"), &[]).unwrap();
    let mut config = rustls::ClientConfig::clone(&k1.data_client(false));
    let impostor = Trust::new(impostor).unwrap().data_client(false);
    config.client_auth_cert_resolver = Arc::clone(&impostor.client_auth_cert_resolver);
    let impostor_config = Arc::new(config);
    for (config, alert) in [
        (impostor_config, AlertDescription::DecryptError),
        (
            Arc::new(without_certificate(&k1)),
            AlertDescription::CertificateRequired,
        ),
    ] {
        let mut intruder = ClientConnection::new(config, data_name("s1").unwrap()).unwrap();
        let mut server = Endpoint::new(Tls::server(&s1, false));
        let rejection = handshake_with_rustls(&mut intruder, &mut server).unwrap_err();
        assert!(matches!(rejection, TlsError::Tls(_)), "{rejection}");
        intruder.read_tls(&mut &*server.session.output).unwrap();
        assert_eq!(intruder.process_new_packets(), Err(Error::AlertReceived(alert)));
    }
    // A controller may not open a data connection.
    let (_, server, failed) = connect(&c1, &s1);
    assert!(matches!(failed, Err(("server", TlsError::NotANode))) && server.peer().is_none());
    // A peer that does not use TLS is rejected too.
    std::assert_matches!(client.receive(b"StW1 and more"), Err(TlsError::NotTls));
}

fn without_certificate(trust: &Trust) -> rustls::ClientConfig {
    let mut config = rustls::ClientConfig::clone(&trust.data_client(false));
    config.client_auth_cert_resolver = Arc::new(NoCertificate);
    config
}

/// A client certificate resolver that has no certificate.
#[derive(Debug)]
struct NoCertificate;

impl rustls::client::ResolvesClientCert for NoCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[rustls::SignatureScheme]) -> Option<Arc<rustls::sign::CertifiedKey>> {
        None
    }

    fn has_certs(&self) -> bool {
        false
    }
}

/// Like [`handshake`], but with a standard rustls client.
fn handshake_with_rustls(client: &mut ClientConnection, server: &mut Endpoint) -> Result<(), TlsError> {
    while client.wants_write() || !server.session.output.is_empty() {
        let mut output = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut output).unwrap();
        }
        server.receive(&output)?;
        let tls_output = std::mem::take(&mut server.session.output);
        let mut rest = &*tls_output;
        while !rest.is_empty() {
            client.read_tls(&mut rest).unwrap();
            client.process_new_packets().unwrap();
        }
    }
    Ok(())
}

#[test]
fn new_credentials_apply_to_new_connections_only() {
    let (old, new) = (
        CertificateAuthority::generate().unwrap(),
        CertificateAuthority::generate().unwrap(),
    );
    let (k1, s1) = (node(&old, "k1"), node(&old, "s1"));
    let connect = || {
        let mut client = Endpoint::new(Tls::client(&k1, "s1", false));
        let mut server = Endpoint::new(Tls::server(&s1, false));
        handshake(&mut client, &mut server, usize::MAX).map(|()| (client, server))
    };
    let (mut client, mut server) = connect().unwrap();
    let credentials = |name| Credentials::issue(&new, &Identity::node(name), &[]).unwrap();
    s1.replace(credentials("s1")).unwrap();
    assert!(connect().is_err());
    k1.replace(credentials("k1")).unwrap();
    connect().unwrap();
    server
        .receive(&client.send(&[Segment::copy(b"still here")]))
        .unwrap();
    assert_eq!(server.received, b"still here");
}

#[test]
fn plaintext_needs_both_ends_and_starts_after_the_handshake() {
    let ca = CertificateAuthority::generate().unwrap();
    for plain in [(true, false), (false, true)] {
        let (mut client, mut server) = endpoints(&ca, plain);
        handshake(&mut client, &mut server, usize::MAX).unwrap();
        assert_eq!(client.peer().unwrap().1, Wire::Encrypted);
        assert_eq!(server.peer().unwrap().1, Wire::Encrypted);
    }
    let (mut client, mut server) = endpoints(&ca, (true, true));
    server
        .receive(&std::mem::take(&mut client.session.output))
        .unwrap();
    client
        .receive(&std::mem::take(&mut server.session.output))
        .unwrap();
    assert_eq!(client.peer().unwrap(), ("s1", Wire::Plain));
    // Bytes that follow the last handshake record are plaintext, even if they look like a TLS record.
    let first = [23, 3, 3, 0, 1, 42];
    let length = client.session.output.len() + first.len();
    for cut in (0..length).step_by(17).chain(length - 12..length) {
        let (mut client, mut server) = endpoints(&ca, (true, true));
        server
            .receive(&std::mem::take(&mut client.session.output))
            .unwrap();
        client
            .receive(&std::mem::take(&mut server.session.output))
            .unwrap();
        let output = [&*client.session.output, &first].concat();
        // Signatures differ in length.
        let cut = cut.min(output.len());
        server.receive(&output[..cut]).unwrap();
        server.receive(&output[cut..]).unwrap();
        assert_eq!(server.peer().unwrap(), ("k1", Wire::Plain));
        assert_eq!(server.received, first, "cut at {cut}");
    }
}

#[test]
fn key_updates_work_on_an_open_connection() {
    let ca = CertificateAuthority::generate().unwrap();
    let config = node(&ca, "k1").data_client(false);
    let mut client = ClientConnection::new(config, data_name("s1").unwrap()).unwrap();
    let mut server = Endpoint::new(Tls::server(&node(&ca, "s1"), false));
    handshake_with_rustls(&mut client, &mut server).unwrap();
    for round in 0..3 {
        client.refresh_traffic_keys().unwrap();
        io::Write::write_all(&mut client.writer(), b"question").unwrap();
        let mut output = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut output).unwrap();
        }
        server.receive(&output).unwrap();
        assert_eq!(std::mem::take(&mut server.received), b"question", "round {round}");
        let response = server.send(&[Segment::copy(b"answer")]);
        client.read_tls(&mut &*response).unwrap();
        client.process_new_packets().unwrap();
        let mut received = [0; 6];
        io::Read::read_exact(&mut client.reader(), &mut received).unwrap();
        assert_eq!(&received, b"answer", "round {round}");
    }
}

#[test]
fn sending_key_changes_before_its_limit() {
    let ca = CertificateAuthority::generate().unwrap();
    let (mut client, mut server) = endpoints(&ca, (false, false));
    handshake(&mut client, &mut server, usize::MAX).unwrap();
    let Stage::Encrypted(records) = &mut client.session.stage else {
        panic!("not encrypted");
    };
    // rustls allows 2^24 records of AES-GCM.
    assert_eq!(std::mem::replace(&mut records.key_lifetime, 3), 1 << 23);
    let lengths = [(); 7].map(|()| {
        let sent = client.send(&[Segment::copy(b"x")]);
        server.receive(&sent).unwrap();
        sent.len()
    });
    assert_eq!(
        (lengths, &*server.received),
        ([23, 23, 23, 50, 23, 23, 50], &b"xxxxxxx"[..])
    );
}

/// The records are authentic, as those of a faulty node would be. The peer gets an alert.
#[test]
fn records_of_other_types_are_errors_and_padding_is_ignored() {
    let ca = CertificateAuthority::generate().unwrap();
    let unexpected = "the peer sent an unexpected TLS message";
    let oversized = Error::PeerSentOversizedRecord.to_string();
    for (kind, content, result) in [
        (0, &b"data\x17\0\0"[..], Ok(&b"data"[..])),
        (23, b"", Ok(b"")),
        (0, &[0; 9], Err(unexpected)),
        (23, &vec![1; (16 << 10) + 1], Err(&oversized)),
        // Half a key update, one with an invalid request, two in a record, and a session ticket.
        (22, &[24, 0, 0, 1], Err(unexpected)),
        (22, &[24, 0, 0, 1, 2], Err(unexpected)),
        (22, &[24, 0, 0, 1, 0, 24, 0, 0, 1, 0], Err(unexpected)),
        (22, &[4, 0, 0, 1, 0], Err(unexpected)),
        (20, &[1], Err(unexpected)),
    ] {
        let config = node(&ca, "k1").data_client(false);
        let mut client = ClientConnection::new(config, data_name("s1").unwrap()).unwrap();
        let mut server = Endpoint::new(Tls::server(&node(&ca, "s1"), false));
        handshake_with_rustls(&mut client, &mut server).unwrap();
        let (mut key, mut record) = (
            Key::new(client.dangerous_extract_secrets().unwrap().tx).unwrap(),
            Vec::new(),
        );
        key.seal_message(kind, content, &mut record).unwrap();
        let found = server.receive(&record).map_err(|error| error.to_string());
        assert_eq!(found.map(|()| &*server.received), result.map_err(str::to_owned));
        assert_eq!(server.session.output.is_empty(), result.is_ok());
    }
}

#[test]
fn repeated_or_missing_record_is_an_error_that_the_peer_learns() {
    let ca = CertificateAuthority::generate().unwrap();
    for order in [[0, 0], [0, 2]] {
        let (mut client, mut server) = endpoints(&ca, (false, false));
        handshake(&mut client, &mut server, usize::MAX).unwrap();
        let records = [b"a", b"b", b"c"].map(|data| client.send(&[Segment::copy(data)]));
        let result = server.receive(&order.map(|nth| &*records[nth]).concat());
        assert!(matches!(result, Err(TlsError::Tls(Error::DecryptError))) && server.received == b"a");
        let alert = client.receive(&server.session.output);
        std::assert_matches!(
            alert,
            Err(TlsError::Tls(Error::AlertReceived(
                AlertDescription::BadRecordMac
            )))
        );
    }
}

#[test]
fn small_messages_share_a_record() {
    let ca = CertificateAuthority::generate().unwrap();
    let (mut client, mut server) = endpoints(&ca, (false, false));
    handshake(&mut client, &mut server, usize::MAX).unwrap();
    let pieces = [80, 4096, 80, 4096, 80].map(|len| Segment::copy(&vec![1; len]));
    assert_eq!(client.send(&pieces).len(), joined(&pieces).len() + 22);
}

/// Counts the bytes that go to the kernel from the payload's own buffer, and those that the kernel puts into theirs.
#[test]
fn large_payloads_are_sent_and_received_without_a_copy() {
    const LEN: usize = 128 << 10;
    let (ca, pool) = (CertificateAuthority::generate().unwrap(), BufPool::new());
    for plain in [false, true] {
        let (mut client, mut server) = endpoints(&ca, (plain, plain));
        handshake(&mut client, &mut server, usize::MAX).unwrap();
        let (header, bytes) = (header(1, LEN), vec![7; LEN]);
        let (mut pieces, mut places) = (Vec::new(), Vec::new());
        for buf in [(); 4].map(|()| pool.copy_of(&bytes)) {
            places.push(buf.as_ptr_range());
            pieces.push(Segment::copy(&header.encode(header.length, crc32c(&bytes))));
            pieces.push(Segment::whole(buf.into()));
        }
        let sent = client.seal(pieces);
        let in_place = sent.iter().map(Segment::as_slice);
        let in_place = in_place.filter(|piece| places.iter().any(|place| place.contains(&piece.as_ptr())));
        assert!(in_place.map(<[u8]>::len).sum::<usize>() >= 4 * (LEN - 1));

        let (wire, mut messages, mut receives) = (joined(&sent), Messages::new(), Vec::new());
        let ((mut inbox, mut buf), mut wire) = (Inbox::new(Frames::new(), &[], &pool), &*wire);
        while !wire.is_empty() {
            let count = io::Read::read(&mut wire, &mut buf[inbox.receive_offset()..]).unwrap();
            receives.push((buf.as_ptr(), count));
            buf = inbox
                .decode(buf, count, &mut server.session, &pool, &mut messages)
                .unwrap();
        }
        // Only the start of the first payload is unexpected, and arrives in the inbox.
        assert_eq!((messages.len(), receives.len()), (4, 5));
        for ((_, body), (place, count)) in messages.iter().zip(&receives[1..]).skip(1) {
            let Body::Data(data) = body else {
                panic!("{body:?}")
            };
            assert!(data.bytes() == bytes && data.bytes().as_ptr() == *place && *count > LEN - 1024);
        }
    }
}

proptest! {
    /// Arbitrary input from a peer may cause an error, but never a panic.
    #[test]
    fn arbitrary_input_never_panics(
        garbage in proptest::collection::vec(any::<u8>(), 0..200), at in 0_usize..4000, flight in 0..3, chunk_size in 1_usize..3000,
    ) {
        static AUTHORITY: std::sync::LazyLock<CertificateAuthority> = std::sync::LazyLock::new(|| CertificateAuthority::generate().unwrap());
        let (mut client, mut server) = endpoints(&AUTHORITY, (false, false));
        if flight > 0 {
            server.receive(&std::mem::take(&mut client.session.output)).unwrap();
            client.receive(&std::mem::take(&mut server.session.output)).unwrap();
        }
        let mut output = std::mem::take(&mut client.session.output);
        if flight == 2 {
            server.receive(&output).unwrap();
            output = client.send(&[Segment::copy(&[7; 100]), Segment::copy(&[8; 100])]);
        }
        let at = at % output.len();
        let end = (at + garbage.len()).min(output.len());
        output.splice(at..end, garbage);
        for part in output.chunks(chunk_size) {
            if server.receive(part).is_err() {
                break;
            }
        }
    }
}

#[test]
fn messages_are_reassembled_at_any_chunk_size() {
    let payloads = [0, 4096, 0, 1, 40_000, 100];
    let mut stream = Vec::new();
    for (op, length) in (1..).zip(payloads) {
        let payload = vec![u8::try_from(op).unwrap(); length];
        let header = header(op, length);
        stream.extend(header.encode(header.length, crc32c(&payload)));
        stream.extend(payload);
    }
    let pool = BufPool::new();
    for chunk_size in [1, 79, 80, 81, 1000, 4176, stream.len()] {
        let (mut frames, mut messages) = (Frames::new(), Messages::new());
        for part in stream.chunks(chunk_size) {
            frames.feed(part, &pool, &mut messages).unwrap();
        }
        assert!(frames.is_at_boundary());
        let found: Vec<_> = messages
            .iter()
            .map(|(header, body)| {
                let bytes = match body {
                    Body::Data(data) => data.bytes().to_vec(),
                    Body::Bytes(_) | Body::None => Vec::new(),
                };
                assert!(bytes.iter().all(|byte| u64::from(*byte) == header.op.0));
                (header.op.0, bytes.len())
            })
            .collect();
        assert_eq!(
            found,
            (1..).zip(payloads).collect::<Vec<_>>(),
            "chunks of {chunk_size} bytes"
        );
    }
}
