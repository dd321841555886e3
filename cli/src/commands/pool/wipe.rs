//! Consent to overwrite what is on disks. It counts for what was shown, and nothing else.

use stor_api::client::Filter;
use stor_api::objects::{Disk, PoolSpec};
use stor_api::size;

use crate::context::Context;
use crate::error::Failure;
use crate::output::confirm;

/// Shows what would be lost, asks, and returns the disks that may be overwritten, as they were shown. Disks with nothing on them
/// need no consent, and get none: what their node knows may be some seconds old, and it refuses what it finds since.
pub(super) async fn agreed(context: &Context, spec: &PoolSpec, verb: &str) -> Result<Vec<String>, Failure> {
    let filter = Filter {
        node: Some(spec.node.clone()),
        volume: None,
        tenant: None,
    };
    let mut shown = context.client.disks(&filter).await?;
    shown.retain(|disk| spec.devices.contains(&disk.path) && disk.wipeable);
    if !shown.is_empty() {
        let lost: Vec<_> = shown.iter().map(line).collect();
        let question = format!(
            "Everything on these disks of node {} is lost:\n  {}\n",
            spec.node,
            lost.join("\n  ")
        );
        confirm(&question, &again(spec, verb))?;
    }
    Ok(shown.into_iter().map(|disk| disk.version).collect())
}

fn line(disk: &Disk) -> String {
    let size = format!("({})", size::format(disk.size_bytes));
    let words = [disk.path.as_str(), &size, &disk.model, &disk.serial, &disk.in_use];
    let words: Vec<_> = words.into_iter().filter(|word| !word.is_empty()).collect();
    words.join(" ")
}

/// The command that was given, without consent.
fn again(spec: &PoolSpec, verb: &str) -> String {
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
