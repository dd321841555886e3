//! `stor-controller`: one controller of a Stor cluster.

use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, CommandFactory as _, Parser, Subcommand};
use stor_api::{name, size};
use stor_config::Arguments;
use stor_controller::restore;
use stor_controller::server::{self, Running};
use stor_controller::settings::{Addresses, InitialState, Settings, SetupOptions};
use stor_decisions::policy::{Policy, Timeouts};
use stor_input::{InvalidValue, address, duration};
use stor_pki::{ApiCertificate, CertificateFiles, JoinToken};
use stor_raft::Timing;
use tokio::signal::unix::{Signal, SignalKind, signal};

#[derive(Debug, Parser)]
#[command(name = "stor-controller", version, about = "One controller of a Stor cluster")]
struct Cli {
    #[command(subcommand)]
    command: Commands,
    /// Read settings from this TOML file. Each key is the name of a flag; flags and environment variables
    /// take precedence [env: STOR_CONFIG]
    #[arg(long = "config", global = true, value_name = "FILE")]
    _config: Option<PathBuf>,
    /// Validate the settings and exit
    #[arg(long, global = true)]
    check_config: bool,
}

#[derive(Debug, Subcommand)]
enum Commands {
    /// Create a new cluster with this controller as its only member
    #[command(
        after_help = "Example:\n  stor-controller init --name c1 --peer-listen 10.0.0.11 --api-listen 10.0.0.11"
    )]
    Init {
        #[command(flatten)]
        storage: StorageArgs,
        #[command(flatten)]
        identity: IdentityArgs,
        /// Restore the cluster from this backup (`storctl controller backup`) after all controllers were lost
        #[arg(long, value_name = "FILE")]
        restore: Option<PathBuf>,
        /// With --restore: the authority.pem of a controller of the old cluster, so that the nodes trust the
        /// new controller. Without it, every node must join again
        #[arg(long, requires = "restore", value_name = "FILE")]
        authority: Option<PathBuf>,
        /// With --restore: continue even if controllers of the old cluster still respond
        #[arg(long, requires = "restore")]
        force: bool,
        /// Keep running afterwards
        #[arg(long)]
        run: bool,
        #[command(flatten)]
        serving: ApiArgs,
        #[command(flatten)]
        policy: PolicyArgs,
    },
    /// Join this controller to a cluster
    #[command(
        after_help = "Example:\n  stor-controller join --config /etc/stor/controller.toml --seed 10.0.0.11"
    )]
    Join {
        #[command(flatten)]
        storage: StorageArgs,
        #[command(flatten)]
        identity: IdentityArgs,
        /// Peer address of a controller in the cluster, https://HOST:PORT
        #[arg(long, required = true, value_delimiter = ',', value_parser = address::peer)]
        seed: Vec<String>,
        /// File with the join token from `storctl controller token NAME`; alternatively, set STOR_JOIN_TOKEN
        #[arg(long, env = "STOR_CONTROLLER_JOIN_TOKEN_FILE", value_name = "FILE")]
        join_token_file: Option<PathBuf>,
        /// Keep running afterwards
        #[arg(long)]
        run: bool,
        #[command(flatten)]
        serving: ApiArgs,
        #[command(flatten)]
        policy: PolicyArgs,
    },
    /// Run a controller that was set up with init or join
    #[command(after_help = "Example:\n  stor-controller run --config /etc/stor/controller.toml")]
    Run {
        #[command(flatten)]
        storage: StorageArgs,
        #[command(flatten)]
        network: NetworkArgs,
        #[command(flatten)]
        serving: ApiArgs,
        #[command(flatten)]
        policy: PolicyArgs,
    },
    /// Replace the damaged catalogue of this stopped controller with a copy from another controller
    #[command(after_help = "Example:\n  stor-controller repair --config /etc/stor/controller.toml")]
    Repair {
        #[command(flatten)]
        storage: StorageArgs,
        /// Peer address of another controller, https://HOST:PORT [default: the recorded addresses]
        #[arg(long, value_delimiter = ',', value_parser = address::peer)]
        seed: Vec<String>,
    },
}

