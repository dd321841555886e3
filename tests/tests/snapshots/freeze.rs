//! Snapshots of frozen file systems. Every fault ends with a thawed file system and a failed snapshot.

use std::fs;
use std::io::Read as _;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use stor_api::client::Filter;
use stor_api::objects::{SnapshotFreeze, SnapshotState};
use stor_tests::clients::{run_ok, unmount};
use stor_tests::cluster::{self, CLIENT, Cluster};
use stor_tests::volume::Volume;
use stor_tests::{process, reflink, skip, wait};

fn with(test: impl FnOnce(&Cluster) -> anyhow::Result<()>) -> anyhow::Result<()> {
    cluster::with_failpoints(|cluster| {
        if let Some(missing) = skip::missing_device_recovery(cluster, CLIENT, "fuse")? {
            skip::skipped("freezing", &missing);
            return Ok(());
        }
        test(cluster)
    })
}

/// A volume with a mounted file system.
struct Mounted<'a> {
    cluster: &'a Cluster,
    name: String,
    device: String,
    at: String,
}

impl<'a> Mounted<'a> {
    fn create(cluster: &'a Cluster, kind: &str) -> anyhow::Result<Self> {
        // All clusters of a machine share the device directory.
        let name = format!("{kind}-{}", cluster.spare_port(0));
        let volume = Volume::create(cluster, &name, 320 << 20, &["s1", "s2"])?;
        let device = volume.attach(CLIENT, "fuse", false)?.device;
        run_ok(&format!("mkfs.{kind}"), &["-q", &device])?;
        let at = cluster.scratch().join(&name).display().to_string();
        fs::create_dir_all(&at)?;
        run_ok("mount", &[&device, &at])?;
        Ok(Self {
            cluster,
            name,
            device,
            at,
        })
    }

    /// The check keeps the test from touching the file system below the mount point.
    fn fsfreeze(&self, flag: &str) -> anyhow::Result<()> {
        run_ok("mountpoint", &[&self.at])?;
        run_ok("fsfreeze", &[flag, &self.at]).map(drop)
    }

    fn unmount(&self) -> anyhow::Result<()> {
        unmount(Path::new(&self.device), Path::new(&self.at))
    }

    fn request(&self) -> anyhow::Result<()> {
        self.cluster
            .storctl_line(&format!("snapshot create {}@a --freeze --no-wait", self.name))
            .map(drop)
    }

    fn request_and_pause(
        &self,
        point: &str,
        meanwhile: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        self.cluster.pause_at(CLIENT, point, || self.request(), meanwhile)
    }

    fn wait_thawed(&self) -> anyhow::Result<()> {
        let file = format!("{}/probe", self.at);
        let writer = std::thread::spawn(|| fs::write(file, "x"));
        wait::until(wait::LONG, "the file system is thawed", || {
            Ok(writer.is_finished())
        })?;
        Ok(writer.join().unwrap()?)
    }

    fn expect_failure(&self, reason: &str) -> anyhow::Result<()> {
        let found = wait::that(wait::LONG, "the snapshot has ended", || {
            Ok(
                match self.cluster.run(self.cluster.client().snapshot(&self.name, "a")) {
                    Ok(found) if found.state != SnapshotState::Creating => Ok(found),
                    other => Err(format!("{other:?}")),
                },
            )
        })?;
        ensure!(
            found.state == SnapshotState::Failed && found.reason.contains(reason),
            "expected {reason:?}: {found:?}"
        );
        ensure!(found.freeze == Some(SnapshotFreeze::Requested));
        Ok(())
    }
}

impl Drop for Mounted<'_> {
    fn drop(&mut self) {
        drop(self.fsfreeze("--unfreeze"));
        drop(run_ok("umount", &[&self.at]));
    }
}

#[test]
fn group_has_unsynced_data_and_skips_volumes_that_are_not_mounted() -> anyhow::Result<()> {
    with(|cluster| {
        let mut all = vec![
            Mounted::create(cluster, "ext4")?,
            Mounted::create(cluster, "xfs")?,
        ];
        match reflink::BTRFS.missing() {
            Some(missing) => skip::skipped("freezing btrfs", &missing),
            None => all.push(Mounted::create(cluster, "btrfs")?),
        }
        Volume::create(cluster, "detached", 1 << 20, &["s1"])?;
        for one in &all {
            fs::write(format!("{}/data", one.at), "not synced")?;
        }
        let names: Vec<_> = all.iter().map(|one| format!("{}@a", one.name)).collect();
        let output = cluster.storctl_line(&format!(
            "snapshot create --freeze detached@a {}",
            names.join(" ")
        ))?;
        ensure!(
            output.matches("file system frozen").count() == all.len() && output.contains("not frozen"),
            "{output}"
        );
        for one in &all {
            one.wait_thawed()?;
            let (name, data) = (&one.name, format!("{}/data", one.at));
            fs::remove_file(&data)?;
            one.unmount()?;
            ensure!(
                cluster
                    .storctl_line(&format!("snapshot create {name}@b --freeze"))?
                    .contains("not frozen")
            );
            let volume = Volume::of(cluster, name);
            volume.detach(CLIENT)?;
            cluster.storctl_line(&format!("snapshot rollback {name}@a --yes"))?;
            volume.attach(CLIENT, "fuse", false)?;
            run_ok("mount", &[&one.device, &one.at])?;
            ensure!(fs::read_to_string(data)? == "not synced");
        }
        cluster.storctl_line("snapshot create detached@plain")?;
        let refusal = cluster
            .storctl_line("snapshot create detached@plain --freeze --if-exists keep")
            .unwrap_err();
        ensure!(refusal.to_string().contains("without a freeze"), "{refusal}");
        Ok(())
    })
}

