//! The configuration and the process of NFS-Ganesha.

use std::convert::Infallible;
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use ipnet::IpNet;
use rustix::process::{Pid, Signal, kill_process};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::ServerArgs;
use crate::nfs;
use crate::node::layout;

/// Linux clients also give up a silent connection after this time.
const LEASE_SECONDS: u32 = 15;
/// A client may spend one lease on a connection to the old server before it reclaims its locks.
const GRACE_SECONDS: u32 = 2 * LEASE_SECONDS;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const START_TIMEOUT: Duration = Duration::from_mins(1);
/// Clients detect a restart by the server's start time, which is in seconds.
const RESTART_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Config {
    pub(super) volume: String,
    pub(super) volume_id: String,
    pub(super) listen: SocketAddr,
    pub(super) data: PathBuf,
    pub(super) state: PathBuf,
}

impl Config {
    /// Clients reclaim locks only from a server with the same scope and owner. File handles contain the file
    /// system's UUID, which Ganesha reads from the device.
    fn render(&self, clients: &str) -> anyhow::Result<String> {
        let networks = nfs::networks(clients).map_err(anyhow::Error::msg)?;
        let clients: Vec<_> = networks.iter().map(IpNet::to_string).collect();
        let clients = if clients.is_empty() {
            String::new()
        } else {
            format!(
                "CLIENT {{ Clients = {}; Protocols = 4; Access_Type = RW; }}",
                clients.join(", ")
            )
        };
        let (id, pseudo) = (
            quoted(self.volume_id.as_ref())?,
            quoted(&Path::new("/").join(&self.volume))?,
        );
        let (data, state) = (quoted(&self.data)?, quoted(&self.state)?);
        let (address, port) = (self.listen.ip(), self.listen.port());
        // The default covers both IP versions, whereas `::` needs an IPv6 address on the machine.
        let address = if address.is_unspecified() {
            String::new()
        } else {
            format!("Bind_Addr = {address};")
        };
        Ok(format!(
            include_str!("ganesha.conf"),
            address = address,
            port = port,
            id = id,
            pseudo = pseudo,
            data = data,
            state = state,
            clients = clients,
            lease = LEASE_SECONDS,
            grace = GRACE_SECONDS,
        ))
    }
}

fn quoted(path: &Path) -> anyhow::Result<String> {
    match path.to_str() {
        Some(text) if !text.contains(['"', '\\', '\n']) => Ok(format!("\"{text}\"")),
        _ => bail!(
            "cannot use {}: choose a name without quotes and backslashes",
            path.display()
        ),
    }
}

pub(super) struct Ganesha<'a> {
    pub(super) args: &'a ServerArgs,
    pub(super) config: Config,
    /// The answer of the status port: empty unless Ganesha serves.
    pub(super) status: &'a watch::Sender<String>,
    pub(super) child: Option<Child>,
    /// While this file is locked, the satellite lets the I/O of a fenced device stall instead of fail.
    pub(super) lock: Option<File>,
}

impl Ganesha<'_> {
    /// Keeps Ganesha running with the current clients. Fails if it cannot start. Cancel-safe.
    pub(super) async fn run(&mut self) -> anyhow::Result<Infallible> {
        loop {
            if self.child.is_some() {
                self.kill();
                self.exited().await;
                sleep(RESTART_DELAY).await;
            }
            let (args, config) = (self.args, &self.config);
            let file = args.directory.join("ganesha.conf");
            let read = || {
                std::fs::read_to_string(&args.clients_file)
                    .with_context(|| format!("cannot read {}", args.clients_file.display()))
            };
            let configure = |clients: &str| {
                anyhow::Ok(stor_host::atomic_file::replace(
                    &file,
                    config.render(clients)?.as_bytes(),
                    0o600,
                )?)
            };
            let mut clients = read()?;
            make_room(&config.state).await?;
            configure(&clients)?;
            let path = args
                .satellite
                .with_file_name("engines")
                .join(&config.volume_id)
                .join("server.lock");
            let lock = File::create(&path).and_then(|file| file.lock_shared().map(|()| file));
            self.lock = Some(lock.with_context(|| format!("cannot lock {}", path.display()))?);
            let child = Command::new(&args.ganesha)
                .args(["-F", "-x", "-L", "STDERR", "-f"])
                .arg(&file)
                .arg("-p")
                .arg(args.directory.join("ganesha.pid"))
                .kill_on_drop(true)
                .spawn()
                .with_context(|| format!("cannot run {}; use the image stor-nfs", args.ganesha.display()))?;
            let child = self.child.insert(child);
            tokio::select! {
                exit = child.wait() => bail!("NFS-Ganesha did not start ({}); see the log", exit?),
                result = timeout(START_TIMEOUT, listens(config.listen)) => result.context("NFS-Ganesha does not listen")?,
            }
            tracing::info!(volume = args.volume, clients, "serving");
            self.status.send_replace(nfs::status_line(&clients));
            while timeout(POLL_INTERVAL, child.wait()).await.is_err() {
                let Some(changed) = read().ok().filter(|found| *found != clients) else {
                    continue;
                };
                clients = changed;
                make_room(&config.state).await?;
                if let Err(error) = configure(&clients) {
                    tracing::warn!(%error, "keeping the previous clients");
                } else if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
                    kill_process(pid, Signal::HUP)?;
                    // Ganesha does not acknowledge the reload.
                    sleep(POLL_INTERVAL).await;
                    tracing::info!(clients, "changed the admitted clients");
                    self.status.send_replace(nfs::status_line(&clients));
                }
            }
            tracing::warn!("NFS-Ganesha has exited; restarting it");
        }
    }

    /// After this, no reply reaches a client. An orderly shutdown would still answer requests.
    pub(super) fn kill(&mut self) {
        self.status.send_replace(String::new());
        drop(self.child.as_mut().map(Child::start_kill));
        self.lock = None;
    }

    /// A killed process remains until its I/O has ended. Cancel-safe.
    pub(super) async fn exited(&mut self) {
        if let Some(child) = &mut self.child {
            drop(child.wait().await);
        }
    }
}

async fn make_room(state: &Path) -> anyhow::Result<()> {
    let state = state.to_owned();
    if let Err(error) = tokio::task::spawn_blocking(move || layout::make_room_for_clients(&state)).await? {
        tracing::warn!(%error, "cannot reserve space for the records of clients; expand the claim if it is full");
    }
    Ok(())
}

async fn listens(mut address: SocketAddr) {
    if address.ip().is_unspecified() {
        address.set_ip(IpAddr::V4(Ipv4Addr::LOCALHOST));
    }
    while TcpStream::connect(address).await.is_err() {
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_and_plain_names_reach_the_configuration() {
        let mut config = Config {
            volume: "kc1.a".to_owned(),
            volume_id: "id".to_owned(),
            listen: "[::]:2049".parse().unwrap(),
            data: "/v/data".into(),
            state: "/v/state".into(),
        };
        assert!(!config.render("").unwrap().contains("RW"));
        let text = config.render("fd00::1 10.0.0.0/24").unwrap();
        assert!(text.contains("Clients = 10.0.0.0/24, fd00::1/128;"), "{text}");
        config.render("10.0.0.1; }").unwrap_err();
        config.data = "/v\"".into();
        config.render("").unwrap_err();
    }
}
