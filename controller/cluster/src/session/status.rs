//! The receiving side of a session's status reports: a whole status, and the deltas that follow it.

use std::sync::Arc;
use std::time::Instant;

use stor_decisions::observed::{NodeReport, SatelliteSoftware};
use stor_proto::Features;
use stor_proto::satellite as proto;
use tonic::Status;

use crate::cluster::now;

/// Maximum number of entries that deltas may accumulate. No whole status can hold more.
const MAX_ENTRIES: usize = stor_proto::MAX_SESSION_MESSAGE_BYTES / 40;

/// Builds the reports of one session.
pub(super) struct StatusReceiver {
    features: Features,
    software: Arc<SatelliteSoftware>,
    is_relayed: bool,
    is_tenant_node: bool,
    /// The last report, and the sequence number of its delta.
    last: Option<(Arc<NodeReport>, u64)>,
}

impl StatusReceiver {
    pub(super) fn new(features: Features, hello: &proto::Hello, is_tenant_node: bool) -> Self {
        Self {
            features,
            software: Arc::new(SatelliteSoftware::of(hello)),
            is_relayed: hello.is_relayed,
            is_tenant_node,
            last: None,
        }
    }

    pub(super) fn whole(&mut self, mut status: proto::Status) -> Arc<NodeReport> {
        // A tenant's node only attaches volumes. Ignore anything that it reports about storage.
        if self.is_tenant_node {
            status = proto::Status {
                desired_revision: status.desired_revision,
                engines: status.engines,
                gateway: status.gateway,
                freezes: status.freezes,
                ublk_exhausted: status.ublk_exhausted,
                timeline: status.timeline,
                searched: status.searched,
                trust_digest: status.trust_digest,
                state_directory: status.state_directory,
                ..proto::Status::default()
            };
        }
        let report = Arc::new(NodeReport {
            software: Arc::clone(&self.software),
            is_relayed: self.is_relayed,
            ..NodeReport::new(status, Instant::now(), now().to_string())
        });
        self.last = Some((Arc::clone(&report), 0));
        report
    }

    /// An error ends the session, and the next one starts with a whole status.
    pub(super) fn delta(&mut self, delta: proto::StatusDelta) -> Result<Arc<NodeReport>, Status> {
        let Some((report, sequence)) = self.last.as_mut().filter(|(_, sequence)| {
            self.features.contains(Features::DELTAS) && delta.sequence == sequence + 1
        }) else {
            return Err(Status::invalid_argument(
                "a change to the status does not follow the previous report",
            ));
        };
        let grows = delta.replicas.len() + delta.engines.len() + delta.snapshots.len() > 0;
        *sequence = delta.sequence;
        *report = Arc::new(report.after(delta, Instant::now(), now().to_string()));
        if grows && report.replicas.len() + report.engines.len() + report.copies.len() > MAX_ENTRIES {
            return Err(Status::resource_exhausted(format!(
                "the status has more than {MAX_ENTRIES} entries"
            )));
        }
        Ok(Arc::clone(report))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delta_needs_the_feature_and_its_predecessor() {
        let delta = |sequence| proto::StatusDelta {
            sequence,
            ..proto::StatusDelta::default()
        };
        let mut receiver = StatusReceiver::new(Features::DELTAS, &proto::Hello::default(), false);
        assert!(receiver.delta(delta(1)).is_err());
        receiver.whole(proto::Status::default());
        assert!(receiver.delta(delta(1)).is_ok());
        assert!(receiver.delta(delta(3)).is_err());
        let mut receiver = StatusReceiver::new(Features::default(), &proto::Hello::default(), false);
        receiver.whole(proto::Status::default());
        assert!(receiver.delta(delta(1)).is_err());
    }
}
