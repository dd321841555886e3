//! A minimal netlink client: acknowledged requests, dumps, and the notifications of a generic netlink family.
//!
//! It communicates only with the kernel. Every wait has a timeout, and a malformed message causes an error,
//! never a panic.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::time::Duration;

use nix::libc;
use rustix::io::Errno;
use rustix::net::netlink::{self, SocketAddrNetlink};
use rustix::net::{
    AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, bind, recv, send, socket_with,
    sockopt,
};

/// Timeout for a response. The kernel normally responds immediately, but may wait for a lock that is held
/// while a device is created or removed.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of receive calls for one response, after which the request fails.
const MAX_MESSAGES: usize = 4096;
/// Size of the receive buffer. It is much larger than any response of the families in use.
const RECEIVE_BUFFER_SIZE: usize = 64 << 10;

const MESSAGE_HEADER: usize = 16;
const COMMAND_HEADER: usize = 4;
const ATTRIBUTE_HEADER: usize = 4;
const ERROR: u16 = 2;
const DONE: u16 = 3;
const REQUEST_AND_ACK: u16 = 1 | 4;
/// Flag in an attribute's type field: the payload consists of attributes. The mask below removes such flags.
const NESTED: u16 = 0x8000;
const KIND_MASK: u16 = 0x3fff;

/// The ID of the control family, which resolves the names of the other families.
const CONTROL: u16 = 16;
const GET_FAMILY: u8 = 3;
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;
const FAMILY_MAX_ATTRIBUTE: u16 = 5;
const FAMILY_GROUPS: u16 = 7;
const GROUP_ID: u16 = 2;

/// A builder for the attributes of a message.
#[derive(Debug, Default)]
pub(crate) struct Attributes(Vec<u8>);

impl Attributes {
    fn add(&mut self, kind: u16, bytes: &[u8]) {
        let length = u16::try_from(ATTRIBUTE_HEADER + bytes.len()).unwrap_or(u16::MAX);
        self.0.extend_from_slice(&length.to_ne_bytes());
        self.0.extend_from_slice(&kind.to_ne_bytes());
        self.0.extend_from_slice(bytes);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
    }

    pub(crate) fn bytes(mut self, kind: u16, value: &[u8]) -> Self {
        self.add(kind, value);
        self
    }

    pub(crate) fn u32(mut self, kind: u16, value: u32) -> Self {
        self.add(kind, &value.to_ne_bytes());
        self
    }

    pub(crate) fn u64(mut self, kind: u16, value: u64) -> Self {
        self.add(kind, &value.to_ne_bytes());
        self
    }

    pub(crate) fn text(mut self, kind: u16, value: &str) -> Self {
        let mut bytes = value.as_bytes().to_vec();
        bytes.push(0);
        self.add(kind, &bytes);
        self
    }

    pub(crate) fn nested(mut self, kind: u16, inner: &Self) -> Self {
        self.add(kind | NESTED, &inner.0);
        self
    }
}

/// Parses attributes into their types and payloads. Stops at the first malformed attribute.
pub(crate) fn attributes(mut bytes: &[u8]) -> Vec<(u16, &[u8])> {
    let mut found = Vec::new();
    while let (Some(length), Some(kind)) = (u16_at(bytes, 0), u16_at(bytes, 2)) {
        let length = usize::from(length);
        let Some(value) = bytes.get(ATTRIBUTE_HEADER..length) else {
            break;
        };
        found.push((kind & KIND_MASK, value));
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
    }
    found
}

/// Returns the payload of the first attribute of type `kind`.
pub(crate) fn attribute(bytes: &[u8], kind: u16) -> Option<&[u8]> {
    attributes(bytes)
        .into_iter()
        .find(|(found, _)| *found == kind)
        .map(|(_, value)| value)
}

pub(crate) fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    bytes
        .get(at..)?
        .first_chunk()
        .map(|bytes| u16::from_ne_bytes(*bytes))
}

pub(crate) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes
        .get(at..)?
        .first_chunk()
        .map(|bytes| u32::from_ne_bytes(*bytes))
}

/// A netlink family, as described by the running kernel.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Family {
    pub(crate) id: u16,
    /// The family's first multicast group.
    pub(crate) group: Option<u32>,
    /// The highest attribute type that the family supports.
    pub(crate) max_attribute: u32,
}

