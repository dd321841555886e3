//! The name, address and role of this machine. An option takes precedence over what an earlier setup chose,
//! and that over the default.

use std::net::{IpAddr, SocketAddr, TcpListener};

use clap::{Args, ValueEnum};
use serde::Serialize;
use stor_api::name;

use super::address;
use super::host::{self, Host};
use super::state::State;
use super::units::Runtime;
use crate::error::{Exit, Failure};
use crate::parse;

/// The options that `storctl init` and `storctl join` share.
#[derive(Debug, Args)]
pub struct MachineArgs {
    /// Name of this machine's node and controller [default: the short host name]
    #[arg(long, value_parser = parse::node_name)]
    name: Option<String>,
    /// IP address at which the other machines reach this one [default: the address in the cluster's subnet,
    /// of the default route, or the only one]
    #[arg(long, value_name = "IP", value_parser = address::parse)]
    address: Option<IpAddr>,
    /// How systemd runs the daemons; for containers, load the image first [default: systemd]
    #[arg(long, value_enum)]
    pub(super) runtime: Option<Runtime>,
}

/// What a machine does in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Role {
    /// Controller and storage node
    Controller,
    /// Storage node
    Storage,
    /// Diskless node, which only attaches volumes
    Client,
}

impl Role {
    pub(super) fn description(self) -> &'static str {
        match self {
            Self::Controller => "controller and storage node",
            Self::Storage => "storage node",
            Self::Client => "diskless node",
        }
    }
}

/// This machine as a member of the cluster. It is also the result that both commands print.
#[derive(Debug, Serialize)]
pub(super) struct Machine {
    /// The node's name.
    pub(super) name: String,
    /// Differs from the node's name only after a manual installation.
    #[serde(skip)]
    pub(super) controller_name: String,
    pub(super) address: IpAddr,
    /// The address is from `--address`, so even the file of a running daemon must agree with it.
    #[serde(skip)]
    pub(super) address_is_explicit: bool,
    pub(super) role: Role,
    pub(super) runtime: Runtime,
}

impl Machine {
    /// `controller` is the address of a controller of the cluster that the machine joins.
    pub(super) async fn resolve(
        host: &Host,
        state: &State,
        args: &MachineArgs,
        role: Role,
        controller: Option<IpAddr>,
    ) -> Result<Self, Failure> {
        let stored_controller = state.controller.as_ref();
        let node_name = (args.name.as_deref())
            .or(state.node.as_deref())
            .or(state.satellite_config.text("node"));
        let controller_name = (args.name.as_deref())
            .or(stored_controller.map(|stored| stored.name.as_str()))
            .or(state.controller_config.text("name"));
        let name = match node_name.or(controller_name) {
            Some(name) => name.to_owned(),
            None => name_of_host(&host::read(&host.path("/proc/sys/kernel/hostname"))?.unwrap_or_default())?,
        };
        let configured = [
            state.controller_config.listen("peer_listen", 0),
            stored_controller.map(|stored| stored.peer_listen),
            state.satellite_config.listen("data_listen", 0),
        ];
        let mut configured = configured.iter().flatten().map(SocketAddr::ip);
        let address = match args.address.or(configured.find(|ip| !ip.is_unspecified())) {
            Some(address) => address,
            None => address::detect(host, controller).await?,
        };
        check_address(address, args.address.is_some(), controller)?;
        Ok(Self {
            controller_name: controller_name.map_or_else(|| name.clone(), str::to_owned),
            name,
            address,
            address_is_explicit: args.address.is_some(),
            role,
            runtime: Runtime::resolve(host, state, args.runtime)?,
        })
    }

    pub(super) fn socket(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.address, port)
    }

    /// Fails if a daemon could not listen on the port.
    pub(super) fn require_free(&self, port: u16) -> Result<(), Failure> {
        let socket = self.socket(port);
        TcpListener::bind(socket).map(drop).map_err(|error| {
            Failure::new(Exit::Conflict, format!("cannot listen on {socket}"))
                .detail(error.to_string())
                .help(format!("stop the process that `ss -tlnp sport = {port}` shows"))
        })
    }
}

fn check_address(address: IpAddr, is_explicit: bool, controller: Option<IpAddr>) -> Result<(), Failure> {
    if !address::is_local(address) {
        let help = if is_explicit {
            "pass one of the addresses that `ip -brief address` lists"
        } else {
            "check the addresses in /etc/stor; if this machine is a copy of another one, see \"A cloned \
             node\" in docs/admin/nodes.md"
        };
        return Err(Failure::new(
            Exit::Usage,
            format!("{address} is not an address of this machine"),
        )
        .help(help));
    }
    if address.is_loopback() && controller.is_some_and(|ip| !ip.is_loopback()) {
        return Err(
            Failure::new(Exit::Usage, format!("the other machines cannot reach {address}"))
                .help("pass this machine's address in their network: --address IP"),
        );
    }
    Ok(())
}

/// Turns a host name into a node name.
fn name_of_host(host_name: &str) -> Result<String, Failure> {
    let short = host_name.trim().split('.').next().unwrap_or_default();
    let replaced = short.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    let name = name::of_machine(&replaced.trim_matches('-').to_ascii_lowercase());
    parse::node_name(&name).map_err(|error| {
        Failure::new(
            Exit::Usage,
            format!("cannot derive a name from the host name {short:?}"),
        )
        .detail(error)
        .help("choose a name with --name")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_name_becomes_a_valid_name() {
        for (host_name, name) in [("n1\n", "n1"), ("DB_01.example.com", "db-01"), ("_a_", "a")] {
            assert_eq!(name_of_host(host_name).unwrap(), name);
        }
        assert_eq!(name_of_host(&"a".repeat(64)).unwrap().len(), name::MAX_NAME);
        for host_name in ["", "(none)", "___"] {
            assert!(name_of_host(host_name).unwrap_err().help.contains("--name"));
        }
    }
}
