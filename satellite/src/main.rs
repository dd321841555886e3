//! `stor-satellite`, the only binary that a storage or diskless node needs. `run` starts the node's agent,
//! and `engine` serves one volume.

mod node_commands;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, CommandFactory as _, Parser, Subcommand};
use stor_config::Arguments;
use stor_host::{allocator, logging, process};
use stor_input::address::{self, API_PORT, DATA_PORT, PEER_PORT};
use stor_replication::ids::VolumeId;
use stor_replication::replica::CacheBudget;
use stor_replication::resync_queue::DEFAULT_SLOTS;
use stor_satellite::agent::{self, AgentError, Options, ShutdownMode};
use stor_satellite::attach::{fuse_keeper, transports};
use stor_satellite::freeze::guard;
use stor_satellite::gateway::job;
use stor_satellite_control::engine_control::NbdConnection;
use stor_satellite_server::replica_server::MAX_DATA_THREADS;
use stor_satellite_storage::pool::disk::lsblk::ScanOptions;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use uuid::Uuid;

/// Number of tokio worker threads. They run only the control path: I/O has its own threads and processes.
const WORKERS: usize = 2;
/// How long an idle blocking thread stays. The threads take turns at the agent's periodic checks, so with tokio's
/// default of 10 s, those that a burst has started would never end.
const IDLE_THREAD_LIFETIME: Duration = Duration::from_millis(100);

/// Set by a satellite that restarts itself to discard its state. It is not a setting.
const DISCARD_STATE_VAR: &str = "STOR_INTERNAL_DISCARD_STATE";

/// Stor's satellite: connects a node to the cluster.
#[derive(Parser, Debug)]
#[command(name = "stor-satellite", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Read settings from this TOML file. Keys are flag names; flags and environment variables take
    /// precedence [env: STOR_CONFIG]
    #[arg(long = "config", global = true, value_name = "FILE")]
    _config: Option<PathBuf>,
    /// Validate the settings and exit.
    #[arg(long, global = true)]
    check_config: bool,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Run the satellite of a node.
    ///
    /// SIGTERM stops the satellite and leaves attached volumes working; use it for upgrades. SIGINT (Ctrl-C)
    /// removes the volumes' devices first. The volumes stay attached, and their devices are re-created at the
    /// next start.
    #[command(after_help = "Example:\n  stor-satellite run --config /etc/stor/satellite.toml")]
    Run(Box<Run>),
    /// Test this machine's prerequisites and print the findings as JSON, for `storctl node check --local`.
    #[command(hide = true)]
    Check,
    /// Change an iSCSI or NVMe/TCP target in the kernel. The satellite starts this process.
    #[command(hide = true)]
    ConfigureTarget,
    /// Check that the satellite responds, whether or not it can reach a controller.
    ///
    /// Exits with status 0 if the satellite's main loop answers within ten seconds.
    #[command(after_help = "Example:\n  stor-satellite probe --state-dir /var/lib/stor/satellite")]
    Probe(node_commands::Probe),
    /// Stop the idle engines of a diskless node, and remove its devices, identity and state.
    ///
    /// Refuses while the satellite runs, while a device is in use, or if the node has pools. Key files of
    /// encrypted volumes are kept.
    #[command(after_help = "Example:\n  stor-satellite reset --state-dir /var/lib/stor/satellite")]
    Reset(node_commands::Reset),
    /// Run an LVM command with the satellite's settings, for a repair.
    ///
    /// The command does not read Stor's volumes, which hang while their pool is full or has failed. It also sees disks
    /// that the host's LVM devices file lacks.
    #[command(after_help = "Example:\n  stor-satellite lvm lvs -a stor-main-s1")]
    Lvm(node_commands::LvmCommand),
    /// Serve one attached volume. The agent starts this command; do not run it manually.
    #[command(hide = true)]
    Engine(Engine),
    /// Freeze a file system for a snapshot. The agent starts this command; do not run it manually.
    #[command(hide = true)]
    Freeze(guard::Args),
    /// Hold a FUSE connection between two engines. The agent starts this command; do not run it manually.
    #[command(hide = true)]
    KeepFuse { socket: PathBuf },
}

#[derive(Args, Debug)]
struct Engine {
    /// ID of the volume to serve.
    #[arg(long, value_name = "UUID")]
    volume: Uuid,
    /// Path of the control socket that the agent connects to.
    #[arg(long, value_name = "PATH")]
    control: PathBuf,
    /// Inherited descriptor of the volume's FUSE connection.
    #[arg(long, value_name = "N")]
    fuse_fd: Option<i32>,
    /// Inherited descriptor and state of an NBD connection that the previous engine handed over.
    #[arg(long = "client", value_name = "N=JSON", value_parser = client)]
    clients: Vec<(i32, NbdConnection)>,
}