#[derive(Debug, Args)]
struct NetworkArgs {
    /// Listen for controllers and satellites on this address instead of the stored one
    #[arg(long, env = "STOR_PEER_LISTEN", value_parser = peer_listen)]
    peer_listen: Option<SocketAddr>,
    /// Listen for API requests on this address instead of the stored one
    #[arg(long, env = "STOR_API_LISTEN", value_parser = api_listen)]
    api_listen: Option<SocketAddr>,
    /// New advertised HOST:PORT for controllers and satellites, if that is not its listen address
    #[arg(long, env = "STOR_PEER_ADDRESS")]
    peer_address: Option<String>,
    /// New advertised HOST:PORT of the API, if that is not its listen address
    #[arg(long, env = "STOR_API_ADDRESS")]
    api_address: Option<String>,
    /// New peer address of another controller, https://HOST:PORT, for when all addresses have changed at
    /// once; can be repeated
    #[arg(long, value_delimiter = ',', value_parser = address::peer)]
    seed: Vec<String>,
}

impl From<NetworkArgs> for Addresses {
    fn from(network: NetworkArgs) -> Self {
        Self {
            peer_listen: network.peer_listen,
            api_listen: network.api_listen,
            peer_address: network.peer_address,
            api_address: network.api_address,
            seeds: network.seed,
        }
    }
}

#[derive(Debug, Args)]
struct StorageArgs {
    /// Data directory of this controller
    #[arg(long, env = "STOR_CONTROLLER_DIR", default_value = "/var/lib/stor/controller")]
    dir: PathBuf,
}

/// Automatic maintenance policy. The leader's values apply, so use the same values on all controllers
#[derive(Debug, Args)]
struct PolicyArgs {
    /// Minutes after which an offline storage node is declared lost and its replicas are rebuilt; 0 disables
    /// this
    #[arg(
        long,
        env = "STOR_REPLACE_AFTER",
        value_name = "MINUTES",
        default_value_t = 60,
        value_parser = duration::minutes
    )]
    replace_after: u64,
    /// Do not rebuild automatically while more than this percentage of the storage nodes is offline
    #[arg(long, env = "STOR_REPLACE_SHARE", value_name = "PERCENT", default_value_t = 34,
        value_parser = stor_input::percent)]
    replace_share: u8,
    /// Minutes after which an offline node of a tenant is deleted, if it registered itself, has no attachments
    /// and ran with --rejoin; 0 disables this
    #[arg(long, env = "STOR_NODE_EXPIRY", value_name = "MINUTES", default_value_t = 1440, value_parser = duration::minutes)]
    node_expiry: u64,
    /// Days between automatic scrubs of a volume, unless its class sets an interval; 0 disables them
    #[arg(long, env = "STOR_SCRUB_DAYS", value_name = "DAYS", default_value_t = 30, value_parser = duration::days::<u16>)]
    scrub_days: u16,
    /// Rate at which a scrub reads each replica, such as 100Mi; a bare number is MiB/s. It is reduced to a quarter while client I/O is waiting
    #[arg(long, env = "STOR_SCRUB_RATE", value_name = "MIB", default_value = "32", value_parser = scrub_rate)]
    scrub_rate: u64,
    /// Do not encrypt the traffic between engines and replicas. Use only on an isolated storage network.
    /// Peers are still authenticated
    #[arg(long, env = "STOR_PLAIN_DATA", value_parser = clap::builder::FalseyValueParser::new())]
    plain_data: bool,
}

/// API access options
#[derive(Debug, Args)]
#[expect(clippy::struct_field_names, reason = "the fields name the flags")]
struct ApiArgs {
    /// Accept plain HTTP from other machines in addition to TLS. Tokens are then sent unencrypted over the
    /// network
    #[arg(long, env = "STOR_API_PLAIN", value_parser = clap::builder::FalseyValueParser::new())]
    api_plain: bool,
    /// PEM certificate chain that the API and the console present to browsers and other clients that do not
    /// pin the cluster's CA. It is reloaded when it changes
    #[arg(
        long,
        env = "STOR_API_CERT_FILE",
        value_name = "FILE",
        requires = "api_key_file"
    )]
    api_cert_file: Option<PathBuf>,
    /// PEM private key of that certificate, RSA or ECDSA, without a passphrase
    #[arg(
        long,
        env = "STOR_API_KEY_FILE",
        value_name = "FILE",
        requires = "api_cert_file"
    )]
    api_key_file: Option<PathBuf>,
}

