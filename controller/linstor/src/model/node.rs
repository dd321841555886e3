//! Nodes and their network interfaces.
//!
//! The property `Aux/KEY` is the native property `KEY`, so that placement rules can use it. One that the native API
//! would reject or alter is kept in the record instead.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use stor_api::name;
use stor_api::objects::{self, NodeKind, NodeLeaving, NodeState};
use stor_api::reads;
use stor_client::transport::Transport as _;

use super::{flags, spelling, uuid};
use crate::client::{Client, Record};
use crate::input::{Flag, Number, stor_name};
use crate::properties::{AUTOPLACE_TARGET, AUX, Properties};
use crate::reply::{Code, Entry, Error, Result};

/// The port that LINSTOR's satellites listen on. Stor's satellites connect to the controllers instead.
const SATELLITE_PORT: u64 = 3366;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct NodeRecord {
    /// Empty unless a client has created the node.
    pub(crate) name: String,
    pub(crate) is_combined: bool,
    pub(crate) props: Properties,
    pub(crate) interfaces: Vec<Interface>,
}

impl Record for NodeRecord {
    const KIND: &'static str = "node";
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Interface {
    pub(crate) name: String,
    pub(crate) address: Option<IpAddr>,
    pub(crate) satellite_port: Option<Number>,
    pub(crate) satellite_encryption_type: Option<String>,
    /// Whether its address is that of the node.
    pub(crate) is_active: Flag,
}

impl Interface {
    /// Returns a warning if Stor only stores the interface or its port.
    pub(crate) fn check(&self) -> Option<Entry> {
        // Clients always send a port. The default for TLS is the next one.
        let is_chosen = |port: Number| ![0, SATELLITE_PORT, SATELLITE_PORT + 1].contains(&port.0);
        let part = match self.is_active {
            Flag(false) => "the inactive",
            Flag(true) if self.satellite_port.is_some_and(is_chosen) => "the port of",
            Flag(true) => return None,
        };
        let name = &self.name;
        Some(Entry::warning(format!(
            "{part} network interface {name} is stored, but has no effect in Stor"
        )))
    }
}

#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) native: objects::Node,
    pub(crate) record: NodeRecord,
}

impl Node {
    pub(crate) async fn find(client: &Client, name: &str) -> Result<Option<Self>> {
        let key = stor_name(name)?;
        let Some(native) = client.find(reads::node(&key)).await? else {
            return Ok(None);
        };
        let record = client.record(&key).await?.unwrap_or_default();
        Ok(Some(Self { native, record }))
    }

    pub(crate) async fn get(client: &Client, name: &str) -> Result<Self> {
        Self::find(client, name).await?.ok_or_else(|| not_found(name))
    }

    pub(crate) async fn all(client: &Client) -> Result<Vec<Self>> {
        let natives: Vec<objects::Node> = client.api.list(reads::nodes()).await?;
        let mut records = client.records().await?;
        let join = |native: objects::Node| Self {
            record: records.remove(&native.name).unwrap_or_default(),
            native,
        };
        Ok(natives.into_iter().map(join).collect())
    }

    /// The Stor name.
    pub(crate) fn key(&self) -> &str {
        &self.native.name
    }

    pub(crate) fn name(&self) -> &str {
        spelling(&self.record.name, self.key())
    }

    pub(crate) fn is_online(&self) -> bool {
        self.native.state == NodeState::Online
    }

    pub(crate) fn properties(&self) -> Properties {
        let mut properties = self.record.props.clone();
        let native = self.native.properties.iter();
        properties.extend(native.map(|(key, value)| (format!("{AUX}{key}"), value.clone())));
        let excludes = properties
            .get(AUTOPLACE_TARGET)
            .is_some_and(|value| is_false(value));
        if self.native.cordoned && !excludes {
            properties.insert(AUTOPLACE_TARGET.to_owned(), "false".to_owned());
        } else if excludes && !self.native.cordoned {
            properties.remove(AUTOPLACE_TARGET);
        }
        properties
    }

