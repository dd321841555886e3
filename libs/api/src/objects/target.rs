//! Block targets: volumes that are exported over iSCSI or NVMe/TCP.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Secret;

/// The protocol of a target.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum TargetProtocol {
    /// SCSI over TCP.
    #[default]
    Iscsi,
    /// NVM Express over TCP.
    NvmeTcp,
}

impl TargetProtocol {
    /// The standard TCP port.
    pub fn port(self) -> u16 {
        match self {
            Self::Iscsi => 3260,
            Self::NvmeTcp => 4420,
        }
    }
}

/// Request to create a target.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TargetSpec {
    /// Target name.
    pub name: String,
    /// The volume to export. It must be detached.
    pub volume: String,
    /// The protocol.
    pub protocol: TargetProtocol,
    /// An unused address in a network of the gateways, as `IP/PREFIX`.
    pub address: String,
    /// The IQNs or NQNs of the 1 to 64 initiators that may connect.
    pub initiators: Vec<String>,
    /// The nodes that may be the gateway, in order of preference. Default: all storage nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// The secret of the initiators. By default, one is generated for each.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<Secret>,
    /// Admit initiators by their names alone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_authentication: bool,
}

/// Request to change a target. Absent fields keep their values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TargetChange {
    /// Initiators to add.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow: Vec<String>,
    /// Initiators to remove.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disallow: Vec<String>,
    /// Initiators that get a new secret. An NQN gets it in all its targets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rotate: Vec<String>,
    /// The secret of the initiators in `allow` and `rotate`. By default, one is generated for each.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<Secret>,
    /// The nodes that may be the gateway. An empty list means all storage nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nodes: Option<Vec<String>>,
}

/// Request to move a target.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TargetMove {
    /// The new gateway.
    pub node: String,
}

/// The secrets with which the initiators of a target authenticate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TargetSecrets {
    /// The secret of each initiator. Empty for a target without authentication.
    pub secrets: BTreeMap<String, Secret>,
}

/// The state of a target.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum TargetState {
    /// It has never been served. If its first gateway fails, it is deleted with an event that gives the reason.
    #[default]
    Creating,
    /// Initiators can connect.
    Serving,
    /// Its gateway is starting it or applying a change.
    Starting,
    /// Its gateway is handing it over.
    Moving,
    /// No gateway is known to serve it.
    Unavailable,
    /// Its gateway is removing it.
    Deleting,
}

impl TargetState {
    /// Every state.
    pub const ALL: &[Self] = &[
        Self::Creating,
        Self::Serving,
        Self::Starting,
        Self::Moving,
        Self::Unavailable,
        Self::Deleting,
    ];
}

/// A volume that one gateway at a time exports at a floating address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Target {
    /// Target name.
    pub name: String,
    /// Volume name.
    pub volume: String,
    /// The Kubernetes claim of the volume, as `NAMESPACE/NAME`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<String>,
    /// The protocol.
    pub protocol: TargetProtocol,
    /// The floating address, as `IP/PREFIX`.
    pub address: String,
    /// The TCP port.
    pub port: u16,
    /// The IQN of the target, or the NQN of the subsystem.
    pub qualified_name: String,
    /// The initiators that may connect.
    pub initiators: Vec<String>,
    /// Whether initiators need a secret.
    pub authentication: bool,
    /// The nodes that may be the gateway. An empty list means all storage nodes.
    pub nodes: Vec<String>,
    /// The node on which the volume is attached.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<String>,
    /// Up to 16 nodes that could take over now, in order of preference.
    pub standby: Vec<String>,
    /// The volume's sector size in bytes.
    pub sector_size: u32,
    /// The state.
    pub state: TargetState,
    /// Why it is not serving, or has no standby node.
    pub reason: String,
    /// Creation time.
    pub created: String,
    /// Revision, for `If-Match`.
    pub revision: u64,
}

impl Target {
    /// The commands that connect a Linux host. No valid name or secret needs quoting. The secret passes only through
    /// `echo`, which is part of the shell, because other users can read the arguments of a program.
    pub fn connect_commands(&self, initiator: &str, secret: &str) -> Vec<String> {
        let (name, port) = (&self.qualified_name, self.port);
        let ip = self.address.split('/').next().unwrap_or_default();
        match self.protocol {
            TargetProtocol::Iscsi => {
                let host = if ip.contains(':') {
                    format!("[{ip}]")
                } else {
                    ip.to_owned()
                };
                let node = format!("iscsiadm -m node -T {name} -p {host}:{port}");
                // With the default of 5 s, open-iscsi first tries to reconnect 12 s after a gateway has died.
                let mut lines = vec![
                    format!("{node} -o new"),
                    format!("{node} -o update -n 'node.conn[0].timeo.noop_out_interval' -v 2"),
                    // With Debian's default, the disk is missing after a reboot.
                    format!("{node} -o update -n node.startup -v automatic"),
                ];
                if self.authentication {
                    lines.push(format!(
                        "{node} -o update -n node.session.auth.authmethod -v CHAP \
                         -n node.session.auth.username -v {initiator} -n node.session.auth.password -v unset"
                    ));
                    // `iscsiadm` takes a value only as an argument. Distributions keep its records in either place.
                    lines.push(format!(
                        "echo 's|password = unset|password = {secret}|' | \
                         sed -i -f - $(find /etc/iscsi /var/lib/iscsi -type f -path '*/nodes/{name}/*' 2>/dev/null)"
                    ));
                }
                lines.push(format!("{node} --login"));
                lines
            }
            // `nvme connect` writes the same, but takes the secret only as an argument.
            TargetProtocol::NvmeTcp if self.authentication => vec![format!(
                "echo transport=tcp,traddr={ip},trsvcid={port},nqn={name},hostnqn={initiator},\
                 hostid=$(cat /etc/nvme/hostid),reconnect_delay=2,ctrl_loss_tmo=-1,dhchap_secret={secret} \
                 >/dev/nvme-fabrics"
            )],
            TargetProtocol::NvmeTcp => vec![format!(
                "nvme connect -t tcp -a {ip} -s {port} -n {name} --hostnqn={initiator} --reconnect-delay=2 \
                 --ctrl-loss-tmo=-1"
            )],
        }
    }

    /// What the administrator of a host must know beside [`Self::connect_commands`].
    pub fn connect_advice(&self) -> Option<&'static str> {
        match self.protocol {
            TargetProtocol::Iscsi if self.authentication => Some(
                "Discovery takes no CHAP, so give ESXi and oVirt a static target. A discovery by open-iscsi erases the \
                 stored secret, so on Proxmox VE put it into /etc/iscsi/iscsid.conf.",
            ),
            TargetProtocol::Iscsi => None,
            TargetProtocol::NvmeTcp => {
                Some("The connection ends with a reboot, so run the command from a systemd unit.")
            }
        }
    }
}
