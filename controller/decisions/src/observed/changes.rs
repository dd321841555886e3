//! Whether a report changes any state, so that the others do not wake the reconciler.

use stor_proto::delta::{Change, Counters};

use super::{NodeReport, OFFLINE_AFTER};

/// Compares a node's report with its previous one. Coming online is a change of state; new counters are not.
pub(super) fn state_differs(earlier: Option<&NodeReport>, now: &NodeReport) -> bool {
    let Some(earlier) =
        earlier.filter(|earlier| now.at.saturating_duration_since(earlier.at) < OFFLINE_AFTER)
    else {
        return true;
    };
    let mut changed = earlier.node_state != now.node_state;
    now.replicas.compare(&earlier.replicas, |_, replica, earlier| {
        changed |= differs(replica, earlier);
    });
    now.engines.compare(&earlier.engines, |_, engine, earlier| {
        changed |= differs(engine, earlier);
    });
    now.copies.compare(&earlier.copies, |_, copy, earlier| {
        changed |= differs(copy, earlier);
    });
    changed
}

fn differs<T: Counters>(entry: &T, earlier: Option<&T>) -> bool {
    earlier.is_none_or(|earlier| entry.change_since(earlier) == Change::State)
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use stor_proto::delta::StatusTracker;
    use stor_proto::satellite::{DeviceUse, EngineStatus, ReplicaStatus, Status};
    use stor_replication::ids::VolumeId;
    use uuid::Uuid;

    use super::*;
    use crate::observed::Observed;

    #[test]
    fn only_changed_state_is_announced_for_whole_reports_and_deltas() {
        let volume = |number| VolumeId(Uuid::from_u128(number));
        let replica = |number| ReplicaStatus {
            volume_id: volume(number).to_string(),
            ..ReplicaStatus::default()
        };
        for deltas in [false, true] {
            let (observed, start) = (Observed::default(), Instant::now());
            let (mut tracker, mut wakeups) = (StatusTracker::default(), observed.changes());
            let mut send = |status: &Status, at| {
                tracker.set(status.clone());
                let report = match observed.snapshot().last("s1").filter(|_| deltas) {
                    Some(last) => last.after(tracker.take_delta(), at, String::new()),
                    None => NodeReport::new(tracker.take_whole(), at, String::new()),
                };
                assert_eq!(report.replicas.len(), status.replicas.len());
                let repaired = status.replicas.iter().filter(|one| !one.repaired.is_empty());
                assert_eq!(report.repaired.len(), repaired.count());
                observed.record("s1", report);
                let woken = wakeups.has_changed().unwrap();
                wakeups.mark_unchanged();
                woken
            };
            let mut status = Status {
                replicas: (0..200).map(replica).collect(),
                ..Status::default()
            };
            assert!(send(&status, start));
            assert!(!send(&status, start));
            (status.desired_revision, status.replicas[3].allocated_bytes) = (7, 4096);
            assert!(!send(&status, start));
            status.replicas[5].repaired = "superblock".to_owned();
            assert!(send(&status, start));
            status.replicas[5] = replica(500);
            assert!(send(&status, start));
            for device_use in [DeviceUse::Idle, DeviceUse::Open] {
                status.engines = vec![EngineStatus {
                    volume_id: volume(1).to_string(),
                    device_use: device_use.into(),
                    ..EngineStatus::default()
                }];
                assert!(send(&status, start));
            }
            status.searched = true;
            assert!(send(&status, start));
            assert!(send(&status, start + OFFLINE_AFTER));
        }
    }
}
