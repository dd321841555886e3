//! The validated description of a target. Its names become paths in configfs.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use stor_proto::satellite as proto;

/// The limit of both protocols for a qualified name, in bytes.
const MAX_NAME: usize = 223;
const MAX_SECRET: usize = 128;
const MAX_INITIATORS: usize = 64;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Protocol {
    Iscsi,
    NvmeTcp,
}

impl Protocol {
    pub(super) const ALL: [Self; 2] = [Self::Iscsi, Self::NvmeTcp];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Iscsi => "iscsi",
            Self::NvmeTcp => "nvme-tcp",
        }
    }

    fn qualified_name(self, name: String) -> Result<String, String> {
        let prefixes: &[&str] = match self {
            Self::Iscsi => &["iqn.", "eui.", "naa."],
            Self::NvmeTcp => &["nqn."],
        };
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".:_-".contains(&byte);
        if name.len() <= MAX_NAME
            && name.bytes().all(is_allowed)
            && prefixes.iter().any(|prefix| name.starts_with(prefix))
        {
            return Ok(name);
        }
        Err(format!("{name:?} is not a valid name for {}", self.name()))
    }
}

/// What identifies a target's objects in the kernel. It is stored before the first of them is created.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Endpoint {
    pub(super) protocol: Protocol,
    pub(super) name: String,
    pub(super) portal: SocketAddr,
}

/// The admitted initiators and their secrets, which are all empty without authentication.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Initiators(pub(super) BTreeMap<String, String>);

impl fmt::Debug for Initiators {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

impl Initiators {
    pub(super) fn authenticate(&self) -> bool {
        !self.0.values().any(String::is_empty)
    }
}

/// A target that the node should serve.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DesiredTarget {
    pub(super) revision: u64,
    /// An invalid target fails alone, so that the rest of the desired state still applies.
    pub(super) spec: Result<Spec, String>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Spec {
    pub(super) endpoint: Endpoint,
    pub(super) initiators: Initiators,
    /// An earlier gateway may still answer for the address.
    pub(super) takeover: bool,
}

impl DesiredTarget {
    /// Validates a controller's message.
    pub fn decode(from: proto::Target) -> Self {
        Self {
            revision: from.revision,
            spec: decode(from)
                .map_err(|error| format!("{error}; upgrade the satellite, or create the target again")),
        }
    }
}

fn decode(from: proto::Target) -> Result<Spec, String> {
    let protocol = Protocol::ALL
        .into_iter()
        .find(|known| known.name() == from.protocol);
    let protocol = protocol.ok_or_else(|| format!("unknown protocol {:?}", from.protocol))?;
    let (Ok(address), Ok(port @ 1..)) = (from.address.parse::<IpNet>(), u16::try_from(from.port)) else {
        return Err(format!(
            "invalid address {:?} or port {}",
            from.address, from.port
        ));
    };
    if from.initiators.len() > MAX_INITIATORS {
        return Err(format!("more than {MAX_INITIATORS} initiators"));
    }
    let is_open = from
        .initiators
        .iter()
        .all(|initiator| initiator.secret.is_empty());
    let mut initiators = BTreeMap::new();
    for proto::Initiator { name, secret } in from.initiators {
        // LIO takes a secret that starts with NULL for none.
        let is_usable = (1..=MAX_SECRET).contains(&secret.len())
            && secret.bytes().all(|byte| byte.is_ascii_graphic())
            && !secret.starts_with("NULL");
        if !is_open && !is_usable {
            return Err(format!("initiator {name:?} has no usable secret"));
        }
        initiators.insert(protocol.qualified_name(name)?, secret);
    }
    Ok(Spec {
        endpoint: Endpoint {
            protocol,
            name: protocol.qualified_name(from.qualified_name)?,
            portal: SocketAddr::new(address.addr(), port),
        },
        initiators: Initiators(initiators),
        takeover: from.takeover,
    })
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::gateway) fn message() -> proto::Target {
        let initiator = |name: &str| proto::Initiator {
            name: name.into(),
            secret: "hidden-secret".into(),
        };
        proto::Target {
            name: "t".into(),
            revision: 1,
            protocol: "iscsi".into(),
            qualified_name: "iqn.2026-01.dev.stor:t".into(),
            address: "2001:DB8:0::5/64".into(),
            port: 3260,
            takeover: false,
            initiators: vec![initiator("iqn.a"), initiator("iqn.b")],
        }
    }

    #[test]
    fn valid_target_is_decoded_and_hides_its_secrets() {
        let spec = decode(message()).unwrap();
        assert_eq!(spec.endpoint.portal.to_string(), "[2001:db8::5]:3260");
        assert!(spec.initiators.authenticate());
        assert!(!format!("{spec:?}").contains("hidden"));
    }

    #[test]
    fn invalid_target_is_refused_without_showing_a_secret() {
        let changes: [fn(&mut proto::Target); 9] = [
            |target| target.protocol = "nvme-tcp".into(),
            |target| target.qualified_name = "iqn./../x".into(),
            |target| target.qualified_name = "discovery_auth".into(),
            |target| target.address = "host/24".into(),
            |target| target.port = 0,
            |target| target.initiators[0].name = "..".into(),
            |target| target.initiators[0].secret.clear(),
            |target| target.initiators[0].secret.push('\n'),
            |target| target.initiators[0].secret.insert_str(0, "NULL"),
        ];
        for change in changes {
            let mut target = message();
            change(&mut target);
            assert!(!decode(target).unwrap_err().contains("hidden"));
        }
    }
}
