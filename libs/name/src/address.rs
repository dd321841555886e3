//! Validation of the addresses at which other machines reach a node or a controller.

use std::net::{IpAddr, Ipv6Addr};

use thiserror::Error;

/// Maximum length of a host name in characters.
const MAX_HOST: usize = 255;
/// Maximum number of characters of an invalid address that an error message quotes.
const MAX_QUOTED_CHARS: usize = 80;

/// An address that other machines cannot connect to. Each variant contains the input.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum AddressError {
    /// Neither a host name nor an IP address.
    #[error("{0:?} is not a valid host name or IP address")]
    Malformed(String),
    /// The address has a port, but only a host was expected.
    #[error("address {0:?} must not include a port")]
    HasPort(String),
    /// `HOST:PORT` was expected, but the port is missing or invalid.
    #[error("address {0:?} must end with a port from 1 to 65535")]
    NoPort(String),
    /// A wildcard, multicast or broadcast address.
    #[error("{0:?} is not a unicast address of a single machine")]
    NotUnicast(String),
}

/// Checks a host name or an IP address. An IPv6 address may have brackets and a zone.
pub fn check_host(host: &str) -> Result<(), AddressError> {
    match ip(host) {
        Some(IpAddr::V4(ip)) if ip.is_broadcast() => Err(AddressError::NotUnicast(truncated(host))),
        Some(ip) if ip.is_unspecified() || ip.is_multicast() => {
            Err(AddressError::NotUnicast(truncated(host)))
        }
        Some(_) => Ok(()),
        None if is_host_name(host) => Ok(()),
        None if strip_port(host).is_some_and(|host| ip(host).is_some() || is_host_name(host)) => {
            Err(AddressError::HasPort(truncated(host)))
        }
        None => Err(AddressError::Malformed(truncated(host))),
    }
}

/// Checks `HOST:PORT`. An IPv6 address needs brackets.
pub fn check_host_and_port(address: &str) -> Result<(), AddressError> {
    let host = strip_port(address).ok_or_else(|| AddressError::NoPort(truncated(address)))?;
    match check_host(host) {
        Ok(()) if !host.contains(':') || host.starts_with('[') => Ok(()),
        Err(AddressError::NotUnicast(_)) => Err(AddressError::NotUnicast(truncated(address))),
        _ => Err(AddressError::Malformed(truncated(address))),
    }
}

/// Returns the host part of an address that ends with a valid port.
fn strip_port(address: &str) -> Option<&str> {
    let (host, port) = address.rsplit_once(':')?;
    port.parse::<u16>().is_ok_and(|port| port > 0).then_some(host)
}

fn ip(host: &str) -> Option<IpAddr> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Some(ip.to_canonical());
    }
    let bracketed = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    let inner = bracketed.unwrap_or(host);
    let (address, zone) = inner.split_once('%').unwrap_or((inner, "0"));
    let ip = address
        .parse::<Ipv6Addr>()
        .ok()
        .filter(|_| has_host_syntax(zone))?;
    Some(ip.to_canonical())
}

fn has_host_syntax(text: &str) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    !text.is_empty() && text.len() <= MAX_HOST && text.chars().all(allowed)
}

/// Whether `host` is a host name. A string of only digits and dots is a mistyped IPv4 address.
fn is_host_name(host: &str) -> bool {
    has_host_syntax(host) && !host.chars().all(|c| c.is_ascii_digit() || c == '.')
}

fn truncated(text: &str) -> String {
    text.chars().take(MAX_QUOTED_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_must_be_unicast_and_have_no_port() {
        for good in [
            "10.0.0.14",
            "n1",
            "n_1.example.",
            "fd00::50",
            "[fd00::50]",
            "fe80::1%eth0",
        ] {
            assert_eq!(check_host(good), Ok(()), "{good}");
        }
        for bad in ["10.0.0.14:3371", "[fd00::50]:3371", "n1:3371"] {
            assert_eq!(check_host(bad), Err(AddressError::HasPort(bad.into())));
        }
        for bad in [
            "0.0.0.0",
            "::",
            "[::]",
            "::ffff:0.0.0.0",
            "224.0.0.1",
            "255.255.255.255",
        ] {
            assert_eq!(check_host(bad), Err(AddressError::NotUnicast(bad.into())));
        }
        for bad in [
            "",
            "10.0.0",
            "a b",
            "[n1]",
            "[fd00::50",
            "n1:",
            "https://n1",
            "a%b",
        ] {
            assert_eq!(check_host(bad), Err(AddressError::Malformed(bad.into())));
        }
    }

    #[test]
    fn server_address_has_exactly_one_port() {
        for good in ["10.0.0.14:3371", "n1:1", "[fd00::50]:3371"] {
            assert_eq!(check_host_and_port(good), Ok(()), "{good}");
        }
        for bad in [
            "10.0.0.14:3371:3371",
            "10.0.0.14",
            "n1:0",
            "n1:65536",
            "0.0.0.0:3371",
            "fd00::50:3371",
            ":3371",
        ] {
            assert!(check_host_and_port(bad).is_err(), "{bad}");
        }
    }
}
