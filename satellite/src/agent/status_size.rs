//! The size limit of a status report. A controller closes the session of a node that exceeds it, so optional
//! measurements are omitted instead.

use prost::Message as _;
use stor_proto::satellite::{EngineCounters, Status};
use stor_proto::{MAX_SESSION_MESSAGE_BYTES, MAX_TENANT_MESSAGE_BYTES};

/// Space for the message that wraps the status.
const ENVELOPE_BYTES: usize = 16;

/// Omits measurements of as many attachments as necessary: first those of replicas, then those of clients.
pub(super) fn fit(status: &mut Status) {
    // A node does not know whether it belongs to a tenant, but a tenant's node has no pools.
    let limit = if status.pools.is_empty() {
        MAX_TENANT_MESSAGE_BYTES
    } else {
        MAX_SESSION_MESSAGE_BYTES
    };
    let mut excess = (status.encoded_len() + ENVELOPE_BYTES).saturating_sub(limit);
    for omit in [omit_replicas, omit_clients] {
        for counters in status
            .engines
            .iter_mut()
            .filter_map(|engine| engine.counters.as_mut())
        {
            if excess == 0 {
                return;
            }
            let before = counters.encoded_len();
            omit(counters);
            excess = excess.saturating_sub(before - counters.encoded_len());
        }
    }
}

fn omit_replicas(counters: &mut EngineCounters) {
    counters.replicas.clear();
}

fn omit_clients(counters: &mut EngineCounters) {
    (
        counters.read_latency,
        counters.write_latency,
        counters.flush_latency,
    ) = (None, None, None);
    (counters.client_read_bytes, counters.client_written_bytes) = (0, 0);
    (counters.errors, counters.last_completion_us) = (0, 0);
}

#[cfg(test)]
mod tests {
    use stor_proto::satellite::{
        EngineStatus, FromSatellite, LatencyHistogram, PoolStatus, ReplicaCounters, from_satellite,
    };

    use super::*;

    fn busy_node(attachments: usize) -> Status {
        let latency = Some(LatencyHistogram {
            buckets: vec![1 << 30; 11],
            sum_us: 1 << 45,
        });
        let replica = ReplicaCounters {
            replica: 1,
            latency: latency.clone(),
            errors: 1,
        };
        let engine = EngineStatus {
            volume_id: "0".repeat(36),
            device: format!("/dev/stor/pvc-{}", "0".repeat(36)),
            counters: Some(EngineCounters {
                reads: 1 << 33,
                read_latency: latency.clone(),
                write_latency: latency.clone(),
                flush_latency: latency,
                replicas: vec![replica; 3],
                ..EngineCounters::default()
            }),
            ..EngineStatus::default()
        };
        Status {
            engines: vec![engine; attachments],
            ..Status::default()
        }
    }

    #[test]
    fn diskless_node_omits_measurements_to_stay_within_the_tenant_limit() {
        // For each node: whether all attachments keep the measurements of replicas, and of clients.
        for (attachments, expected) in [(500, (true, true)), (1400, (false, true)), (4000, (false, false))] {
            let mut status = busy_node(attachments);
            fit(&mut status);
            let all = |has: fn(&EngineCounters) -> bool| {
                status
                    .engines
                    .iter()
                    .all(|engine| has(engine.counters.as_ref().unwrap()))
            };
            assert!(all(|counters| counters.reads > 0));
            let kept = (all(|c| !c.replicas.is_empty()), all(|c| c.read_latency.is_some()));
            assert_eq!(kept, expected, "{attachments} attachments");
            let kind = Some(from_satellite::Kind::Status(status));
            assert!(FromSatellite { kind }.encoded_len() <= MAX_TENANT_MESSAGE_BYTES);
        }
    }

    #[test]
    fn storage_node_reports_everything_for_thousands_of_attachments() {
        let mut status = busy_node(10_000);
        status.pools.push(PoolStatus::default());
        let complete = status.encoded_len();
        fit(&mut status);
        assert_eq!(status.encoded_len(), complete);
    }
}
