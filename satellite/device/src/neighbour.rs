//! Probes and announcements of IP addresses, with ARP (RFC 5227) and IPv6 neighbour discovery (RFC 4861).
//!
//! Both need `CAP_NET_RAW`.

use std::io::{self, Read as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6};
use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use nix::libc;
use socket2::{Domain, Protocol, SockAddr, SockAddrStorage, Socket, Type};

use crate::interface::Interface;

const PROBES: usize = 3;
/// How long each probe waits for an answer.
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);

const ETHERTYPE_ARP: u16 = 0x0806;
/// Ethernet, IPv4, the lengths of their addresses, and the operation.
const ARP_REQUEST: [u8; 8] = [0, 1, 8, 0, 6, 4, 0, 1];
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
const OVERRIDE: u8 = 0x20;
/// The type and length of the options that carry a hardware address.
const SOURCE_MAC: [u8; 2] = [1, 1];
const TARGET_MAC: [u8; 2] = [2, 1];
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const SOLICITED_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0);

/// Whether another machine on the interface's link answers for `ip`. Blocks for about a second.
pub fn is_in_use(interface: Interface, ip: IpAddr) -> io::Result<bool> {
    let ((mut socket, destination), probe) = match ip {
        IpAddr::V4(ip) => (
            arp_socket(interface)?,
            arp_request(interface, Ipv4Addr::UNSPECIFIED, ip),
        ),
        IpAddr::V6(ip) => (
            icmp_socket(interface, SOLICITED_NODES | (ip & Ipv6Addr::from_bits(0xff_ffff)))?,
            [
                &[SOLICITATION, 0, 0, 0, 0, 0, 0, 0][..],
                &ip.octets(),
                &SOURCE_MAC,
                &interface.mac,
            ]
            .concat(),
        ),
    };
    socket.set_read_timeout(Some(PROBE_TIMEOUT))?;
    for _ in 0..PROBES {
        socket.send_to(&probe, &destination)?;
        let sent = Instant::now();
        while sent.elapsed() < PROBE_TIMEOUT {
            let mut packet = [0; 24];
            match socket.read(&mut packet) {
                Ok(length) if length == packet.len() && claims(&packet, ip) => return Ok(true),
                Err(error)
                    if !matches!(
                        error.kind(),
                        io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                    ) =>
                {
                    return Err(error);
                }
                Ok(_) | Err(_) => {}
            }
        }
    }
    Ok(false)
}

/// Whether the packet that starts with these bytes says that its sender has `ip`.
fn claims(packet: &[u8; 24], ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => packet[..6] == ARP_REQUEST[..6] && packet[14..18] == ip.octets(),
        IpAddr::V6(ip) => packet[0] == ADVERTISEMENT && packet[8..] == ip.octets(),
    }
}

/// Tells the machines on the link that this interface now has `ip`.
pub fn announce(interface: Interface, ip: IpAddr) -> io::Result<()> {
    let ((socket, destination), announcement) = match ip {
        IpAddr::V4(ip) => (arp_socket(interface)?, arp_request(interface, ip, ip)),
        IpAddr::V6(ip) => (
            icmp_socket(interface, ALL_NODES)?,
            [
                &[ADVERTISEMENT, 0, 0, 0, OVERRIDE, 0, 0, 0][..],
                &ip.octets(),
                &TARGET_MAC,
                &interface.mac,
            ]
            .concat(),
        ),
    };
    socket.send_to(&announcement, &destination).map(drop)
}

fn arp_request(interface: Interface, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    [
        &ARP_REQUEST[..],
        &interface.mac,
        &sender.octets(),
        &[0; 6],
        &target.octets(),
    ]
    .concat()
}

/// Returns a socket for the interface's ARP packets, and the broadcast address.
fn arp_socket(interface: Interface) -> io::Result<(Socket, SockAddr)> {
    let link = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET.try_into().map_err(io::Error::other)?,
        sll_protocol: ETHERTYPE_ARP.to_be(),
        sll_ifindex: interface.index.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 6,
        sll_addr: [0xff; 8],
    };
    let length = size_of_val(&link).try_into().map_err(io::Error::other)?;
    let mut storage = SockAddrStorage::zeroed();
    // SAFETY: `sockaddr_ll` is a socket address type, and both the family and the length are those of that type.
    let broadcast = unsafe {
        *storage.view_as() = link;
        SockAddr::new(storage, length)
    };
    let socket = Socket::new(Domain::PACKET, Type::DGRAM, None)?;
    socket.bind(&broadcast)?;
    Ok((socket, broadcast))
}

/// Returns a socket for the interface's ICMPv6 packets, and the address of `group`. The kernel adds the checksums.
fn icmp_socket(interface: Interface, group: Ipv6Addr) -> io::Result<(Socket, SockAddr)> {
    let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6))?;
    socket.bind_device_by_index_v6(NonZeroU32::new(interface.index))?;
    // Receivers discard neighbour discovery with any other hop limit.
    socket.set_multicast_hops_v6(255)?;
    socket.set_multicast_loop_v6(false)?;
    Ok((socket, SocketAddrV6::new(group, 0, 0, interface.index).into()))
}
