//! The floating address of a target.
//!
//! It has a host prefix (/32 or /128), so it changes no route and never becomes the source of the node's own
//! connections. That prefix and its short lifetime distinguish it from the node's addresses.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use stor_device::interface::{self, Address, Interface};
use stor_device::neighbour;

use super::error::{Result, TargetError};

/// The kernel removes an address that is not renewed for this long. It covers a restart of the agent, and is below
/// the 30 s after which the leader replaces a gateway that has lost only its agent.
const LIFETIME: Duration = Duration::from_secs(20);
const MAX_REPORTED: usize = 256;

fn is_floating(address: &Address) -> bool {
    address.prefix == IpNet::from(address.ip).prefix_len() && address.lifetime <= LIFETIME
}

/// The node's own addresses on the interfaces that could carry a target, as `IP/PREFIX`.
pub(super) fn of_node() -> io::Result<Vec<String>> {
    let mut all = interface::addresses()?;
    all.retain(|address| !is_floating(address));
    let mut usable = BTreeSet::new();
    for same in all.chunk_by(|a, b| a.interface == b.interface) {
        if let Some(first) = same.first()
            && interface::running(first.interface)?.is_some()
        {
            usable.extend(
                same.iter()
                    .map(|address| format!("{}/{}", address.ip, address.prefix)),
            );
        }
    }
    Ok(usable.into_iter().take(MAX_REPORTED).collect())
}

/// Returns the interfaces whose networks contain `ip`, the most specific first.
fn candidates(mut all: Vec<Address>, ip: IpAddr) -> Result<Vec<u32>> {
    all.retain(|own| {
        !is_floating(own) && IpNet::new(own.ip, own.prefix).is_ok_and(|network| network.contains(&ip))
    });
    if all.iter().any(|own| own.ip == ip) {
        return Err(TargetError::AddressInUse(ip));
    }
    all.sort_by_key(|own| (std::cmp::Reverse(own.prefix), own.interface));
    Ok(all.iter().map(|own| own.interface).collect())
}

#[derive(Clone, Copy, Debug)]
pub(super) struct FloatingAddress(pub(super) IpAddr);

impl FloatingAddress {
    fn error(self, action: &'static str) -> impl FnOnce(io::Error) -> TargetError {
        move |source| TargetError::Network {
            action,
            ip: self.0,
            source,
        }
    }

    fn interface(self) -> Result<Interface> {
        for index in candidates(interface::addresses().map_err(self.error("look up"))?, self.0)? {
            if let Some(found) = interface::running(index).map_err(self.error("look up"))? {
                return Ok(found);
            }
        }
        Err(TargetError::NoInterface(self.0))
    }

    /// Checks that the node can take the address and, unless it takes it over, that no other machine has it.
    pub(super) fn probe(self, takeover: bool) -> Result {
        let interface = self.interface()?;
        if !takeover && neighbour::is_in_use(interface, self.0).map_err(self.error("probe"))? {
            return Err(TargetError::AddressInUse(self.0));
        }
        Ok(())
    }

    /// Adds or renews the address.
    pub(super) fn assign(self) -> Result {
        let address = Address {
            interface: self.interface()?.index,
            ip: self.0,
            prefix: IpNet::from(self.0).prefix_len(),
            lifetime: LIFETIME,
        };
        address.assign().map_err(self.error("add"))
    }

    pub(super) fn announce(self) -> Result {
        neighbour::announce(self.interface()?, self.0).map_err(self.error("announce"))
    }

    pub(super) fn withdraw(self) -> Result {
        let all = interface::addresses().map_err(self.error("look up"))?;
        let mut held = all
            .iter()
            .filter(|address| address.ip == self.0 && is_floating(address));
        held.try_for_each(Address::remove).map_err(self.error("remove"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_specific_network_is_chosen_and_an_own_address_is_refused() {
        let all = [
            (1, "10.0.0.1", 8, 900),
            (2, "10.1.0.1", 24, 5),
            (3, "10.1.0.9", 32, 20),
            (4, "10.1.0.7", 32, 900),
            (5, "fd00::1", 64, 900),
        ]
        .map(|(interface, ip, prefix, seconds)| Address {
            interface,
            ip: ip.parse().unwrap(),
            prefix,
            lifetime: Duration::from_secs(seconds),
        });
        let find = |ip: &str| candidates(all.to_vec(), ip.parse().unwrap()).ok();
        assert_eq!(find("10.1.0.9"), Some(vec![2, 1]));
        assert_eq!(find("fd00::9"), Some(vec![5]));
        assert_eq!(find("192.0.2.1"), Some(vec![]));
        assert_eq!((find("10.1.0.1"), find("10.1.0.7")), (None, None));
    }
}
