//! The output of `storctl target`.

use std::collections::BTreeMap;

use serde::Serialize;
use stor_api::kubernetes::label;
use stor_api::objects::{Secret, Target, TargetState};

use crate::output::table::{Cell, Fields, Table};

/// A target, with its secrets if they were requested.
#[derive(Serialize)]
pub(super) struct Described {
    #[serde(flatten)]
    pub(super) target: Target,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) secrets: Option<BTreeMap<String, Secret>>,
}

fn joined(names: &[String], empty: &str) -> String {
    if names.is_empty() {
        empty.to_owned()
    } else {
        names.join(", ")
    }
}

pub(super) fn summary(target: &Target) -> String {
    let Target { name, address, .. } = target;
    match (&target.gateway, target.state) {
        (Some(node), TargetState::Serving) => {
            format!("target {name} is served by node {node} at {address}\n")
        }
        (_, state) => format!("target {name}: {}\n", state.word()),
    }
}

pub(super) fn table(targets: &[Target]) -> Table {
    table! { target in targets;
        "NAME" left => target.name.clone(),
        "VOLUME" left => label(&target.volume, target.claim.as_deref()),
        "PROTOCOL" left => target.protocol.word(),
        "ADDRESS" left => target.address.clone(),
        "STATE" left => Cell::state(&target.state),
        "GATEWAY" left => target.gateway.clone().unwrap_or_default(),
        "SPARES" left => target.standby.join(","),
        "REASON" optional => target.reason.clone(),
    }
}

pub(super) fn describe(Described { target, secrets }: &Described) -> String {
    let authentication = match (target.authentication, secrets) {
        (false, _) => "no",
        (true, None) => "yes; --show-secrets fills in SECRET",
        (true, Some(_)) => "yes",
    };
    let mut fields = Fields::default();
    fields
        .field("Name", target.name.as_str())
        .field("Volume", label(&target.volume, target.claim.as_deref()))
        .field("Sector size", format!("{} bytes", target.sector_size))
        .field("Protocol", target.protocol.word())
        .field("Address", format!("{}, port {}", target.address, target.port))
        .field("Qualified name", target.qualified_name.as_str())
        .field("Authentication", authentication)
        .field("State", Cell::state(&target.state))
        .field("Nodes", joined(&target.nodes, "all storage nodes"))
        .field("Gateway", target.gateway.as_deref().unwrap_or("none"))
        .field("Spare gateways", joined(&target.standby, "none"))
        .optional("Reason", target.reason.as_str());
    let mut text = fields.render();
    for initiator in &target.initiators {
        let secret = secrets.as_ref().and_then(|all| all.get(initiator));
        text.extend(["\nOn ", initiator, ":\n"]);
        for line in target.connect_commands(initiator, secret.map_or("SECRET", |secret| &secret.0)) {
            text.extend(["  ", &line, "\n"]);
        }
    }
    if let Some(advice) = target.connect_advice() {
        text.extend(["\n", advice, "\n"]);
    }
    text
}

#[cfg(test)]
mod tests {
    use stor_api::objects::TargetProtocol;

    use super::*;

    #[test]
    fn description_has_the_commands_of_each_protocol() {
        let target = Target {
            address: "2001:db8::5/64".into(),
            port: 7,
            qualified_name: "t".into(),
            initiators: vec!["host".into()],
            authentication: true,
            ..Target::default()
        };
        let mut described = Described {
            target,
            secrets: None,
        };
        let text = describe(&described);
        assert!(
            text.contains("password -v unset\n  echo 's|password = unset|password = SECRET|' | sed ")
                && text.contains("\n  iscsiadm -m node -T t -p [2001:db8::5]:7 --login\n"),
            "{text}"
        );
        assert!(text.contains("noop_out_interval' -v 2\n"), "{text}");
        assert!(text.contains("-n node.startup -v automatic\n"), "{text}");
        assert!(
            text.contains("static target") && text.contains("iscsid.conf"),
            "{text}"
        );
        described.target.protocol = TargetProtocol::NvmeTcp;
        described.secrets = Some([("host".into(), Secret("key".into()))].into());
        let text = describe(&described);
        assert!(
            text.contains("echo transport=tcp,traddr=2001:db8::5,trsvcid=7,nqn=t,hostnqn=host,"),
            "{text}"
        );
        assert!(
            text.contains(",dhchap_secret=key >/dev/nvme-fabrics\n") && text.contains("systemd unit"),
            "{text}"
        );
    }
}