/// A netlink socket of any protocol.
#[derive(Debug)]
pub(crate) struct Connection {
    fd: OwnedFd,
    sequence: u32,
}

impl Connection {
    /// `None` selects the routing protocol.
    pub(crate) fn open(protocol: Option<Protocol>) -> io::Result<Self> {
        let fd = socket_with(
            AddressFamily::NETLINK,
            SocketType::RAW,
            SocketFlags::CLOEXEC,
            protocol,
        )?;
        bind(&fd, &SocketAddrNetlink::new(0, 0))?;
        sockopt::set_socket_timeout(&fd, sockopt::Timeout::Recv, Some(RESPONSE_TIMEOUT))?;
        Ok(Self { fd, sequence: 0 })
    }

    /// Sends a request. Returns the bodies of the responses up to its acknowledgement, or to the end of a dump.
    pub(crate) fn request(
        &mut self,
        kind: u16,
        flags: u16,
        header: &[u8],
        attributes: &Attributes,
    ) -> io::Result<Vec<Vec<u8>>> {
        self.sequence = self.sequence.wrapping_add(1);
        let length = MESSAGE_HEADER + header.len() + attributes.0.len();
        let mut message = Vec::with_capacity(length);
        message.extend_from_slice(&u32::try_from(length).map_err(io::Error::other)?.to_ne_bytes());
        message.extend_from_slice(&kind.to_ne_bytes());
        message.extend_from_slice(&(REQUEST_AND_ACK | flags).to_ne_bytes());
        message.extend_from_slice(&self.sequence.to_ne_bytes());
        message.extend_from_slice(&0_u32.to_ne_bytes());
        message.extend_from_slice(header);
        message.extend_from_slice(&attributes.0);
        send(&self.fd, &message, SendFlags::empty())?;
        let mut responses = Vec::new();
        for _ in 0..MAX_MESSAGES {
            for message in self.receive()? {
                if message.sequence != self.sequence {
                    continue;
                }
                if !matches!(message.kind, ERROR | DONE) {
                    responses.push(message.body);
                    continue;
                }
                return match u32_at(&message.body, 0).ok_or_else(malformed)?.cast_signed() {
                    0 => Ok(responses),
                    error => Err(io::Error::from_raw_os_error(error.wrapping_neg())),
                };
            }
        }
        Err(malformed())
    }

    fn receive(&self) -> io::Result<Vec<Message>> {
        let mut buffer = vec![0_u8; RECEIVE_BUFFER_SIZE];
        let count = loop {
            match recv(&self.fd, buffer.as_mut_slice(), RecvFlags::empty()) {
                Err(Errno::INTR) => {}
                other => break other?.1,
            }
        };
        let mut bytes = buffer.get(..count).ok_or_else(malformed)?;
        let mut found = Vec::new();
        while let (Some(length), Some(kind), Some(sequence)) =
            (u32_at(bytes, 0), u16_at(bytes, 4), u32_at(bytes, 8))
        {
            let length = usize::try_from(length).unwrap_or(usize::MAX);
            let body = bytes.get(MESSAGE_HEADER..length).ok_or_else(malformed)?.to_vec();
            found.push(Message { kind, sequence, body });
            bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
        Ok(found)
    }
}

/// A generic netlink socket for one family.
#[derive(Debug)]
pub(crate) struct Socket {
    connection: Connection,
    pub(crate) family: Family,
}

impl Socket {
    /// Opens a socket for the named family. Returns `None` if the family is not registered in the kernel.
    pub(crate) fn open(name: &str) -> io::Result<Option<Self>> {
        let mut socket = Self {
            connection: Connection::open(Some(netlink::GENERIC))?,
            family: Family {
                id: CONTROL,
                group: None,
                max_attribute: 0,
            },
        };
        let query = Attributes::default().text(FAMILY_NAME, name);
        let response = match socket.request(GET_FAMILY, &query) {
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => return Ok(None),
            other => other?,
        };
        let family = |response: &[u8]| {
            let groups = attribute(response, FAMILY_GROUPS).map_or_default(attributes);
            let group = groups
                .first()
                .and_then(|(_, group)| u32_at(attribute(group, GROUP_ID)?, 0));
            Some(Family {
                id: u16_at(attribute(response, FAMILY_ID)?, 0)?,
                group,
                max_attribute: u32_at(attribute(response, FAMILY_MAX_ATTRIBUTE)?, 0)?,
            })
        };
        socket.family = family(&response).ok_or_else(malformed)?;
        Ok(Some(socket))
    }

