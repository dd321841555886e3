//! File descriptor passing over unix sockets (`SCM_RIGHTS`).
//!
//! A stream socket does not preserve message boundaries, so the caller must frame its messages. The
//! descriptors arrive with the first byte of the message that they were sent with. A non-blocking socket
//! returns `WouldBlock` as usual.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::cmsg_space;
use rustix::io::retry_on_intr;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

/// Maximum number of descriptors in one message.
pub const MAX_FDS: usize = 4;

/// The result of one receive call.
#[derive(Debug)]
pub struct Received {
    /// The number of bytes received. Zero means the end of the stream.
    pub count: usize,
    /// The received descriptors, with close-on-exec set.
    pub fds: Vec<OwnedFd>,
}

/// Sends bytes with descriptors and returns the number of bytes sent. The descriptors travel with the first
/// byte, so send any remainder without them.
pub fn send(socket: impl AsFd, bytes: &[u8], fds: &[BorrowedFd<'_>]) -> io::Result<usize> {
    if fds.len() > MAX_FDS || (bytes.is_empty() && !fds.is_empty()) {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "a message can carry at most four descriptors, and needs at least one byte of data to carry any",
        ));
    }
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(MAX_FDS))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !fds.is_empty() && !control.push(SendAncillaryMessage::ScmRights(fds)) {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "the descriptors do not fit in the control message buffer",
        ));
    }
    let message = [IoSlice::new(bytes)];
    Ok(retry_on_intr(|| {
        sendmsg(&socket, &message, &mut control, SendFlags::NOSIGNAL)
    })?)
}

/// Sends all bytes, with the descriptors attached to the first byte. The socket must be blocking.
pub fn send_all(socket: impl AsFd, bytes: &[u8], fds: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut sent = send(socket.as_fd(), bytes, fds)?;
    while let Some(rest) = bytes.get(sent..).filter(|rest| !rest.is_empty()) {
        sent += send(socket.as_fd(), rest, &[])?;
    }
    Ok(())
}

/// Receives bytes and any descriptors attached to them.
pub fn receive(socket: impl AsFd, into: &mut [u8]) -> io::Result<Received> {
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(MAX_FDS))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let result = recvmsg(
        socket,
        &mut [IoSliceMut::new(into)],
        &mut control,
        RecvFlags::CMSG_CLOEXEC,
    )?;
    let mut fds = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(rights) = message {
            fds.extend(rights);
        }
    }
    if result.flags.contains(ReturnFlags::CTRUNC) {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "descriptors were dropped because the message carried too many",
        ));
    }
    Ok(Received {
        count: result.bytes,
        fds,
    })
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn descriptor_arrives_with_its_message() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let (mut inner, passed) = UnixStream::pair().unwrap();
        send_all(&ours, b"hello", &[passed.as_fd()]).unwrap();
        send_all(&ours, b" there", &[]).unwrap();
        drop((ours, passed));
        let mut text = [0; 5];
        let got = receive(&theirs, &mut text).unwrap();
        assert_eq!((got.count, got.fds.len(), &text), (5, 1, b"hello"));
        inner.write_all(b"through").unwrap();
        drop(inner);
        let mut through = String::new();
        UnixStream::from(got.fds.into_iter().next().unwrap())
            .read_to_string(&mut through)
            .unwrap();
        assert_eq!(through, "through");
        let mut rest = [0; 100];
        let got = receive(&theirs, &mut rest).unwrap();
        assert_eq!((&rest[..got.count], got.fds.len()), (&b" there"[..], 0));
        assert_eq!(receive(&theirs, &mut rest).unwrap().count, 0);
    }

    #[test]
    fn long_message_is_sent_completely() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let bytes = vec![7; 3 << 20];
        let expected = bytes.clone();
        let sender = std::thread::spawn(move || send_all(&ours, &bytes, &[ours.as_fd()]));
        let (mut all, mut fds, mut part) = (Vec::new(), 0, vec![0; 65_536]);
        while all.len() < expected.len() {
            let got = receive(&theirs, &mut part).unwrap();
            assert!(got.count > 0);
            all.extend_from_slice(&part[..got.count]);
            fds += got.fds.len();
        }
        sender.join().unwrap().unwrap();
        assert!(all == expected);
        assert_eq!(fds, 1);
    }

    #[test]
    fn too_many_descriptors_are_rejected() {
        let (ours, _theirs) = UnixStream::pair().unwrap();
        let many = [ours.as_fd(); MAX_FDS + 1];
        assert_eq!(
            send(&ours, b"x", &many).unwrap_err().kind(),
            io::ErrorKind::InvalidInput
        );
        assert_eq!(
            send(&ours, b"", &many[..1]).unwrap_err().kind(),
            io::ErrorKind::InvalidInput
        );
    }
}
