//! `stor-csi`: Stor's Container Storage Interface (CSI) driver for Kubernetes.
//!
//! ```text
//! Kubernetes' sidecars ──► stor-csi controller ──► REST API of the controllers, as one tenant
//! kubelet ──► stor-csi node ──► the node's satellite (local.sock) ──► the device, which is mounted here
//! ```
//!
//! Both plugins are stateless: a retried call is answered from the current state of the system.

mod controller;
mod failover;
mod fields;
mod identity;
mod key_secret;
mod kubernetes;
mod nfs;
mod node;
mod operation_lock;
mod orchestrator;
mod orphans;
mod probe;
mod serve;
mod sidecars;
mod signals;
mod status_codes;
mod unix_channel;
mod volume_capability;
mod wait;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, CommandFactory, Parser, Subcommand};
use futures_util::future::OptionFuture;
use stor_api::client::{Client, Options, SetupError};
use stor_api::name;
use stor_config::Arguments;
use stor_host::logging;
use stor_input::duration;
use tokio::sync::Notify;

use crate::controller::ApiClient;
use crate::controller::export::{self, Exports, Reconciler};
use crate::failover::Failover;
use crate::kubernetes::Cluster;

/// Number of runtime threads. Two are enough because calls spend most of their time waiting.
const WORKERS: usize = 2;

/// Timeout of one request to the controllers. A CSI call may take longer and send several requests.
const API_REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Stor's driver for Kubernetes (CSI).
#[derive(Parser, Debug)]
#[command(name = "stor-csi", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Read settings from this TOML file. Each key is the name of a flag; flags and environment variables
    /// take precedence [env: STOR_CONFIG]
    #[arg(long = "config", global = true, value_name = "FILE")]
    _config: Option<PathBuf>,
    /// Validate the settings and exit.
    #[arg(long, global = true)]
    check_config: bool,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Create, attach, expand, snapshot and delete volumes. Runs once per cluster, next to the Kubernetes
    /// sidecars.
    #[command(
        after_help = "Example:\n  stor-csi controller --url 10.0.0.11:3370 --tenant kc1 --token-file /etc/stor/token"
    )]
    Controller(ControllerArgs),
    /// Mount volumes. Runs on every node, next to the satellite.
    #[command(after_help = "Example:\n  stor-csi node --endpoint unix:///csi/csi.sock")]
    Node(NodeArgs),
    /// Export one ReadWriteMany volume over NFS. Runs in a pod that the controller plugin creates.
    #[command(
        after_help = "Example:\n  stor-csi nfs-server --volume kc1.shared --satellite local.sock --clients-file clients"
    )]
    NfsServer(node::nfs_server::ServerArgs),
    /// Check that a running driver answers on its socket within five seconds. Succeeds even if the Stor
    /// cluster is unreachable, and so suits a liveness probe.
    #[command(after_help = "Example:\n  stor-csi probe --endpoint unix:///csi/csi.sock")]
    Probe(Socket),
}

#[derive(Args, Debug)]
struct Socket {
    /// Unix socket on which the driver serves CSI calls.
    #[arg(long, env = "CSI_ENDPOINT", value_name = "unix:PATH", default_value = "unix:///csi/csi.sock", value_parser = endpoint)]
    endpoint: PathBuf,
}

#[derive(Args, Debug)]
struct Common {
    #[command(flatten)]
    socket: Socket,
    /// Driver name, as used in StorageClasses.
    #[arg(long, env = "STOR_CSI_DRIVER", default_value = identity::DRIVER, value_parser = identity::driver)]
    driver: String,
}

