//! The configuration and the process of NFS-Ganesha.

use std::convert::Infallible;
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::ServerArgs;
use super::relay::{self, Admitted};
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
    fn render(&self, port: u16) -> anyhow::Result<String> {
        let (id, pseudo) = (
            quoted(self.volume_id.as_ref())?,
            quoted(&Path::new("/").join(&self.volume))?,
        );
        let (data, state) = (quoted(&self.data)?, quoted(&self.state)?);
        Ok(format!(
            include_str!("ganesha.conf"),
            port = port,
            id = id,
            pseudo = pseudo,
            data = data,
            state = state,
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
            make_room(&config.state).await?;
            let private = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?.local_addr()?;
            stor_host::atomic_file::replace(&file, config.render(private.port())?.as_bytes(), 0o600)?;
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
                result = timeout(START_TIMEOUT, listens(private)) => result.context("NFS-Ganesha does not listen")?,
            }
            let listener = TcpListener::bind(config.listen)
                .await
                .with_context(|| format!("cannot listen on {}", config.listen))?;
            let (admitted, key) = (watch::Sender::default(), read(args.mount_key_file.as_deref())?);
            tokio::select! {
                // The first list must apply before the first connection.
                biased;
                failure = follow_clients(args, &config.state, &admitted, self.status) => return failure,
                never = relay::run(listener, private, key.trim(), admitted.subscribe()) => match never {},
                _ = child.wait() => tracing::warn!("NFS-Ganesha has exited; restarting it"),
            }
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

/// The text of an optional file.
fn read(file: Option<&Path>) -> anyhow::Result<String> {
    let read =
        |file| std::fs::read_to_string(file).with_context(|| format!("cannot read {}", Path::display(file)));
    file.map_or_else(|| Ok(String::new()), read)
}

/// Applies each version of the lists of clients, and then confirms it in `status`.
async fn follow_clients(
    args: &ServerArgs,
    state: &Path,
    admitted: &watch::Sender<Admitted>,
    status: &watch::Sender<String>,
) -> anyhow::Result<Infallible> {
    let read = || {
        anyhow::Ok((
            read(Some(&args.clients_file))?,
            read(args.keyless_clients_file.as_deref())?,
        ))
    };
    let apply = |(clients, keyless): &(String, String)| {
        admitted.send_replace(Admitted {
            clients: nfs::networks(clients).map_err(anyhow::Error::msg)?,
            keyless: nfs::networks(keyless).map_err(anyhow::Error::msg)?,
        });
        status.send_replace(nfs::status_line(clients));
        tracing::info!(clients, keyless, "serving");
        anyhow::Ok(())
    };
    let mut clients = read()?;
    apply(&clients)?;
    loop {
        sleep(POLL_INTERVAL).await;
        if let Some(changed) = read().ok().filter(|found| *found != clients) {
            clients = changed;
            make_room(state).await?;
            if let Err(error) = apply(&clients) {
                tracing::warn!(%error, "keeping the previous clients");
            }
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

async fn listens(address: SocketAddr) {
    while TcpStream::connect(address).await.is_err() {
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_names_reach_the_configuration() {
        let mut config = Config {
            volume: "kc1.a".to_owned(),
            volume_id: "id".to_owned(),
            listen: "[::]:2049".parse().unwrap(),
            data: "/v/data".into(),
            state: "/v/state".into(),
        };
        assert!(config.render(7).unwrap().contains(r#"Path = "/v/data";"#));
        config.data = "/v\"".into();
        config.render(7).unwrap_err();
    }
}
