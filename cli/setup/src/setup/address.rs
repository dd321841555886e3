//! Selection of this machine's address, from the output of `ip -json`.

use std::net::{IpAddr, TcpListener};

use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::host::Host;
use crate::error::{Exit, Failure};

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Interface {
    ifname: String,
    operstate: String,
    addr_info: Vec<InterfaceAddress>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct InterfaceAddress {
    local: Option<IpAddr>,
    prefixlen: u32,
    scope: String,
    temporary: bool,
    deprecated: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Route {
    dev: String,
    prefsrc: Option<IpAddr>,
    metric: u64,
}

/// A lasting global address of an interface that is up.
#[derive(Debug)]
struct Candidate<'a> {
    ip: IpAddr,
    prefix_length: u32,
    interface: &'a str,
}

impl Candidate<'_> {
    fn shares_subnet_with(&self, other: IpAddr) -> bool {
        let common_bits = match (self.ip, other) {
            (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
            (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
            _ => return false,
        };
        common_bits >= self.prefix_length
    }
}

/// Parses the value of `--address`.
pub(super) fn parse(text: &str) -> Result<IpAddr, String> {
    let ip: IpAddr = (text.trim().trim_matches(['[', ']']).parse())
        .map_err(|_| "expected an IP address without a port, such as 10.0.0.11 or fd00::11".to_owned())?;
    let is_link_local = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    if ip.is_unspecified() || ip.is_multicast() || is_link_local {
        return Err("expected the address at which other machines reach this one".to_owned());
    }
    Ok(ip.to_canonical())
}

/// Whether this machine has the address.
pub(super) fn is_local(ip: IpAddr) -> bool {
    TcpListener::bind((ip, 0)).is_ok()
}

/// Finds this machine's address. `controller` is the address of a controller of the cluster that it joins.
pub(super) async fn detect(host: &Host, controller: Option<IpAddr>) -> Result<IpAddr, Failure> {
    let interfaces = query(host, &["-json", "address", "show"]).await?;
    let ipv4 = query(host, &["-json", "-4", "route", "show", "default"]).await?;
    // This fails on a kernel without IPv6.
    let ipv6 = query(host, &["-json", "-6", "route", "show", "default"]).await;
    choose(&interfaces, &ipv4, &ipv6.unwrap_or_default(), controller)
}

fn undetermined(detail: String) -> Failure {
    Failure::new(Exit::Usage, "cannot determine the address of this machine")
        .detail(detail)
        .help("pass the address at which the other machines reach this one: --address IP")
}

async fn query<T: DeserializeOwned>(host: &Host, arguments: &[&str]) -> Result<Vec<T>, Failure> {
    let text = host.tool("ip", arguments).await;
    let text = text.map_err(|failure| undetermined(format!("{}: {}", failure.title, failure.detail)))?;
    if text.trim().is_empty() {
        return Ok(Vec::new());
    }
    serde_json::from_str(&text).map_err(|error| undetermined(format!("unexpected output of `ip`: {error}")))
}

/// Chooses the address of the default route, or else the only one. An address in the subnet of `controller`
/// takes precedence, so that all machines use the network that was chosen for the first one.
fn choose(
    interfaces: &[Interface],
    ipv4_routes: &[Route],
    ipv6_routes: &[Route],
    controller: Option<IpAddr>,
) -> Result<IpAddr, Failure> {
    let all = candidates(interfaces);
    let mut usable: Vec<&Candidate<'_>> = all.iter().collect();
    if let Some(controller) = controller {
        usable.retain(|one| one.ip.is_ipv4() == controller.is_ipv4());
        if usable.iter().any(|one| one.shares_subnet_with(controller)) {
            usable.retain(|one| one.shares_subnet_with(controller));
        }
    }
    for (routes, is_ipv4) in [(ipv4_routes, true), (ipv6_routes, false)] {
        let sources = routes.iter().filter_map(|route| {
            let source = usable.iter().find(|one| match route.prefsrc {
                Some(source) => one.ip == source,
                None => one.interface == route.dev && one.ip.is_ipv4() == is_ipv4,
            })?;
            Some((route.metric, source.ip))
        });
        if let Some((_, ip)) = sources.min_by_key(|(metric, _)| *metric) {
            return Ok(ip);
        }
    }
    if let [only] = usable[..] {
        return Ok(only.ip);
    }
    let listed: Vec<String> = (all.iter())
        .map(|one| format!("{} ({})", one.ip, one.interface))
        .collect();
    Err(undetermined(if listed.is_empty() {
        "It has no global address.".to_owned()
    } else {
        format!("No default route selects one of {}.", listed.join(", "))
    }))
}

fn candidates(interfaces: &[Interface]) -> Vec<Candidate<'_>> {
    let mut found = Vec::new();
    for interface in interfaces.iter().filter(|one| one.operstate != "DOWN") {
        for address in &interface.addr_info {
            if let Some(ip) = address.local
                && address.scope == "global"
                && !address.temporary
                && !address.deprecated
            {
                found.push(Candidate {
                    ip,
                    prefix_length: address.prefixlen,
                    interface: &interface.ifname,
                });
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERFACES: &str = r#"[
        {"ifname":"lo","operstate":"UNKNOWN","addr_info":[{"local":"127.0.0.1","prefixlen":8,"scope":"host"}]},
        {"ifname":"docker0","operstate":"DOWN","addr_info":[{"local":"172.17.0.1","prefixlen":16,"scope":"global"}]},
        {"ifname":"eth0","operstate":"UP","addr_info":[{"local":"10.0.2.15","prefixlen":24,"scope":"global"}]},
        {"ifname":"eth1","operstate":"UP","addr_info":[
            {"local":"10.0.0.12","prefixlen":24,"scope":"global"},
            {"local":"fd00::99","prefixlen":64,"scope":"global","temporary":true},
            {"local":"fd00::12","prefixlen":64,"scope":"global"},
            {"local":"fe80::12","prefixlen":64,"scope":"link"}]}]"#;

    fn chosen(count: usize, ipv4: &str, ipv6: &str, controller: &str) -> String {
        let interfaces: Vec<Interface> = serde_json::from_str(INTERFACES).unwrap();
        let routes = |text: &str| serde_json::from_str::<Vec<Route>>(&format!("[{text}]")).unwrap();
        choose(
            &interfaces[..count],
            &routes(ipv4),
            &routes(ipv6),
            controller.parse().ok(),
        )
        .map_or_else(|failure| failure.detail, |ip| ip.to_string())
    }

    #[test]
    fn default_route_or_controller_subnet_selects_the_address() {
        let (eth0, eth1) = (r#"{"dev":"eth0","metric":100}"#, r#"{"dev":"eth1"}"#);
        assert_eq!(chosen(4, eth0, eth1, ""), "10.0.2.15");
        assert_eq!(chosen(4, &format!("{eth0},{eth1}"), "", ""), "10.0.0.12");
        assert_eq!(
            chosen(4, r#"{"dev":"eth0","prefsrc":"10.0.0.12"}"#, "", ""),
            "10.0.0.12"
        );
        assert_eq!(chosen(4, "", eth1, ""), "fd00::12");
        assert_eq!(chosen(3, "", "", ""), "10.0.2.15");
        assert_eq!(chosen(4, eth0, "", "10.0.0.11"), "10.0.0.12");
        assert_eq!(chosen(4, eth0, "", "10.9.0.11"), "10.0.2.15");
        assert_eq!(chosen(4, eth0, "", "fd01::11"), "fd00::12");
    }

    #[test]
    fn ambiguous_address_is_an_error_that_lists_the_candidates() {
        assert_eq!(
            chosen(4, "", "", ""),
            "No default route selects one of 10.0.2.15 (eth0), 10.0.0.12 (eth1), fd00::12 (eth1)."
        );
        assert_eq!(chosen(2, "", "", ""), "It has no global address.");
    }

    #[test]
    fn address_must_identify_one_machine() {
        assert_eq!(parse("[fd00::11]").unwrap().to_string(), "fd00::11");
        for text in ["0.0.0.0", "::", "fe80::1", "224.0.0.1", "10.0.0.11:3369", "n1"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
