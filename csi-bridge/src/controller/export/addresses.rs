//! The source addresses with which a node reaches a pod.
//!
//! Routing and source NAT often choose the node's address on a bridge or tunnel. The choice changes when the server
//! moves, so all candidates are admitted from the start.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use ipnet::{IpAdd as _, IpNet};
use k8s_openapi::api::core::v1::Node;
use kube::api::DynamicObject;
use kube::{Api, Client, ResourceExt as _};
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::objects::CILIUM_NODE;
use crate::nfs;

const ANNOTATION: &str = "stor.dev/nfs-addresses";
const MAX_AGE: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, Default)]
pub(super) struct Sources {
    pub(super) networks: BTreeSet<IpNet>,
    pub(super) has_cilium: bool,
}

impl Sources {
    fn of(node: &Node, cilium: Option<&Value>) -> Self {
        // Calico appends the prefix length of the interface.
        let host = |text: &str| text.split('/').next()?.parse::<IpAddr>().ok();
        let calico = node
            .annotations()
            .iter()
            .filter(|(key, _)| key.starts_with("projectcalico.org/IPv"));
        let mut hosts: Vec<_> = calico.filter_map(|(_, value)| host(value)).collect();
        let entries = cilium.and_then(|node| node.pointer("/spec/addresses")?.as_array());
        hosts.extend(
            entries
                .into_iter()
                .flatten()
                .filter_map(|entry| host(entry.get("ip")?.as_str()?)),
        );
        // Calico and Cilium may give the start of the range to pods. Canal combines Calico with Flannel.
        if hosts.is_empty()
            || node
                .annotations()
                .contains_key("flannel.alpha.coreos.com/backend-type")
        {
            let ranges = node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().flatten());
            hosts.extend(ranges.flat_map(|range| range.parse()).flat_map(tunnel_and_bridge));
        }
        let reported = node
            .status
            .iter()
            .flat_map(|status| status.addresses.iter().flatten());
        hosts.extend(reported.filter_map(|entry| host(&entry.address)));
        let annotated = node.annotations().get(ANNOTATION).map_or("", String::as_str);
        let mut networks = nfs::networks(annotated).unwrap_or_else(|error| {
            tracing::warn!(
                node = node.name_any(),
                error,
                "ignoring the annotation {ANNOTATION}"
            );
            BTreeSet::new()
        });
        networks.extend(hosts.into_iter().map(IpNet::from));
        Self {
            networks,
            has_cilium: cilium.is_some(),
        }
    }

    /// The contents of the server's clients file.
    pub(super) fn list(&self) -> String {
        self.networks
            .iter()
            .map(IpNet::to_string)
            .collect::<Vec<_>>()
            .join(",")
    }
}

fn tunnel_and_bridge(pods: IpNet) -> [IpAddr; 2] {
    match pods.network() {
        IpAddr::V4(first) => [first.into(), first.saturating_add(1).into()],
        IpAddr::V6(first) => [first.into(), first.saturating_add(1).into()],
    }
}

/// The recently read sources, by the node's name in Kubernetes.
#[derive(Default)]
pub(super) struct Cache(Mutex<BTreeMap<String, (Instant, Sources)>>);

impl Cache {
    /// Cancel-safe.
    pub(super) async fn get(&self, client: &Client, name: &str) -> kube::Result<Sources> {
        let mut known = self.0.lock().await;
        known.retain(|_, (read, _)| read.elapsed() < MAX_AGE);
        if let Some((_, sources)) = known.get(name) {
            return Ok(sources.clone());
        }
        let node = Api::<Node>::all(client.clone()).get(name).await?;
        // The client library logs a warning for each request to a resource that does not exist.
        let resource = CILIUM_NODE.resource();
        let groups = client.list_api_groups().await?.groups;
        let cilium = if groups.iter().any(|group| group.name == resource.group) {
            match Api::<DynamicObject>::all_with(client.clone(), &resource)
                .get(name)
                .await
            {
                Err(kube::Error::Api(status)) if status.code == 404 => None,
                found => Some(found?.data),
            }
        } else {
            None
        };
        let sources = Sources::of(&node, cilium.as_ref());
        known.insert(name.to_owned(), (Instant::now(), sources.clone()));
        Ok(sources)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn node_is_admitted_with_the_addresses_of_its_network_plugin() {
        let cilium = json!({"spec": {"addresses": [{"type": "CiliumInternalIP", "ip": "10.9.0.7"}]}});
        let calico = json!({
            "projectcalico.org/IPv4Address": "10.0.0.5/24",
            "projectcalico.org/IPv4VXLANTunnelAddr": "10.8.0.64",
        });
        for (annotations, cilium, expected) in [
            (json!({}), None, "10.7.1.0 10.7.1.1 fd07:: fd07::1"),
            (calico, None, "10.8.0.64"),
            (
                json!({ANNOTATION: "10.6.0.0/30"}),
                Some(&cilium),
                "10.9.0.7 10.6.0.0/30",
            ),
            (json!({ANNOTATION: "*"}), Some(&cilium), "10.9.0.7"),
        ] {
            let node = json!({
                "metadata": {"annotations": annotations},
                "spec": {"podCIDRs": ["10.7.1.0/24", "fd07::/64"]},
                "status": {"addresses": [{"address": "10.0.0.5"}, {"address": "worker"}]},
            });
            let found = Sources::of(&serde_json::from_str(&node.to_string()).unwrap(), cilium);
            assert_eq!(Ok(found.networks), nfs::networks(&format!("10.0.0.5 {expected}")));
        }
    }
}
