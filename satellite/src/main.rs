//! `stor-satellite`: the one program on a storage or diskless node. `run` is the node's agent, `engine` the
//! process of one volume.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use clap::{Args, CommandFactory as _, Parser, Subcommand};
use stor_config::Arguments;
use stor_host::logging;
use stor_input::address::{self, API_PORT, DATA_PORT, PEER_PORT};
use stor_replication::ids::VolumeId;
use stor_satellite::agent::{self, Ending, Options};
use stor_satellite::attach::transports;
use stor_satellite::pool::disk::lsblk::Looks;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use uuid::Uuid;

/// Enough for the control path; I/O has threads and processes of its own.
const WORKERS: usize = 2;

/// Stor's satellite: makes a node part of the cluster.
#[derive(Parser, Debug)]
#[command(name = "stor-satellite", version)]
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
    /// Run the satellite of a node.
    ///
    /// SIGTERM ends it and leaves attached volumes working, for an upgrade. SIGINT (Ctrl-C) takes the
    /// volumes' devices down first; they stay attached and come back at the next start.
    Run(Run),
    /// Serve one attached volume. Started by the agent, not by hand.
    #[command(hide = true)]
    Engine(Engine),
}

#[derive(Args, Debug)]
struct Engine {
    /// Volume.
    #[arg(long, value_name = "UUID")]
    volume: Uuid,
    /// Socket on which the agent talks to this engine.
    #[arg(long, value_name = "PATH")]
    control: PathBuf,
    /// Inherited descriptor of the volume's FUSE connection.
    #[arg(long, value_name = "N")]
    fuse_fd: Option<i32>,
}

#[derive(Args, Debug)]
struct Run {
    /// Name of the node, as given to `storctl node create`; of one with more than 63 characters, its beginning and a hash.
    #[arg(long, env = "STOR_NODE", value_parser = node)]
    node: String,
    /// Directory for the satellite's state.
    #[arg(long, env = "STOR_STATE_DIR", value_name = "DIR")]
    state_dir: PathBuf,
    /// Address of a controller, https://HOST:PORT; give every one.
    #[arg(
        long = "controller",
        value_name = "URL",
        env = "STOR_CONTROLLER",
        value_delimiter = ',',
        required = true,
        value_parser = controller
    )]
    controllers: Vec<String>,
    /// File that holds the token made by `storctl node token NAME`, for the first start; or give it in STOR_JOIN_TOKEN.
    #[arg(long, env = "STOR_NODE_JOIN_TOKEN_FILE", value_name = "FILE")]
    join_token_file: Option<PathBuf>,
    /// Serve replicas on this address (a storage node); leave out on a diskless node.
    #[arg(long, env = "STOR_DATA_LISTEN", value_name = "IP:PORT", value_parser = |text: &str| address::listen(text, DATA_PORT))]
    data_listen: Option<SocketAddr>,
    /// Address by which other nodes reach --data-listen; needed when that is 0.0.0.0.
    #[arg(
        long,
        env = "STOR_DATA_ADDRESS",
        value_name = "HOST:PORT",
        requires = "data_listen",
        value_parser = |text: &str| address::host_and_port(text).map(|(host, port)| (host.to_owned(), port))
    )]
    data_address: Option<(String, Option<u16>)>,
    /// Directory for the names of devices.
    #[arg(
        long,
        env = "STOR_DEVICE_DIR",
        value_name = "DIR",
        default_value = "/dev/stor"
    )]
    device_dir: PathBuf,
    /// Use only these transports: ublk, nbd, fuse, socket.
    #[arg(long, env = "STOR_TRANSPORTS", value_name = "LIST", value_parser = transport_list)]
    transports: Option<Vec<TransportList>>,
    /// Run in this control group, with the engines of attached volumes: in a container that shares the machine's processes, they
    /// outlive it. Made where it is not there, as in /sys/fs/cgroup/stor.
    #[arg(long, value_name = "DIR", env = "STOR_CONTROL_GROUP")]
    control_group: Option<PathBuf>,
    /// List loop devices as disks too, so that pools can be made of them. For tests.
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

/// Before anything is made: a state directory belongs to the node it was made for.
fn node(text: &str) -> Result<String, stor_name::NameError> {
    let name = stor_name::of_machine(text);
    stor_name::check(stor_name::Kind::Node, &name)?;
    Ok(name)
}