#[derive(Args, Debug)]
struct ControllerArgs {
    #[command(flatten)]
    common: Common,
    /// Controller URL (https://HOST:3370); can be repeated.
    #[arg(
        long = "url",
        env = "STOR_URL",
        value_name = "URL",
        value_delimiter = ',',
        value_parser = url,
        required = true
    )]
    urls: Vec<String>,
    /// File that contains the API token of this Kubernetes cluster's tenant. Reread when it changes.
    #[arg(long, env = "STOR_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// CA bundle for verifying controllers behind a proxy.
    #[arg(long, env = "STOR_CA_FILE", value_name = "FILE")]
    ca_file: Option<OsString>,
    /// Stor tenant of this Kubernetes cluster. Used as the prefix of its volume names.
    #[arg(long, env = "STOR_TENANT", value_name = "NAME", value_parser = tenant)]
    tenant: String,
    /// Seconds that a node has to release a volume that Kubernetes detaches from it. After that, the node is
    /// fenced from the volume.
    #[arg(long, env = "STOR_CUT_OFF_SECONDS", value_name = "N", default_value_t = 60, value_parser = duration::seconds)]
    cut_off_seconds: u64,
    /// Move pods away from nodes that Kubernetes and Stor both see as down. Uses the pod's service account.
    #[arg(long, env = "STOR_FAILOVER")]
    failover: bool,
    /// Seconds after which failover releases a pod that cannot terminate, because its node has lost Stor. Use the
    /// same value for the node plugin.
    #[arg(long, env = "STOR_UNMOUNT_SECONDS", value_name = "N", default_value_t = 300, value_parser = duration::seconds)]
    unmount_seconds: u64,
    #[command(flatten)]
    nfs: export::Settings,
    /// Enable zone topology: if a class keeps the replicas in one zone, create them in the zone of the pod.
    #[arg(long, env = "STOR_TOPOLOGY")]
    topology: bool,
    /// Maximum number of volumes per node; 0 means no limit. Use the same value for the node plugin.
    #[arg(long, env = "STOR_MAX_VOLUMES", value_name = "N", default_value_t = 0)]
    max_volumes: u32,
}

#[derive(Args, Debug)]
struct NodeArgs {
    #[command(flatten)]
    common: Common,
    /// Socket of the node's satellite (local.sock in its state directory).
    #[arg(
        long,
        env = "STOR_SATELLITE",
        value_name = "PATH",
        default_value = "/var/lib/stor/satellite/local.sock"
    )]
    satellite: PathBuf,
    /// Maximum number of volumes that Kubernetes attaches to this node; 0 means no limit. Use the same value
    /// for the controller plugin.
    #[arg(long, env = "STOR_MAX_VOLUMES", value_name = "N", default_value_t = 0)]
    max_volumes: u32,
    /// Seconds that pod termination waits for an unresponsive volume. After that, data that the pod has not
    /// synced is lost.
    #[arg(long, env = "STOR_UNMOUNT_SECONDS", value_name = "N", default_value_t = 300, value_parser = duration::seconds)]
    unmount_seconds: u64,
    #[command(flatten)]
    trim: node::TrimSettings,
    /// Zone of this node, to be reported to Kubernetes by the driver.
    #[arg(long, env = "STOR_ZONE", value_name = "NAME", default_value = "")]
    zone: String,
}

fn endpoint(text: &str) -> Result<PathBuf, String> {
    let path = text
        .strip_prefix("unix://")
        .or_else(|| text.strip_prefix("unix:"));
    let path = PathBuf::from(path.unwrap_or(text));
    if path.is_absolute() {
        Ok(path)
    } else {
        Err("expected a unix socket, for example unix:///csi/csi.sock".to_owned())
    }
}

/// Validates a URL here, so that an error in a configuration file names its key.
fn url(text: &str) -> Result<String, SetupError> {
    Client::new(&Options {
        urls: vec![text.to_owned()],
        token_file: None,
        ca_file: None,
        timeout: API_REQUEST_TIMEOUT,
    })?;
    Ok(text.to_owned())
}

fn tenant(text: &str) -> Result<String, name::NameError> {
    name::check(name::Kind::Tenant, text)?;
    Ok(text.to_owned())
}

