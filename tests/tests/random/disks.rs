//! The disks under the pools of a site: file systems on loop devices or, in a guest, thin pools on mapped devices.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use stor_tests::clients::{run, run_ok};
use stor_tests::cluster::{POOL, STORAGE};
use stor_tests::{reflink, wait};

use super::site::Site;
use super::verdicts::{Outcome, UNSETTLED};

/// The smallest size of XFS is 300 MiB.
pub(super) const DISK_BYTES: u64 = 400 << 20;
/// With the highest overprovisioning, this holds ten volumes of 3 TiB.
pub(super) const LARGE_DISK_BYTES: u64 = 32 << 30;
/// The pool that steps may add to a node.
pub(super) const EXTRA_POOL: &str = "extra";
/// The size of each disk of a guest. A thin pool uses only its start, until the step `grow-disk`.
pub(super) const GUEST_DISK_BYTES: u64 = 2 * LARGE_DISK_BYTES;
const GROWTH_MIB: u64 = 64;
/// How long each write takes on a saturated disk.
const SLOW_WRITE_MILLIS: u32 = 200;

/// The device under a thin pool. It starts 1 MiB into the guest's disk, so that LVM sees its label only once.
#[derive(Debug)]
pub(super) struct MappedDisk {
    node: &'static str,
    under: &'static str,
    mebibytes: u64,
    is_broken: bool,
    is_slow: bool,
}

fn sh(script: &str) -> anyhow::Result<String> {
    run_ok("sh", &["-ec", script])
}

impl MappedDisk {
    fn path(&self) -> String {
        format!("/dev/mapper/{}", self.node)
    }

    fn table(&self) -> String {
        let start = format!("{} 2048", self.under);
        let target = match (self.is_broken, self.is_slow) {
            (true, _) => "error".to_owned(),
            (_, true) => format!("delay {start} 0 {start} {SLOW_WRITE_MILLIS}"),
            _ => format!("linear {start}"),
        };
        format!("--table '0 {} {target}'", self.mebibytes * 2048)
    }

    fn change(&mut self, change: impl FnOnce(&mut Self)) -> anyhow::Result<()> {
        change(self);
        let (node, table) = (self.node, self.table());
        sh(&format!(
            "dmsetup reload {node} {table}; dmsetup resume --nolockfs {node}"
        ))
        .map(drop)
    }

    /// Runs an LVM command that reads no other device, because that of a volume may hang.
    fn lvm(&self, command: &str) -> anyhow::Result<String> {
        sh(&format!("lvm {command} --devices {}", self.path()))
    }
}

/// Creates disks of `bytes` for the cluster in `dir`, each of them `xfs`, `ext4` or `thin`.
pub(super) fn create(dir: &Path, kinds: [&str; 3], bytes: u64) -> anyhow::Result<Vec<MappedDisk>> {
    let mut mapped = Vec::new();
    for ((node, kind), under) in STORAGE
        .into_iter()
        .zip(kinds)
        .zip(["/dev/ubdb", "/dev/ubdc", "/dev/ubdd"])
    {
        let pool = dir.join(node).join("pool");
        fs::create_dir_all(dir.join(node).join(EXTRA_POOL))?;
        fs::create_dir(&pool)?;
        match kind {
            "xfs" => reflink::XFS.mount_with_size(&pool, bytes)?,
            "ext4" => reflink::EXT4.mount_with_size(&pool, bytes)?,
            "thin" => {
                let disk = MappedDisk {
                    node,
                    under,
                    mebibytes: bytes >> 20,
                    is_broken: false,
                    is_slow: false,
                };
                // With this UUID, Stor takes it for a multipath device, which can hold a pool.
                sh(&format!(
                    "dmsetup create {node} --uuid mpath-{node} {}",
                    disk.table()
                ))?;
                mapped.push(disk);
            }
            _ => bail!("a pool is on `xfs` or `ext4`, or is `thin`, but not `{kind}`"),
        }
    }
    ensure!(
        mapped.is_empty() || mapped.len() == STORAGE.len(),
        "all pools or none must be thin"
    );
    Ok(mapped)
}

impl Site {
    /// Replaces the file pools of a new cluster, if its nodes have mapped disks.
    pub(super) fn create_thin_pools(&self) -> anyhow::Result<()> {
        for disk in &self.mapped_disks {
            let (node, path) = (disk.node, disk.path());
            for line in [
                format!("pool delete {POOL} --node {node}"),
                format!("pool create {POOL} --node {node} --device {path} --lvm-thin vg{node}/thin"),
            ] {
                wait::that(wait::LONG, &line, || {
                    let answer = self.storctl(&line)?;
                    Ok((answer.outcome == Outcome::Done)
                        .then_some(())
                        .ok_or(answer.stderr))
                })?;
            }
        }
        Ok(())
    }

    /// Lets the pools hold as much as they can.
    pub(super) fn overprovisioning_steps() -> [String; 3] {
        STORAGE.map(|node| format!("pool set {POOL} --node {node} --overprovision 1000"))
    }