impl ApiArgs {
    fn certificate(&self) -> Option<CertificateFiles> {
        Some(CertificateFiles {
            chain: self.api_cert_file.clone()?,
            key: self.api_key_file.clone()?,
        })
    }
}

impl Commands {
    fn check_certificate(&self) -> anyhow::Result<()> {
        if let Self::Init { serving, .. } | Self::Join { serving, .. } | Self::Run { serving, .. } = self
            && let Some(files) = serving.certificate()
        {
            ApiCertificate::load(&files)?;
        }
        Ok(())
    }

    /// Validates the settings and the API certificate. It binds no port and does not open the directory.
    fn check(self) -> anyhow::Result<()> {
        self.check_certificate()?;
        match self {
            Self::Init { identity, .. } | Self::Join { identity, .. } => {
                drop(identity.into_setup()?.addresses()?);
            }
            Self::Run { network, .. } => Addresses::from(network).check()?,
            Self::Repair { .. } => {}
        }
        timeouts()?;
        slowness().map(drop)
    }
}

impl PolicyArgs {
    fn to_policy(&self, timeouts: Timeouts) -> Policy {
        Policy {
            replace_after: (self.replace_after > 0)
                .then(|| Duration::from_secs(self.replace_after.saturating_mul(60))),
            replace_share: self.replace_share,
            node_expiry: (self.node_expiry > 0)
                .then(|| Duration::from_secs(self.node_expiry.saturating_mul(60))),
            scrub_days: self.scrub_days,
            scrub_rate: self.scrub_rate,
            plain_data: self.plain_data,
            timeouts,
        }
    }
}

#[derive(Debug, Args)]
struct IdentityArgs {
    /// Name of this controller
    #[arg(long, env = "STOR_CONTROLLER_NAME")]
    name: String,
    /// Address to listen on for controllers and satellites
    #[arg(long, env = "STOR_PEER_LISTEN", default_value = "127.0.0.1:3369", value_parser = peer_listen)]
    peer_listen: SocketAddr,
    /// Address to listen on for API requests
    #[arg(long, env = "STOR_API_LISTEN", default_value = "127.0.0.1:3370", value_parser = api_listen)]
    api_listen: SocketAddr,
    /// Advertised HOST:PORT for controllers and satellites [default: the --peer-listen address]
    #[arg(long, env = "STOR_PEER_ADDRESS")]
    peer_address: Option<String>,
    /// Advertised HOST:PORT of the API [default: the --api-listen address]
    #[arg(long, env = "STOR_API_ADDRESS")]
    api_address: Option<String>,
}

impl IdentityArgs {
    fn into_setup(self) -> anyhow::Result<SetupOptions> {
        name::check(name::Kind::Controller, &self.name)?;
        Ok(SetupOptions {
            name: self.name,
            peer_listen: self.peer_listen,
            api_listen: self.api_listen,
            peer_address: self.peer_address,
            api_address: self.api_address,
        })
    }
}

fn peer_listen(text: &str) -> Result<SocketAddr, InvalidValue> {
    address::listen(text, address::PEER_PORT)
}

fn api_listen(text: &str) -> Result<SocketAddr, InvalidValue> {
    address::listen(text, address::API_PORT)
}

/// Bytes per second. A number without a unit is in MiB.
fn scrub_rate(text: &str) -> Result<u64, String> {
    let rate = match text.trim().parse::<f64>() {
        Ok(_) => size::parse(&format!("{text}Mi")),
        Err(_) => size::parse_rate(text),
    };
    let rate = rate.map_err(|error| error.to_string())?;
    if !(1_000_000..=64 << 30).contains(&rate) {
        return Err(format!("{text:?} is not between 1 MB/s and 64 GiB/s"));
    }
    Ok(rate)
}

