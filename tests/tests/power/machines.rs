//! A cluster in which every daemon has its own disk that loses unflushed data. Machines can lose power
//! individually or all at the same instant.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use stor_tests::cluster::{CLIENT, CONTROLLERS, Cluster, STORAGE, Setup};
use stor_tests::lossy::Disk;
use stor_tests::lossy::rng::LossRng;
use stor_tests::lossy::tree::Lost;
use stor_tests::{process, wait};

/// Maximum time to wait for killed processes to exit.
const EXIT_TIMEOUT: Duration = Duration::from_mins(1);
const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";
/// Shell script that unmounts the file systems of other tests. A new mount namespace inherits all current
/// mounts and would keep them for as long as the machine runs. Those file systems would then not be written
/// back when their tests unmount them, and their devices would stay in use.
const UNMOUNT_OTHERS_SCRIPT: &str = r#"tac /proc/self/mounts | while read -r _ at _; do
    case "$at" in "$3"/*) ;; */stor-test-*) umount -l "$at" ;; esac
done
"#;

/// The names of all daemons.
pub(crate) fn all() -> Vec<&'static str> {
    CONTROLLERS
        .iter()
        .chain(&STORAGE)
        .chain([&CLIENT])
        .copied()
        .collect()
}

/// A cluster whose daemons run on lossy disks, with power control for each machine.
#[derive(Debug)]
pub(crate) struct Machines {
    /// The cluster's processes. Declared first so that it is dropped before the disks.
    pub(crate) cluster: Cluster,
    disks: BTreeMap<&'static str, Disk>,
    boots: u64,
}

impl Machines {
    /// Starts all daemons on empty disks.
    pub(crate) fn start() -> anyhow::Result<Self> {
        let mut disks = BTreeMap::new();
        let cluster = Cluster::start_prepared(Setup::THREE_CONTROLLERS, |dir| {
            for name in all() {
                let mount_point = dir.join(name);
                fs::create_dir(&mount_point)?;
                let disk = Disk::mount(&mount_point)?;
                if STORAGE.contains(&name) {
                    // On a real machine the pool directory is created during setup, so it is durable.
                    fs::create_dir(mount_point.join("pool"))?;
                    disk.sync_all()?;
                }
                disks.insert(name, disk);
            }
            Ok(())
        })?;
        Ok(Self {
            cluster,
            disks,
            boots: 0,
        })
    }

    /// The disk of a daemon.
    pub(crate) fn disk(&self, name: &str) -> anyhow::Result<&Disk> {
        self.disks
            .get(name)
            .with_context(|| format!("{name} has no disk"))
    }

    /// Cuts the power of the named machines at the same instant. Their processes are killed, and `rng`
    /// decides which of the non-durable changes on their disks survive.
    pub(crate) fn cut(&mut self, names: &[&str], rng: &mut LossRng) -> anyhow::Result<Lost> {
        for name in names {
            self.disk(name)?.freeze();
        }
        let killed = self.kill(names);
        for name in names {
            self.disk(name)?.release();
        }
        let killed = killed?;
        wait::until(EXIT_TIMEOUT, "the processes of the machines have exited", || {
            Ok(killed.iter().all(|pid| process::has_exited(*pid)))
        })?;
        let mut lost = Lost::default();
        for (_, disk) in self.disks.iter_mut().filter(|(name, _)| names.contains(name)) {
            let lost_on_disk = disk.power_cycle(rng)?;
            lost.blocks += lost_on_disk.blocks;
            lost.names += lost_on_disk.names;
        }
        Ok(lost)
    }

    /// Kills processes until no new ones appear. A killed process cannot start another one, but it may still
    /// be blocked on its disk.
    fn kill(&self, names: &[&str]) -> anyhow::Result<Vec<i32>> {
        let mut killed = Vec::new();
        wait::until(
            EXIT_TIMEOUT,
            "all processes of the machines have been killed",
            || {
                let mut found_new = false;
                for name in names {
                    for pid in process::all_of(&self.cluster.dir().join(name)) {
                        if !killed.contains(&pid) {
                            found_new = true;
                            killed.push(pid);
                            // The process may have exited already.
                            _ = process::signal(pid, rustix::process::Signal::KILL, &self.cluster.dir());
                        }
                    }
                }
                Ok(!found_new)
            },
        )?;
        Ok(killed)
    }

    /// Powers the machines on. Their processes see a new kernel boot id.
    pub(crate) fn boot(&mut self, names: &[&str]) -> anyhow::Result<()> {
        self.boots += 1;
        let id = self.cluster.scratch().join(format!("boot-{}", self.boots));
        let (process, boot) = (std::process::id(), self.boots);
        fs::write(&id, format!("{process:08x}-0000-4000-8000-{boot:012x}\n"))?;
        for name in names {
            let script = self.cluster.dir().join("run").join(format!("{name}.start"));
            let output = Command::new("unshare")
                .args(["--mount", "--propagation", "private", "sh", "-c"])
                .arg(format!(
                    "{UNMOUNT_OTHERS_SCRIPT}mount --bind \"$1\" {BOOT_ID_PATH} && exec \"$2\""
                ))
                .arg("sh")
                .arg(&id)
                .arg(&script)
                .arg(self.cluster.scratch())
                .output()
                .context("running unshare")?;
            ensure!(output.status.success(), "{}: {output:?}", script.display());
        }
        for name in names {
            wait::until(wait::LONG, &format!("{name} is running"), || {
                Ok(self.cluster.pid(name).is_some())
            })?;
        }
        Ok(())
    }

    /// Fails if a daemon is not running, which means that it rejected the state on its disk.
    pub(crate) fn check_all_running(&self) -> anyhow::Result<()> {
        for name in all() {
            if self.cluster.pid(name).is_none() {
                let log = self.cluster.log(name);
                let last: Vec<&str> = log.lines().rev().take(5).collect();
                anyhow::bail!("{name} is not running; last log lines: {last:#?}");
            }
        }
        Ok(())
    }
}
