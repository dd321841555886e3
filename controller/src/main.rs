//! `stor-controller`: one controller of a Stor cluster.

use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, CommandFactory as _, Parser, Subcommand};
use stor_api::{name, size};
use stor_cluster::policy::{Policy, Timeouts};
use stor_config::Arguments;
use stor_controller::restore;
use stor_controller::server::{self, Running};
use stor_controller::settings::{Addresses, Before, Settings, Wanted};
use stor_input::{InvalidValue, address, duration};
use stor_pki::JoinToken;
use stor_raft::Timing;
use tokio::signal::unix::{Signal, SignalKind, signal};

#[derive(Debug, Parser)]
#[command(name = "stor-controller", version, about = "One controller of a Stor cluster")]
struct Cli {
    #[command(subcommand)]
    command: Commands,
    /// Settings out of this TOML file: each key is a flag's name; flags and the environment count before it [env:
    /// STOR_CONFIG]
    #[arg(long = "config", global = true, value_name = "FILE")]
    _config: Option<PathBuf>,
    /// Only say whether the settings are good
    #[arg(long, global = true)]
    check_config: bool,
}

#[derive(Debug, Subcommand)]
enum Commands {
    /// Make a new cluster with this controller as its only member
    Init {
        #[command(flatten)]
        place: Place,
        #[command(flatten)]
        who: Who,
        /// Out of this backup of a cluster whose controllers are lost (`storctl controller backup`)
        #[arg(long, value_name = "FILE")]
        restore: Option<PathBuf>,
        /// With --restore: authority.pem of a controller of that cluster, so that its nodes know the new one. Without it
        /// every node has to join again
        #[arg(long, requires = "restore", value_name = "FILE")]
        authority: Option<PathBuf>,
        /// With --restore: also while controllers of that cluster still answer
        #[arg(long, requires = "restore")]
        force: bool,
        /// Go on running afterwards
        #[arg(long)]
        run: bool,
        #[command(flatten)]
        serving: Serving,
        #[command(flatten)]
        tending: Tending,
    },
    /// Join this controller to a cluster
    Join {
        #[command(flatten)]
        place: Place,
        #[command(flatten)]
        who: Who,
        /// Peer address of a controller of the cluster, https://HOST:PORT
        #[arg(long, required = true, value_delimiter = ',', value_parser = address::peer)]
        seed: Vec<String>,
        /// File that holds the token made by `storctl controller token NAME`; or give it in STOR_JOIN_TOKEN
        #[arg(long, env = "STOR_CONTROLLER_JOIN_TOKEN_FILE", value_name = "FILE")]
        join_token_file: Option<PathBuf>,
        /// Go on running afterwards
        #[arg(long)]
        run: bool,
        #[command(flatten)]
        serving: Serving,
        #[command(flatten)]
        tending: Tending,
    },
    /// Run a controller that was made by init or join
    Run {
        #[command(flatten)]
        place: Place,
        #[command(flatten)]
        network: Network,
        #[command(flatten)]
        serving: Serving,
        #[command(flatten)]
        tending: Tending,
    },
}

#[derive(Debug, Args)]
struct Network {
    /// Listen for controllers and satellites here instead
    #[arg(long, env = "STOR_PEER_LISTEN", value_parser = peer_listen)]
    peer_listen: Option<SocketAddr>,
    /// Listen for the API here instead
    #[arg(long, env = "STOR_API_LISTEN", value_parser = api_listen)]
    api_listen: Option<SocketAddr>,
    /// HOST:PORT under which others reach the first from now on, if that is not where it listens
    #[arg(long, env = "STOR_PEER_ADDRESS")]
    peer_address: Option<String>,
    /// HOST:PORT under which others reach the second from now on, if that is not where it listens
    #[arg(long, env = "STOR_API_ADDRESS")]
    api_address: Option<String>,
    /// New peer address of another controller, https://HOST:PORT, when all have moved at once; repeatable
    #[arg(long, value_delimiter = ',', value_parser = address::peer)]
    seed: Vec<String>,
}

impl From<Network> for Addresses {
    fn from(network: Network) -> Self {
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
struct Place {
    /// Directory of this controller's data
    #[arg(long, env = "STOR_CONTROLLER_DIR", default_value = "/var/lib/stor/controller")]
    dir: PathBuf,
}

/// What the cluster does by itself. The leader's values count: give all controllers the same
#[derive(Debug, Args)]
struct Tending {
    /// Minutes after which a storage node that is away is taken for lost and its replicas are replaced; 0: never
    #[arg(
        long,
        env = "STOR_REPLACE_AFTER",
        value_name = "MINUTES",
        default_value_t = 60,
        value_parser = duration::minutes
    )]
    replace_after: u64,
    /// Not while more than this share of the storage nodes is away, in percent
    #[arg(long, env = "STOR_REPLACE_SHARE", value_name = "PERCENT", default_value_t = 34,
        value_parser = stor_input::percent)]
    replace_share: u8,
    /// Days after which the copies of a volume are compared again, where its class does not say; 0: never
    #[arg(long, env = "STOR_SCRUB_DAYS", value_name = "DAYS", default_value_t = 30, value_parser = duration::days::<u16>)]
    scrub_days: u16,
    /// MiB a second that a scrub reads of each replica; a quarter of that while clients wait for something
    #[arg(long, env = "STOR_SCRUB_RATE", value_name = "MIB", default_value = "32", value_parser = scrub_rate)]
    scrub_rate: u64,
    /// Do not encrypt what engines and replicas send each other: for a storage network that nobody else can reach. Who is
    /// at the other end is checked all the same
    #[arg(long, env = "STOR_PLAIN_DATA", value_parser = clap::builder::FalseyValueParser::new())]
    plain_data: bool,
}

