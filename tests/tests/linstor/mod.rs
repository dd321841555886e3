//! LINSTOR's REST API, as its clients use it. `python`, `command`, `proxmox_library` and `cinder` run real clients.
//! `proxmox` and `csi` replay the requests of those two clients, and demand what their source code demands.

mod access;
mod api;
mod cinder;
pub(crate) mod command;
mod csi;
mod guest;
mod host;
mod migration;
mod nodes;
mod protocol;
mod proxmox;
mod proxmox_library;
mod proxmox_outages;
mod python;
mod settings;
mod verdicts;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::ensure;
use serde_json::Value;
use stor_tests::cluster::{self, CLIENT, Cluster, Setup};
use stor_tests::{skip, wait};

const NODES: [&str; 4] = [CLIENT, "s1", "s2", "s3"];

/// Runs a test on a cluster with three controllers whose nodes can create block devices.
fn with_devices(test: &str, body: impl FnOnce(&Cluster) -> anyhow::Result<()>) -> anyhow::Result<()> {
    cluster::with_prepared(Setup::THREE_CONTROLLERS, separate_client_devices, |cluster| {
        if let Some(missing) = skip::missing_transport(cluster, CLIENT, "fuse")? {
            skip::skipped(test, &missing);
            return Ok(());
        }
        body(cluster)
    })
}

/// The directory that stands for a node's `/dev`.
fn dev(cluster: &Cluster, node: &str) -> PathBuf {
    cluster.dir().join("run/dev").join(node)
}

/// The path under which LINSTOR's clients open a resource on `node`.
fn by_res(cluster: &Cluster, node: &str, resource: &str) -> PathBuf {
    dev(cluster, node).join("drbd/by-res").join(resource).join("0")
}

/// Wraps `stor-satellite` in a script that gives the client node a `/dev` of its own, as the other nodes have.
/// Otherwise all clusters of the machine share its `drbd/by-res` links.
fn separate_client_devices(dir: &Path) -> anyhow::Result<()> {
    let program = dir.with_file_name("bin").join("stor-satellite");
    fs::rename(&program, program.with_extension("real"))?;
    let script = format!(
        "#!/bin/bash\n\
         export STOR_DEVICE_DIR='{}/run/dev/{CLIENT}/stor'\n\
         exec \"$0.real\" \"$@\"\n",
        dir.display()
    );
    fs::write(&program, script)?;
    Ok(fs::set_permissions(program, fs::Permissions::from_mode(0o755))?)
}

/// Returns the output of a `storctl` command that lists objects.
pub(crate) fn listed(cluster: &Cluster, line: &str) -> anyhow::Result<Value> {
    let mut output: Value = serde_json::from_str(&cluster.storctl_line(&format!("{line} -o json"))?)?;
    ensure!(output["items"].is_array(), "{line}: {output}");
    Ok(output["items"].take())
}

/// Returns the elements of a JSON array. LINSTOR leaves out empty arrays.
pub(crate) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// Returns a string field of each element, sorted.
pub(crate) fn column(list: &Value, field: &str) -> Vec<String> {
    let text = |item: &Value| item[field].as_str().unwrap_or_default().to_owned();
    let mut values: Vec<_> = items(list).iter().map(text).collect();
    values.sort();
    values
}

/// Waits until `storctl` shows no volume and no snapshot, and checks that no link remains.
fn check_nothing_is_left(cluster: &Cluster) -> anyhow::Result<()> {
    wait::that(wait::LONG, "no volume, snapshot or link is left", || {
        let mut left = column(&listed(cluster, "volume list")?, "name");
        left.extend(column(&listed(cluster, "snapshot list")?, "name"));
        for node in NODES {
            let links = fs::read_dir(dev(cluster, node).join("drbd/by-res"));
            let links = links.into_iter().flatten().flatten();
            left.extend(links.map(|link| link.path().display().to_string()));
        }
        Ok(if left.is_empty() {
            Ok(())
        } else {
            Err(format!("{left:?}"))
        })
    })
}

/// Returns the checkout of another project that `variable` names, or records that `test` is skipped.
fn checkout(test: &str, project: &str, variable: &str) -> Option<PathBuf> {
    let checkout = std::env::var_os(variable).map(PathBuf::from);
    if checkout.is_none() {
        skip::skipped(test, format!("a checkout of {project} in {variable}"));
    }
    checkout
}

/// The virtual environment of `tests/install-tools` that has python-linstor.
pub(crate) fn venv() -> anyhow::Result<PathBuf> {
    named_venv("python")
}

/// The virtual environment that has Cinder and openapi-python-client.
pub(crate) fn clients_venv() -> anyhow::Result<PathBuf> {
    named_venv("clients")
}

fn named_venv(name: &str) -> anyhow::Result<PathBuf> {
    let venv = Path::new(env!("CARGO_TARGET_TMPDIR"))
        .with_file_name("tools")
        .join(name);
    ensure!(
        venv.exists(),
        "{} is missing; run tests/install-tools",
        venv.display()
    );
    Ok(venv)
}
