//! Channels over real sockets.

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
use stor_device::{BufPool, Choice, Reactor, Shared};
use stor_pki::{Authority, Identity, data_name};
use stor_replication::ids::OpId;

use super::tests::{header, node, trust};
use super::tls::{Tls, TlsError};
use super::*;

/// The token of a receive is the number of its end, that of a send ten more.
struct Sockets {
    reactor: Reactor,
    pool: BufPool,
    ends: Vec<Channel>,
    heard: Messages,
    /// How large the inboxes were, receive by receive.
    inboxes: Vec<usize>,
}

impl Sockets {
    fn new() -> Self {
        Self {
            reactor: Reactor::new(Choice::Auto).unwrap(),
            pool: BufPool::new(),
            ends: Vec::new(),
            heard: Messages::new(),
            inboxes: Vec::new(),
        }
    }

    fn add(&mut self, tls: Result<Tls, TlsError>, socket: UnixStream) {
        let fd = self.reactor.register(socket.into()).unwrap();
        let token = self.ends.len() as u64;
        let (reactor, pool) = (&mut self.reactor, &self.pool);
        let channel = Channel::new(fd, tls.unwrap(), (token, token + 10), reactor, pool);
        self.ends.push(channel.unwrap());
    }

    /// Does what there is to do; waits for something.
    fn turn(&mut self) -> Result<(), ChannelError> {
        let mut completions = Vec::new();
        let (reactor, pool) = (&mut self.reactor, &self.pool);
        reactor
            .wait(Some(Duration::from_secs(1)), &mut completions)
            .unwrap();
        for completion in completions {
            let token = usize::try_from(completion.token).unwrap();
            let end = &mut self.ends[token % 10];
            if token < 10 {
                self.inboxes.extend(completion.buf.as_ref().map(|buf| buf.len()));
                end.received(completion, reactor, pool, &mut self.heard)?;
                end.flush(reactor, pool)?;
            } else {
                end.sent(completion, reactor, pool)?;
            }
        }
        Ok(())
    }
}

#[test]
fn what_somebody_says_who_is_no_node_is_not_heard_even_if_it_comes_with_the_handshake() {
    let authority = Authority::generate().unwrap();
    let (mut theirs, ours) = UnixStream::pair().unwrap();
    let mut sockets = Sockets::new();
    sockets.add(Tls::server(&node(&authority, "s1"), false), ours);
    let controller = trust(&authority, &Identity::controller("c1")).data_client(false);
    let mut client = ClientConnection::new(controller, data_name("s1").unwrap()).unwrap();
    client.write_tls(&mut theirs).unwrap();
    while !sockets.ends[0].sending {
        sockets.turn().unwrap();
    }
    while client.is_handshaking() {
        sockets.turn().unwrap();
        client.read_tls(&mut theirs).unwrap();
        client.process_new_packets().unwrap();
    }
    client.writer().write_all(&header(1, 0).encode(0, 0)).unwrap();
    let mut said = Vec::new();
    while client.wants_write() {
        client.write_tls(&mut said).unwrap();
    }
    theirs.write_all(&said).unwrap();
    let refused = loop {
        if let Err(error) = sockets.turn() {
            break error;
        }
    };
    assert!(
        matches!(refused, ChannelError::Tls(TlsError::NotANode)),
        "{refused}"
    );
    assert!(sockets.heard.is_empty(), "{:?}", sockets.heard);
}

#[test]
fn a_backlog_is_encrypted_as_it_leaves() {
    let authority = Authority::generate().unwrap();
    let (one, other) = UnixStream::pair().unwrap();
    let mut sockets = Sockets::new();
    sockets.add(Tls::client(&node(&authority, "k1"), "s1", false), one);
    sockets.add(Tls::server(&node(&authority, "s1"), false), other);
    let (count, length) = (64, 64 << 10);
    for op in 1..=count {
        let bytes = vec![u8::try_from(op).unwrap(); length];
        let data = Data::whole(Shared::from(sockets.pool.copy_of(&bytes)));
        // Before it is known who is there: it waits.
        sockets.ends[0].push(&header(op, length), Body::Data(data));
    }
    let all = sockets.ends[0].out_bytes;
    while sockets.ends[0].peer().is_none() {
        assert_eq!(sockets.ends[0].out_bytes, all);
        sockets.turn().unwrap();
    }
    let waits = sockets.ends[0].out_bytes;
    assert!(
        waits < all && all - waits < 2 * SEALED,
        "{waits} of {all} bytes wait"
    );
    while sockets.heard.len() < usize::try_from(count).unwrap() {
        sockets.turn().unwrap();
    }
    assert_eq!(sockets.ends[0].out_bytes, 0);
    for (op, (header, body)) in (1..).zip(&sockets.heard) {
        let Body::Data(data) = body else {
            panic!("{body:?}")
        };
        assert_eq!((header.op, data.len()), (OpId(op), length));
        assert!(data.buffer.iter().all(|byte| u64::from(*byte) == op));
    }
}

#[test]
fn the_inbox_is_large_only_while_a_large_payload_comes() {
    let authority = Authority::generate().unwrap();
    let (one, other) = UnixStream::pair().unwrap();
    let mut sockets = Sockets::new();
    sockets.add(Tls::client(&node(&authority, "k1"), "s1", false), one);
    sockets.add(Tls::server(&node(&authority, "s1"), false), other);
    let mut hear = |length: usize| {
        sockets.inboxes.clear();
        sockets.heard.clear();
        let data = Data::whole(Shared::from(sockets.pool.copy_of(&vec![7; length])));
        sockets.ends[0].push(&header(1, length), Body::Data(data));
        let (reactor, pool) = (&mut sockets.reactor, &sockets.pool);
        sockets.ends[0].flush(reactor, pool).unwrap();
        while sockets.heard.is_empty() {
            sockets.turn().unwrap();
        }
        std::mem::take(&mut sockets.inboxes)
    };
    assert!(hear(4096).iter().all(|size| *size == INBOX));
    let sizes = hear(1 << 20);
    assert_eq!((sizes.first(), sizes.last()), (Some(&INBOX), Some(&LARGE)));
    assert!(hear(4096).iter().all(|size| *size == INBOX));
}
