//! The quick generic tests of xfstests, from a built checkout that the user supplies.
//!
//! Some fail for reasons of the kernel, the file system or the virtual machine. So a failure counts only if the
//! test passes on a reference without Stor.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context as _, ensure};
use stor_tests::vm::{self, Kernel, Setup, Vm};
use stor_tests::volume::Volume;
use stor_tests::{cluster, skip};

const CHECKOUT_VAR: &str = "STOR_TESTS_XFSTESTS";
/// The numbers of the tests to run, separated by blanks.
const ONLY_VAR: &str = "STOR_XFSTESTS_ONLY";
/// What the file systems or the guest kernel lack. xfstests needs seconds to find that out for each test.
const UNSUPPORTED_GROUPS: [&str; 6] = ["clone", "dedupe", "dax", "encrypt", "fiexchange", "verity"];
/// xfstests has no time limit of its own, so it runs in batches that have one.
const BATCH_TESTS: usize = 10;
const BATCH_TIMEOUT: Duration = Duration::from_hours(1);
pub(super) const DEVICE_BYTES: u64 = 2 << 30;

pub(super) struct Suite {
    checkout: PathBuf,
    tests: Vec<String>,
}

#[derive(Default)]
struct Results {
    passed: BTreeSet<String>,
    failed: BTreeSet<String>,
}

/// A virtual machine with the two file systems that xfstests needs.
pub(super) struct Subject<'a> {
    pub(super) vm: &'a mut Vm,
    pub(super) file_system: &'a str,
    pub(super) sources: [String; 2],
    pub(super) mount_options: &'a str,
}

impl<'a> Subject<'a> {
    fn ext4(vm: &'a mut Vm, devices: [String; 2]) -> anyhow::Result<Self> {
        vm.run(&format!("mkfs.ext4 -q {}", devices[0]))?;
        Ok(Self {
            vm,
            file_system: "ext4",
            sources: devices,
            mount_options: "acl,user_xattr",
        })
    }
}

impl Suite {
    /// Returns `None` after reporting a skip.
    pub(super) fn find(test: &str) -> anyhow::Result<Option<Self>> {
        let Some(checkout) = env::var_os(CHECKOUT_VAR).map(PathBuf::from) else {
            skip::skipped(
                test,
                format!("a built checkout of xfstests ({CHECKOUT_VAR} names it)"),
            );
            return Ok(None);
        };
        let list = checkout.join("tests/generic/group.list");
        let list = fs::read_to_string(&list).with_context(|| format!("run `make` for {}", list.display()))?;
        let only = env::var(ONLY_VAR).ok();
        let mut tests = Vec::new();
        for line in list.lines().filter(|line| !line.starts_with('#')) {
            let words: Vec<_> = line.split_whitespace().collect();
            if let [number, groups @ ..] = words.as_slice()
                && groups.contains(&"quick")
                && !UNSUPPORTED_GROUPS.iter().any(|group| groups.contains(group))
                && only
                    .as_ref()
                    .is_none_or(|only| only.split_whitespace().any(|word| word == *number))
            {
                tests.push(format!("generic/{number}"));
            }
        }
        Ok(Some(Self { checkout, tests }))
    }

    /// Runs the tests, and returns those that failed.
    pub(super) fn run(&self, subject: Subject<'_>) -> anyhow::Result<Vec<String>> {
        let results = self.run_some(subject, &self.tests)?;
        ensure!(!results.passed.is_empty(), "no test has passed");
        Ok(results.failed.into_iter().collect())
    }

    pub(super) fn check_none_passes(&self, reference: Subject<'_>, failed: &[String]) -> anyhow::Result<()> {
        println!("repeating the failed tests without Stor");
        let passed = self.run_some(reference, failed)?.passed;
        ensure!(passed.is_empty(), "these tests fail only with Stor: {passed:?}");
        Ok(())
    }