fn main() -> ExitCode {
    if let Err(error) = stor_host::allocator::return_large_buffers("stor-controller") {
        return report_fatal(&format!("cannot configure the allocator: {error}"));
    }
    let arguments = match Arguments::load(&Cli::command(), std::env::args_os().collect()) {
        Ok(arguments) => arguments,
        Err(error) => {
            print_fatal(&error.to_string());
            return error.exit_code();
        }
    };
    let cli = Cli::parse_from(&arguments.words);
    if cli.check_config {
        if let Err(error) = cli.command.check() {
            return report_fatal(&arguments.locate(&error.to_string()));
        }
        arguments.report_valid();
        return ExitCode::SUCCESS;
    }
    // Silence noisy libraries. openraft warns several times per second about a member that is down, which the
    // status and the events report once. It also logs harmless errors when the process exits right after
    // `init` or `join`. rustls warns about every unexpected message, which any client that reaches a port can
    // send.
    let default_filter = match cli.command {
        Commands::Init { run: false, .. } | Commands::Join { run: false, .. } | Commands::Repair { .. } => {
            "info,openraft=off,rustls=error"
        }
        Commands::Init { .. } | Commands::Join { .. } | Commands::Run { .. } => {
            "info,openraft=error,rustls=error"
        }
    };
    let log = match stor_host::logging::init(default_filter) {
        Ok(log) => log,
        Err(error) => return report_fatal(&error.to_string()),
    };
    // Two threads are enough for a controller with thousands of volumes; more would only cost memory. The API
    // has its own runtime.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .max_blocking_threads(8)
        .enable_all()
        .build()
        .map_err(|error| anyhow::anyhow!("cannot start the async runtime: {error}"));
    let result = runtime.and_then(|runtime| runtime.block_on(execute(cli.command)));
    // The fatal error must be the last line.
    drop(log);
    match result {
        Ok(()) => ExitCode::SUCCESS,
        // The error message already includes its causes.
        Err(error) => report_fatal(&arguments.locate(&error.to_string())),
    }
}

#[expect(
    clippy::print_stderr,
    reason = "reports a fatal error before the process exits"
)]
fn print_fatal(message: &str) {
    eprintln!("stor-controller: {message}");
}

fn report_fatal(message: &str) -> ExitCode {
    print_fatal(message);
    ExitCode::FAILURE
}

/// For tests only: a factor that lengthens heartbeat and election times on a slow machine.
const TEST_SLOWNESS: &str = "STOR_TEST_SLOWNESS";

fn slowness() -> anyhow::Result<u32> {
    let Some(text) = std::env::var_os(TEST_SLOWNESS) else {
        return Ok(1);
    };
    // Zero would cause endless elections.
    let factor = text.to_str().and_then(|text| text.parse::<NonZeroU32>().ok());
    let factor = factor.with_context(|| {
        format!(
            "{TEST_SLOWNESS} must be an integer of at least 1, not {}",
            text.display()
        )
    })?;
    Ok(factor.get())
}

/// For tests only: overrides of the control-plane timeouts, in the format of [`Timeouts::parse`].
const TEST_TIMEOUTS: &str = "STOR_TEST_TIMEOUTS";

fn timeouts() -> anyhow::Result<Timeouts> {
    let Some(text) = std::env::var_os(TEST_TIMEOUTS) else {
        return Ok(Timeouts::default());
    };
    text.to_str().and_then(Timeouts::parse).with_context(|| {
        format!(
            "{TEST_TIMEOUTS} must be NAME=SECONDS,... with names such as resync-backoff, not {}",
            text.display()
        )
    })
}

