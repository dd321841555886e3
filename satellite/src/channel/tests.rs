//! Two ends of a connection in memory: what goes over the wire is in the hands of the test.

#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "tests"
)]

use std::sync::Arc;

use proptest::prelude::*;
use rustls::{AlertDescription, CertificateError, ClientConnection, ConnectionTrafficSecrets, Error};
use stor_device::{BufPool, Piece, Shared};
use stor_pki::{Authority, Credentials, Identity, Trust, Wire, data_name};
use stor_replication::ids::{OpId, ReplicaId, View, VolumeId};
use stor_replication::wire::{Header, Kind, Status, crc32c};

use super::frames::Frames;
use super::tls::{Failed, Tls, TlsError};
use super::*;

pub(super) fn trust(authority: &Authority, who: &Identity) -> Trust {
    Trust::new(Credentials::issue(authority, who, &[]).unwrap()).unwrap()
}

pub(super) fn node(authority: &Authority, name: &str) -> Trust {
    trust(authority, &Identity::node(name))
}

struct End {
    tls: Tls,
    inbox: Vec<u8>,
    /// To be sent.
    notes: Vec<u8>,
    heard: Vec<u8>,
}

impl End {
    fn new(tls: Result<Tls, TlsError>) -> Self {
        let mut end = Self {
            tls: tls.unwrap(),
            inbox: Vec::new(),
            notes: Vec::new(),
            heard: Vec::new(),
        };
        end.hear(&[]).unwrap();
        end
    }

    fn hear(&mut self, bytes: &[u8]) -> Result<(), TlsError> {
        self.inbox.extend(bytes);
        let heard = &mut self.heard;
        let take = &mut |plain: &[u8]| {
            heard.extend(plain);
            Ok(())
        };
        match self.tls.open(&mut self.inbox, &mut self.notes, take) {
            Ok(used) => drop(self.inbox.drain(..used)),
            Err(Failed::Tls(error)) => return Err(error),
            Err(Failed::Wire(error)) => panic!("{error}"),
        }
        Ok(())
    }

    fn say(&mut self, pieces: &[Piece]) -> Vec<u8> {
        let (pool, mut sealed) = (BufPool::new(), Vec::new());
        self.tls.seal(pieces, &pool, &mut sealed).unwrap();
        let notes = std::mem::take(&mut self.notes).into_iter();
        notes
            .chain(sealed.iter().flat_map(|piece| piece.as_slice().to_vec()))
            .collect()
    }
}

/// An engine's end on k1, and the one of a replica on s1.
fn ends(authority: &Authority, plain: (bool, bool)) -> (End, End) {
    let client = Tls::client(&node(authority, "k1"), "s1", plain.0);
    let server = Tls::server(&node(authority, "s1"), plain.1);
    (End::new(client), End::new(server))
}

/// Lets both speak until they have nothing to say, in portions. The first error, and whose.
fn shake(client: &mut End, server: &mut End, portion: usize) -> Result<(), (&'static str, TlsError)> {
    while !client.notes.is_empty() || !server.notes.is_empty() {
        for part in std::mem::take(&mut client.notes).chunks(portion) {
            server.hear(part).map_err(|error| ("server", error))?;
        }
        for part in std::mem::take(&mut server.notes).chunks(portion) {
            client.hear(part).map_err(|error| ("client", error))?;
        }
    }
    Ok(())
}

#[test]
fn both_know_who_the_other_is_whatever_the_portions_in_which_they_hear_it() {
    let authority = Authority::generate().unwrap();
    for portion in [1, 4, 5, 6, 100, 1000, usize::MAX] {
        let (mut client, mut server) = ends(&authority, (false, false));
        shake(&mut client, &mut server, portion).unwrap();
        assert!(client.tls.is_ready() && server.tls.is_ready());
        assert_eq!(client.tls.peer().unwrap(), ("s1".to_owned(), Wire::Sealed));
        assert_eq!(server.tls.peer().unwrap(), ("k1".to_owned(), Wire::Sealed));
    }
}

