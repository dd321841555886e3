//! Imports and exports while clients, nodes and the leader are killed.

use std::io::{Read as _, Write as _};
use std::process::{Child, Stdio};

use anyhow::{Context as _, ensure};
use rustix::process::{Pid, Signal, kill_process};
use stor_api::calls;
use stor_api::client::{Error, Filter};
use stor_api::objects::SnapshotState;
use stor_tests::cluster::{self, CLIENT, Cluster, Setup};
use stor_tests::volume::{self, Volume};
use stor_tests::wait;

use super::{command, create_image, shell};
use crate::backups::{MIB, noise};

/// A `storctl` whose standard streams are pipes. It is killed on drop.
struct Storctl(Child);

impl Storctl {
    fn start(cluster: &Cluster, line: &str) -> anyhow::Result<Self> {
        let mut command = command(cluster, cluster.program("storctl"));
        command
            .args(line.split(' '))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        Ok(Self(command.spawn()?))
    }

    fn send(&mut self, data: &[u8]) -> anyhow::Result<()> {
        Ok(self.0.stdin.as_mut().context("no pipe")?.write_all(data)?)
    }

    /// Waits for the exit. Returns whether the command succeeded, and its messages.
    fn wait(&mut self) -> anyhow::Result<(bool, String)> {
        let mut text = String::new();
        self.0
            .stderr
            .take()
            .context("no pipe")?
            .read_to_string(&mut text)?;
        Ok((self.0.wait()?.success(), text))
    }

    fn finish(mut self) -> anyhow::Result<(bool, String)> {
        self.0.stdin.take();
        self.wait()
    }
}

impl Drop for Storctl {
    fn drop(&mut self) {
        drop(self.0.kill().and_then(|()| self.0.wait()));
    }
}

/// Starts an import of 8 MiB, and stalls it when every replica has half. Returns the nodes of the replicas.
fn start_import(cluster: &Cluster, name: &str) -> anyhow::Result<(Storctl, Vec<String>)> {
    let mut import = Storctl::start(cluster, &format!("volume import {name} - --size 8Mi"))?;
    import.send(&noise(1, 4 * MIB))?;
    let nodes = wait::that(wait::LONG, "half of the import", || {
        Ok(match cluster.run(cluster.client().volume(name)) {
            Ok(volume)
                if volume
                    .replicas
                    .iter()
                    .all(|one| one.resync_left_bytes == Some(4 * MIB)) =>
            {
                ensure!(volume.reason == "being imported", "{volume:?}");
                Ok(volume.replicas.into_iter().map(|one| one.node).collect())
            }
            other => Err(format!("{other:?}")),
        })
    })?;
    Ok((import, nodes))
}

pub(super) fn wait_until_gone(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    wait::that(wait::LONG, "the deletion of the volume", || {
        Ok(match cluster.run(cluster.client().volume(name)) {
            Err(Error::NotFound { .. }) => Ok(()),
            other => Err(format!("{other:?}")),
        })
    })
}

#[test]
fn interrupted_transfers_leave_nothing_behind() -> anyhow::Result<()> {
    let cluster = &Cluster::start(Setup::ONE_CONTROLLER.with_timeouts("transfer-lease=15"))?;
    let (mut import, _) = start_import(cluster, "interrupted")?;
    let attach = volume::attachment_spec(CLIENT, "socket", true);
    ensure!(
        cluster
            .run(cluster.client().send(calls::attach("interrupted", &attach)))
            .is_err()
    );
    kill_process(Pid::from_child(&import.0), Signal::INT)?;
    let (succeeded, text) = import.wait()?;
    ensure!(!succeeded && text.contains("was interrupted"), "{text}");
    wait_until_gone(cluster, "interrupted")?;

    let (mut stalled, _) = start_import(cluster, "stalled")?;
    drop(start_import(cluster, "abandoned")?);
    drop(start_import(cluster, "repeated")?);
    create_image(cluster, "in", 8 * MIB)?;
    shell(
        cluster,
        "storctl volume import repeated in; storctl volume export repeated - | cmp - in",
    )?;

    let mut export = Storctl::start(cluster, "volume export repeated -")?;
    export
        .0
        .stdout
        .as_mut()
        .context("no pipe")?
        .read_exact(&mut [0])?;
    drop(export);
    let snapshots = || cluster.run(cluster.client().snapshots(&Filter::default()));
    ensure!(snapshots()?.iter().any(|one| one.state == SnapshotState::Ready));
    wait::that(wait::LONG, "the deletion of the temporary snapshot", || {
        Ok(snapshots()?
            .first()
            .map_or(Ok(()), |left| Err(format!("{left:?}"))))
    })?;
    wait_until_gone(cluster, "abandoned")?;
    // Its pipe has been silent for longer than a lease.
    stalled.send(&noise(2, 4 * MIB))?;
    let (succeeded, text) = stalled.finish()?;
    ensure!(succeeded, "{text}");
    cluster.check_no_orphans()
}

#[test]
fn transfers_survive_the_leader_and_a_node() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let (mut import, nodes) = start_import(cluster, "db1")?;
        let killed = [&*nodes[0], &cluster.leader()?];
        cluster.kill(&killed)?;
        import.send(&noise(2, 2 * MIB))?;
        cluster.start_again(&killed[..1])?;
        import.send(&noise(3, 2 * MIB))?;
        let (succeeded, text) = import.finish()?;
        ensure!(succeeded, "{text}");
        cluster.start_again(&killed[1..])?;
        cluster.wait_healthy()?;
        Volume::of(cluster, "db1").check_replicas_identical()?;

        // The export reads from the first replica, until its node is gone.
        shell(cluster, "storctl snapshot create db1@s")?;
        let mut export = Storctl::start(cluster, "volume export db1@s -")?;
        let (mut pipe, mut data) = (export.0.stdout.take().context("no pipe")?, vec![0]);
        pipe.read_exact(&mut data)?;
        cluster.kill(&killed[..1])?;
        pipe.read_to_end(&mut data)?;
        let (succeeded, text) = export.finish()?;
        ensure!(
            succeeded && data == [noise(1, 4 * MIB), noise(2, 2 * MIB), noise(3, 2 * MIB)].concat(),
            "{text}"
        );
        shell(cluster, "storctl volume export db1@s out")?;
        cluster.start_again(&killed[..1])
    })
}

#[test]
fn chunks_lost_in_a_restart_fail_the_import() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let (mut import, nodes) = start_import(cluster, "db1")?;
        cluster.kill(&[&nodes[0]])?;
        let directory = cluster.dir().join(&nodes[0]);
        let lose = format!(
            "find {} -type f -size 8M -print -exec truncate -s 1M {{}} +",
            directory.display()
        );
        ensure!(shell(cluster, &lose)?.lines().count() == 1);
        cluster.start_again(&[&nodes[0]])?;
        import.send(&noise(2, 4 * MIB))?;
        let (succeeded, text) = import.finish()?;
        ensure!(
            !succeeded && text.contains("does not match its checksum"),
            "{text}"
        );
        wait_until_gone(cluster, "db1")?;
        cluster.check_no_orphans()
    })
}
