//! `stor-csi nfs-server`: stages one volume as the node plugin would, and exports it with NFS-Ganesha.
//!
//! The mount is private to the pod, so it ends with the pod, however that stops. The process has no credentials:
//! the controller plugin attaches the volume, and replaces the pod after any exit.

mod device;
mod ganesha;
mod relay;

use std::collections::HashMap;
use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context as _, anyhow};
use stor_proto::csi;
use stor_proto::csi::volume_capability::access_mode::Mode;
use stor_proto::csi::volume_capability::{AccessMode, AccessType, MountVolume};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Status;

use self::ganesha::{Config, Ganesha};
use super::satellite::Device;
use super::{Limits, Node, TrimSettings, layout};
use crate::fields::MKFS_OPTIONS;
use crate::volume_capability::{DEFAULT_FILE_SYSTEM, FILE_SYSTEMS};
use crate::wait::Wait;
use crate::{nfs, signals};

/// Limits the wait for the device, but not a file system check.
const ATTACH_TIMEOUT: Duration = Duration::from_mins(2);
/// Clients send uncommitted writes again, so giving up loses nothing.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

#[derive(clap::Args, Debug)]
pub(crate) struct ServerArgs {
    /// Volume to export as /NAME. The server waits until it is attached on this node.
    #[arg(long, value_name = "NAME")]
    volume: String,
    /// Socket of the node's satellite (local.sock in its state directory).
    #[arg(long, value_name = "PATH")]
    satellite: PathBuf,
    /// File that lists the admitted IP addresses and networks. Reread when it changes.
    #[arg(long, value_name = "FILE")]
    clients_file: PathBuf,
    /// File with the key that a mount must show. Without it, only the keyless clients are admitted.
    #[arg(long, value_name = "FILE")]
    mount_key_file: Option<PathBuf>,
    /// File that lists the admitted addresses whose mounts have no key. Reread when it changes.
    #[arg(long, value_name = "FILE")]
    keyless_clients_file: Option<PathBuf>,
    /// File with the passphrase. It need not exist unless the volume is encrypted.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// File system of the volume.
    #[arg(long, value_name = "TYPE", default_value = DEFAULT_FILE_SYSTEM, value_parser = FILE_SYSTEMS)]
    fs_type: String,
    /// Options for mounting the file system.
    #[arg(long, value_name = "OPTIONS", default_value = "")]
    mount_options: String,
    /// Options for formatting a volume that has never been used.
    #[arg(long, value_name = "OPTIONS", default_value = "", allow_hyphen_values = true)]
    mkfs_options: String,
    /// Directory for the mount point and the configuration.
    #[arg(long, value_name = "DIRECTORY", default_value = "/run/stor-nfs")]
    directory: PathBuf,
    /// The NFS-Ganesha program.
    #[arg(long, value_name = "PROGRAM", default_value = "ganesha.nfsd")]
    ganesha: PathBuf,
    /// Listen only on this address.
    #[arg(long, value_name = "IP")]
    address: Option<IpAddr>,
    /// Port for NFS.
    #[arg(long, value_name = "PORT", default_value_t = nfs::PORT)]
    port: u16,
    /// Port on which the controller plugin checks the server.
    #[arg(long, value_name = "PORT", default_value_t = nfs::STATUS_PORT)]
    status_port: u16,
    #[command(flatten)]
    trim: TrimSettings,
}

/// Serves until SIGTERM, or until the volume needs another attachment. Not cancel-safe.
pub(crate) async fn run(mut args: ServerArgs) -> anyhow::Result<()> {
    let terminated = signals::termination()?;
    args.directory = fs::create_dir_all(&args.directory)
        .and_then(|()| args.directory.canonicalize())
        .with_context(|| format!("cannot create {}", args.directory.display()))?;
    let addresses = args.address.map_or(
        [Ipv6Addr::UNSPECIFIED.into(), Ipv4Addr::UNSPECIFIED.into()],
        |one| [one; 2],
    );
    let listener = TcpListener::bind(
        addresses
            .map(|one| SocketAddr::new(one, args.status_port))
            .as_slice(),
    )
    .await
    .with_context(|| format!("cannot listen on port {}", args.status_port))?;
    let listen = SocketAddr::new(listener.local_addr()?.ip(), args.port);
    let (root, volume) = (args.directory.join("volume"), &args.volume);
    let node = Node::new(
        &args.satellite,
        Limits {
            volumes: 0,
            unmount: STOP_TIMEOUT,
        },
        String::new(),
    )
    .with_trimming(args.trim, &root);

    let (status, is_stalled) = (watch::Sender::default(), watch::Sender::new(false));
    let mut ganesha = None;
    let serving = async {
        let (device, config) = prepare(&node, &args, &root, listen).await?;
        let ganesha = ganesha.insert(Ganesha {
            args: &args,
            config,
            status: &status,
            child: None,
            lock: None,
        });
        tokio::select! {
            failure = node.watch_device(volume, &device, &is_stalled) => match failure? {},
            failure = run_unless_stalled(ganesha, is_stalled.subscribe()) => match failure? {},
            result = node.maintain(volume, &device, &root) => result,
        }
    };
    let result = tokio::select! {
        result = Box::pin(serving) => result,
        () = terminated => Ok(()),
        never = report(&listener, &status) => match never {},
    };
    drop(listener);
    let until = Instant::now() + STOP_TIMEOUT;
    if let Some(ganesha) = &mut ganesha {
        ganesha.kill();
        _ = timeout_at(until, ganesha.exited()).await;
    }
    let unmounted = node.unmounts.unmount(volume, &root, until).await;
    result.and(unmounted.map_err(|status| plain(&status)))
}

