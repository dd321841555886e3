//! `stor-csi`: Stor's driver for Kubernetes, by the Container Storage Interface.
//!
//! ```text
//! Kubernetes' sidecars ──► stor-csi controller ──► REST API of the controllers, as one tenant
//! kubelet ──► stor-csi node ──► the node's satellite (local.sock) ──► the device, which is mounted here
//! ```
//!
//! Neither keeps anything: what is asked for again is answered from what there is.

mod controller;
mod fields;
mod identity;
mod node;
mod operation_lock;
mod serve;
mod status_codes;
mod volume_capability;
mod wait;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, CommandFactory, Parser, Subcommand};
use stor_api::client::{Client, Options, SetupError};
use stor_api::name;
use stor_config::Arguments;
use stor_host::logging;
use stor_input::duration;

/// Enough for calls that mostly wait.
const WORKERS: usize = 2;

/// Of one request to the controllers; calls of Kubernetes take longer and ask again.
const REQUEST: Duration = Duration::from_secs(15);

/// Stor's driver for Kubernetes (CSI).
#[derive(Parser, Debug)]
#[command(name = "stor-csi", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Settings out of this TOML file: each key is a flag's name; flags and the environment count before it [env:
    /// STOR_CONFIG]
    #[arg(long = "config", global = true, value_name = "FILE")]
    _config: Option<PathBuf>,
    /// Only say whether the settings are good.
    #[arg(long, global = true)]
    check_config: bool,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Make, attach, grow, snapshot and delete volumes; runs once in a cluster, beside Kubernetes' sidecars.
    Controller(ControllerArgs),
    /// Mount volumes; runs on every node, beside its satellite.
    Node(NodeArgs),
}

#[derive(Args, Debug)]
struct Common {
    /// Socket on which Kubernetes asks.
    #[arg(long, env = "CSI_ENDPOINT", value_name = "unix:PATH", default_value = "unix:///csi/csi.sock", value_parser = endpoint)]
    endpoint: PathBuf,
    /// Name of the driver, as StorageClasses have it.
    #[arg(long, env = "STOR_CSI_DRIVER", default_value = identity::DRIVER, value_parser = identity::driver)]
    driver: String,
}

#[derive(Args, Debug)]
struct ControllerArgs {
    #[command(flatten)]
    common: Common,
    /// Controller, https://HOST:3370; repeatable.
    #[arg(
        long = "url",
        env = "STOR_URL",
        value_name = "URL",
        value_delimiter = ',',
        value_parser = url,
        required = true
    )]
    urls: Vec<String>,
    /// File with the token of this Kubernetes cluster's tenant.
    #[arg(long, env = "STOR_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// File with certificates of authorities, for controllers behind a proxy.
    #[arg(long, env = "STOR_CA_FILE", value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Tenant that this Kubernetes cluster is to Stor; names of its volumes begin with it.
    #[arg(long, env = "STOR_TENANT", value_name = "NAME", value_parser = tenant)]
    tenant: String,
    /// Seconds in which a node has to let go of a volume that Kubernetes says nobody uses there; then it is cut off from it.
    #[arg(long, env = "STOR_CUT_OFF_SECONDS", value_name = "N", default_value_t = 60, value_parser = duration::seconds)]
    cut_off_seconds: u64,
    /// Nodes say in which zone they are: what a class keeps together in one is made in that of its pod.
    #[arg(long, env = "STOR_TOPOLOGY")]
    topology: bool,
    /// Most volumes on a node, as the nodes are told, too; 0: no limit.
    #[arg(long, env = "STOR_MAX_VOLUMES", value_name = "N", default_value_t = 0)]
    max_volumes: u32,
}

#[derive(Args, Debug)]
struct NodeArgs {
    #[command(flatten)]
    common: Common,
    /// Socket of the node's satellite: local.sock in its state directory.
    #[arg(
        long,
        env = "STOR_SATELLITE",
        value_name = "PATH",
        default_value = "/var/lib/stor/satellite/local.sock"
    )]
    satellite: PathBuf,
    /// Most volumes that Kubernetes puts on this node, as its controller's side is told, too; 0: no limit.
    #[arg(long, env = "STOR_MAX_VOLUMES", value_name = "N", default_value_t = 0)]
    max_volumes: u32,
    /// Seconds for which a pod's end waits for a volume that does not answer; then what the pod had not synced is lost.
    #[arg(long, env = "STOR_UNMOUNT_SECONDS", value_name = "N", default_value_t = 300, value_parser = duration::seconds)]
    unmount_seconds: u64,
    /// Zone that the node is in, if Kubernetes is to know it from the driver.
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
        Err("expected a unix socket, as in unix:///csi/csi.sock".to_owned())
    }
}

/// Validates a URL here, so that an error in a configuration file names its key.
fn url(text: &str) -> Result<String, SetupError> {
    Client::new(&Options {
        urls: vec![text.to_owned()],
        token_file: None,
        ca_file: None,
        timeout: REQUEST,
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
    let done = if cli.check_config {
        check(&cli.command).map(|()| arguments.report_valid())
    } else {
        run(cli.command)
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("stor-csi: {}", arguments.locate(&format!("{error:#}")));
            ExitCode::FAILURE
        }
    }
}

/// What a start would refuse beside what the flags refuse themselves.
fn check(command: &Command) -> anyhow::Result<()> {
    match command {
        Command::Controller(args) => client(args).map(drop),
        Command::Node(_) => Ok(()),
    }
}

fn client(args: &ControllerArgs) -> anyhow::Result<Client> {
    Ok(Client::new(&Options {
        urls: args.urls.clone(),
        token_file: args.token_file.clone(),
        ca_file: args.ca_file.clone(),
        timeout: REQUEST,
    })?)
}

fn run(command: Command) -> anyhow::Result<()> {
    logging::init(logging::DEFAULT_FILTER)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(WORKERS)
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    let done = runtime.block_on(async {
        match command {
            Command::Controller(args) => {
                let client = client(&args)?;
                let options = controller::Options {
                    cut_off: Duration::from_secs(args.cut_off_seconds),
                    topology: args.topology,
                    most_volumes: Some(args.max_volumes).filter(|most| *most > 0),
                };
                let controller = controller::Controller::new(client, args.tenant, options);
                serve::controller(&args.common.endpoint, &args.common.driver, controller).await
            }
            Command::Node(args) => {
                let limits = node::Limits {
                    volumes: args.max_volumes,
                    unmount: Duration::from_secs(args.unmount_seconds),
                };
                let node = node::Node::new(&args.satellite, limits, args.zone);
                serve::node(&args.common.endpoint, &args.common.driver, node).await
            }
        }
    });
    // A thread may hang in the kernel, on a file system whose volume does not answer.
    runtime.shutdown_background();
    done
}
