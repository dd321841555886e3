//! Notices about version skew among controllers, satellites and engines. They are informational, because an upgrade
//! waits for a healthy cluster between its steps. Only a satellite that is refused for its release is a warning.
//!
//! Daemons are compared by their version numbers and their features. Their build IDs would also differ between
//! architectures, so only an engine and its satellite are compared by build.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use stor_api::objects::{Check, EngineRollout, Severity};
use stor_catalogue::feature_version::NEWEST;
use stor_host::release::TooOld;
use stor_proto::Features;

use crate::observed::Observations;

pub(super) fn checks(observed: &Observations, rollout: &EngineRollout) -> Vec<Check> {
    let controllers = observed.controller_software.iter().map(|(name, software)| {
        (
            name.as_str(),
            label(&software.version, software.feature_version.cmp(&NEWEST)),
        )
    });
    let online = || observed.nodes().filter(|(name, _)| observed.node(name).is_some());
    let satellites = online().filter(|(_, report)| !report.software.version.is_empty());
    let satellites = satellites.map(|(name, report)| {
        // This bit depends on a setting, not on the build.
        let theirs = report.software.features | Features::REJOIN.bits();
        let ours = Features::SUPPORTED.bits();
        let order = if theirs & !ours == 0 {
            theirs.cmp(&ours)
        } else {
            Ordering::Greater
        };
        (name, label(&report.software.version, order))
    });
    let outdated =
        online().map(|(name, report)| (name, report.engine_builds.other_than(&report.software.build)));
    [
        skew(
            "CONTROLLER_VERSION_SKEW",
            ("controller", "controllers"),
            controllers,
        ),
        skew("SATELLITE_VERSION_SKEW", ("node", "satellites"), satellites),
        engines(&outdated.filter(|(_, count)| *count > 0).collect(), rollout),
    ]
    .into_iter()
    .flatten()
    .chain(observed.refused.iter().map(refused))
    .collect()
}

fn refused((node, refusal): (&String, &TooOld)) -> Check {
    Check {
        code: "SATELLITE_TOO_OLD".into(),
        severity: Severity::Warning,
        message: refusal.reason(),
        objects: vec![format!("node/{node}")],
        remedy: TooOld::remedy(),
    }
}

/// Describes software that differs from the leader's. `features` compares its features with the leader's.
fn label(version: &str, features: Ordering) -> Option<String> {
    match features {
        _ if version != env!("CARGO_PKG_VERSION") => Some(version.to_owned()),
        Ordering::Less => Some(format!("an older build of {version}")),
        Ordering::Greater => Some(format!("a newer build of {version}")),
        Ordering::Equal => None,
    }
}

fn skew<'a>(
    code: &str,
    (kind, plural): (&str, &str),
    daemons: impl Iterator<Item = (&'a str, Option<String>)>,
) -> Option<Check> {
    let (mut total, mut objects, mut counts) = (0, Vec::new(), BTreeMap::<String, usize>::new());
    for (name, label) in daemons {
        total += 1;
        if let Some(label) = label {
            objects.push(format!("{kind}/{name}"));
            *counts.entry(label).or_default() += 1;
        }
    }
    let counts: Vec<_> = counts
        .iter()
        .map(|(label, count)| format!("{count} with {label}"))
        .collect();
    (!objects.is_empty()).then(|| Check {
        code: code.into(),
        severity: Severity::Info,
        message: format!(
            "the software of {} of {total} {plural} differs from the leader's {}: {}",
            objects.len(),
            env!("CARGO_PKG_VERSION"),
            counts.join(", ")
        ),
        objects,
        remedy: "install the same release on every machine, and restart their daemons one machine at a time"
            .into(),
    })
}

fn engines(outdated: &BTreeMap<&str, usize>, rollout: &EngineRollout) -> Option<Check> {
    let mut message = match outdated.values().sum::<usize>() {
        0 => return None,
        1 => "1 engine runs another build than its satellite".to_owned(),
        count => format!("{count} engines run another build than their satellites"),
    };
    if !rollout.reason.is_empty() {
        message = format!(
            "{message}; the last upgrade was aborted, because {}",
            rollout.reason
        );
    }
    Some(Check {
        code: "ENGINES_OUTDATED".into(),
        severity: Severity::Info,
        message,
        objects: outdated.keys().map(|node| format!("node/{node}")).collect(),
        remedy: "list them with storctl engine list --outdated, and upgrade them with storctl engine upgrade"
            .into(),
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Instant;

    use stor_proto::satellite::{EngineStatus, Status, StatusDelta, StatusKey};

    use super::*;
    use crate::observed::{ControllerSoftware, NodeReport, SatelliteSoftware};

    #[test]
    fn builds_of_one_version_are_told_apart_without_a_warning() {
        let (version, now) = (env!("CARGO_PKG_VERSION"), Instant::now());
        let id = |n| uuid::Uuid::from_u128(n).to_string();
        let engine = |n, build: &str| EngineStatus {
            volume_id: id(n),
            version: version.into(),
            build: build.into(),
            ..EngineStatus::default()
        };
        let node = |features, engines| NodeReport {
            software: Arc::new(SatelliteSoftware {
                version: version.into(),
                build: "b".into(),
                features,
                process: String::new(),
            }),
            ..NodeReport::new(
                Status {
                    engines,
                    ..Status::default()
                },
                now,
                String::new(),
            )
        };
        let found = |reports: [NodeReport; 2], feature_version| {
            let named = ["k1", "s1"]
                .map(String::from)
                .into_iter()
                .zip(reports.map(Arc::new));
            let mut observed = Observations::new(named.collect(), now);
            let software = ControllerSoftware {
                version: version.into(),
                feature_version,
            };
            observed.controller_software = Arc::new([("c2".to_owned(), software)].into());
            checks(&observed, &EngineRollout::default())
        };
        let all = Features::SUPPORTED.bits();
        let k1 = node(all, vec![engine(1, ""), engine(2, "a"), engine(3, "b")]);
        let skewed = found([k1.clone(), node(0, Vec::new())], 2);
        let objects: Vec<_> = skewed.iter().flat_map(|check| &check.objects).collect();
        assert_eq!(objects, ["controller/c2", "node/s1", "node/k1"]);
        assert!(skewed.iter().all(|check| check.severity == Severity::Info));
        assert!(skewed[1].message.contains("1 with an older build"));
        assert!(skewed[2].message.starts_with("2 engines"));
        let delta = StatusDelta {
            engines: vec![engine(1, "b")],
            removed_engines: vec![StatusKey {
                volume_id: id(2),
                ..StatusKey::default()
            }],
            ..StatusDelta::default()
        };
        assert_eq!(
            found(
                [k1.after(delta, now, String::new()), node(all, Vec::new())],
                NEWEST
            ),
            []
        );
    }
}
