//! `storctl quickstart`: a complete cluster on this machine, on loopback and in one directory. It has three
//! controllers, storage nodes with one file pool each, and one diskless node on which a first volume is
//! attached.
//!
//! ```text
//! DIR/quickstart.json    ports and nodes, so that the next start uses the same cluster
//! DIR/quickstart.lock    locked while a quickstart runs; contains its pid
//! DIR/env                STOR_URL and related variables, to be sourced
//! DIR/c1 c2 c3           data directories of the controllers
//! DIR/s1 …               state of the storage nodes, with their replicas in `pool`
//! DIR/k1                 state of the diskless node
//! DIR/run/NAME.start     restarts a daemon in the background
//! DIR/run/NAME.pid       written by NAME.start, removed when the cluster is stopped
//! DIR/run/dev/sN         stands for /dev of a storage node
//! DIR/log/NAME.log       log of a daemon
//! ```
//!
//! Guarantees: a restart brings back the same cluster with its volumes. The quickstart stops the processes
//! that it started and no others. An engine whose device is in use is left running, so that no data is lost.
//!
//! Non-goals: killed daemons are not restarted, because users and tests kill them to observe the effect.

use std::time::Duration;

use clap::Args;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::error::{Exit, Failure};
use crate::global_options::Global;
use crate::output::{Output, note, stderr};

mod cluster;
mod daemon;
mod directory;
mod engine;
mod liveness;
mod location;
mod ports;
mod process;
mod smoke_test;
mod topology;
mod volumes;
mod welcome;

use cluster::Cluster;
use directory::Layout;

/// Arguments of `quickstart`.
#[derive(Debug, Args)]
pub struct QuickstartArgs {
    /// Directory of the cluster; created if it does not exist
    #[arg(long, default_value = location::DEFAULT)]
    dir: std::path::PathBuf,
    #[command(flatten)]
    size: topology::Size,
    /// Run a smoke test (create, attach, fill, kill a node under load, resync, compare, read on another
    /// node), print the measurements of each step, and stop
    #[arg(long)]
    once: bool,
    /// Do not create and attach the volume `demo` in a new cluster
    #[arg(long)]
    empty: bool,
}

/// Runs `storctl quickstart`.
pub async fn run(args: &QuickstartArgs, global: &Global) -> Result<(), Failure> {
    if global.dry_run {
        return Err(Failure::new(Exit::Usage, "quickstart does not support --dry-run")
            .detail("it starts a complete cluster on this machine; nothing was started or written")
            .help("run it without --dry-run; see `storctl quickstart --help` for details"));
    }
    let mut stop = StopSignals::listen()?;
    let layout = Layout::acquire(&location::choose(&args.dir)?)?;
    let mut cluster = Cluster::prepare(layout, args.size, global)?;
    let out = &Output::new(global.output);
    let result = tokio::select! {
        result = start_and_report(&mut cluster, args, out) => result,
        name = stop.recv() => Err(Failure::failed(format!("stopped by {name}"))),
    };
    if args.once {
        smoke_test::clean(&cluster).await;
    }
    let result = match result {
        // The cluster is ready. Keep it running until a signal arrives.
        Ok(()) if !args.once => {
            stderr::release_notes(global.output);
            let name = stop.recv().await;
            note(&format!(
                "\n{name}: stopping the cluster; its volumes are kept in {}",
                cluster.layout().dir().display()
            ));
            Ok(())
        }
        other => other,
    };
    let stopped = tokio::select! {
        () = cluster.stop() => true,
        _ = stop.recv() => false,
    };
    if !stopped {
        note("second signal received: killing the remaining processes");
        cluster.kill(&[]).await;
    }
    result
}

/// Starts the cluster. With `--once`, also runs the smoke test.
async fn start_and_report(cluster: &mut Cluster, args: &QuickstartArgs, out: &Output) -> Result<(), Failure> {
    let new = Box::pin(cluster.start(args.once)).await?;
    if args.once {
        return Box::pin(smoke_test::run(cluster, out)).await;
    }
    if new && !args.empty {
        Box::pin(volumes::create_demo(cluster)).await;
    }
    let volumes = volumes::wait_until_served(cluster).await;
    let console = cluster.console_link().await;
    out.object(
        &welcome::Summary::of(cluster, volumes, new, console),
        welcome::text,
    )
}

/// The signals that stop a quickstart.
struct StopSignals {
    interrupt: Signal,
    terminate: Signal,
    hang_up: Signal,
}

impl StopSignals {
    fn listen() -> Result<Self, Failure> {
        let on =
            |kind| signal(kind).map_err(|e| Failure::failed(format!("cannot install signal handlers: {e}")));
        Ok(Self {
            interrupt: on(SignalKind::interrupt())?,
            terminate: on(SignalKind::terminate())?,
            hang_up: on(SignalKind::hangup())?,
        })
    }

    /// Waits for one of the signals and returns its name. Cancel-safe.
    async fn recv(&mut self) -> &'static str {
        tokio::select! {
            _ = self.interrupt.recv() => "Ctrl-C",
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.hang_up.recv() => "SIGHUP",
        }
    }
}

/// Poll interval for operations that take tens of milliseconds.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
