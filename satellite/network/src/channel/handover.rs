//! Handover of an authenticated connection to another thread.
//!
//! Descriptors and buffers belong to one thread's reactor and buffer pool. A [`Detached`] connection has its
//! own socket and a copy of every byte that was received but not handled: the decoded messages, the
//! incomplete frame and the incomplete TLS record. No operation may be in flight on the socket, because the
//! bytes of a cancelled one would be lost.

use std::io;
use std::os::fd::OwnedFd;

use stor_device::{Buf, BufPool, Reactor};
use stor_replication::body::Body;
use stor_replication::wire::Header;

use super::frames::DetachedFrames;
use super::inbox::Inbox;
use super::session::Session;
use super::{Channel, Messages};
use crate::payload::Data;

/// A connection that belongs to no thread. Dropping it closes the socket.
#[derive(Debug)]
pub struct Detached {
    socket: OwnedFd,
    session: Session,
    messages: Vec<(Header, Body<Vec<u8>>)>,
    frames: DetachedFrames,
    /// The incomplete TLS record.
    record: Vec<u8>,
}

impl Channel {
    /// Removes the connection from `reactor`. `buf` is the result of the last [`Channel::decode`], and
    /// `messages` are those that the next owner must handle. Fails, and closes the connection, if
    /// [`Channel::is_sending`].
    pub fn detach(self, buf: Buf, messages: Messages, reactor: &mut Reactor) -> io::Result<Detached> {
        let socket = reactor
            .descriptor(self.fd)
            .map(|socket| socket.try_clone_to_owned());
        reactor.close(self.fd);
        let socket = socket.filter(|_| !self.is_sending());
        let socket =
            socket.ok_or_else(|| io::Error::other("the connection is closed or still sending"))??;
        let (frames, record) = self.inbox.into_parts(buf);
        Ok(Detached {
            socket,
            session: self.session,
            messages: map_data(messages, |data: Data| data.bytes().to_vec()).collect(),
            frames: frames.detach(),
            record,
        })
    }
}

impl Detached {
    /// Adds the connection to this thread's reactor and submits the next receive. Appends the messages that
    /// were already decoded.
    pub fn attach(
        self,
        tokens: (u64, u64),
        reactor: &mut Reactor,
        pool: &BufPool,
        messages: &mut Messages,
    ) -> io::Result<Channel> {
        let (inbox, buf) = Inbox::new(self.frames.attach(pool), &self.record, pool);
        let channel = Channel::with(reactor.register(self.socket)?, tokens, self.session, inbox);
        let copy = |bytes: Vec<u8>| Data::whole(pool.copy_of(&bytes).into());
        messages.extend(map_data(self.messages, copy));
        channel.receive_next(buf, reactor);
        Ok(channel)
    }
}

/// Converts the volume data in `messages`.
fn map_data<A, B>(
    messages: Vec<(Header, Body<A>)>,
    convert: impl Fn(A) -> B,
) -> impl Iterator<Item = (Header, Body<B>)> {
    messages.into_iter().map(move |(header, body)| match body {
        Body::None => (header, Body::None),
        Body::Data(data) => (header, Body::Data(convert(data))),
        Body::Bytes(bytes) => (header, Body::Bytes(bytes)),
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::panic, reason = "tests")]
mod tests {
    use std::io::Write as _;
    use std::net::{TcpListener, TcpStream};

    use stor_device::BackendChoice;
    use stor_pki::{CertificateAuthority, DataStream};
    use stor_replication::ids::OpId;
    use stor_replication::wire::{Kind, crc32c};

    use super::*;
    use crate::channel::fuzzing::header;
    use crate::channel::tests::node;
    use crate::channel::tls::Tls;

    const TOKENS: (u64, u64) = (0, 1);

    /// Writes with large and small payloads, between long runs of bare headers. Receives therefore end inside
    /// headers, payloads and TLS records.
    fn sent_messages() -> Vec<(Header, Vec<u8>)> {
        let message = |op: u64| {
            let length = match op % 1000 {
                1 => 256 << 10,
                2..10 => 4096,
                _ => 0,
            };
            let kind = if length == 0 { Kind::Flush } else { Kind::Write };
            let payload = (0..length).map(|at| u8::try_from(at % 251).unwrap()).collect();
            (
                Header {
                    kind,
                    op: OpId(op),
                    ..header(op, length)
                },
                payload,
            )
        };
        (0..3000).map(message).collect()
    }

    #[test]
    fn handover_after_every_receive_loses_no_byte() {
        for plain in [false, true] {
            let ca = CertificateAuthority::generate().unwrap();
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let (trust, sent) = (node(&ca, "k1"), sent_messages());
            let mut bytes = Vec::new();
            for (header, payload) in &sent {
                bytes.extend(header.encode(u32::try_from(payload.len()).unwrap(), crc32c(payload)));
                bytes.extend(payload);
            }
            let client = std::thread::spawn(move || {
                let mut stream = DataStream::new(&trust, "s1", plain, socket).unwrap();
                stream.write_all(&bytes).and_then(|()| stream.flush()).unwrap();
                stream
            });
            let tls = Tls::server(&node(&ca, "s1"), plain).unwrap();
            let (received, handovers) = receive(listener.accept().unwrap().0, tls, sent.len());
            assert!(handovers > 10, "{handovers} handovers");
            for ((header, body), (sent_header, payload)) in received.iter().zip(&sent) {
                let data = match body {
                    Body::Data(data) => data.bytes(),
                    other => other.bytes(),
                };
                assert!(header == sent_header && data == payload, "{header:?}");
            }
            client.join().unwrap();
        }
    }

    /// Receives `count` messages, and moves the connection between two reactors whenever it can. Returns the
    /// messages and the number of handovers.
    fn receive(socket: TcpStream, tls: Tls, count: usize) -> (Messages, usize) {
        let side = |backend| (Reactor::new(backend).unwrap(), BufPool::new());
        let (mut here, mut there) = (side(BackendChoice::Auto), side(BackendChoice::Epoll));
        let fd = here.0.register(socket.into()).unwrap();
        let mut channel = Channel::new(fd, tls, TOKENS, &mut here.0, &here.1).unwrap();
        let (mut received, mut handovers, mut completions) = (Messages::new(), 0, Vec::new());
        while received.len() < count {
            here.0.wait(None, &mut completions).unwrap();
            for completion in completions.drain(..) {
                let (reactor, pool) = (&mut here.0, &here.1);
                if completion.token == TOKENS.1 {
                    channel.sent(completion, reactor, pool).unwrap();
                    continue;
                }
                let mut messages = Messages::new();
                let inbox = channel.decode(completion, reactor, pool, &mut messages).unwrap();
                if channel.peer().is_none() || channel.is_sending() {
                    received.append(&mut messages);
                    channel.receive_next(inbox, reactor);
                    channel.flush(reactor, pool).unwrap();
                    continue;
                }
                let detached = channel.detach(inbox, messages, reactor).unwrap();
                std::mem::swap(&mut here, &mut there);
                channel = detached
                    .attach(TOKENS, &mut here.0, &here.1, &mut received)
                    .unwrap();
                handovers += 1;
            }
        }
        (received, handovers)
    }
}
