//! A test whose body runs in a virtual machine: outside, the test starts the machine and runs its own
//! program there, for this one test; inside, the same test finds itself there and runs its body.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Duration;
use std::{env, fs};

use anyhow::Context as _;

use super::{Kernel, Output, Setup, Vm, disk};
use crate::cluster::PROGRAMS;
use crate::wait::INSIDE;
use crate::{leftovers, skip};

/// The module of the test binary that holds all tests that run in virtual machines.
const SUITE: &str = "kernel";
/// For controllers: how many times as long as elsewhere heartbeats and elections take.
const SLOWNESS: &str = "STOR_TEST_SLOWNESS";
/// Set, it has tests of operations that are cut short try every step.
pub const EVERY_STEP: &str = "STOR_EVERY_STEP";
/// So many snapshots are made where writers are measured that wait for them.
pub const SNAPSHOTS: &str = "STOR_SNAPSHOTS";
/// That many: an idle Raft takes half of a virtual machine otherwise, and its timing is not what is tested there.
const CALM: u32 = 8;
/// The disk on which the test's clusters are.
const SCRATCH: u64 = 8 << 30;
/// For a whole test.
const LIMIT: Duration = Duration::from_mins(18);
/// For one that tries [`EVERY_STEP`].
const LIMIT_EVERY_STEP: Duration = Duration::from_hours(1);

/// Runs the body of the test named `test` in a virtual machine with `memory` MiB, a file system of disks on `/var/tmp`
/// and one empty disk for each of `disks` (bytes): `/dev/ubdb`, `/dev/ubdc` and so on. Controllers are calmer there than elsewhere.
///
/// `test` is the path of the test below the module `kernel`.
pub fn inside(
    kernel: &Kernel,
    test: &str,
    memory: u32,
    disks: &[u64],
    body: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    if env::var_os(INSIDE).is_some() {
        return body();
    }
    if let Some(missing) = kernel.missing() {
        skip::skipped(test, &missing);
        return Ok(());
    }
    let root = leftovers::new_root()?;
    let ran = run_there(kernel, test, &root, memory, disks);
    leftovers::remove(&root);
    let output = ran?;
    println!("{}{}", output.stdout, output.stderr);
    // A name that is no test's runs none.
    anyhow::ensure!(
        output.status == 0 && output.stdout.contains("test result: ok. 1 passed"),
        "{test} failed in the virtual machine"
    );
    Ok(())
}

fn run_there(
    kernel: &Kernel,
    test: &str,
    root: &std::path::Path,
    memory: u32,
    sizes: &[u64],
) -> anyhow::Result<Output> {
    let mut disks = Vec::new();
    for (number, size) in [SCRATCH].iter().chain(sizes).enumerate() {
        disks.push(disk(&root.join(format!("disk{number}")), *size)?);
    }
    let program = env::current_exe().context("finding the test's own program")?;
    let noted = env::var_os("STOR_TESTS_SKIPPED").map(PathBuf::from);
    let mut vm = Vm::start(&Setup {
        kernel: kernel.clone(),
        memory,
        disks,
        shares: Vec::new(),
    })?;
    vm.run("mkfs.ext4 -q -E nodiscard /dev/ubda && mount /dev/ubda /var/tmp && chmod 1777 /var/tmp")?;
    // A build that is there was hidden by that.
    vm.run("b=$(</run/vm/build); [ -e \"$b/deps\" ] || { mkdir -p \"$b\" && mount -n --bind /run/build \"$b\"; }")?;
    let times = kernel.slowness();
    let mut settings = format!("{INSIDE}={times} {SLOWNESS}={CALM} STOR_TESTS_SKIPPED=/run/vm/skipped");
    for name in [PROGRAMS, EVERY_STEP, SNAPSHOTS] {
        if let Some(value) = env::var_os(name) {
            write!(settings, " {name}='{}'", value.display())?;
        }
    }
    let output = vm.try_within(
        env::var_os(EVERY_STEP).map_or(LIMIT, |_| LIMIT_EVERY_STEP),
        &format!(
            "cd / && {settings} exec '{}' --exact '{SUITE}::{test}' --include-ignored --nocapture",
            program.display()
        ),
    )?;
    if output.status != 0 {
        // Where the logs of clusters are kept on the host.
        let to = env::temp_dir();
        vm.try_run("cp -r /tmp/stor-tests-failed /run/vm/failed")?;
        for entry in fs::read_dir(vm.root.join("jobs/failed"))
            .into_iter()
            .flatten()
            .flatten()
        {
            let kept = to.join("stor-tests-failed").join(entry.file_name());
            _ = fs::remove_dir_all(&kept);
            fs::create_dir_all(&kept)?;
            for log in fs::read_dir(entry.path())?.flatten() {
                fs::copy(log.path(), kept.join(log.file_name()))?;
            }
        }
        println!("console of the virtual machine:\n{}", vm.console());
    }
    // A skip inside is a skip.
    if let (Ok(lines), Some(noted)) = (fs::read_to_string(vm.root.join("jobs/skipped")), noted) {
        let mut all = fs::read_to_string(&noted).unwrap_or_default();
        all.push_str(&lines);
        fs::write(noted, all)?;
    }
    Ok(output)
}