#[test]
fn schedule_freezes_a_mount_in_another_namespace() -> anyhow::Result<()> {
    with(|cluster| {
        let one = Mounted::create(cluster, "ext4")?;
        // The private copies of other tests' mounts would keep their devices busy.
        let script = r#"grep -E '^/dev/(loop|nbd|ublk|stor/)' /proc/self/mounts | while read -r _ at _; do
                case $0 in "$at"*) ;; *) umount --lazy --no-canonicalize --no-mtab "$at" ;; esac
            done; echo; read -r _"#;
        let mut container = Command::new("unshare")
            .args(["--mount", "--propagation=private", "sh", "-c", script, &one.at])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        container.stdout.take().unwrap().read_exact(&mut [0])?;
        run_ok("umount", &[&one.at])?;
        cluster.storctl_line(&format!(
            "schedule create often --freeze --keep 1 --volume {} --cron *\t*\t*\t*\t*",
            one.name
        ))?;
        wait::until(wait::LONG, "a frozen snapshot exists", || {
            let all = cluster.run(cluster.client().snapshots(&Filter::default()))?;
            Ok(all.iter().any(|one| one.freeze == Some(SnapshotFreeze::Frozen)))
        })?;
        container.wait()?;
        Ok(())
    })
}

#[test]
fn interference_by_another_program_fails_the_snapshot() -> anyhow::Result<()> {
    with(|cluster| {
        let one = Mounted::create(cluster, "ext4")?;
        one.fsfreeze("--freeze")?;
        one.request()?;
        one.expect_failure("another program has frozen")?;
        cluster.kill(&[CLIENT])?;
        cluster.start_again(&[CLIENT])?;
        one.request()?;
        one.expect_failure("another program has frozen")?;
        one.fsfreeze("--unfreeze")
            .context("the other freeze was thawed")?;

        one.request_and_pause("freeze-returned", || one.fsfreeze("--unfreeze"))?;
        one.expect_failure("another program thawed")?;

        let cover = Mounted::create(cluster, "xfs")?;
        run_ok("mount", &["--bind", &cover.at, &one.at])?;
        let covered = one
            .request()
            .and_then(|()| one.expect_failure("cannot reach a mount"));
        run_ok("umount", &[&one.at])?;
        covered?;

        let guard = Command::new(cluster.program("stor-satellite"))
            .args(["freeze", "--node", CLIENT, "--device", &one.device, "--protect"])
            .arg(format!("{}/lost+found", one.at))
            .arg("--record")
            .arg(cluster.scratch().join("record"))
            .output()?;
        ensure!(
            String::from_utf8_lossy(&guard.stdout).contains("which the satellite needs"),
            "{guard:?}"
        );
        one.wait_thawed()
    })
}

#[test]
fn file_system_is_thawed_after_the_satellite_or_its_guard_is_killed() -> anyhow::Result<()> {
    with(|cluster| {
        let one = Mounted::create(cluster, "ext4")?;
        let kill_guard = || {
            let is_guard = |pid: &i32| process::command_line(*pid).starts_with(b"stor-satellite\0freeze\0");
            let guard = process::all_of(&cluster.dir()).into_iter().find(is_guard);
            process::kill(guard.context("no guard is running")?, &cluster.dir())
        };
        one.request_and_pause("freeze-returned", || cluster.kill(&[CLIENT]))?;
        one.wait_thawed()?;
        cluster.start_again(&[CLIENT])?;
        one.expect_failure("the satellite restarted")?;

        one.request_and_pause("freeze-returned", kill_guard)?;
        one.wait_thawed()?;
        one.expect_failure("was killed")?;

        one.request_and_pause("freeze-returned", || {
            cluster.kill(&[CLIENT]).and_then(|()| kill_guard())
        })?;
        cluster.start_again(&[CLIENT])?;
        one.wait_thawed()?;
        one.expect_failure("the satellite restarted")?;
        ensure!(
            cluster
                .storctl_line(&format!("snapshot create {}@a --freeze", one.name))?
                .contains("file system frozen")
        );
        Ok(())
    })
}

#[test]
fn file_system_is_thawed_without_a_leader_and_after_a_late_freeze() -> anyhow::Result<()> {
    with(|cluster| {
        let one = Mounted::create(cluster, "ext4")?;
        one.request_and_pause("freeze-returned", || cluster.kill(cluster.controllers()))?;
        one.wait_thawed()?;
        cluster.start_again(cluster.controllers())?;
        one.expect_failure("at the limit")?;

        // The kernel's freeze waits for the stopped engine until the limit of 15 s has passed.
        let engine = Volume::of(cluster, &one.name).engine(CLIENT)?;
        one.request_and_pause("freeze-ready", || process::pause(engine, &cluster.dir()))?;
        std::thread::sleep(std::time::Duration::from_secs(18));
        process::resume(engine, &cluster.dir())?;
        one.expect_failure("at the limit")?;
        one.wait_thawed()
    })
}
