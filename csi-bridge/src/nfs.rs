//! What the controller plugin, the NFS server and its clients agree on. See [`crate::controller::export`] for the design.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use tonic::Status;

pub(crate) const PORT: u16 = 2049;
/// A working server answers a connection to this port with [`status_line`].
pub(crate) const STATUS_PORT: u16 = 2050;
/// Publish context key for the server's `IP:PORT`. It marks a volume that nodes mount over NFS. The access mode
/// cannot, because the kubelet passes only the first mode of a PersistentVolume.
pub(crate) const SERVER: &str = "nfsServer";
/// Publish context key for the export's mount key.
///
/// The server admits only connections that show this key. The kernel's client has no option for a secret, but every
/// call names its machine, as it was named at the mount. So the node plugin mounts under a name that begins with the
/// key, which no unprivileged user can read.
pub(crate) const MOUNT_KEY: &str = "nfsMountKey";

/// Mount options that apply to the clients. The kubelet adds `context` for SELinux.
const CLIENT_OPTIONS: &str = "ac acdirmax acdirmin acregmax acregmin actimeo context cto hard lookupcache \
    nconnect nfsvers noac nocto nordirplus noresvport rdirplus retrans ro rsize timeo vers wsize";

/// The name under which the machine `host` mounts. The server tells its clients apart by it.
pub(crate) fn machine_name(key: &str, host: &[u8]) -> String {
    format!("{key}.{:.16}", blake3::hash(host).to_hex().as_str())
}

/// Whether a [`machine_name`] has this key. The comparison of hashes takes constant time.
pub(crate) fn has_key(machine: &[u8], key: &str) -> bool {
    let shown = machine.split(|byte| *byte == b'.').next().unwrap_or_default();
    !key.is_empty() && blake3::hash(shown) == blake3::hash(key.as_bytes())
}

/// Identifies the list of clients that a server has applied.
pub(crate) fn status_line(clients: &str) -> String {
    format!("{}\n", blake3::hash(clients.as_bytes()))
}

/// Parses IP addresses and CIDR networks that are separated by commas or white space.
pub(crate) fn networks(text: &str) -> Result<BTreeSet<IpNet>, String> {
    let parse = |word: &str| {
        let host = word
            .parse::<IpAddr>()
            .map(|address| IpNet::from(address.to_canonical()));
        host.or_else(|_| word.parse::<IpNet>().map(|network| network.trunc()))
            .map_err(|_| format!("{word:?} is not an IP address or a network such as 10.0.0.0/24"))
    };
    text.split(',')
        .flat_map(str::split_whitespace)
        .map(parse)
        .collect()
}

/// The mount options of a volume, by the mount that understands them.
#[derive(Debug, Default)]
pub(crate) struct MountOptions {
    pub(crate) server: Vec<String>,
    pub(crate) client: Vec<String>,
}

impl MountOptions {
    pub(crate) fn of(given: &[String]) -> Result<Self, Status> {
        let mut options = Self::default();
        // An SELinux context has commas between quotes.
        let mut is_quoted = false;
        let is_separator = |character: char| {
            is_quoted ^= character == '"';
            character == ',' && !is_quoted
        };
        for option in given.join(",").split(is_separator).filter(|one| !one.is_empty()) {
            let (name, value) = option.split_once('=').unwrap_or((option, ""));
            let is_old = matches!(name, "vers" | "nfsvers") && !matches!(value, "4.1" | "4.2");
            if is_old || matches!(name, "soft" | "softerr") {
                return Err(Status::invalid_argument(format!(
                    "remove the mount option {option}: only hard mounts of NFS 4.1 or 4.2 keep all writes \
                     through a failover"
                )));
            }
            if CLIENT_OPTIONS.split(' ').any(|known| known == name) {
                options.client.push(option.to_owned());
            } else {
                options.server.push(option.to_owned());
            }
        }
        Ok(options)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_have_one_spelling() {
        let expected = networks("10.0.0.1/32,10.1.0.0/16,fd00::1/128").unwrap();
        assert_eq!(
            networks(" FD00:0::1\n10.1.2.3/16, ::ffff:10.0.0.1,"),
            Ok(expected)
        );
        for wrong in ["*", "worker-1", "10.0.0.1;", "10.0.0.0/33"] {
            networks(wrong).unwrap_err();
        }
    }

    #[test]
    fn options_reach_the_mount_that_understands_them() {
        let split = |text: &str| MountOptions::of(&[text.to_owned()]);
        let options = split(r#"discard,ro,context="s0:c1,c2",,noatime,vers=4.1"#).unwrap();
        assert_eq!(options.server, ["discard", "noatime"]);
        assert_eq!(options.client, ["ro", r#"context="s0:c1,c2""#, "vers=4.1"]);
        for unsafe_option in ["soft", "softerr", "nfsvers=3"] {
            split(unsafe_option).unwrap_err();
        }
    }
}