fn transport_list(text: &str) -> Result<TransportList, String> {
    transports::parse(text).map(TransportList)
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
    let given: Vec<_> = std::env::args_os().collect();
    // An engine has no settings, and has to start whatever somebody is writing into the file just now.
    let is_engine = given.get(1).is_some_and(|word| word == "engine");
    let arguments = if is_engine {
        Ok(Arguments::without_file(given))
    } else {
        Arguments::load(&Cli::command(), given)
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
        Command::Engine(_) if cli.check_config => Ok(()),
        Command::Run(run) => run_agent(run),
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

/// No runtime here: see [`stor_satellite::engine`].
fn run_engine(engine: &Engine) -> anyhow::Result<()> {
    // First of all: as long as there is one thread, nobody else can own the descriptor.
    let fuse = engine.fuse_fd.map(stor_device::process::inherited).transpose();
    let fuse = fuse.context("cannot take the FUSE connection over")?;
    logging::init(logging::DEFAULT_FILTER)?;
    raise_file_limit();
    // Started as /proc/self/exe, it would be "exe" in every list of processes.
    rustix::thread::set_name(c"stor-engine").context("cannot name the process")?;
    let volume = VolumeId(engine.volume);
    Ok(stor_satellite::engine::run(stor_satellite::engine::Args {
        volume,
        control: engine.control.clone(),
        fuse,
    })?)
}

/// There with version 2 of control groups.
const CONTROLLERS: &str = "/sys/fs/cgroup/cgroup.controllers";

/// Whatever is started from then on is in the group, too.
fn enter(group: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(group)?;
    std::fs::write(group.join("cgroup.procs"), "0")
}

fn run_agent(run: Run) -> anyhow::Result<()> {
    logging::init(logging::DEFAULT_FILTER)?;
    raise_file_limit();
    if let Some(group) = &run.control_group {
        enter(group).with_context(|| {
            format!(
                "cannot enter the control group {}; where the machine has control groups of version 1 (no {CONTROLLERS}), leave \
                 it out: a restart of this container gives I/O errors to who uses a volume then",
                group.display()
            )
        })?;
    }
    if let Some(warning) = run.port_warning() {
        tracing::warn!("{warning}");
    }
    let data_address = run.data_address();
    let options = Options {
        node: run.node,
        state_dir: run.state_dir,
        controllers: run.controllers,
        join_token_file: run.join_token_file,
        data_listen: run.data_listen,
        data_address,
        device_dir: run.device_dir,
        transports: run
            .transports
            .map(|lists| lists.into_iter().flat_map(|list| list.0).collect()),
        looks: Looks {
            loops: run.loop_disks,
        },
        // The same file, even when an upgrade has put another one in its place.
        engine_program: PathBuf::from("/proc/self/exe"),
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(WORKERS)
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    let done = runtime.block_on(async {
        let (say, ending) = watch::channel(None);
        let (terminate, interrupt) = (
            signals(SignalKind::terminate())?,
            signals(SignalKind::interrupt())?,
        );
        let listening = tokio::spawn(listen(say, terminate, interrupt));
        let done = agent::run(options, ending).await;
        listening.abort();
        anyhow::Ok(done?)
    });
    // A thread may hang in the kernel on a sick disk: nothing waits for it.
    runtime.shutdown_background();
    done
}

/// Every replica has two files and every engine a few connections; the usual 1024 is soon used up.
fn raise_file_limit() {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!(%error, "the limit of open files could not be raised");
    }
}

fn signals(kind: SignalKind) -> anyhow::Result<Signal> {
    signal(kind).context("cannot listen for signals")
}

/// The first signal says how the agent ends; the second ends it at once.
async fn listen(say: watch::Sender<Option<Ending>>, mut terminate: Signal, mut interrupt: Signal) {
    loop {
        let ending = tokio::select! {
            _ = terminate.recv() => Ending::Leave,
            _ = interrupt.recv() => Ending::Halt,
        };
        if say.borrow().is_some() {
            tracing::warn!("ends at once; what runs is left running");
            std::process::exit(1);
        }
        say.send_replace(Some(ending));
    }
}
