//! `ReadWriteMany` file systems with the kernel's NFS client and the Ganesha of the image. The test does the
//! work of Kubernetes: it starts each server, and moves one address between them in place of a Service.

mod client;
mod failover;
mod listeners;
mod mounts;
mod server;
mod xfstests;

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::ensure;
use stor_api::objects::TenantSpec;
use stor_tests::cluster::{self, CLIENT};
use stor_tests::kubernetes::{Access, Claim, Kubernetes};
use stor_tests::network::Network;
use stor_tests::ports::Ports;
use stor_tests::skip;
use stor_tests::vm::{self, Kernel};

/// The nodes that can run the server.
const NODES: [&str; 2] = ["a", "b"];
const SIZE: i64 = 384 << 20;

const MOUNT_KEY: &str = "0123456789abcdef0123456789abcdef";

/// A claim, and the network on which it is served.
struct Export<'a> {
    claim: &'a Claim<'a>,
    network: &'a Network,
}

impl Export<'_> {
    fn address(&self) -> String {
        self.network.spare_address(0)
    }

    fn command_on(&self, machine: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", self.network.namespace(machine).display()));
        command
    }

    fn clients_file(&self) -> PathBuf {
        self.claim.kubernetes().dir().join("clients")
    }

    fn list_clients(&self, clients: &[&str]) -> anyhow::Result<()> {
        self.list("", clients)
    }

    /// Writes the list of clients, or that of the `keyless` ones.
    fn list(&self, extension: &str, clients: &[&str]) -> anyhow::Result<()> {
        let addresses: anyhow::Result<Vec<_>> =
            clients.iter().map(|name| self.network.address(name)).collect();
        let new = self.clients_file().with_extension("new");
        fs::write(&new, addresses?.join(","))?;
        Ok(fs::rename(new, self.clients_file().with_extension(extension))?)
    }

    fn fence(&self, node: usize) -> anyhow::Result<()> {
        let kubernetes = self.claim.kubernetes();
        let node = &kubernetes.node(node)?.name;
        let command = [
            "volume",
            "detach",
            self.claim.id(),
            "--node",
            node,
            "--force",
            "--yes",
        ];
        let (status, _, errors) = kubernetes.cluster().storctl(&command)?;
        ensure!(status == 0, "{errors}");
        Ok(())
    }
}

fn missing() -> Option<String> {
    if !server::ganesha_root().exists() {
        return Some("NFS-Ganesha (tests/nfs/build-ganesha)".to_owned());
    }
    if Command::new("socat").arg("-V").output().is_err() {
        return Some("socat".to_owned());
    }
    vm::missing_network(&Kernel::complete())
}

fn with_export(
    test: &str,
    file_system: &'static str,
    body: impl FnOnce(&Export<'_>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    cluster::with(|cluster| {
        if let Some(missing) = skip::missing_transport(cluster, CLIENT, "fuse")?.or_else(missing) {
            skip::skipped(test, &missing);
            return Ok(());
        }
        let ports = Ports::reserve()?;
        let network = &Network::create(Some(ports.block()), &NODES)?;
        let tenant = TenantSpec {
            name: "kc1".to_owned(),
            ..TenantSpec::default()
        };
        let kubernetes = Kubernetes::start(cluster, &tenant, NODES.len())?;
        let claim = &kubernetes.claim("pvc-shared", SIZE, Access::files(file_system))?;
        body(&Export { claim, network })
    })
}