async fn prepare(
    node: &Node,
    args: &ServerArgs,
    root: &Path,
    listen: SocketAddr,
) -> anyhow::Result<(Device, Config)> {
    let mut secrets = HashMap::new();
    if let Some(file) = args.key_file.as_ref().filter(|file| file.exists()) {
        let key = fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
        secrets.insert("key".to_owned(), key);
    }
    let (device, volume_id) = stage(node, args, root, secrets)
        .await
        .map_err(|status| plain(&status))?;
    let (root, volume) = (root.to_owned(), args.volume.clone());
    let config = tokio::task::spawn_blocking(move || {
        let data = layout::convert(&root)?;
        let state = layout::state_directory(&root, &volume_id)?;
        io::Result::Ok(Config {
            volume,
            volume_id,
            listen,
            data,
            state,
        })
    });
    Ok((
        device,
        config
            .await?
            .context("cannot create the directories data and state on the volume")?,
    ))
}

/// Returns the device and the volume's ID.
async fn stage(
    node: &Node,
    args: &ServerArgs,
    root: &Path,
    secrets: HashMap<String, String>,
) -> Result<(Device, String), Status> {
    let (volume, until) = (&args.volume, Instant::now() + ATTACH_TIMEOUT);
    let mut wait = Wait::new(until, format!("volume {volume}"));
    let volume_id = loop {
        match node.satellite.condition(volume).await {
            Ok(Some(reply)) => break reply.volume_id,
            Ok(None) => wait.pause("it is not attached on this node").await?,
            Err(failure) => wait.pause(failure.message()).await?,
        }
    };
    let request = csi::NodeStageVolumeRequest {
        volume_id: volume.clone(),
        staging_target_path: root.display().to_string(),
        volume_capability: Some(csi::VolumeCapability {
            access_mode: Some(AccessMode {
                mode: Mode::SingleNodeWriter.into(),
            }),
            access_type: Some(AccessType::Mount(MountVolume {
                fs_type: args.fs_type.clone(),
                mount_flags: vec![args.mount_options.clone()],
                ..MountVolume::default()
            })),
        }),
        volume_context: [(MKFS_OPTIONS.to_owned(), args.mkfs_options.clone())].into(),
        secrets,
        ..csi::NodeStageVolumeRequest::default()
    };
    node.stage(&request, until).await?;
    Ok((
        node.satellite
            .device(volume, Instant::now() + ATTACH_TIMEOUT)
            .await?,
        volume_id,
    ))
}

async fn run_unless_stalled(
    ganesha: &mut Ganesha<'_>,
    mut is_stalled: watch::Receiver<bool>,
) -> anyhow::Result<Infallible> {
    loop {
        tokio::select! {
            failure = ganesha.run() => return failure,
            _ = is_stalled.wait_for(|is_stalled| *is_stalled) => {}
        }
        ganesha.kill();
        tracing::warn!("stopped NFS-Ganesha until the volume responds");
        is_stalled.wait_for(|is_stalled| !is_stalled).await?;
    }
}

async fn report(listener: &TcpListener, status: &watch::Sender<String>) -> Infallible {
    loop {
        if let Ok((mut stream, _)) = listener.accept().await {
            // The line fits into the socket's buffer, so no peer can make this wait.
            let line = status.borrow().clone();
            drop(stream.write_all(line.as_bytes()).await);
        } else {
            sleep(ACCEPT_RETRY_INTERVAL).await;
        }
    }
}

fn plain(status: &Status) -> anyhow::Error {
    anyhow!("{}", status.message())
}