#[test]
fn what_is_said_arrives_and_is_not_seen_on_the_way() {
    let authority = Authority::generate().unwrap();
    let (mut client, mut server) = ends(&authority, (false, false));
    shake(&mut client, &mut server, usize::MAX).unwrap();
    let pool = BufPool::new();
    for length in [1, 80, 4096, 16_319, 16_320, 16_321, 70_000, 1 << 20] {
        let bytes: Vec<u8> = (0..length).map(|at| u8::try_from(at % 251).unwrap()).collect();
        let pieces = [
            Piece::copy(b"head"),
            Piece::whole(Shared::from(pool.copy_of(&bytes))),
            Piece::Bytes(bytes.clone().into()),
        ];
        let sealed = client.say(&pieces);
        let expected: Vec<u8> = [b"head".as_slice(), &bytes, &bytes].concat();
        assert!(length < 80 || !sealed.windows(16).any(|part| part == &bytes[..16]));
        assert!(sealed.len() < expected.len() + 22 * (expected.len() / 16_000 + 2));
        for part in sealed.chunks(30_000) {
            server.hear(part).unwrap();
        }
        assert!(std::mem::take(&mut server.heard) == expected, "{length} bytes");
    }
    let answer = server.say(&[Piece::copy(b"done")]);
    client.hear(&answer).unwrap();
    assert_eq!(client.heard, b"done");
}

#[test]
fn nobody_gets_through_who_is_not_expected_and_both_know_why() {
    let (authority, foreign) = (Authority::generate().unwrap(), Authority::generate().unwrap());
    let (k1, s1) = (node(&authority, "k1"), node(&authority, "s1"));
    let c1 = trust(&authority, &Identity::controller("c1"));
    let meet = |client: &Trust, server: &Trust| {
        let mut client = End::new(Tls::client(client, "s1", false));
        let mut server = End::new(Tls::server(server, false));
        let failed = shake(&mut client, &mut server, usize::MAX);
        (client, server, failed)
    };
    // The replica's node is another one, or none.
    for other in [&node(&authority, "s2"), &c1] {
        let (client, mut server, failed) = meet(&k1, other);
        let Err(("client", TlsError::Tls(Error::InvalidCertificate(wrong)))) = failed else {
            panic!("{failed:?}");
        };
        assert!(
            matches!(wrong, CertificateError::NotValidForNameContext { .. }),
            "{wrong}"
        );
        let told = server.hear(&client.notes);
        assert!(
            matches!(told, Err(TlsError::Tls(Error::AlertReceived(_)))),
            "{told:?}"
        );
    }
    // Of another cluster, either of them.
    // All authorities have the same name.
    let unknown = Error::InvalidCertificate(CertificateError::BadSignature);
    let (_, _, failed) = meet(&k1, &node(&foreign, "s1"));
    assert!(
        matches!(&failed, Err(("client", TlsError::Tls(error))) if *error == unknown),
        "{failed:?}"
    );
    let mut client = End::new(Tls::client(&k1, "s1", false));
    // It believes this cluster, and has a certificate of another.
    let posed = Credentials::issue(&foreign, &Identity::node("k1"), &[]).unwrap();
    let mut config = rustls::ClientConfig::clone(&k1.data_client(false));
    let posed = Trust::new(posed).unwrap().data_client(false);
    config.client_auth_cert_resolver = Arc::clone(&posed.client_auth_cert_resolver);
    let posing = Arc::new(config);
    for (config, alert) in [
        (posing, AlertDescription::DecryptError),
        (
            Arc::new(without_certificate(&k1)),
            AlertDescription::CertificateRequired,
        ),
    ] {
        let mut stranger = ClientConnection::new(config, data_name("s1").unwrap()).unwrap();
        let mut server = End::new(Tls::server(&s1, false));
        let refused = speak(&mut stranger, &mut server).unwrap_err();
        assert!(matches!(refused, TlsError::Tls(_)), "{refused}");
        stranger.read_tls(&mut &*server.notes).unwrap();
        assert_eq!(stranger.process_new_packets(), Err(Error::AlertReceived(alert)));
    }
    // A controller has no business here.
    let (mut controller, mut server, failed) = meet(&c1, &s1);
    failed.unwrap();
    assert!(matches!(server.tls.peer(), Err(TlsError::NotANode)));
    shake(&mut controller, &mut server, usize::MAX).unwrap();
    // Nor has who does not speak TLS.
    assert!(matches!(client.hear(b"StW1 and more"), Err(TlsError::NotTls)));
}

fn without_certificate(trust: &Trust) -> rustls::ClientConfig {
    let mut config = rustls::ClientConfig::clone(&trust.data_client(false));
    config.client_auth_cert_resolver = Arc::new(Nothing);
    config
}

/// Has no certificate.
#[derive(Debug)]
struct Nothing;