fn main() -> ExitCode {
    let arguments = match Arguments::load(&Cli::command(), std::env::args_os().collect()) {
        Ok(arguments) => arguments,
        Err(error) => {
            eprintln!("stor-csi: {error}");
            return error.exit_code();
        }
    };
    let cli = Cli::parse_from(&arguments.words);
    let result = if cli.check_config {
        check(&cli.command).map(|()| arguments.report_valid())
    } else {
        run(cli.command)
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("stor-csi: {}", arguments.locate(&format!("{error:#}")));
            ExitCode::FAILURE
        }
    }
}

/// Runs the startup checks that argument parsing does not cover.
fn check(command: &Command) -> anyhow::Result<()> {
    match command {
        Command::Controller(args) => client(args).map(drop),
        Command::Node(_) | Command::NfsServer(_) | Command::Probe(_) => Ok(()),
    }
}

fn client(args: &ControllerArgs) -> anyhow::Result<ApiClient> {
    Ok(ApiClient::new(Options {
        urls: args.urls.clone(),
        token_file: args.token_file.clone(),
        ca_file: args
            .ca_file
            .as_ref()
            .filter(|path| !path.is_empty())
            .map(PathBuf::from),
        timeout: API_REQUEST_TIMEOUT,
    })?)
}

fn run(command: Command) -> anyhow::Result<()> {
    let _log = logging::init(logging::DEFAULT_FILTER)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(WORKERS)
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    let result = runtime.block_on(async {
        match command {
            Command::Controller(args) => Box::pin(run_controller(args)).await,
            Command::NfsServer(args) => Box::pin(node::nfs_server::run(args)).await,
            Command::Node(args) => {
                let limits = node::Limits {
                    volumes: args.max_volumes,
                    unmount: Duration::from_secs(args.unmount_seconds),
                };
                let node = node::Node::new(&args.satellite, limits, args.zone)
                    .with_trimming(args.trim, &args.common.socket.endpoint);
                serve::node(&args.common.socket.endpoint, &args.common.driver, node).await
            }
            Command::Probe(socket) => probe::run(&socket.endpoint, probe::PROBE_TIMEOUT).await,
        }
    });
    // Do not wait for blocking threads: one may hang in the kernel on a file system whose volume is
    // unresponsive.
    runtime.shutdown_background();
    result
}

async fn run_controller(args: ControllerArgs) -> anyhow::Result<()> {
    let stor = client(&args)?;
    let options = controller::Options {
        fence_timeout: Duration::from_secs(args.cut_off_seconds),
        topology: args.topology,
        max_volumes: Some(args.max_volumes).filter(|max| *max > 0),
    };
    let Common { socket, driver } = &args.common;
    let controller =
        |exports| controller::Controller::new(stor.clone(), args.tenant.clone(), options, exports);
    if !args.failover && args.nfs.pod.is_none() {
        return serve::controller(&socket.endpoint, driver, &controller(None), &Notify::new()).await;
    }
    let cluster = &Cluster::new(kubernetes::client()?, driver, &args.tenant);
    let exports = args
        .nfs
        .pod
        .is_some()
        .then(|| Exports::new(&cluster.client, driver));
    let controller = controller(exports.clone());
    let reconciler = exports
        .clone()
        .map(|exports| Reconciler::new(cluster, controller.clone(), exports, args.nfs));
    let failover = Failover {
        cluster,
        stor: stor.clone(),
        exports,
        unmount_timeout: Duration::from_secs(args.unmount_seconds),
    };
    tokio::select! {
        result = serve::controller(&socket.endpoint, driver, &controller, &cluster.election.cut_off) => result,
        never = cluster.run(&controller) => match never {},
        never = orphans::report(cluster, &stor) => match never {},
        never = failover.run(), if args.failover => match never {},
        Some(never) = OptionFuture::from(reconciler.map(Reconciler::run)) => match never {},
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_ca_file_means_none() {
        let words = "stor-csi controller --url unix:/absent.sock --tenant kc1 --ca-file=";
        check(&Cli::try_parse_from(words.split(' ')).unwrap().command).unwrap();
    }
}
