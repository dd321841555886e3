//! Execution of a test body in a virtual machine. On the host, the test boots the VM and runs the test binary
//! in it for that test only. In the VM, the same test detects that it is inside and runs its body.

use std::fmt::Write as _;
use std::time::Duration;
use std::{env, fs};

use anyhow::Context as _;

use super::{Kernel, Output, Setup, Share, Vm, disk};
use crate::cluster::BINARIES_VAR;
use crate::wait::IN_VM_VAR;
use crate::{leftovers, skip};

/// The module of the test binary that contains the tests of [`inside`].
const SUITE: &str = "kernel";
/// Environment variable with the factor by which controllers stretch their heartbeat and election times.
const SLOWNESS: &str = "STOR_TEST_SLOWNESS";
/// Environment variable that makes tests of interrupted operations try every interruption point.
pub const EVERY_STEP: &str = "STOR_EVERY_STEP";
/// Environment variable with the number of snapshots to take in tests that measure how long writers are
/// paused.
pub const SNAPSHOTS: &str = "STOR_SNAPSHOTS";
/// The value of `SLOWNESS` in a VM. Without it, an idle Raft cluster uses half of the VM's CPU, and Raft
/// timing is not under test there.
const RAFT_SLOWDOWN_FACTOR: u32 = 8;
/// Size of the disk that holds the test's clusters.
const SCRATCH_DISK_BYTES: u64 = 8 << 30;
/// Time limit for a whole test.
const TEST_TIMEOUT: Duration = Duration::from_mins(18);
/// Time limit for a whole test when [`EVERY_STEP`] is set.
const EVERY_STEP_TEST_TIMEOUT: Duration = Duration::from_hours(1);

/// Runs the body of the test named `test` in a virtual machine with `memory` MiB of memory, a disk-backed
/// file system on `/var/tmp`, and one empty disk for each size in `disks` (bytes): `/dev/ubdb`, `/dev/ubdc`
/// and so on. Controllers in the VM use longer Raft timeouts than elsewhere.
///
/// `test` is the path of the test relative to the module `kernel`.
pub fn inside(
    kernel: &Kernel,
    test: &str,
    memory: u32,
    disks: &[u64],
    body: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    inside_with_shares(kernel, test, memory, disks, Vec::new(), body)
}

/// Like [`inside`], with directories of the host that the body needs.
pub fn inside_with_shares(
    kernel: &Kernel,
    test: &str,
    memory: u32,
    disks: &[u64],
    shares: Vec<Share>,
    body: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    if env::var_os(IN_VM_VAR).is_some() {
        return body();
    }
    if let Some(missing) = kernel.missing() {
        skip::skipped(test, &missing);
        return Ok(());
    }
    let setup = Setup {
        kernel: kernel.clone(),
        memory,
        shares,
        ..Setup::default()
    };
    let output = run_test(&format!("{SUITE}::{test}"), setup, disks, &[])?;
    println!("{}{}", output.stdout, output.stderr);
    anyhow::ensure!(output.has_passed(), "{test} failed in the virtual machine");
    Ok(())
}

impl Output {
    /// Whether this is the output of one test that has passed. A name that matches no test also exits with 0.
    pub fn has_passed(&self) -> bool {
        self.status == 0 && self.stdout.contains("test result: ok. 1 passed")
    }
}

/// Runs the test with this full name in a virtual machine like that of [`inside`], with these environment variables.
pub fn run_test(
    test: &str,
    mut setup: Setup,
    disks: &[u64],
    variables: &[(&str, &str)],
) -> anyhow::Result<Output> {
    let root = leftovers::new_root()?;
    let run = || {
        for (number, size) in [SCRATCH_DISK_BYTES].iter().chain(disks).enumerate() {
            setup
                .disks
                .push(disk(&root.join(format!("disk{number}")), *size)?);
        }
        run_in_vm(test, &{ setup }, variables)
    };
    let result = run();
    leftovers::remove(&root);
    result
}

fn run_in_vm(test: &str, setup: &Setup, variables: &[(&str, &str)]) -> anyhow::Result<Output> {
    let program = env::current_exe().context("locating the test binary")?;
    let mut vm = Vm::start(setup)?;
    vm.run("mkfs.ext4 -q -E nodiscard /dev/ubda && mount /dev/ubda /var/tmp && chmod 1777 /var/tmp")?;
    // If the build directory is below /var/tmp, that mount has hidden it, so bind it again.
    vm.run("b=$(</run/vm/build); [ -e \"$b/build\" ] || { mkdir -p \"$b\" && mount -n --bind /run/build \"$b\"; }")?;
    let slowness = setup.kernel.slowness();
    let mut settings = format!(
        "{IN_VM_VAR}={slowness} {SLOWNESS}={RAFT_SLOWDOWN_FACTOR} STOR_TESTS_SKIPPED=/run/vm/skipped"
    );
    for name in [BINARIES_VAR, EVERY_STEP, SNAPSHOTS] {
        if let Some(value) = env::var_os(name) {
            write!(settings, " {name}='{}'", value.display())?;
        }
    }
    for (name, value) in variables {
        write!(settings, " {name}='{}'", value.replace('\'', r"'\''"))?;
    }
    let output = vm.try_within(
        env::var_os(EVERY_STEP).map_or(TEST_TIMEOUT, |_| EVERY_STEP_TEST_TIMEOUT),
        &format!(
            "cd / && {settings} exec '{}' --exact '{test}' --include-ignored --nocapture",
            program.display()
        ),
    )?;
    if output.status != 0 {
        // Copy the logs of failed clusters to their usual location on the host.
        let to = env::temp_dir();
        vm.try_run("cp -r /tmp/stor-tests-failed /run/vm/failed")?;
        for entry in fs::read_dir(vm.root.join("jobs/failed"))
            .into_iter()
            .flatten()
            .flatten()
        {
            let destination = to.join("stor-tests-failed").join(entry.file_name());
            _ = fs::remove_dir_all(&destination);
            fs::create_dir_all(&destination)?;
            for log in fs::read_dir(entry.path())?.flatten() {
                fs::copy(log.path(), destination.join(log.file_name()))?;
            }
        }
        println!("console of the virtual machine:\n{}", vm.console());
    }
    // Report a test that was skipped in the VM as skipped on the host.
    let skips = fs::read_to_string(vm.root.join("jobs/skipped")).unwrap_or_default();
    skips.lines().for_each(stor_test_support::record_skip);
    Ok(output)
}
