//! Channel tests over real sockets.

#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "tests"
)]

use std::io::Write as _;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustls::ClientConnection;
use stor_device::{BackendChoice, BufPool, Reactor, Shared};
use stor_pki::{CertificateAuthority, Identity, data_name};
use stor_replication::ids::OpId;

use super::fuzzing::header;
use super::tests::{node, trust};
use super::tls::{Tls, TlsError};
use super::*;

/// Channel ends on one reactor. The receive token of an end is its index, and its send token is the index
/// plus ten.
struct Sockets {
    reactor: Reactor,
    pool: BufPool,
    ends: Vec<Channel>,
    received: Messages,
}

impl Sockets {
    fn new() -> Self {
        Self {
            reactor: Reactor::new(BackendChoice::Auto).unwrap(),
            pool: BufPool::new(),
            ends: Vec::new(),
            received: Messages::new(),
        }
    }

    fn add(&mut self, tls: Result<Tls, TlsError>, socket: UnixStream) {
        let fd = self.reactor.register(socket.into()).unwrap();
        let token = self.ends.len() as u64;
        let (reactor, pool) = (&mut self.reactor, &self.pool);
        let channel = Channel::new(fd, tls.unwrap(), (token, token + 10), reactor, pool);
        self.ends.push(channel.unwrap());
    }

    /// Waits for completions and handles them.
    fn poll(&mut self) -> Result<(), ChannelError> {
        let mut completions = Vec::new();
        let (reactor, pool) = (&mut self.reactor, &self.pool);
        reactor
            .wait(Some(Duration::from_secs(1)), &mut completions)
            .unwrap();
        for completion in completions {
            let token = usize::try_from(completion.token).unwrap();
            let end = &mut self.ends[token % 10];
            if token < 10 {
                end.received(completion, reactor, pool, &mut self.received)?;
                end.flush(reactor, pool)?;
            } else {
                end.sent(completion, reactor, pool)?;
            }
        }
        Ok(())
    }
}

#[test]
fn messages_from_a_non_node_sent_with_the_handshake_are_discarded() {
    let ca = CertificateAuthority::generate().unwrap();
    let (mut theirs, ours) = UnixStream::pair().unwrap();
    let mut sockets = Sockets::new();
    sockets.add(Tls::server(&node(&ca, "s1"), false), ours);
    let controller = trust(&ca, &Identity::controller("c1")).data_client(false);
    let mut client = ClientConnection::new(controller, data_name("s1").unwrap()).unwrap();
    client.write_tls(&mut theirs).unwrap();
    while !sockets.ends[0].sending {
        sockets.poll().unwrap();
    }
    while client.is_handshaking() {
        sockets.poll().unwrap();
        client.read_tls(&mut theirs).unwrap();
        client.process_new_packets().unwrap();
    }
    client.writer().write_all(&header(1, 0).encode(0, 0)).unwrap();
    let mut output = Vec::new();
    while client.wants_write() {
        client.write_tls(&mut output).unwrap();
    }
    theirs.write_all(&output).unwrap();
    let rejection = loop {
        if let Err(error) = sockets.poll() {
            break error;
        }
    };
    assert!(
        matches!(rejection, ChannelError::Tls(TlsError::NotANode)),
        "{rejection}"
    );
    assert!(sockets.received.is_empty(), "{:?}", sockets.received);
}

#[test]
fn backlog_is_encrypted_in_batches() {
    let ca = CertificateAuthority::generate().unwrap();
    let (one, other) = UnixStream::pair().unwrap();
    let mut sockets = Sockets::new();
    sockets.add(Tls::client(&node(&ca, "k1"), "s1", false), one);
    sockets.add(Tls::server(&node(&ca, "s1"), false), other);
    let (count, length) = (64, 64 << 10);
    for op in 1..=count {
        let bytes = vec![u8::try_from(op).unwrap(); length];
        let data = Data::whole(Shared::from(sockets.pool.copy_of(&bytes)));
        // Frames stay queued until the peer is authenticated.
        sockets.ends[0].push(&header(op, length), Body::Data(data));
    }
    let all = sockets.ends[0].out_bytes;
    while sockets.ends[0].peer().is_none() {
        assert_eq!(sockets.ends[0].out_bytes, all);
        sockets.poll().unwrap();
    }
    let queued = sockets.ends[0].out_bytes;
    assert!(
        queued < all && all - queued < 2 * SEND_BATCH_BYTES,
        "{queued} of {all} bytes are queued"
    );
    while sockets.received.len() < usize::try_from(count).unwrap() {
        sockets.poll().unwrap();
    }
    assert_eq!(sockets.ends[0].out_bytes, 0);
    for (op, (header, body)) in (1..).zip(&sockets.received) {
        let Body::Data(data) = body else {
            panic!("{body:?}")
        };
        assert_eq!((header.op, data.len()), (OpId(op), length));
        assert!(data.bytes().iter().all(|byte| u64::from(*byte) == op));
    }
}

#[test]
fn peer_of_an_old_release_is_refused_by_both_ends() {
    let ca = CertificateAuthority::generate().unwrap();
    for (sender, name) in [(0, "k1"), (1, "s1")] {
        let (one, other) = UnixStream::pair().unwrap();
        let mut sockets = Sockets::new();
        sockets.add(Tls::client(&node(&ca, "k1"), "s1", false), one);
        sockets.add(Tls::server(&node(&ca, "s1"), false), other);
        // These are the features of release 0.4.0.
        let mut old = header(1, 0).encode(0, 0);
        old[70..72].copy_from_slice(&0x2007_u16.to_le_bytes());
        let checksum = crc32c(&old[..HEADER - 4]);
        old[HEADER - 4..].copy_from_slice(&checksum.to_le_bytes());
        sockets.ends[sender].out.push(Segment::copy(&old));
        let refusal = loop {
            if let Err(error) = sockets.poll() {
                break error.to_string();
            }
        };
        let expected = format!("the peer on node {name} runs a release before 0.5.0");
        assert!(refusal.starts_with(&expected), "{refusal}");
        assert!(sockets.received.is_empty(), "{:?}", sockets.received);
    }
}
