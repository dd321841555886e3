//! Health checks for unacknowledged scrub findings and aborted scrubs.

use stor_api::objects::{Check, ScrubState, Severity, Volume};
use stor_catalogue::scrub::{Scrub, ScrubPhase};
use stor_catalogue::volume;

use super::check::check;

/// Returns the scrub checks for all volumes.
pub(super) fn checks(volumes: &[volume::Volume]) -> Vec<Check> {
    let mut checks = Vec::new();
    for volume in volumes {
        if let Some(scrub) = &volume.scrub {
            checks.extend(findings(volume, scrub));
            checks.extend(overdue(volume, scrub));
        }
    }
    checks
}

/// A progress line for a running scrub, including the reason if it is waiting.
pub(super) fn work(volume: &Volume) -> Option<String> {
    let scrub = volume
        .scrub
        .as_ref()
        .filter(|scrub| scrub.state == ScrubState::Running)?;
    let waits = match scrub.reason.as_str() {
        "" => String::new(),
        reason => format!(", waiting: {reason}"),
    };
    Some(format!(
        "volume {}: scrub {:.1} % complete{waits}",
        volume.name, scrub.percent
    ))
}

fn findings(volume: &volume::Volume, scrub: &Scrub) -> Option<Check> {
    if scrub.open == 0 {
        return None;
    }
    let name = &volume.name;
    let fault = if volume.has_checksums() && scrub.unreadable > 0 {
        "damaged"
    } else {
        "mismatched"
    };
    let extents = |count: u64| match count {
        1 => format!("1 {fault} extent"),
        count => format!("{count} {fault} extents"),
    };
    let resolution = match scrub.open_bad {
        0 if scrub.last_copy > 0 => "all were repaired from a good replica".to_owned(),
        0 => "all were repaired from the majority of replicas".to_owned(),
        bad if fault == "damaged" => format!("{bad} of them were not repaired from a good replica"),
        resolution => format!("{resolution} of them still differ or were resolved without a majority"),
    };
    let message = format!(
        "scrubs of volume {name} found {}; {resolution}",
        extents(scrub.open)
    );
    let severity = if scrub.open_bad > 0 || scrub.phase == ScrubPhase::TooManyMismatches {
        Severity::Error
    } else {
        Severity::Warning
    };
    let choose = match scrub.remaining {
        0 => String::new(),
        _ if volume.has_checksums() && scrub.mismatches() == 0 => String::new(),
        _ => {
            format!(
                "take a snapshot, choose the authoritative replica (storctl volume scrub {name} --prefer \
                 NODE), "
            )
        }
    };
    let remedy = format!(
        "find the affected offsets and nodes with storctl event list, check their disks, {choose}check the \
         file system, and then run: storctl volume scrub {name} --acknowledge"
    );
    Some(check(
        "SCRUB_FOUND",
        severity,
        message,
        format!("volume/{name}"),
        &remedy,
    ))
}

fn overdue(volume: &volume::Volume, scrub: &Scrub) -> Option<Check> {
    (scrub.phase == ScrubPhase::Overdue).then(|| {
        let name = &volume.name;
        check(
            "SCRUB_OVERDUE",
            Severity::Warning,
            format!("the last scrub of volume {name} did not finish in time"),
            format!("volume/{name}"),
            &format!(
                "find the cause with storctl volume describe {name}, then run: storctl volume scrub {name}"
            ),
        )
    })
}
