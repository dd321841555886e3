//! Fuzz entry for the kernel's list of IP addresses, and with it for netlink attributes.

use std::net::IpAddr;

use stor_device::interface::decode_address;

pub(crate) fn address(input: &[u8]) {
    let Some(address) = decode_address(input) else {
        return;
    };
    let octets = match address.ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    assert!(
        input
            .windows(octets.len())
            .step_by(4)
            .any(|found| found == octets),
        "{address:?} is not in an attribute"
    );
}
