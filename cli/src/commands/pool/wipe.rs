//! Wipe confirmation. A confirmation applies only to the disks listed in the prompt, with the contents they
//! had at that time.

use stor_api::client::Filter;
use stor_api::objects::{Disk, PoolSpec};
use stor_api::size;

use crate::context::Context;
use crate::error::Failure;

/// Lists the disks whose data would be lost, asks for confirmation, and returns the fingerprints of the
/// confirmed disks.
///
/// Empty disks need no confirmation and are not returned. The node's report may be a few seconds old, so the
/// node refuses to wipe any contents that have appeared since.
pub(super) async fn confirm_wipe(
    context: &Context,
    spec: &PoolSpec,
    verb: &str,
) -> Result<Vec<String>, Failure> {
    let disks = disks_with_data(context, spec, verb == "replace").await?;
    if !disks.is_empty() {
        let lines: Vec<_> = disks.iter().map(describe_disk).collect();
        let question = format!(
            "All data on these disks of node {} will be lost:\n  {}\n",
            spec.node,
            lines.join("\n  ")
        );
        context.confirm(
            &question,
            &command_line(spec, verb, &format!("--node {}", spec.node)),
        )?;
    }
    Ok(disks.into_iter().map(|disk| disk.version).collect())
}

/// Asks once for the disks of several nodes, before any pool is created, and limits the wipe in each of
/// `specs` to the confirmed disks. `nodes` holds the values of `--node`, and is empty with `--all-nodes`.
pub(super) async fn confirm_wipe_on_nodes(
    context: &Context,
    specs: &mut [&mut PoolSpec],
    nodes: &[String],
) -> Result<(), Failure> {
    let mut lines = Vec::new();
    for spec in specs.iter_mut() {
        let disks = disks_with_data(context, spec, false).await?;
        lines.extend(
            disks
                .iter()
                .map(|disk| format!("node {}: {}", spec.node, describe_disk(disk))),
        );
        spec.shown = disks.into_iter().map(|disk| disk.version).collect();
        // An empty list would confirm every disk.
        spec.wipe = !spec.shown.is_empty();
    }
    let Some(spec) = specs.first().filter(|_| !lines.is_empty()) else {
        return Ok(());
    };
    let selection = match nodes {
        [] => "--all-nodes".to_owned(),
        nodes => format!("--node {}", nodes.join(",")),
    };
    let question = format!(
        "All data on these disks will be lost:\n  {}\n",
        lines.join("\n  ")
    );
    context.confirm(&question, &command_line(spec, "create", &selection))
}

async fn disks_with_data(
    context: &Context,
    spec: &PoolSpec,
    is_replacement: bool,
) -> Result<Vec<Disk>, Failure> {
    let filter = Filter::node(&spec.node);
    let mut disks = context.client.disks(&filter).await?;
    disks.retain(|disk| {
        let is_named = spec
            .devices
            .iter()
            .any(|path| *path == disk.path || disk.links.contains(path));
        // A pool that is replaced gives up its disk.
        let is_own = disk
            .pool
            .as_ref()
            .is_some_and(|pool| (&pool.name, &pool.node) == (&spec.name, &spec.node));
        is_named && (disk.wipeable || is_own && is_replacement)
    });
    Ok(disks)
}

fn describe_disk(disk: &Disk) -> String {
    let size = format!("({})", size::format(disk.size_bytes));
    let words = [disk.path.as_str(), &size, &disk.model, &disk.serial, &disk.in_use];
    let words: Vec<_> = words.into_iter().filter(|word| !word.is_empty()).collect();
    words.join(" ")
}

/// Reconstructs the user's command line, without `--yes`.
fn command_line(spec: &PoolSpec, verb: &str, nodes: &str) -> String {
    let mut words = vec![format!("storctl pool {verb} {} {nodes}", spec.name)];
    words.extend(spec.devices.iter().map(|path| format!("--device {path}")));
    if !spec.lvm_thin.is_empty() {
        words.push(format!("--lvm-thin {}", spec.lvm_thin));
    }
    words.extend(spec.tags.iter().map(|tag| format!("--tag {tag}")));
    if spec.overprovision > 0.0 {
        words.push(format!("--overprovision {}", spec.overprovision));
    }
    words.push("--wipe".to_owned());
    words.join(" ")
}
