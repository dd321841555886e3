//! Health checks for the state directories of controllers and satellites.

use stor_api::objects::{Check, Severity};
use stor_api::size;
use stor_proto::satellite::StateDirectory;

use super::check::check;
use crate::observed::Observations;

/// A directory is reported when less than a tenth of its file system is free, and less than this. A controller needs
/// space for a second copy of the catalogue when it takes a Raft snapshot.
const LOW_BYTES: u64 = 1 << 30;
/// With less than 2 % free, and less than this, the next writes may fail.
const CRITICAL_BYTES: u64 = 64 << 20;

pub(super) fn checks(observed: &Observations) -> Vec<Check> {
    let controllers = observed.controller_directories.iter();
    let controllers = controllers.map(|(name, directory)| ("controller", name.as_str(), directory));
    let nodes = observed
        .nodes()
        .filter_map(|(name, _)| Some(("node", name, observed.node(name)?.state_directory.as_ref()?)));
    let mut checks = Vec::new();
    for (kind, name, directory) in controllers.chain(nodes) {
        let (path, object) = (&directory.path, format!("{kind}/{name}"));
        if let Some(severity) = fullness(directory) {
            let free = size::format(directory.free_bytes);
            checks.push(check(
                "STATE_DIR_FULL",
                severity,
                format!("{kind} {name} has only {free} free for its state directory {path}"),
                object.clone(),
                &format!("free space on that file system or enlarge it; on its host: df -h {path}"),
            ));
        }
        if !directory.error.is_empty() {
            checks.push(check(
                "STATE_DIR_ERROR",
                Severity::Error,
                format!(
                    "{kind} {name} cannot write its state directory and takes no new work: {}",
                    directory.error
                ),
                object,
                &format!("make {path} writable again; the write is retried every second"),
            ));
        }
    }
    checks
}

fn fullness(directory: &StateDirectory) -> Option<Severity> {
    let below = |divisor: u64, max_bytes: u64| {
        directory.free_bytes < (directory.capacity_bytes / divisor).min(max_bytes)
    };
    if below(50, CRITICAL_BYTES) {
        Some(Severity::Error)
    } else {
        below(10, LOW_BYTES).then_some(Severity::Warning)
    }
}
