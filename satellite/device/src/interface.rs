//! Network interfaces and their IP addresses, through routing netlink.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use nix::libc;

use crate::netlink::{Attributes, Connection, attribute, u16_at, u32_at};

const DUMP: u16 = 0x300;
const CREATE_OR_REPLACE: u16 = 0x400 | 0x100;
/// The size of `struct ifaddrmsg`.
const ADDRESS_HEADER: usize = 8;
/// The size of `struct ifinfomsg`.
const LINK_HEADER: usize = 16;
const INET: u8 = 2;
const INET6: u8 = 10;
const NO_DUPLICATE_DETECTION: u8 = 2;

/// An IP address of this machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Address {
    /// The index of its interface.
    pub interface: u32,
    /// The address.
    pub ip: IpAddr,
    /// The length of the network prefix.
    pub prefix: u8,
    /// The time until the kernel removes it. Over a century for a permanent address.
    pub lifetime: Duration,
}

/// An Ethernet interface, including bonds, bridges and VLANs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Interface {
    /// The kernel's index.
    pub index: u32,
    /// The hardware address.
    pub mac: [u8; 6],
}

/// Lists the addresses of all interfaces, except loopback and link-local ones.
pub fn addresses() -> io::Result<Vec<Address>> {
    let all = Connection::open(None)?.request(
        libc::RTM_GETADDR,
        DUMP,
        &[0; ADDRESS_HEADER],
        &Attributes::default(),
    )?;
    Ok(all.iter().filter_map(|body| decode_address(body)).collect())
}

/// Decodes the body of an `RTM_NEWADDR` message. Returns `None` for an address that [`addresses`] omits.
pub fn decode_address(body: &[u8]) -> Option<Address> {
    let (&[family, prefix, _, scope, ..], attributes) = body.split_first_chunk::<ADDRESS_HEADER>()?;
    let bytes =
        attribute(attributes, libc::IFA_LOCAL).or_else(|| attribute(attributes, libc::IFA_ADDRESS))?;
    let ip = match family {
        INET => IpAddr::from(*bytes.first_chunk::<4>()?),
        INET6 => IpAddr::from(*bytes.first_chunk::<16>()?),
        _ => return None,
    };
    let seconds = u32_at(attribute(attributes, libc::IFA_CACHEINFO)?, 4)?;
    (scope < libc::RT_SCOPE_LINK).then_some(Address {
        interface: u32_at(body, 4)?,
        ip,
        prefix,
        lifetime: Duration::from_secs(seconds.into()),
    })
}

/// Returns the interface with this index, if it is an Ethernet interface that is up and has a link.
pub fn running(index: u32) -> io::Result<Option<Interface>> {
    let header = [[0; 4], index.to_ne_bytes(), [0; 4], [0; 4]];
    let responses = match Connection::open(None)?.request(
        libc::RTM_GETLINK,
        0,
        header.as_flattened(),
        &Attributes::default(),
    ) {
        Err(error) if error.raw_os_error() == Some(libc::ENODEV) => return Ok(None),
        other => other?,
    };
    Ok(responses.first().and_then(|body| {
        let mac = *attribute(body.get(LINK_HEADER..)?, libc::IFLA_ADDRESS)?.first_chunk()?;
        let is_running = u32_at(body, 8)? & libc::IFF_RUNNING.cast_unsigned() != 0;
        (is_running && u16_at(body, 2)? == libc::ARPHRD_ETHER).then_some(Interface { index, mac })
    }))
}

impl Address {
    /// Adds the address, or renews its lifetime. It is usable at once. It is also deprecated, so that IPv6 does not
    /// choose it as the source of new connections.
    pub fn assign(&self) -> io::Result<()> {
        self.request(libc::RTM_NEWADDR, CREATE_OR_REPLACE)
    }

    /// Removes the address, if it exists.
    pub fn remove(&self) -> io::Result<()> {
        match self.request(libc::RTM_DELADDR, 0) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::EADDRNOTAVAIL | libc::ENODEV)) => Ok(()),
            other => other,
        }
    }

    fn request(&self, kind: u16, flags: u16) -> io::Result<()> {
        let (family, options, bytes) = match self.ip {
            IpAddr::V4(ip) => (INET, 0, ip.octets().to_vec()),
            IpAddr::V6(ip) => (INET6, NO_DUPLICATE_DETECTION, ip.octets().to_vec()),
        };
        let header = [
            [family, self.prefix, options, libc::RT_SCOPE_UNIVERSE],
            self.interface.to_ne_bytes(),
        ];
        let valid = u32::try_from(self.lifetime.as_secs()).unwrap_or(u32::MAX);
        let attributes = Attributes::default()
            .bytes(libc::IFA_LOCAL, &bytes)
            .bytes(libc::IFA_ADDRESS, &bytes)
            .bytes(
                libc::IFA_CACHEINFO,
                [0, valid, 0, 0].map(u32::to_ne_bytes).as_flattened(),
            );
        Connection::open(None)?
            .request(kind, flags, header.as_flattened(), &attributes)
            .map(drop)
    }
}
