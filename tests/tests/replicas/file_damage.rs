//! Replica files that are removed, replaced or truncated, and a file system that dies under them.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use rustix::process::Signal;
use stor_tests::cluster::{self, CLIENT};
use stor_tests::volume::{SIZE, Volume};
use stor_tests::{process, wait};

use super::moving::wait_replicas_on;

type Damage = fn(&Path, &Path) -> std::io::Result<()>;

fn truncate(path: &Path, length: u64) -> std::io::Result<()> {
    File::options().write(true).open(path)?.set_len(length)
}

fn remove(data: &Path, _: &Path) -> std::io::Result<()> {
    fs::remove_dir_all(data.parent().unwrap())
}

#[test]
fn last_replica_is_copied_back_from_its_open_files() -> anyhow::Result<()> {
    let cases: [(&str, Damage); 4] = [
        ("removed", remove),
        ("renamed", |_, meta| fs::rename(meta, meta.with_extension("away"))),
        ("replaced", |data, _| {
            fs::remove_file(data).and_then(|()| File::create(data)?.set_len(SIZE))
        }),
        ("no-pool", |data, meta| remove(data.parent().unwrap(), meta)),
    ];
    cluster::with(|cluster| {
        let mut written = Vec::new();
        for (name, damage) in cases {
            let volume = Volume::create(cluster, name, SIZE, &["s1"])?;
            let (medium, (data, meta)) = (volume.attach_socket()?, volume.files("s1")?);
            let mut history = volume.fill(&medium, 64)?;
            damage(&data, &meta)?;
            wait::until(
                wait::LONG,
                &format!("an event reports the rescue of {name}"),
                || {
                    let events = cluster.run(cluster.client().events(0))?;
                    Ok(events.iter().any(|event| {
                        event.object == format!("volume/{name}") && event.message.contains("copied back")
                    }))
                },
            )?;
            volume.verify(&medium, &mut history)?;
            volume.detach(CLIENT)?;
            written.push((volume, history));
        }
        cluster.wait_healthy()?;
        // A shutdown directly after the removal does not wait for the periodic check.
        let ((data, meta), pid) = (
            written[0].0.files("s1")?,
            cluster.pid("s1").context("s1 is down")?,
        );
        remove(&data, &meta)?;
        process::signal(pid, Signal::TERM, &cluster.dir())?;
        wait::until(wait::LONG, "s1 exits", || Ok(process::has_exited(pid)))?;
        cluster.start_again(&["s1"])?;
        written.into_iter().try_for_each(|(volume, history)| {
            volume.verify_and_detach(CLIENT, &volume.attach_socket()?, history)
        })
    })
}

#[test]
fn damaged_replica_is_rebuilt_without_a_spare_node() -> anyhow::Result<()> {
    let cases: [(&str, bool, Damage); 5] = [
        ("attached", false, |data, _| {
            truncate(data, 0).and_then(|()| truncate(data, SIZE - 4096))
        }),
        ("short-data", false, |data, _| truncate(data, 0)),
        ("short-meta", false, |_, meta| truncate(meta, 8192)),
        ("no-files", true, remove),
        ("no-data", true, |data, _| fs::remove_file(data)),
    ];
    cluster::with(|cluster| {
        cluster.expect_damage()?;
        cluster.storctl_ok(&["node", "cordon", "s3"])?;
        for (name, while_down, damage) in cases {
            let volume = Volume::create(cluster, name, SIZE, &["s1", "s2"])?;
            let (mut history, (data, meta)) = (volume.fill_and_detach(64)?, volume.files("s1")?);
            let medium = (name == "attached").then(|| volume.attach_socket()).transpose()?;
            if while_down {
                cluster.kill(&["s1"])?;
            }
            damage(&data, &meta)?;
            if while_down {
                cluster.start_again(&["s1"])?;
            }
            if let Some(medium) = &medium {
                volume.verify(medium, &mut history)?;
            }
            wait::until(wait::LONG, &format!("{name} has a new replica"), || {
                Ok(volume.get()?.replicas.iter().any(|replica| replica.id == 2))
            })?;
            wait_replicas_on(&volume, &["s1", "s2"])?;
            if medium.is_some() {
                volume.detach(CLIENT)?;
            }
            volume.verify_replicas(&history)?;
        }
        Ok(())
    })
}

fn succeeds(program: &str, args: &[&str], path: &Path) -> anyhow::Result<bool> {
    Ok(Command::new(program)
        .args(args)
        .arg(path)
        .output()?
        .status
        .success())
}

#[test]
fn dead_file_system_is_unmounted_and_mounted_again_without_a_restart() -> anyhow::Result<()> {
    if let Some(missing) = stor_tests::reflink::XFS.missing() {
        stor_tests::skip::skipped("a file system that shuts down", &missing);
        return Ok(());
    }
    cluster::with(|cluster| {
        let (image, dir) = (cluster.scratch().join("disk.img"), cluster.dir().join("disk"));
        File::create(&image)?.set_len(400 << 20)?;
        fs::create_dir(&dir)?;
        let mount = || succeeds("mount", &["-o", "loop", image.to_str().unwrap()], &dir);
        ensure!(succeeds("mkfs.xfs", &["-q"], &image)? && mount()?);
        let test = || {
            cluster.storctl_line(&format!("pool create p --node s1 --dir {}", dir.display()))?;
            cluster.storctl_line("volume create db1 8Mi --pool p --replicas 1")?;
            let volume = Volume::of(cluster, "db1");
            let mut history = volume.fill_and_detach(64)?;
            ensure!(succeeds("xfs_io", &["-x", "-c", "shutdown"], &dir)?);
            cluster.wait_check("POOL_FAILED")?;
            wait::until(wait::LONG, "the pool is unmounted", || {
                succeeds("umount", &[], &dir)
            })?;
            // The node closes the replica's files before it reports their failure.
            wait::until(wait::LONG, "fsck names the replica", || {
                let (status, findings, _) = cluster.storctl(&["controller", "fsck"])?;
                ensure!(status != 0, "{findings}");
                Ok(findings.contains("REPLICA_FAILED"))
            })?;
            ensure!(fs::read_dir(&dir)?.next().is_none() && mount()?);
            cluster.wait_healthy()?;
            volume.verify(&volume.attach_socket()?, &mut history)?;
            volume.detach(CLIENT)?;
            cluster.storctl_line("volume delete db1 --yes")?;
            cluster.storctl_line("pool delete p --node s1 --yes").map(drop)
        };
        let result = test();
        succeeds("umount", &["-l"], &dir)?;
        result
    })
}