    /// The interfaces, the active one first. Clients accept only IP addresses, so a host name is omitted.
    pub(crate) fn interfaces(&self) -> Vec<Interface> {
        let mut interfaces = self.record.interfaces.clone();
        if !interfaces.iter().any(|one| one.is_active.0) {
            interfaces.push(Interface {
                name: "default".to_owned(),
                is_active: Flag(true),
                ..Interface::default()
            });
        }
        let data_host = || {
            self.native
                .data_address
                .as_ref()?
                .parse::<std::net::SocketAddr>()
                .ok()
        };
        let address = self
            .native
            .address
            .parse()
            .ok()
            .or_else(|| data_host().map(|one| one.ip()));
        for active in interfaces.iter_mut().filter(|one| one.is_active.0) {
            active.address = address;
            active.satellite_port.get_or_insert(Number(SATELLITE_PORT));
        }
        interfaces.retain(|one| one.address.is_some());
        interfaces.sort_by_key(|one| !one.is_active.0);
        interfaces
    }

    pub(crate) fn interface_json(&self, interface: &Interface) -> Value {
        let encryption = interface.satellite_encryption_type.as_deref().unwrap_or("PLAIN");
        json!({
            "name": interface.name,
            "address": interface.address,
            "satellite_port": interface.satellite_port,
            "satellite_encryption_type": interface.satellite_port.map(|_| encryption.to_ascii_uppercase()),
            "is_active": interface.is_active.0,
            "uuid": uuid(&["interface", self.key(), &interface.name]),
        })
    }

    pub(crate) fn to_json(&self) -> Value {
        let providers: &[&str] = match self.native.kind {
            NodeKind::Storage => &["DISKLESS", "LVM_THIN", "FILE_THIN"],
            NodeKind::Diskless => &["DISKLESS"],
        };
        json!({
            "name": self.name(),
            "type": if self.record.is_combined { "COMBINED" } else { "SATELLITE" },
            "flags": flags([
                ("EVACUATE", self.native.leaving == Some(NodeLeaving::Drain)),
                ("EVICTED", self.native.leaving == Some(NodeLeaving::Lost)),
            ]),
            "props": self.properties(),
            "net_interfaces": self.interfaces().iter().map(|one| self.interface_json(one)).collect::<Vec<_>>(),
            "connection_status": if self.is_online() { "ONLINE" } else { "OFFLINE" },
            "uuid": uuid(&["node", self.key()]),
            "storage_providers": providers,
            "resource_layers": ["DRBD", "STORAGE"],
            "unsupported_providers": {},
            "unsupported_layers": {},
        })
    }
}

pub(crate) fn not_found(name: &str) -> Error {
    Error::new(Code::NoNode, format!("node {name} does not exist"))
        .remedy("list the nodes with `linstor node list`")
}

pub(crate) fn is_false(value: &str) -> bool {
    value.eq_ignore_ascii_case("false")
}

/// Splits a node's properties into the native ones and those for the record.
pub(crate) fn split(properties: Properties) -> (Properties, Properties) {
    let (mut native, mut rest) = (Properties::new(), Properties::new());
    for (key, value) in properties {
        let single = key
            .strip_prefix(AUX)
            .map(|key| Properties::from([(key.to_owned(), value.clone())]));
        let is_native = |single: &Properties| {
            !value.is_empty()
                && name::check_properties(single).is_ok()
                && stor_input::property::normalize(single).is_ok_and(|normal| normal == *single)
        };
        match single.filter(is_native) {
            Some(single) => native.extend(single),
            None => drop(rest.insert(key, value)),
        }
    }
    (native, rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_properties_that_stay_verbatim_become_native() {
        let long = "x".repeat(300);
        let others = [
            ("Site", "a"),
            ("Aux/empty", ""),
            ("Aux/long", &long),
            ("Aux/list", "a,b=c"),
            ("Aux/pad", " a"),
        ];
        let own = |(key, value): (&str, &str)| (key.to_owned(), value.to_owned());
        let all = others
            .into_iter()
            .chain([("Aux/topology/zone", "a")])
            .map(own)
            .collect();
        let expected = ([("topology/zone", "a")].map(own).into(), others.map(own).into());
        assert_eq!(split(all), expected);
    }
}
