//! The sockets of a server pod. A client that reached Ganesha directly would bypass the list of clients.

use std::net::TcpStream;

use anyhow::{Context as _, ensure};

use super::server::{STATUS_PORT, Server};
use super::{Export, NODES, with_export};

/// Checks that only the relay and the status port face the network.
fn check_listeners(export: &Export<'_>, node: usize) -> anyhow::Result<()> {
    let server = Server::start(export, node)?;
    let mut ss = export.command_on(NODES.get(node).context("no such node")?);
    ss.args(["ss", "--no-header", "--listening", "--numeric", "--tcp", "--udp"]);
    let sockets = String::from_utf8(ss.output()?.stdout)?;
    let mut public = Vec::new();
    for socket in sockets.lines() {
        let local = socket.split_whitespace().nth(4);
        let (address, port) = local.and_then(|one| one.rsplit_once(':')).context("no address")?;
        let port: u16 = port.parse()?;
        let is_local = address.ends_with("%lo") || address.contains("127.0.0.1");
        if !is_local || TcpStream::connect((export.address(), port)).is_ok() {
            public.push(port);
        }
    }
    public.sort_unstable();
    ensure!(public == [2049, STATUS_PORT], "{sockets}");
    server.stop()
}

#[test]
fn ganesha_listens_only_on_loopback_with_and_without_ipv6() -> anyhow::Result<()> {
    with_export("NFS: listeners", "ext4", |export| {
        export.list_clients(&[])?;
        check_listeners(export, 0)?;

        for device in ["lo", "eth0"] {
            let mut ip = export.command_on(NODES[1]);
            ip.args(["ip", "-6", "address", "flush", "dev", device]);
            ensure!(ip.status()?.success());
        }
        check_listeners(export, 1)
    })
}