impl rustls::client::ResolvesClientCert for Nothing {
    fn resolve(&self, _: &[&[u8]], _: &[rustls::SignatureScheme]) -> Option<Arc<rustls::sign::CertifiedKey>> {
        None
    }

    fn has_certs(&self) -> bool {
        false
    }
}

/// The same with a client that is rustls' own.
fn speak(client: &mut ClientConnection, server: &mut End) -> Result<(), TlsError> {
    while client.wants_write() || !server.notes.is_empty() {
        let mut said = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut said).unwrap();
        }
        server.hear(&said)?;
        let notes = std::mem::take(&mut server.notes);
        let mut rest = &*notes;
        while !rest.is_empty() {
            client.read_tls(&mut rest).unwrap();
            client.process_new_packets().unwrap();
        }
    }
    Ok(())
}

#[test]
fn new_papers_count_from_the_next_connection_on() {
    let (old, new) = (Authority::generate().unwrap(), Authority::generate().unwrap());
    let (k1, s1) = (node(&old, "k1"), node(&old, "s1"));
    let meet = || {
        let mut client = End::new(Tls::client(&k1, "s1", false));
        let mut server = End::new(Tls::server(&s1, false));
        shake(&mut client, &mut server, usize::MAX).map(|()| (client, server))
    };
    let (mut client, mut server) = meet().unwrap();
    let papers = |name| Credentials::issue(&new, &Identity::node(name), &[]).unwrap();
    s1.replace(papers("s1")).unwrap();
    assert!(meet().is_err());
    k1.replace(papers("k1")).unwrap();
    meet().unwrap();
    server.hear(&client.say(&[Piece::copy(b"still here")])).unwrap();
    assert_eq!(server.heard, b"still here");
}

#[test]
fn it_is_plain_only_if_both_were_told_and_begins_right_behind_the_handshake() {
    let authority = Authority::generate().unwrap();
    for plain in [(true, false), (false, true)] {
        let (mut client, mut server) = ends(&authority, plain);
        shake(&mut client, &mut server, usize::MAX).unwrap();
        assert_eq!(client.tls.peer().unwrap().1, Wire::Sealed);
        assert_eq!(server.tls.peer().unwrap().1, Wire::Sealed);
    }
    let (mut client, mut server) = ends(&authority, (true, true));
    server.hear(&std::mem::take(&mut client.notes)).unwrap();
    client.hear(&std::mem::take(&mut server.notes)).unwrap();
    assert_eq!(client.tls.peer().unwrap(), ("s1".to_owned(), Wire::Plain));
    // What comes with the last words of the handshake, even if it looks like a record.
    let first = [23, 3, 3, 0, 1, 42];
    let length = client.notes.len() + first.len();
    for cut in (0..length).step_by(17).chain(length - 12..length) {
        let (mut client, mut server) = ends(&authority, (true, true));
        server.hear(&std::mem::take(&mut client.notes)).unwrap();
        client.hear(&std::mem::take(&mut server.notes)).unwrap();
        let said = [&*client.notes, &first].concat();
        // Signatures differ in length.
        let cut = cut.min(said.len());
        server.hear(&said[..cut]).unwrap();
        if server.tls.is_ready() {
            server.inbox.extend(&said[cut..]);
        } else {
            server.hear(&said[cut..]).unwrap();
        }
        assert_eq!(server.tls.peer().unwrap(), ("k1".to_owned(), Wire::Plain));
        assert_eq!(server.inbox, first, "cut at {cut}");
    }
}

#[test]
fn keys_are_changed_on_the_way() {
    let authority = Authority::generate().unwrap();
    let config = node(&authority, "k1").data_client(false);
    let mut client = ClientConnection::new(config, data_name("s1").unwrap()).unwrap();
    let mut server = End::new(Tls::server(&node(&authority, "s1"), false));
    speak(&mut client, &mut server).unwrap();
    for turn in 0..3 {
        client.refresh_traffic_keys().unwrap();
        io::Write::write_all(&mut client.writer(), b"question").unwrap();
        let mut said = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut said).unwrap();
        }
        server.hear(&said).unwrap();
        assert_eq!(std::mem::take(&mut server.heard), b"question", "turn {turn}");
        let answer = server.say(&[Piece::copy(b"answer")]);
        client.read_tls(&mut &*answer).unwrap();
        client.process_new_packets().unwrap();
        let mut heard = [0; 6];
        io::Read::read_exact(&mut client.reader(), &mut heard).unwrap();
        assert_eq!(&heard, b"answer", "turn {turn}");
    }
}

