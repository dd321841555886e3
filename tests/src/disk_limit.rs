//! Disks with the request rate of a hard disk, made with a control group of version 1 or 2.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::Context as _;
use rustix::fs::{major, minor};

use crate::cluster::Cluster;
use crate::leftovers;

const VERSION_1: &str = "/sys/fs/cgroup/blkio";
const VERSION_2: &str = "/sys/fs/cgroup";
const PREFIX: &str = "stor-test-";

static GROUP_COUNT: AtomicU32 = AtomicU32::new(0);

/// A control group that holds storage nodes. Dropping it lifts the limit.
#[derive(Debug)]
pub struct DiskLimit {
    group: PathBuf,
}

impl DiskLimit {
    /// Returns the prerequisite that this machine lacks, if any.
    pub fn missing() -> Option<String> {
        let error = Self::create().err()?;
        Some(format!("a writable control group for block I/O: {error:#}"))
    }

    fn create() -> anyhow::Result<Self> {
        let is_version_1 = Path::new(VERSION_1).exists();
        let parent = if is_version_1 { VERSION_1 } else { VERSION_2 };
        for name in leftovers::stale_entries(parent, PREFIX) {
            drop(Self {
                group: Path::new(parent).join(name),
            });
        }
        let number = GROUP_COUNT.fetch_add(1, Ordering::SeqCst);
        let group = Path::new(parent).join(format!("{PREFIX}{}-{number}", std::process::id()));
        fs::create_dir(&group).with_context(|| format!("cannot create {}", group.display()))?;
        let limit = Self { group };
        if !is_version_1 {
            fs::metadata(limit.group.join("io.max")).context("the controller `io` is not enabled")?;
        }
        Ok(limit)
    }

    /// Allows each of `nodes` `iops` reads and as many writes per second on the disk of its pool.
    pub fn apply(cluster: &Cluster, nodes: &[&str], iops: u32) -> anyhow::Result<Self> {
        let limit = Self::create()?;
        let write = |file: &str, text: String| {
            fs::write(limit.group.join(file), &text).with_context(|| format!("cannot write {text} to {file}"))
        };
        for node in nodes {
            let disk = fs::metadata(cluster.disk(node))?.dev();
            let disk = format!("{}:{}", major(disk), minor(disk));
            if limit.group.starts_with(VERSION_1) {
                write("blkio.throttle.read_iops_device", format!("{disk} {iops}"))?;
                write("blkio.throttle.write_iops_device", format!("{disk} {iops}"))?;
            } else {
                write("io.max", format!("{disk} riops={iops} wiops={iops}"))?;
            }
            let pid = cluster.pid(node).context("the node is not running")?;
            write("cgroup.procs", pid.to_string())?;
        }
        Ok(limit)
    }
}

impl Drop for DiskLimit {
    fn drop(&mut self) {
        let members = fs::read_to_string(self.group.join("cgroup.procs")).unwrap_or_default();
        for pid in members.lines() {
            // The process may have just exited.
            _ = fs::write(self.group.with_file_name("cgroup.procs"), pid);
        }
        if let Err(error) = fs::remove_dir(&self.group) {
            eprintln!("cannot remove {}: {error}", self.group.display());
        }
    }
}