#[derive(Args, Debug)]
struct Run {
    /// Name of the node, as given to `storctl node create`. A name longer than 63 characters is shortened to
    /// a prefix and a hash.
    #[arg(long, env = "STOR_NODE", value_parser = node)]
    node: String,
    /// Directory for the satellite's state.
    #[arg(long, env = "STOR_STATE_DIR", value_name = "DIR")]
    state_dir: PathBuf,
    /// Address of a controller, as https://HOST:PORT. Repeat for every controller.
    #[arg(
        long = "controller",
        value_name = "URL",
        env = "STOR_CONTROLLER",
        value_delimiter = ',',
        required = true,
        value_parser = controller
    )]
    controllers: Vec<String>,
    /// File with the join token from `storctl node token NAME`, needed for the first start. Alternatively,
    /// set STOR_JOIN_TOKEN.
    #[arg(long, env = "STOR_NODE_JOIN_TOKEN_FILE", value_name = "FILE")]
    join_token_file: Option<PathBuf>,
    /// Discard the state and join again with the join token if the state belongs to another cluster, to
    /// another node name or to a deleted node. Only for diskless nodes.
    #[arg(long, env = "STOR_REJOIN", value_parser = clap::builder::FalseyValueParser::new())]
    rejoin: bool,
    /// Serve replicas on this address. Omit on a diskless node.
    #[arg(long, env = "STOR_DATA_LISTEN", value_name = "IP:PORT", value_parser = |text: &str| address::listen(text, DATA_PORT))]
    data_listen: Option<SocketAddr>,
    /// Address at which other nodes reach --data-listen. Required if that address is 0.0.0.0.
    #[arg(
        long,
        env = "STOR_DATA_ADDRESS",
        value_name = "HOST:PORT",
        requires = "data_listen",
        value_parser = |text: &str| address::host_and_port(text).map(|(host, port)| (host.to_owned(), port))
    )]
    data_address: Option<(String, Option<u16>)>,
    /// Maximum number of threads that serve replicas, from 1 to 64; by default, half of the cores, at most 8.
    #[arg(long, env = "STOR_DATA_THREADS", value_name = "N", value_parser = data_threads)]
    data_threads: Option<usize>,
    /// Memory for the checksums of all replicas, at least 1Mi; 1Mi covers about 1Gi of data in use. By default, a
    /// sixteenth of the memory, and at least 256Mi.
    #[arg(long, env = "STOR_CHECKSUM_CACHE", value_name = "SIZE", value_parser = checksum_cache)]
    checksum_cache: Option<usize>,
    /// How long a busy volume's threads may poll before they sleep, up to 1000; 0 turns polling off.
    #[arg(
        long,
        env = "STOR_MAX_POLL_MICROSECONDS",
        value_name = "N",
        default_value_t = 300,
        value_parser = clap::value_parser!(u64).range(..=1000)
    )]
    max_poll_microseconds: u64,
    /// Directory for the links to volume devices.
    #[arg(
        long,
        env = "STOR_DEVICE_DIR",
        value_name = "DIR",
        default_value = "/dev/stor"
    )]
    device_dir: PathBuf,
    /// Directory with the key files of encrypted volumes; by default, `keys` in the state directory.
    #[arg(long, env = "STOR_KEY_DIR", value_name = "DIR")]
    key_dir: Option<PathBuf>,
    /// Shell command that prints the key of the encrypted volume $STOR_VOLUME, if no key file matches.
    #[arg(long, env = "STOR_KEY_COMMAND", value_name = "COMMAND")]
    key_command: Option<String>,
    /// Maximum number of volumes that resync a replica on this node at a time. The least redundant go first.
    #[arg(long, env = "STOR_MAX_RESYNCS", value_name = "N", default_value_t = DEFAULT_SLOTS, value_parser = max_resyncs)]
    max_resyncs: usize,
    /// Use only these transports: ublk, nbd, fuse, socket.
    #[arg(long, env = "STOR_TRANSPORTS", value_name = "LIST", value_parser = transport_list)]
    transports: Option<Vec<TransportList>>,
    /// Run engines in this cgroup v2 directory, such as /sys/fs/cgroup/stor. It is created if it does not
    /// exist. In a container that shares the host's PID namespace, this lets engines outlive the container.
    #[arg(long, value_name = "DIR", env = "STOR_CONTROL_GROUP")]
    control_group: Option<PathBuf>,
    /// Also list loop devices as disks, so that pools can be created on them. For testing.
    #[arg(long, env = "STOR_LOOP_DISKS", value_parser = clap::builder::FalseyValueParser::new())]
    loop_disks: bool,
}

impl Run {
    /// The advertised address. Without a port of its own, it has that of `--data-listen`.
    fn data_address(&self) -> Option<String> {
        let ((host, port), listen) = self.data_address.as_ref().zip(self.data_listen)?;
        Some(address::join(host, port.unwrap_or(listen.port())))
    }

