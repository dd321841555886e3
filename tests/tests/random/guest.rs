//! Runs with thin pools and kernel devices. Each has a virtual machine, in which this test program runs it.

use std::{env, thread};

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};
use stor_tests::clients::run_ok;
use stor_tests::skip;
use stor_tests::vm::{self, Kernel, Setup};

use super::disks::GUEST_DISK_BYTES;
use super::verdicts::Summary;

/// The test that does the run in the guest.
const TEST: &str = "random::guest_seeds_keep_the_invariants";
/// The variable that gives it the run.
const RUN_VARIABLE: &str = "STOR_RANDOM_GUEST_RUN";
/// The start of the line with which it answers.
const SUMMARY_PREFIX: &str = "summary of the guest: ";
const MEMORY_MIB: u32 = 2048;

#[derive(Serialize, Deserialize)]
pub(super) enum Plan {
    /// A seed, the transport, and the templates of the operations to favour.
    Seed(u64, String, Vec<String>),
    Steps(Vec<String>),
}

fn kernel_for(transport: &str) -> Kernel {
    if transport == "ublk" {
        Kernel::with_ublk()
    } else {
        Kernel::chosen()
    }
}

/// Whether this machine can boot a guest with thin pools and this transport. Records a skip if not.
pub(super) fn can_run(transport: &str) -> bool {
    let missing = kernel_for(transport).missing().or_else(vm::missing_thin_pools);
    let skip = |missing: &String| skip::skipped(&format!("random operations with {transport}"), missing);
    missing.inspect(skip).is_none()
}

/// Boots a guest, and lets it carry out a plan.
pub(super) fn run(plan: &Plan, transport: &str, cpu: usize) -> anyhow::Result<Summary> {
    let setup = Setup {
        kernel: kernel_for(transport),
        memory: MEMORY_MIB,
        cpu,
        ..Setup::default()
    };
    let name = thread::current().name().unwrap_or_default().to_owned();
    let order = serde_json::to_string(&(name, plan))?;
    let output = vm::run_test(TEST, setup, &[GUEST_DISK_BYTES; 3], &[(RUN_VARIABLE, &order)])?;
    ensure!(output.has_passed(), "{}", output.stderr.trim());
    let mut lines = output.stdout.lines();
    let summary = lines.find_map(|line| Some(line.split_once(SUMMARY_PREFIX)?.1));
    Ok(serde_json::from_str(
        summary.context("the guest has printed no summary")?,
    )?)
}

/// In a guest, carries out the plan of the host. Returns `None` on the host.
pub(super) fn serve(run: fn(&Plan) -> anyhow::Result<Summary>) -> Option<anyhow::Result<()>> {
    let order = env::var(RUN_VARIABLE).ok()?;
    let serve = || {
        run_ok("sh", &["-c", "modprobe -qa nbd dm-thin-pool dm-delay"])?;
        let (name, plan): (String, Plan) = serde_json::from_str(&order)?;
        let summary = super::in_thread(name, || run(&plan))?;
        println!("{SUMMARY_PREFIX}{}", serde_json::to_string(&summary)?);
        Ok(())
    };
    Some(serve())
}