async fn execute(command: Commands) -> anyhow::Result<()> {
    let timing = Timing::default().slowed(slowness()?);
    let timeouts = timeouts()?;
    // Fail before `init` creates a cluster or `join` consumes its token.
    command.check_certificate()?;
    match command {
        Commands::Repair { storage, seed } => Ok(restore::repair(&storage.dir, &seed).await?),
        Commands::Init {
            storage,
            identity,
            restore: file,
            authority,
            force,
            run,
            serving,
            policy,
        } => {
            let setup = identity.into_setup()?;
            if run {
                server::check_ports(setup.api_listen, setup.peer_listen).await?;
            }
            let mut settings = match file {
                None => {
                    let settings = Settings::begin(&storage.dir, setup)?;
                    let settings = server::init(&storage.dir, settings, timing).await?;
                    tracing::info!(name = %settings.name, dir = %storage.dir.display(), "created a new cluster");
                    settings
                }
                Some(file) => {
                    let (settings, backup) =
                        restore::restore(&storage.dir, setup, &file, authority.as_deref(), force, timing)
                            .await?;
                    tracing::info!(
                        name = %settings.name, dir = %storage.dir.display(), cluster = %backup.cluster_id, at = %backup.at,
                        entry = backup.applied, "restored a new cluster from the backup"
                    );
                    for loss in &backup.sealed {
                        tracing::warn!(
                            "without the authority.pem from the time of the backup, the restore lacks {loss}"
                        );
                    }
                    settings
                }
            };
            settings.policy = policy.to_policy(timeouts);
            settings.api_plain = serving.api_plain;
            settings.api_certificate = serving.certificate();
            if run {
                serve(server::start(&storage.dir, &settings, timing).await?).await?;
            }
            Ok(())
        }
        Commands::Join {
            storage,
            identity,
            seed,
            join_token_file,
            run,
            serving,
            policy,
        } => {
            let token = JoinToken::load(join_token_file.as_deref())?.ok_or_else(|| {
                anyhow::anyhow!(
                    "a join token is required: create one with `storctl controller token {}` and pass it \
                     with --join-token-file or in STOR_JOIN_TOKEN",
                    identity.name
                )
            })?;
            let setup = identity.into_setup()?;
            let before = InitialState::detect(&storage.dir);
            let mut settings = Settings::begin(&storage.dir, setup)?;
            settings.policy = policy.to_policy(timeouts);
            settings.api_plain = serving.api_plain;
            settings.api_certificate = serving.certificate();
            let running = match server::join(&storage.dir, settings, &seed, &token, timing).await {
                Err(error) if error.is_unknown_to_cluster() => {
                    before.restore(&storage.dir)?;
                    return Err(error.into());
                }
                other => other?,
            };
            tracing::info!(dir = %storage.dir.display(), "joined the cluster");
            if run {
                serve(running).await
            } else {
                stop(running).await
            }
        }
        Commands::Run {
            storage,
            network,
            serving,
            policy,
        } => {
            let mut settings = Settings::load(&storage.dir)?.with_addresses(&network.into())?;
            settings.policy = policy.to_policy(timeouts);
            settings.api_plain = serving.api_plain;
            settings.api_certificate = serving.certificate();
            serve(server::start(&storage.dir, &settings, timing).await?).await
        }
    }
}

async fn stop(running: Running) -> anyhow::Result<()> {
    running.stop().await;
    Ok(())
}

fn listen_for_signal(kind: SignalKind) -> anyhow::Result<Signal> {
    signal(kind).map_err(|error| anyhow::anyhow!("cannot install a signal handler: {error}"))
}

/// Runs until a termination signal arrives or the storage fails.
async fn serve(running: Running) -> anyhow::Result<()> {
    let mut terminate = listen_for_signal(SignalKind::terminate())?;
    let mut interrupt = listen_for_signal(SignalKind::interrupt())?;
    let failure = tokio::select! {
        _ = terminate.recv() => None,
        _ = interrupt.recv() => None,
        reason = running.failed() => Some(reason),
    };
    match failure {
        None => {
            tracing::info!("stopping");
            running.stop().await;
            Ok(())
        }
        Some(reason) => {
            running.stop_now().await;
            anyhow::bail!("the controller stopped after a fatal error: {reason}")
        }
    }
}