    /// Only a warning, because a controller can be configured to use any port.
    fn port_warning(&self) -> Option<String> {
        let api_port = format!(":{API_PORT}");
        let url = self.controllers.iter().find(|url| url.ends_with(&api_port))?;
        Some(format!(
            "--controller {url} has the default port of the REST API; satellites connect to the peer port, \
             {PEER_PORT} by default"
        ))
    }

    fn check(&self, arguments: &Arguments) -> anyhow::Result<()> {
        agent::check_address(self.data_listen, self.data_address().as_deref())?;
        agent::check_rejoin(self.rejoin, self.data_listen)?;
        if let Some(warning) = self.port_warning() {
            eprintln!("stor-satellite: warning: {}", arguments.locate(&warning));
        }
        arguments.report_valid();
        Ok(())
    }
}

/// A list as one value: a bare `Vec` would make clap take several arguments.
#[derive(Clone, Debug)]
struct TransportList(Vec<String>);

/// Validates the node name before anything is created, because a state directory is bound to the node for
/// which it was created.
fn node(text: &str) -> Result<String, stor_name::NameError> {
    let name = stor_name::of_machine(text);
    stor_name::check(stor_name::Kind::Node, &name)?;
    Ok(name)
}

fn data_threads(text: &str) -> Result<usize, String> {
    let threads = text
        .parse()
        .ok()
        .filter(|threads| (1..=MAX_DATA_THREADS).contains(threads));
    threads.ok_or_else(|| {
        format!("use a number from 1 to {MAX_DATA_THREADS}, or omit the setting for the default")
    })
}

fn checksum_cache(text: &str) -> Result<usize, String> {
    let bytes = stor_api::size::parse(text).map_err(|error| error.to_string())?;
    usize::try_from(bytes)
        .ok()
        .filter(|bytes| *bytes >= 1 << 20)
        .ok_or_else(|| "use a size of at least 1Mi, such as 256Mi".to_owned())
}

fn transport_list(text: &str) -> Result<TransportList, String> {
    transports::parse(text).map(TransportList)
}

fn max_resyncs(text: &str) -> Result<usize, String> {
    let slots = text.parse().ok().filter(|slots| *slots > 0);
    slots.ok_or_else(|| "use a number of at least 1, or omit the setting for the default".to_owned())
}

fn client(text: &str) -> Result<(i32, NbdConnection), String> {
    let parse = || {
        let (number, state) = text.split_once('=')?;
        Some((number.parse().ok()?, serde_json::from_str(state).ok()?))
    };
    parse().ok_or_else(|| "expected a descriptor number, `=` and the connection's state".to_owned())
}

fn controller(text: &str) -> Result<String, String> {
    let address = format!(
        "https://{}",
        address::peer(text).map_err(|error| error.to_string())?
    );
    match agent::session::endpoint(&address) {
        Ok(_) => Ok(address),
        Err(error) => Err(error.to_string()),
    }
}

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args_os().collect();
    // The agent's children have no settings, and must start even while the configuration file is being edited.
    let is_child = arguments.get(1).is_some_and(|word| {
        word == "engine" || word == "freeze" || word == "keep-fuse" || word == job::COMMAND
    });
    if !is_child && let Err(error) = allocator::return_large_buffers("stor-satellite") {
        eprintln!("stor-satellite: cannot configure the allocator: {error}");
        return ExitCode::FAILURE;
    }
    // The options after `lvm` are LVM's.
    let arguments = if is_child || arguments.get(1).is_some_and(|word| word == "lvm") {
        Ok(Arguments::without_file(arguments))
    } else {
        Arguments::load(&Cli::command(), arguments)
    };
    let arguments = match arguments {
        Ok(arguments) => arguments,
        Err(error) => {
            eprintln!("stor-satellite: {error}");
            return error.exit_code();
        }
    };
    let cli = Cli::parse_from(&arguments.words);
    let done = match cli.command {
        Command::Run(run) if cli.check_config => run.check(&arguments),
        Command::Engine(_) | Command::Freeze(_) | Command::Lvm(_) | Command::Probe(_) | Command::Reset(_)
            if cli.check_config =>
        {
            Ok(())
        }
        Command::Probe(probe) => probe.run(),
        Command::Lvm(lvm) => lvm.run(),
        Command::Reset(reset) => reset.run(),
        Command::Freeze(args) => guard::run(&args).map_err(Into::into),
        Command::KeepFuse { socket } => fuse_keeper::run(&socket).map_err(Into::into),
        Command::ConfigureTarget => return job::run(),
        Command::Check => print_findings(),
        Command::Run(run) => run_agent(*run),
        Command::Engine(engine) => run_engine(&engine),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("stor-satellite: {}", arguments.locate(&one_line(&error)));
            ExitCode::FAILURE
        }
    }
}