    /// Sends a command and waits for its acknowledgement. Returns the attributes of the response, if one
    /// arrived before the acknowledgement.
    pub(crate) fn request(&mut self, command: u8, attributes: &Attributes) -> io::Result<Vec<u8>> {
        let responses = self
            .connection
            .request(self.family.id, 0, &[command, 1, 0, 0], attributes)?;
        let last = responses.last().and_then(|body| body.get(COMMAND_HEADER..));
        Ok(last.unwrap_or_default().to_vec())
    }

    /// Subscribes to a multicast group. The socket should not be used for commands afterwards.
    pub(crate) fn subscribe(&self, group: u32) -> io::Result<()> {
        const SOL_NETLINK: i32 = 270;
        const ADD_MEMBERSHIP: i32 = 1;
        // SAFETY: the option takes a `u32`, whose address and size are passed.
        let result = unsafe {
            libc::setsockopt(
                self.connection.fd.as_raw_fd(),
                SOL_NETLINK,
                ADD_MEMBERSHIP,
                (&raw const group).cast(),
                4,
            )
        };
        if result == 0 {
            Ok(())
        } else {
            Err(io::Error::last_os_error())
        }
    }

    /// Sets how long [`Socket::notifications`] waits.
    pub(crate) fn set_timeout(&self, timeout: Duration) -> io::Result<()> {
        Ok(sockopt::set_socket_timeout(
            &self.connection.fd,
            sockopt::Timeout::Recv,
            Some(timeout),
        )?)
    }

    /// Returns the command and attributes of each received notification, or an empty list on timeout.
    pub(crate) fn notifications(&self) -> io::Result<Vec<(u8, Vec<u8>)>> {
        let messages = match self.connection.receive() {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(Vec::new()),
            other => other?,
        };
        let ours = messages
            .into_iter()
            .filter(|message| message.kind == self.family.id);
        Ok(ours
            .filter_map(|message| Some((*message.body.first()?, message.attributes().to_vec())))
            .collect())
    }
}

#[derive(Debug)]
struct Message {
    kind: u16,
    sequence: u32,
    body: Vec<u8>,
}

impl Message {
    fn attributes(&self) -> &[u8] {
        self.body.get(COMMAND_HEADER..).unwrap_or_default()
    }
}

fn malformed() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        "malformed netlink response from the kernel",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_round_trip() {
        let inner = Attributes::default().u32(1, 7).text(2, "abc");
        let outer = Attributes::default().u64(4, 1 << 40).nested(9, &inner);
        assert_eq!(outer.0.len() % 4, 0);
        assert_eq!(
            attribute(&outer.0, 4),
            Some((1_u64 << 40).to_ne_bytes().as_slice())
        );
        let nested = attribute(&outer.0, 9).unwrap();
        assert_eq!(attribute(nested, 1).and_then(|value| u32_at(value, 0)), Some(7));
        assert_eq!(attribute(nested, 2), Some(b"abc\0".as_slice()));
        assert_eq!(attribute(nested, 3), None);
    }

    #[test]
    fn malformed_attributes_are_ignored() {
        // A length below the header size, a length beyond the buffer, and a truncated header.
        for bytes in [&[2, 0, 1, 0, 0, 0, 0, 0][..], &[200, 0, 1, 0, 9], &[8, 0, 1]] {
            assert!(attributes(bytes).is_empty(), "{bytes:?}");
        }
        let mut valid = Attributes::default().u32(1, 7).0;
        valid.extend_from_slice(&[0, 0, 0, 0]);
        assert_eq!(attributes(&valid).len(), 1);
    }

    #[test]
    fn existing_family_is_resolved_and_unknown_family_is_not() {
        let control = Socket::open("nlctrl").unwrap().unwrap();
        assert_eq!(control.family.id, CONTROL);
        assert!(control.family.group.is_some());
        assert!(Socket::open("stor-nothing").unwrap().is_none());
    }
}
