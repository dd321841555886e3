//! Virtual machines for tests that need features the host kernel lacks: nbd, ublk, and device-mapper with
//! thin pools. By default the VM is user-mode Linux (see [`kernel`]), a kernel that runs as an ordinary
//! process. It boots in seconds and computes at native speed, but has one CPU and slow system calls. On
//! request, a distribution's stock kernel runs in an emulator instead, which is ten times slower.
//!
//! The VM's root is the host's file system, read-only, with an in-memory overlay. No image is built or
//! downloaded, and installed programs and this build have the same paths as on the host. Everything that the
//! VM writes is discarded with it, except on its disks and in shared directories.
//!
//! Guarantees: every operation has a timeout. The VM is killed when it is dropped, or when the thread that
//! started it exits for any reason. Data still in its memory is then lost, as in a power failure.
//!
//! [`inside()`] runs the body of a test in a VM. [`Vm::start_on`] connects VMs to a [`Network`].

pub mod cost;
mod inside;
mod kernel;

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use rustix::process::{Pid, Signal, kill_process_group};

use crate::network::{Network, Tap};
use crate::{leftovers, process};

pub use inside::{EVERY_STEP, SNAPSHOTS, inside, inside_with_shares, run_test};
pub use kernel::Kernel;

use kernel::Boot;

/// Far longer than a boot takes on a busy host.
const BOOT_TIMEOUT: Duration = Duration::from_mins(2);
/// Default time limit for a command.
const COMMAND_TIMEOUT: Duration = Duration::from_mins(3);
/// Time limit for a clean shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Interval at which a job's name is resent to the VM until the job starts.
const RESEND_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of disks that the kernel supports.
const MAX_DISKS: usize = 14;

/// A host directory that is mounted read-write in the VM.
#[derive(Clone, Debug)]
pub struct Share {
    /// The path on the host.
    pub host: PathBuf,
    /// The path in the VM.
    pub guest: PathBuf,
}

/// The configuration of a VM.
#[derive(Clone, Debug)]
pub struct Setup {
    /// The kernel to boot.
    pub kernel: Kernel,
    /// Memory size in MiB.
    pub memory: u32,
    /// Image files that appear as `/dev/ubda`, `/dev/ubdb` and so on.
    pub disks: Vec<PathBuf>,
    /// Directories shared with the host.
    pub shares: Vec<Share>,
    /// Which of the host's CPUs it takes, counted from that of its test. A VM on a network takes that of its port.
    pub cpu: usize,
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            kernel: Kernel::chosen(),
            memory: 512,
            disks: Vec::new(),
            shares: Vec::new(),
            cpu: 0,
        }
    }
}

/// The result of a command that ran in the VM.
#[derive(Clone, Debug)]
pub struct Output {
    /// Its exit status.
    pub status: i32,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

/// A running virtual machine. Dropping it kills the VM.
#[derive(Debug)]
pub struct Vm {
    root: PathBuf,
    kernel: Child,
    console: UnixStream,
    jobs: u32,
    /// The factor by which command timeouts are multiplied.
    slowness: u32,
}

/// What the host lacks to run a VM with the default kernel; `None` if nothing is missing.
pub fn missing() -> Option<String> {
    Kernel::chosen().missing()
}

/// What the host lacks for thin pools in a VM; `None` if nothing is missing.
pub fn missing_thin_pools() -> Option<String> {
    let is_missing = ["/usr/sbin/lvm", "/usr/sbin/thin_check"]
        .iter()
        .any(|path| !Path::new(path).exists());
    is_missing.then(|| "lvm2 and thin-provisioning-tools (Debian's packages)".to_owned())
}

/// What the host lacks to run VMs with this kernel on a network; `None` if nothing is missing.
pub fn missing_network(kernel: &Kernel) -> Option<String> {
    const TUN: &str = "/dev/net/tun";
    let tun = || File::open(TUN).is_err().then(|| TUN.to_owned());
    kernel.missing().or_else(Network::missing).or_else(tun)
}

/// Creates a sparse disk image of `bytes` bytes.
pub fn disk(path: &Path, bytes: u64) -> anyhow::Result<PathBuf> {
    let file = File::create(path).with_context(|| format!("creating {}", path.display()))?;
    file.set_len(bytes)?;
    Ok(path.to_owned())
}

/// Keeps a VM's processes on one CPU. Each system call of the guest switches between two of them, which is much
/// slower across CPUs. Tests that run at the same time take different CPUs, and so do VMs with different offsets.
fn pin_to_one_cpu(pid: i32, offset: usize) -> anyhow::Result<()> {
    use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
    let slot: usize = std::env::var("NEXTEST_TEST_GLOBAL_SLOT").map_or(Ok(0), |slot| slot.parse())?;
    let allowed = sched_getaffinity(None)?;
    let mut cpus = (0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu)).cycle();
    let mut one = CpuSet::new();
    one.set(cpus.nth(slot + offset).context("no CPU is available")?);
    sched_setaffinity(Pid::from_raw(pid), &one).context("pinning the virtual machine")
}