fn print_findings() -> anyhow::Result<()> {
    let findings = stor_satellite::check::prerequisites::check_machine();
    Ok(serde_json::to_writer(std::io::stdout(), &findings)?)
}

/// An error on one line: each cause that is not already in the text before it.
fn one_line(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error.chain().map(ToString::to_string) {
        if text.is_empty() {
            text = cause;
        } else if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

/// Runs an engine without an async runtime. See [`stor_satellite_engine::engine`].
fn run_engine(engine: &Engine) -> anyhow::Result<()> {
    // Do this first, while the process has one thread and nothing else can own the descriptor.
    let fuse = engine.fuse_fd.map(stor_device::process::inherited).transpose();
    let fuse = fuse.context("cannot take over the inherited FUSE connection")?;
    let mut clients = Vec::new();
    for (number, connection) in &engine.clients {
        let socket = stor_device::process::inherited(*number);
        clients.push((
            connection.clone(),
            socket.context("cannot take over an inherited NBD connection")?,
        ));
    }
    let _log = logging::init(logging::DEFAULT_FILTER)?;
    raise_file_limit();
    // The engine is started as /proc/self/exe and would otherwise appear as "exe" in process lists.
    rustix::thread::set_name(c"stor-engine").context("cannot set the process name")?;
    let volume = VolumeId(engine.volume);
    Ok(stor_satellite_engine::engine::run(
        stor_satellite_engine::engine::Args {
            volume,
            control: engine.control.clone(),
            fuse,
            clients,
        },
    )?)
}

fn run_agent(run: Run) -> anyhow::Result<()> {
    let _log = logging::init(logging::DEFAULT_FILTER)?;
    raise_file_limit();
    if let Some(warning) = run.port_warning() {
        tracing::warn!("{warning}");
    }
    let data_address = run.data_address();
    let options = Options {
        node: run.node,
        state_dir: run.state_dir,
        controllers: run.controllers,
        join_token_file: run.join_token_file,
        rejoin: run.rejoin,
        discard_state: std::env::var_os(DISCARD_STATE_VAR).is_some(),
        data_listen: run.data_listen,
        data_address,
        data_threads: run.data_threads,
        checksum_cache: run
            .checksum_cache
            .unwrap_or_else(|| CacheBudget::default_for(stor_host::memory::limit())),
        max_poll: Duration::from_micros(run.max_poll_microseconds),
        device_dir: run.device_dir,
        key_dir: run.key_dir,
        key_command: run.key_command,
        max_resyncs: run.max_resyncs,
        transports: run
            .transports
            .map(|lists| lists.into_iter().flat_map(|list| list.0).collect()),
        scan_options: ScanOptions {
            loops: run.loop_disks,
        },
        engine_program: process::OWN_PROGRAM.into(),
        control_group: run.control_group,
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(WORKERS)
        .thread_keep_alive(IDLE_THREAD_LIFETIME)
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    let done = runtime.block_on(async {
        let (shutdown_tx, shutdown) = watch::channel(None);
        let (terminate, interrupt) = (
            signals(SignalKind::terminate())?,
            signals(SignalKind::interrupt())?,
        );
        let listening = tokio::spawn(listen(shutdown_tx, terminate, interrupt));
        let done = Box::pin(agent::run(options, shutdown)).await;
        listening.abort();
        anyhow::Ok(done?)
    });
    // A thread may hang in the kernel on a failing disk, so do not wait for threads.
    runtime.shutdown_background();
    match done {
        Err(error) if matches!(error.downcast_ref(), Some(AgentError::Obsolete(_))) => {
            tracing::warn!("{error}; restarting to discard the state and join again");
            // No thread or connection of the old identity may remain.
            Err(process::restart_with(DISCARD_STATE_VAR, "1")).context("cannot restart the satellite")
        }
        done => done,
    }
}

/// Raises the open file limit. Each replica uses two files and each engine a few connections, so the usual
/// limit of 1024 is too low.
fn raise_file_limit() {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!(%error, "cannot raise the open file limit");
    }
}

fn signals(kind: SignalKind) -> anyhow::Result<Signal> {
    signal(kind).context("cannot listen for signals")
}

/// Handles signals. The first selects the shutdown mode, and the second exits immediately.
async fn listen(
    shutdown_tx: watch::Sender<Option<ShutdownMode>>,
    mut terminate: Signal,
    mut interrupt: Signal,
) {
    loop {
        let shutdown = tokio::select! {
            _ = terminate.recv() => ShutdownMode::Leave,
            _ = interrupt.recv() => ShutdownMode::Halt,
        };
        if shutdown_tx.borrow().is_some() {
            tracing::warn!("received a second signal: exiting immediately and leaving engines running");
            std::process::exit(1);
        }
        shutdown_tx.send_replace(Some(shutdown));
    }
}
