//! Network addresses, with the port optional.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs as _};

use stor_name::address::{check_host, check_host_and_port};

use crate::InvalidValue;

/// Default port on which a controller serves other controllers and satellites.
pub const PEER_PORT: u16 = 3369;
/// Default port of the REST API.
pub const API_PORT: u16 = 3370;
/// Default port on which a storage node serves replicas.
pub const DATA_PORT: u16 = 3371;

/// Default port of an NBD server.
const NBD_PORT: u16 = 10809;

/// Splits `HOST`, `HOST:PORT` or `[IPV6]:PORT`. The host is returned without brackets and must be one machine.
pub fn host_and_port(text: &str) -> Result<(&str, Option<u16>), InvalidValue> {
    let address = text.trim();
    let (host, port) = match address.rsplit_once(':') {
        _ if check_host(address).is_ok() => (address, None),
        Some((host, port)) if check_host_and_port(address).is_ok() => (host, port.parse().ok()),
        _ => return Err(InvalidValue::new(text, diagnose(address))),
    };
    Ok((host.trim_start_matches('[').trim_end_matches(']'), port))
}

fn diagnose(address: &str) -> &'static str {
    let unbracketed = |host: &str| host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    if address.contains("://") {
        "is a URL; write HOST or HOST:PORT"
    } else if unbracketed(address) || address.parse::<SocketAddr>().is_ok_and(|one| one.port() > 0) {
        "is not the address of one machine; write the address at which other machines reach it"
    } else if check_host_and_port(host).is_ok() {
        "has two ports; write HOST or HOST:PORT"
    } else if check_host(host).is_ok() && port.bytes().all(|byte| byte.is_ascii_digit()) {
        "does not end with a port from 1 to 65535"
    } else {
        "is not an address; write HOST, HOST:PORT or [IPV6]:PORT"
    }
}

/// Formats `HOST:PORT`, with brackets around an IPv6 address.
pub fn join(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// Parses an address to connect to, and returns it as `HOST:PORT`.
pub fn remote(text: &str, default_port: u16) -> Result<String, InvalidValue> {
    let (host, port) = host_and_port(text)?;
    Ok(join(host, port.unwrap_or(default_port)))
}

/// Parses the peer address of a controller, with or without `https://`, and returns it as `HOST:PORT`.
pub fn peer(text: &str) -> Result<String, InvalidValue> {
    let url = text.trim().trim_end_matches('/');
    match url.split_once("://") {
        Some((scheme, address)) if scheme.eq_ignore_ascii_case("https") => remote(address, PEER_PORT),
        Some(_) => Err(InvalidValue::new(
            text,
            "does not begin with https://; controllers use TLS, as in https://10.0.0.1:3369",
        )),
        None => remote(url, PEER_PORT),
    }
}

/// Parses `nbd://HOST[:PORT][/EXPORT]`. Returns `HOST:PORT`, and the name of the export with its percent signs.
pub fn nbd(text: &str) -> Result<(String, &str), InvalidValue> {
    let url = text.trim();
    let rest = url
        .split_once("://")
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("nbd"));
    let Some((_, rest)) = rest.filter(|_| url.len() <= 1024 && !url.contains(char::is_control)) else {
        return Err(InvalidValue::new(
            text,
            "is not nbd://HOST[:PORT][/EXPORT]; storage nodes use neither TLS nor unix sockets for it",
        ));
    };
    let (address, export) = rest.split_once('/').unwrap_or((rest, ""));
    Ok((remote(address, NBD_PORT)?, export))
}

/// Parses an address to listen on. `:PORT` means every IPv4 address, and a host name is resolved once.
pub fn listen(text: &str, default_port: u16) -> Result<SocketAddr, InvalidValue> {
    let address = text.trim();
    if let Ok(address) = address.parse() {
        return Ok(address);
    }
    if let Ok(ip) = address.trim_matches(['[', ']']).parse() {
        return Ok(SocketAddr::new(ip, default_port));
    }
    if let Some(Ok(port)) = address.strip_prefix(':').map(str::parse) {
        return Ok(SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), port));
    }
    if address.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(InvalidValue::new(
            text,
            "has no host; write IP:PORT, or :PORT for every address",
        ));
    }
    let (host, port) = host_and_port(text)?;
    let unresolved = || InvalidValue::new(text, "cannot be resolved; write an IP address");
    let resolved = (host, port.unwrap_or(default_port)).to_socket_addrs();
    // The resolver's order can change between starts, and the address that peers know must not.
    resolved.map_err(|_| unresolved())?.min().ok_or_else(unresolved)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_missing_port_is_the_default_port() {
        for (text, address) in [
            ("https://10.0.0.11", "10.0.0.11:3369"),
            (" HTTPS://n1:9/ ", "n1:9"),
            ("n1", "n1:3369"),
            ("fd00::50", "[fd00::50]:3369"),
            ("https://[fd00::50]", "[fd00::50]:3369"),
            ("[fd00::50]:7", "[fd00::50]:7"),
        ] {
            assert_eq!(peer(text).as_deref(), Ok(address), "{text}");
        }
    }

    #[test]
    fn a_rejected_address_names_the_cause() {
        for (text, cause) in [
            ("10.0.0.14:3371:3371", "has two ports"),
            ("tcp://10.0.0.14:3371", "is a URL"),
            ("10.0.0.11:33690000", "port from 1 to 65535"),
            ("10.0.0.11:0", "port from 1 to 65535"),
            ("0.0.0.0", "one machine"),
            ("[::]:3371", "one machine"),
            ("two words", "is not an address"),
        ] {
            let error = remote(text, DATA_PORT).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
        assert!(peer("http://n1:3369").unwrap_err().to_string().contains("TLS"));
    }

    #[test]
    fn a_listen_address_may_omit_the_host_or_the_port() {
        for (text, address) in [
            ("10.0.0.1:0", "10.0.0.1:0"),
            ("10.0.0.1", "10.0.0.1:3371"),
            ("[::]", "[::]:3371"),
            (":9", "0.0.0.0:9"),
            ("localhost:9", "127.0.0.1:9"),
        ] {
            assert_eq!(listen(text, DATA_PORT), Ok(address.parse().unwrap()), "{text}");
        }
        for text in ["", "3371", ":70000", "10.0.0.1:1:1"] {
            assert!(listen(text, DATA_PORT).is_err(), "{text}");
        }
    }

    proptest! {
        #![proptest_config(crate::tests::seeded())]

        #[test]
        fn a_parsed_address_parses_to_itself(text in "\\[?[0-9a-f:.]{1,12}\\]?(:[0-9]{1,5})?") {
            if let Ok(address) = remote(&text, DATA_PORT) {
                prop_assert_eq!(remote(&address, API_PORT), Ok(address));
            }
        }
    }
}