/// Encrypts a record as a client would that does not keep to the rules.
fn forge(client: ClientConnection, kind: u8, content: &[u8]) -> Vec<u8> {
    use ring::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
    let (number, secrets) = client.dangerous_extract_secrets().unwrap().tx;
    let ConnectionTrafficSecrets::Aes128Gcm { key, iv } = secrets else {
        panic!("another cipher");
    };
    let mut nonce: [u8; 12] = iv.as_ref().try_into().unwrap();
    for (byte, number) in nonce[4..].iter_mut().zip(number.to_be_bytes()) {
        *byte ^= number;
    }
    let mut record = [content, &[kind]].concat();
    let length = u16::try_from(record.len() + 16).unwrap().to_be_bytes();
    let head = [23, 3, 3, length[0], length[1]];
    let key = LessSafeKey::new(UnboundKey::new(&AES_128_GCM, key.as_ref()).unwrap());
    let nonce = Nonce::assume_unique_for_key(nonce);
    key.seal_in_place_append_tag(nonce, Aad::from(head), &mut record)
        .unwrap();
    [&head, &*record].concat()
}

#[test]
fn half_a_message_of_tls_between_data_ends_the_connection_and_nothing_else() {
    let authority = Authority::generate().unwrap();
    let mut config = rustls::ClientConfig::clone(&node(&authority, "k1").data_client(false));
    config.enable_secret_extraction = true;
    let mut client = ClientConnection::new(Arc::new(config), data_name("s1").unwrap()).unwrap();
    let mut server = End::new(Tls::server(&node(&authority, "s1"), false));
    speak(&mut client, &mut server).unwrap();
    // New keys are announced, and not how.
    let half = forge(client, 22, &[24, 0, 0, 1]);
    let heard = server.hear(&half);
    assert!(matches!(heard, Err(TlsError::OutOfTurn)), "{heard:?}");
}

proptest! {
    /// Whatever a stranger sends: an error or nothing, and no panic.
    #[test]
    fn strangers_do_no_harm(
        rubbish in proptest::collection::vec(any::<u8>(), 0..200), at in 0_usize..4000, flight in 0..3, portion in 1_usize..3000,
    ) {
        static AUTHORITY: std::sync::LazyLock<Authority> = std::sync::LazyLock::new(|| Authority::generate().unwrap());
        let (mut client, mut server) = ends(&AUTHORITY, (false, false));
        if flight > 0 {
            server.hear(&std::mem::take(&mut client.notes)).unwrap();
            client.hear(&std::mem::take(&mut server.notes)).unwrap();
        }
        let mut said = std::mem::take(&mut client.notes);
        if flight == 2 {
            server.hear(&said).unwrap();
            said = client.say(&[Piece::copy(&[7; 100]), Piece::copy(&[8; 100])]);
        }
        let at = at % said.len();
        let end = (at + rubbish.len()).min(said.len());
        said.splice(at..end, rubbish);
        for part in said.chunks(portion) {
            if server.hear(part).is_err() {
                break;
            }
        }
    }
}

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

#[test]
fn messages_come_out_whole_whatever_the_portions() {
    let payloads = [0, 4096, 0, 1, 40_000, 100];
    let mut stream = Vec::new();
    for (op, length) in (1..).zip(payloads) {
        let payload = vec![u8::try_from(op).unwrap(); length];
        let header = header(op, length);
        stream.extend(header.encode(header.length, crc32c(&payload)));
        stream.extend(payload);
    }
    let pool = BufPool::new();
    for portion in [1, 79, 80, 81, 1000, 4176, stream.len()] {
        let (mut frames, mut messages) = (Frames::new(), Messages::new());
        for part in stream.chunks(portion) {
            frames.take(part, &pool, &mut messages).unwrap();
        }
        assert!(frames.is_between());
        let found: Vec<_> = messages
            .iter()
            .map(|(header, body)| {
                let bytes = match body {
                    Body::Data(data) => data.buffer.to_vec(),
                    Body::Bytes(_) | Body::None => Vec::new(),
                };
                assert!(bytes.iter().all(|byte| u64::from(*byte) == header.op.0));
                (header.op.0, bytes.len())
            })
            .collect();
        assert_eq!(
            found,
            (1..).zip(payloads).collect::<Vec<_>>(),
            "portions of {portion}"
        );
    }
}