impl Vm {
    /// Boots a VM and waits until it is ready.
    pub fn start(setup: &Setup) -> anyhow::Result<Self> {
        Self::start_with(setup, None)
    }

    /// Boots a VM as the machine `name` of a network. Its interface is `vec0`. A VM that boots under an earlier
    /// VM's name gets the same address.
    pub fn start_on(network: &Network, name: &str, setup: &Setup) -> anyhow::Result<Self> {
        let mut vm = Self::start_with(setup, Some(&network.tap(name)?))?;
        let address = network.address(name)?;
        vm.run(&format!(
            "hostname {name} && ip address add {address}/24 dev vec0 && ip link set vec0 up"
        ))?;
        Ok(vm)
    }

    fn start_with(setup: &Setup, tap: Option<&Tap>) -> anyhow::Result<Self> {
        leftovers::sweep();
        let root = leftovers::new_root()?;
        match Self::boot(root.clone(), setup, tap) {
            Ok(vm) => Ok(vm),
            Err(error) => {
                leftovers::remove(&root);
                Err(error)
            }
        }
    }

    fn boot(root: PathBuf, setup: &Setup, tap: Option<&Tap>) -> anyhow::Result<Self> {
        ensure!(setup.disks.len() <= MAX_DISKS, "more than {MAX_DISKS} disks");
        let jobs = root.join("jobs");
        fs::create_dir(&jobs)?;
        let line = |share: &Share| format!("{}\t{}\n", share.host.display(), share.guest.display());
        fs::write(
            jobs.join("shares"),
            setup.shares.iter().map(line).collect::<String>(),
        )?;
        fs::write(
            jobs.join("build"),
            stor_test_support::build::directory()?.display().to_string(),
        )?;
        let init = root.join("init");
        fs::write(&init, include_str!("guest.sh"))?;
        fs::set_permissions(&init, std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
        let (console, vm_console) = UnixStream::pair()?;
        console.set_write_timeout(Some(Duration::from_secs(1)))?;
        let log = File::create(root.join("console.log"))?;
        let mut command = setup.kernel.command(&Boot {
            root: &root,
            init: &init,
            jobs: &jobs,
            build: &stor_test_support::build::directory()?,
            setup,
            tap,
        })?;
        command
            .stdin(Stdio::from(std::os::fd::OwnedFd::from(vm_console)))
            .stdout(log.try_clone()?)
            .stderr(log)
            .process_group(0);
        let kernel = command.spawn().context("starting a virtual machine")?;
        let mut vm = Self {
            root,
            kernel,
            console,
            jobs: 0,
            slowness: setup.kernel.slowness(),
        };
        pin_to_one_cpu(vm.pid(), tap.map_or(setup.cpu, |tap| tap.index))?;
        let start = Instant::now();
        while !vm.root.join("jobs/ready").exists() {
            if start.elapsed() > BOOT_TIMEOUT || !vm.is_running()? {
                bail!("the virtual machine did not boot; console: {}", vm.console());
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(vm)
    }

    /// The pid of the VM's kernel process, which leads the process group of the whole VM.
    pub fn pid(&self) -> i32 {
        i32::try_from(self.kernel.id()).unwrap_or_default()
    }

    fn is_running(&mut self) -> anyhow::Result<bool> {
        Ok(self.kernel.try_wait()?.is_none())
    }

    /// The VM's console output so far.
    pub fn console(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.root.join("console.log")).unwrap_or_default()).into_owned()
    }

    /// Runs a bash script and returns its standard output. Fails if the script fails.
    pub fn run(&mut self, script: &str) -> anyhow::Result<String> {
        self.run_within(COMMAND_TIMEOUT, script)
    }

    /// Like [`Vm::run`], with an explicit timeout.
    pub fn run_within(&mut self, limit: Duration, script: &str) -> anyhow::Result<String> {
        let output = self.try_within(limit, script)?;
        ensure!(
            output.status == 0,
            "`{script}` exited with status {}\n{}{}",
            output.status,
            output.stdout,
            output.stderr
        );
        Ok(output.stdout)
    }

    /// Runs a script and returns its output, whatever its exit status.
    pub fn try_run(&mut self, script: &str) -> anyhow::Result<Output> {
        self.try_within(COMMAND_TIMEOUT, script)
    }

    /// Like [`Vm::try_run`], with an explicit timeout. A script that times out keeps running, so the VM
    /// should then be dropped.
    pub fn try_within(&mut self, limit: Duration, script: &str) -> anyhow::Result<Output> {
        let limit = limit * self.slowness;
        self.jobs += 1;
        let name = self.jobs.to_string();
        let file = |extension: &str| self.root.join("jobs").join(format!("{name}.{extension}"));
        let (script_file, begun, status) = (file("sh"), file("begun"), file("status"));
        let read = |path: PathBuf| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
        let (out, err) = (file("out"), file("err"));
        fs::write(script_file, script)?;
        let start = Instant::now();
        let mut last_sent: Option<Instant> = None;
        loop {
            if let Ok(status) = fs::read_to_string(&status) {
                let status = status
                    .trim()
                    .parse()
                    .context("parsing the exit status of a job in the virtual machine")?;
                let (stdout, stderr) = (read(out), read(err));
                return Ok(Output {
                    status,
                    stdout,
                    stderr,
                });
            }
            let reason = if !self.is_running()? {
                "the virtual machine has exited"
            } else if start.elapsed() > limit {
                "timed out"
            } else {
                if !begun.exists() && last_sent.is_none_or(|last_sent| last_sent.elapsed() > RESEND_INTERVAL)
                {
                    self.send_line(&name)?;
                    last_sent = Some(Instant::now());
                }
                thread::sleep(POLL_INTERVAL);
                continue;
            };
            bail!(
                "`{script}`: {reason} ({limit:?})\n{}{}\nconsole: {}",
                read(out),
                read(err),
                self.console()
            );
        }
    }

    fn send_line(&mut self, line: &str) -> anyhow::Result<()> {
        self.console
            .write_all(format!("{line}\n").as_bytes())
            .context("cannot write to the console of the virtual machine")
    }

    /// Shuts the VM down cleanly, so that all written data reaches its disks.
    pub fn power_off(mut self) -> anyhow::Result<()> {
        self.send_line("off")?;
        let start = Instant::now();
        while self.is_running()? {
            ensure!(
                start.elapsed() < SHUTDOWN_TIMEOUT,
                "the virtual machine did not power off; console: {}",
                self.console()
            );
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Stops the VM's kernel. Its clock keeps running, and frames for it queue up in its port.
    pub fn freeze(&self) -> anyhow::Result<()> {
        process::pause(self.pid(), &self.root)
    }

    /// Resumes a frozen VM.
    pub fn resume(&self) -> anyhow::Result<()> {
        process::resume(self.pid(), &self.root)
    }

    /// Simulates a power failure: data that the VM has not written to its disks is lost.
    pub fn cut_power(self) {
        drop(self);
    }

    fn kill(&mut self) {
        // The kernel process leads a group that contains its helpers and the VM's processes, which are host
        // processes too.
        if let Some(group) = Pid::from_raw(self.pid())
            && matches!(self.kernel.try_wait(), Ok(None))
        {
            _ = kill_process_group(group, Signal::KILL);
        }
        if let Err(error) = self.kernel.wait() {
            eprintln!("cannot wait for the virtual machine to exit: {error}");
        }
    }
}

impl Drop for Vm {
    fn drop(&mut self) {
        if thread::panicking() || std::env::var_os("STOR_TESTS_KEEP_LOGS").is_some() {
            eprintln!("console of the virtual machine:\n{}", self.console());
        }
        self.kill();
        leftovers::remove(&self.root);
    }
}
