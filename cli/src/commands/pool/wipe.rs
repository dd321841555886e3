//! Wipe confirmation. A confirmation applies only to the disks listed in the prompt, with the contents they
//! had at that time.

use stor_api::client::Filter;
use stor_api::objects::{Disk, PoolSpec};
use stor_api::size;

use crate::context::Context;
use crate::error::Failure;
use crate::output::confirm;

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
    let filter = Filter {
        node: Some(spec.node.clone()),
        volume: None,
        tenant: None,
    };
    let mut disks = context.client.disks(&filter).await?;
    disks.retain(|disk| spec.devices.contains(&disk.path) && disk.wipeable);
    if !disks.is_empty() {
        let lines: Vec<_> = disks.iter().map(describe_disk).collect();
        let question = format!(
            "All data on these disks of node {} will be lost:\n  {}\n",
            spec.node,
            lines.join("\n  ")
        );
        confirm(&question, &command_line(spec, verb))?;
    }
    Ok(disks.into_iter().map(|disk| disk.version).collect())
}

fn describe_disk(disk: &Disk) -> String {
    let size = format!("({})", size::format(disk.size_bytes));
    let words = [disk.path.as_str(), &size, &disk.model, &disk.serial, &disk.in_use];
    let words: Vec<_> = words.into_iter().filter(|word| !word.is_empty()).collect();
    words.join(" ")
}

/// Reconstructs the user's command line, without `--yes`.
fn command_line(spec: &PoolSpec, verb: &str) -> String {
    let mut words = vec![format!("storctl pool {verb} {} --node {}", spec.name, spec.node)];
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
