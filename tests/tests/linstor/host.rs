//! Commands as on the host of a node, for clients that use the host's name and open `/dev/drbd` themselves.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use stor_tests::clients::{Outcome, run};
use stor_tests::cluster::Cluster;

/// The directory of the scripts that drive the real clients.
pub(super) const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/linstor");

pub(super) struct Host<'a> {
    node: &'a str,
    /// Files that the host has in addition to this machine's.
    root: PathBuf,
}

impl<'a> Host<'a> {
    pub(super) fn new(cluster: &Cluster, node: &'a str) -> anyhow::Result<Self> {
        let root = cluster.scratch().join("hosts").join(node);
        let host = Self { node, root };
        host.install("dev/drbd", &super::dev(cluster, node).join("drbd"))?;
        Ok(host)
    }

    /// Makes `target` appear at `path`, which is relative to the host's root.
    pub(super) fn install(&self, path: &str, target: &Path) -> anyhow::Result<()> {
        let link = self.root.join(path);
        link.parent().map_or(Ok(()), fs::create_dir_all)?;
        Ok(symlink(target, link)?)
    }

    /// Runs a command, which may start with `NAME=VALUE` words.
    pub(super) fn run(&self, command: &[&str]) -> anyhow::Result<Outcome> {
        let root = self.root.display().to_string();
        run(
            &format!("{SCRIPTS}/host"),
            &[&[self.node, &root, "env"], command].concat(),
        )
    }
}
