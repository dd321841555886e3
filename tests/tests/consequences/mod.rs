//! A change that lowers the protection of data says so first, in every client.

#![allow(clippy::indexing_slicing, reason = "tests")]

mod apply;
mod clients;
mod protection;

use serde_json::Value;
use stor_tests::cluster::Cluster;

/// Runs commands that must succeed. `{dir}` is a directory for files.
pub(crate) fn run_all(cluster: &Cluster, lines: &str) -> anyhow::Result<()> {
    let lines = lines.replace("{dir}", &cluster.scratch().to_string_lossy());
    lines
        .lines()
        .try_for_each(|line| cluster.storctl_line(line.trim()).map(drop))
}

pub(crate) fn json(cluster: &Cluster, line: &str) -> anyhow::Result<Value> {
    Ok(serde_json::from_str(
        &cluster.storctl_line(&format!("{line} -o json"))?,
    )?)
}

/// Runs `apply` or `diff` with `text` as its file. Returns the exit status and all output.
fn with_file(cluster: &Cluster, line: &str, text: &str) -> anyhow::Result<(i32, String)> {
    let file = cluster.scratch().join("cluster.yaml");
    std::fs::write(&file, text.replace("{dir}", &cluster.scratch().to_string_lossy()))?;
    let line = format!("{line} -f {}", file.display());
    let (status, out, err) = cluster.storctl(&line.split(' ').collect::<Vec<_>>())?;
    Ok((status, out + &err))
}