    pub(super) fn is_thin(&self, pool: &str) -> bool {
        pool == POOL && !self.mapped_disks.is_empty()
    }

    fn mapped(&mut self, node: &str) -> Option<&mut MappedDisk> {
        self.mapped_disks.iter_mut().find(|disk| disk.node == node)
    }

    /// The directory of a file pool.
    pub(super) fn pool(&self, node: &str, pool: &str) -> PathBuf {
        let directory = if pool == POOL { "pool" } else { pool };
        self.cluster.dir().join(node).join(directory)
    }

    /// The file or thin volume `name` of the volume with this ID.
    pub(super) fn stored(&self, node: &str, pool: &str, id: &str, name: &str) -> PathBuf {
        if self.is_thin(pool) {
            PathBuf::from(format!("/dev/vg{node}/stor.{id}.{name}").replace('-', ""))
        } else {
            self.pool(node, pool).join(id).join(name)
        }
    }

    /// The thin volumes of all pools, active or not.
    pub(super) fn thin_volumes(&self) -> anyhow::Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        for disk in &self.mapped_disks {
            let listed = disk.lvm("lvs --noheadings --options lv_path --select pool_lv=thin")?;
            paths.extend(listed.split_whitespace().map(PathBuf::from));
        }
        Ok(paths)
    }

    pub(super) fn fill_pool(&mut self, node: &str) -> anyhow::Result<()> {
        let Some(disk) = self.mapped(node) else {
            return self.cluster.fill_disk(node);
        };
        disk.lvm(&format!(
            "lvcreate --quiet --name ballast --virtualsize {GUEST_DISK_BYTES}b vg{node}/thin"
        ))?;
        sh(&format!(
            "! dd if=/dev/zero of=/dev/vg{node}/ballast bs=1M oflag=direct"
        ))
        .map(drop)
    }

    pub(super) fn free_pool(&mut self, node: &str) -> anyhow::Result<()> {
        match self.mapped(node) {
            Some(disk) => disk.lvm(&format!("lvremove --yes vg{node}/ballast")).map(drop),
            None => self.cluster.free_disk(node),
        }
    }

    /// The step `grow-disk`. Returns false if the node has no thin pool.
    pub(super) fn grow_disk(&mut self, node: &str) -> anyhow::Result<bool> {
        let grow = |disk: &mut MappedDisk| disk.change(|disk| disk.mebibytes += GROWTH_MIB);
        Ok(self.mapped(node).map(grow).transpose()?.is_some())
    }

    pub(super) fn slow_down_mapped_disks(&mut self, is_slow: bool) -> anyhow::Result<()> {
        let mut disks = self.mapped_disks.iter_mut();
        disks.try_for_each(|disk| disk.change(|disk| disk.is_slow = is_slow))
    }

    /// Makes a node's disk fail every request. What its file system or thin pool has not committed is lost.
    pub(super) fn break_disk(&mut self, node: &str) -> anyhow::Result<()> {
        if let Some(disk) = self.mapped(node) {
            return disk.change(|disk| disk.is_broken = true);
        }
        // ext4 has the same request.
        sh(&format!(
            "xfs_io -x -c shutdown {}",
            self.pool(node, POOL).display()
        ))
        .map(drop)
    }

    /// Lets the broken disk under a thin pool work again, and leaves the pool as it is.
    pub(super) fn plug_in_disk(&mut self, node: &str) -> anyhow::Result<()> {
        let disk = self.mapped(node).context("the node has no thin pool")?;
        disk.change(|disk| disk.is_broken = false)
    }

    /// Makes the kernel forget what it knows about a broken disk, and lets the disk work again. Waits until no process
    /// uses it.
    pub(super) fn repair_disk(&mut self, node: &str) -> anyhow::Result<()> {
        let pool = self.pool(node, POOL);
        let (dir, image) = (pool.display(), pool.with_extension("image"));
        let release = if self.is_thin(POOL) {
            format!(
                "mapped() {{ dmsetup ls | grep -o '^vg{node}-[^[:space:]]*'; }}
                 for layer in 1 2 3 4; do mapped | xargs -r dmsetup remove || true; done
                 [ -z \"$(mapped)\" ]; rm -rf /dev/vg{node}"
            )
        } else {
            // The mount namespaces of other clusters may have copies of the mount. They end with its directory.
            format!("umount {dir}; rmdir {dir}; mkdir {dir}")
        };
        let description = format!("the broken disk of {node} is closed, as invariant {UNSETTLED} demands");
        wait::that(wait::LONG, &description, || {
            let outcome = run("sh", &["-ec", &release])?;
            Ok(if outcome.ok { Ok(()) } else { Err(outcome.stderr) })
        })?;
        if self.is_thin(POOL) {
            return self.plug_in_disk(node);
        }
        sh(&format!("mount -o loop {} {dir}", image.display())).map(drop)
    }
}