/// Who may ask how
#[derive(Clone, Copy, Debug, Args)]
struct Serving {
    /// Take plain HTTP from other machines, too, not only TLS: tokens can be read by whoever hears the network
    #[arg(long, env = "STOR_API_PLAIN", value_parser = clap::builder::FalseyValueParser::new())]
    api_plain: bool,
}

impl Commands {
    /// Whether it would take these settings: what only the machine can say is left out.
    fn check(self) -> anyhow::Result<()> {
        match self {
            Self::Init { who, .. } | Self::Join { who, .. } => drop(who.wanted()?.addresses()?),
            Self::Run { network, .. } => Addresses::from(network).check()?,
        }
        timeouts()?;
        slowness().map(drop)
    }
}

impl Tending {
    fn policy(&self, timeouts: Timeouts) -> Policy {
        Policy {
            replace_after: (self.replace_after > 0)
                .then(|| Duration::from_secs(self.replace_after.saturating_mul(60))),
            replace_share: self.replace_share,
            scrub_days: self.scrub_days,
            scrub_rate: self.scrub_rate,
            plain_data: self.plain_data,
            timeouts,
        }
    }
}

#[derive(Debug, Args)]
struct Who {
    /// Name of this controller
    #[arg(long, env = "STOR_CONTROLLER_NAME")]
    name: String,
    /// Where to listen for controllers and satellites
    #[arg(long, env = "STOR_PEER_LISTEN", default_value = "127.0.0.1:3369", value_parser = peer_listen)]
    peer_listen: SocketAddr,
    /// Where to listen for the API
    #[arg(long, env = "STOR_API_LISTEN", default_value = "127.0.0.1:3370", value_parser = api_listen)]
    api_listen: SocketAddr,
    /// HOST:PORT under which others reach the first [default: where it listens]
    #[arg(long, env = "STOR_PEER_ADDRESS")]
    peer_address: Option<String>,
    /// HOST:PORT under which others reach the second [default: where it listens]
    #[arg(long, env = "STOR_API_ADDRESS")]
    api_address: Option<String>,
}

