//! The command line that starts the satellite of a newly registered node.

use std::net::{IpAddr, SocketAddr};

use crate::objects::{Controller, JoinToken, Node, NodeKind};

/// The complete command. It lists the current controllers; the satellite discovers later ones automatically.
pub fn start(node: &Node, data_port: u16, controllers: &[Controller], token: &JoinToken) -> String {
    let mut line = format!(
        "STOR_JOIN_TOKEN={} \\\n  stor-satellite run --node {} --state-dir /var/lib/stor/satellite",
        token.token, node.name
    );
    for controller in controllers {
        line.extend([" --controller ", &controller.peer_address]);
    }
    if node.kind == NodeKind::Storage {
        line.extend([" ", &data_flags(&node.address, data_port)]);
    }
    line
}

/// The flags that make a satellite serve replicas at `host`.
pub fn data_flags(host: &str, port: u16) -> String {
    let host = host.trim_matches(['[', ']']);
    match host.parse::<IpAddr>() {
        Ok(ip) => format!("--data-listen {}", SocketAddr::new(ip, port)),
        // An IPv6 address with a zone.
        Err(_) if host.contains(':') => format!("--data-listen [::]:{port} --data-address [{host}]:{port}"),
        Err(_) => format!("--data-listen 0.0.0.0:{port} --data-address {host}:{port}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_flags_match_the_address_family() {
        for (host, flags) in [
            ("10.0.0.14", "--data-listen 10.0.0.14:3371"),
            ("[fd00::50]", "--data-listen [fd00::50]:3371"),
            ("n4", "--data-listen 0.0.0.0:3371 --data-address n4:3371"),
        ] {
            assert_eq!(data_flags(host, 3371), flags);
        }
    }
}
