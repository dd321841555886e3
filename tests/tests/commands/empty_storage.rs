//! Destructive commands while storage looks empty. The suite `random` tries them on other damage.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::ensure;
use stor_api::objects::{PoolState, VolumeState};
use stor_tests::cluster::{self, Cluster};
use stor_tests::volume::Volume;

use super::{MIB, fill, refused};
use crate::backups::Target;
use crate::replicas::dead_disk::wait_pool;

fn pool(cluster: &Cluster, node: &str) -> PathBuf {
    cluster.dir().join(node).join("pool")
}

#[test]
fn backup_survives_the_deletion_of_another_while_the_remote_lists_no_manifests() -> anyhow::Result<()> {
    let remote = Target::directory()?;
    cluster::with(|cluster| {
        remote.add_to(cluster)?;
        let volume = Volume::create(cluster, "db1", MIB, &["s1", "s2"])?;
        fill(volume, 1, 0)?;
        cluster.storctl_line("backup create db1@one")?;
        cluster.storctl_line("backup create db1@two")?;
        let manifests = remote
            .path()
            .join("volumes")
            .join(volume.get()?.id)
            .join("manifests");
        let unlisted = Emptied::new(&manifests, remote.path().join(".."))?;
        cluster.storctl(&["backup", "delete", "db1@one", "--yes", "--timeout", "8s"])?;
        unlisted.restore()?;
        cluster.storctl_line("backup verify db1@two").map(drop)
    })
}

/// A directory that appears empty, like the mount point of a disk that is gone.
struct Emptied {
    path: PathBuf,
    content: PathBuf,
}

impl Emptied {
    fn new(path: &Path, mut content: PathBuf) -> anyhow::Result<Self> {
        content.push("hidden");
        fs::rename(path, &content)?;
        fs::create_dir(path)?;
        Ok(Self {
            path: path.to_owned(),
            content,
        })
    }

    fn restore(self) -> anyhow::Result<()> {
        Ok(fs::rename(self.content, self.path)?)
    }
}

#[test]
fn replica_in_a_failed_pool_is_neither_healthy_nor_kept() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", MIB, &["s1", "s2"])?;
        let dead = Emptied::new(&pool(cluster, "s1"), cluster.scratch())?;
        wait_pool(cluster, "s1", PoolState::Failed)?;
        ensure!(volume.get()?.state == VolumeState::Degraded);
        refused(cluster, "replica remove db1 --node s2", "no other replica")?;
        refused(cluster, "node delete s2", "in use")?;
        cluster.storctl_line("volume set db1 --replicas 1 --yes")?;
        ensure!(volume.get()?.replicas[0].node == "s2");
        dead.restore()
    })
}