    fn run_some(&self, subject: Subject<'_>, tests: &[String]) -> anyhow::Result<Results> {
        let Subject {
            vm,
            file_system,
            sources: [test, scratch],
            mount_options,
        } = subject;
        vm.run(
            "mkdir /mnt/test /mnt/scratch
            for user in fsgqa fsgqa2 123456-fsgqa; do useradd --badname --user-group --create-home $user; done",
        )?;
        let check = format!(
            "cd '{}' && FSTYP={file_system} TEST_DEV={test} TEST_DIR=/mnt/test SCRATCH_DEV={scratch} \
             SCRATCH_MNT=/mnt/scratch MOUNT_OPTIONS='-o {mount_options}' TEST_FS_MOUNT_OPTS='-o {mount_options}' ./check",
            self.checkout.display()
        );
        let mut results = Results::default();
        for batch in tests.chunks(BATCH_TESTS) {
            let script = format!("{check} {} 2>&1; rm -rf results", batch.join(" "));
            let output = vm.run_within(BATCH_TIMEOUT, &script)?;
            println!("{output}");
            let listed = |label: &str, test: &str| {
                let mut lines = output.lines().filter_map(|line| line.strip_prefix(label));
                lines.any(|line| line.split(' ').any(|word| word == test))
            };
            for test in batch {
                ensure!(listed("Ran:", test), "xfstests stopped before {test}");
                if listed("Failures:", test) {
                    results.failed.insert(test.clone());
                } else if !listed("Not run:", test) {
                    results.passed.insert(test.clone());
                }
            }
        }
        let (passed, failed) = (results.passed.len(), &results.failed);
        let skipped = tests.len() - passed - failed.len();
        println!(
            "{passed} passed, {skipped} skipped, {} failed: {failed:?}",
            failed.len()
        );
        Ok(results)
    }
}

#[test]
fn ext4_on_ublk_passes_what_a_loop_device_passes() -> anyhow::Result<()> {
    const NAME: &str = "xfstests on ublk";
    let Some(suite) = Suite::find(NAME)? else {
        return Ok(());
    };
    if let Some(missing) = vm::missing_network(&Kernel::complete()) {
        skip::skipped(NAME, missing);
        return Ok(());
    }
    // s2 has a replica of each volume, and xfstests fills both.
    cluster::with_machines_and_disks(3 * DEVICE_BYTES, |cluster| {
        let mut vm = cluster.boot("v1", Kernel::complete())?;
        cluster.start_agent_in(&mut vm, "v1", "")?;
        let test = Volume::create(cluster, "test", DEVICE_BYTES, &["s1", "s2"])?;
        let scratch = Volume::create(cluster, "scratch", DEVICE_BYTES, &["s2", "s3"])?;
        // xfstests compares the sources with those in the mount table, which are no links.
        let mut attach = |volume: &Volume<'_>| {
            let link = volume.attach("v1", "ublk", false)?.device;
            vm.run(&format!("realpath -z {link} | tr -d '\\0'"))
        };
        let devices = [attach(&test)?, attach(&scratch)?];
        let failed = suite.run(Subject::ext4(&mut vm, devices)?)?;
        for volume in [test, scratch] {
            volume.wait_in_sync()?;
            volume.detach("v1")?;
            volume.check_replicas_identical()?;
        }

        let mut vm = Vm::start(&Setup {
            kernel: Kernel::complete(),
            disks: vec![vm::disk(&cluster.scratch().join("reference"), 3 * DEVICE_BYTES)?],
            ..Setup::default()
        })?;
        vm.run(&format!(
            "mkfs.ext4 -q -E nodiscard /dev/ubda && mount /dev/ubda /srv && for n in 6 7; do
              truncate -s {DEVICE_BYTES} /srv/$n && losetup --sector-size 4096 /dev/loop$n /srv/$n || exit
            done"
        ))?;
        let devices = ["/dev/loop6", "/dev/loop7"].map(str::to_owned);
        suite.check_none_passes(Subject::ext4(&mut vm, devices)?, &failed)
    })
}
