//! The commands that an administrator runs on a node: `probe`, `reset` and `lvm`.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::Args;
use stor_satellite::agent::{probe, reset};
use stor_satellite_storage::pool::lvm::command::Lvm;

/// How long the main loop may take to answer a probe. It normally takes under a millisecond.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long `reset --wait` waits. Kubernetes gives a pod 30 s to stop.
const RESET_WAIT_TIMEOUT: Duration = Duration::from_mins(5);
/// Interval between the attempts of `reset --wait`.
const RESET_RETRY_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Args, Debug)]
pub(crate) struct Probe {
    /// State directory of the satellite.
    #[arg(long, env = "STOR_STATE_DIR", value_name = "DIR")]
    state_dir: PathBuf,
}

impl Probe {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        Ok(probe::ask(&self.state_dir, PROBE_TIMEOUT)?)
    }
}

#[derive(Args, Debug)]
pub(crate) struct LvmCommand {
    /// The LVM command, such as lvs, and its arguments.
    #[arg(
        required = true,
        trailing_var_arg = true,
        allow_hyphen_values = true,
        value_name = "COMMAND"
    )]
    words: Vec<OsString>,
}

impl LvmCommand {
    /// Replaces this process with LVM, and returns only if that fails.
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let (command, arguments) = self.words.split_first().context("no LVM command was given")?;
        let mut process = Lvm::default().interactive(&command.to_string_lossy(), arguments)?;
        Err(process.exec()).context("cannot run lvm")
    }
}

#[derive(Args, Debug)]
pub(crate) struct Reset {
    /// State directory of the satellite.
    #[arg(long, env = "STOR_STATE_DIR", value_name = "DIR")]
    state_dir: PathBuf,
    /// Directory for the links to volume devices.
    #[arg(
        long,
        env = "STOR_DEVICE_DIR",
        value_name = "DIR",
        default_value = "/dev/stor"
    )]
    device_dir: PathBuf,
    /// Wait up to five minutes until the satellite has exited and no device is in use.
    #[arg(long)]
    wait: bool,
}

impl Reset {
    #[expect(clippy::print_stdout, reason = "the command's result")]
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + RESET_WAIT_TIMEOUT;
        let mut last_reason = String::new();
        let node = loop {
            match reset::reset(&self.state_dir, &self.device_dir) {
                Err(error) if self.wait && error.is_busy() && Instant::now() < deadline => {
                    if error.to_string() != last_reason {
                        last_reason = error.to_string();
                        eprintln!("stor-satellite: waiting: {last_reason}");
                    }
                    std::thread::sleep(RESET_RETRY_INTERVAL);
                }
                result => break result?,
            }
        };
        let directory = self.state_dir.display();
        match node {
            Some(node) => println!("removed the state of node {node} from {directory}"),
            None => println!("{directory} holds no state of a node; nothing was changed"),
        }
        Ok(())
    }
}