impl Who {
    fn wanted(self) -> anyhow::Result<Wanted> {
        name::check(name::Kind::Controller, &self.name)?;
        Ok(Wanted {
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
    let arguments = match Arguments::load(&Cli::command(), std::env::args_os().collect()) {
        Ok(arguments) => arguments,
        Err(error) => {
            last_word(&error.to_string());
            return error.exit_code();
        }
    };
    let cli = Cli::parse_from(&arguments.words);
    if cli.check_config {
        if let Err(error) = cli.command.check() {
            return last_word(&arguments.locate(&error.to_string()));
        }
        arguments.report_valid();
        return ExitCode::SUCCESS;
    }
    // openraft warns several times a second of a member that is down; the status and the events tell it once. One that joins and
    // ends has errors of its end, which are none. rustls warns of each message it did not expect, and anybody who reaches a port
    // can send those.
    let usual = match cli.command {
        Commands::Init { run: false, .. } | Commands::Join { run: false, .. } => {
            "info,openraft=off,rustls=error"
        }
        Commands::Init { .. } | Commands::Join { .. } | Commands::Run { .. } => {
            "info,openraft=error,rustls=error"
        }
    };
    if let Err(error) = stor_host::logging::init(usual) {
        return last_word(&error.to_string());
    }
    // Two threads carry a controller of thousands of volumes; more would only cost memory. The API has its own.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .max_blocking_threads(8)
        .enable_all()
        .build()
        .map_err(|error| anyhow::anyhow!("the runtime does not start: {error}"));
    let result = runtime.and_then(|runtime| runtime.block_on(execute(cli.command)));
    match result {
        Ok(()) => ExitCode::SUCCESS,
        // Its causes are in its text.
        Err(error) => last_word(&arguments.locate(&error.to_string())),
    }
}

fn last_word(why: &str) -> ExitCode {
    #[expect(clippy::print_stderr, reason = "the last word of a program")]
    {
        eprintln!("stor-controller: {why}");
    }
    ExitCode::FAILURE
}

/// For tests only: how many times as long as elsewhere heartbeats and elections take, on a slow machine.
const TEST_SLOWNESS: &str = "STOR_TEST_SLOWNESS";

fn slowness() -> anyhow::Result<u32> {
    let Some(text) = std::env::var_os(TEST_SLOWNESS) else {
        return Ok(1);
    };
    // Zero would be elections without end.
    let times = text.to_str().and_then(|text| text.parse::<NonZeroU32>().ok());
    let times = times.with_context(|| {
        format!(
            "{TEST_SLOWNESS} has to be a whole number from 1 on, not {}",
            text.display()
        )
    })?;
    Ok(times.get())
}

/// For tests only: overrides of the control-plane timeouts, in the format of [`Timeouts::parse`].
const TEST_TIMEOUTS: &str = "STOR_TEST_TIMEOUTS";

fn timeouts() -> anyhow::Result<Timeouts> {
    let Some(text) = std::env::var_os(TEST_TIMEOUTS) else {
        return Ok(Timeouts::default());
    };
    text.to_str().and_then(Timeouts::parse).with_context(|| {
        format!(
            "{TEST_TIMEOUTS} must be NAME=SECONDS,... with the names failed-clone-retention and resync-backoff, not {}",
            text.display()
        )
    })
}

async fn execute(command: Commands) -> anyhow::Result<()> {
    let timing = Timing::default().slowed(slowness()?);
    let timeouts = timeouts()?;
    match command {
        Commands::Init {
            place,
            who,
            restore: file,
            authority,
            force,
            run,
            serving,
            tending,
        } => {
            let wanted = who.wanted()?;
            if run {
                server::check_ports(wanted.api_listen, wanted.peer_listen).await?;
            }
            let mut settings = match file {
                None => {
                    let settings = Settings::begin(&place.dir, wanted)?;
                    let settings = server::init(&place.dir, settings, timing).await?;
                    tracing::info!(name = %settings.name, dir = %place.dir.display(), "a new cluster was made");
                    settings
                }
                Some(file) => {
                    let (settings, of) =
                        restore::restore(&place.dir, wanted, &file, authority.as_deref(), force, timing)
                            .await?;
                    tracing::info!(
                        name = %settings.name, dir = %place.dir.display(), cluster = %of.cluster_id, at = %of.at,
                        entry = of.applied, "a new cluster was made of the backup"
                    );
                    settings
                }
            };
            settings.policy = tending.policy(timeouts);
            settings.api_plain = serving.api_plain;
            if run {
                serve(server::start(&place.dir, &settings, timing).await?).await?;
            }
            Ok(())
        }
        Commands::Join {
            place,
            who,
            seed,
            join_token_file,
            run,
            serving,
            tending,
        } => {
            let token = JoinToken::given(join_token_file.as_deref())?.ok_or_else(|| {
                anyhow::anyhow!(
                    "a controller joins with a token: make one with `storctl controller token {}` and give it with \
                     --join-token-file or in STOR_JOIN_TOKEN",
                    who.name
                )
            })?;
            let wanted = who.wanted()?;
            let before = Before::look(&place.dir);
            let mut settings = Settings::begin(&place.dir, wanted)?;
            settings.policy = tending.policy(timeouts);
            settings.api_plain = serving.api_plain;
            let running = match server::join(&place.dir, settings, &seed, &token, timing).await {
                Err(error) if error.nobody_heard() => {
                    before.restore(&place.dir)?;
                    return Err(error.into());
                }
                other => other?,
            };
            tracing::info!(dir = %place.dir.display(), "joined the cluster");
            if run {
                serve(running).await
            } else {
                stop(running).await
            }
        }
        Commands::Run {
            place,
            network,
            serving,
            tending,
        } => {
            let mut settings = Settings::load(&place.dir)?.at(&network.into())?;
            settings.policy = tending.policy(timeouts);
            settings.api_plain = serving.api_plain;
            serve(server::start(&place.dir, &settings, timing).await?).await
        }
    }
}

async fn stop(running: Running) -> anyhow::Result<()> {
    running.stop().await;
    Ok(())
}

fn caught(kind: SignalKind) -> anyhow::Result<Signal> {
    signal(kind).map_err(|error| anyhow::anyhow!("signals can't be caught: {error}"))
}

/// Runs until a signal or a failure of the storage.
async fn serve(running: Running) -> anyhow::Result<()> {
    let mut terminate = caught(SignalKind::terminate())?;
    let mut interrupt = caught(SignalKind::interrupt())?;
    let failure = tokio::select! {
        _ = terminate.recv() => None,
        _ = interrupt.recv() => None,
        why = running.failed() => Some(why),
    };
    match failure {
        None => {
            tracing::info!("stopping");
            running.stop().await;
            Ok(())
        }
        Some(why) => {
            running.stop_now().await;
            anyhow::bail!("the controller can't go on: {why}")
        }
    }
}
