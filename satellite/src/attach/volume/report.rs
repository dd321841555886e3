//! The status of one volume's engine, as reported to the controllers.

use std::time::Duration;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use stor_name::TransportKind;
use stor_proto::satellite as proto;
use stor_replication::engine::{ReplicaCounters, ReplicaFault, SnapshotStage};
use stor_replication::ids::ReplicaId;
use stor_replication::latency::Histogram;
use stor_replication::volume_row::MAX_REPLICAS;
use stor_satellite_control::engine_control::{Fault, Report, State};
use tokio::time::Instant;

use super::{Running, VolumeTask};
use crate::attach::next_step::{Device, Goal};

/// The characters of a path that are escaped in the query of an NBD URI.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');

/// Builds the status of a volume. Returns `None` if there is nothing to report.
pub(super) fn status(task: &VolumeTask) -> Option<proto::EngineStatus> {
    let goal = task.goal();
    if goal == Goal::Unknown {
        return None;
    }
    let (state, reason) = state(task, goal)?;
    let transport = task.engine.as_ref().map(|engine| engine.transport);
    let row = task.latest.as_ref().map(|volume| &volume.row);
    let secondary = task.engine.as_ref().filter(|engine| engine.forwards);
    let (epoch, attachment) = match (&task.supervisor.running, row) {
        (Some(running), _) => (running.epoch.0, running.forwards.unwrap_or(0)),
        (None, _) if secondary.is_some() => (0, secondary.map_or(0, |engine| engine.attachment)),
        (None, Some(row)) => (row.view.epoch.0, 0),
        (None, None) => (0, 0),
    };
    let running = task.supervisor.running.as_ref();
    let report = running.and_then(|running| running.report.as_ref());
    let snapshot = report.and_then(|report| report.snapshot);
    Some(proto::EngineStatus {
        volume_id: task.volume.to_string(),
        epoch,
        attachment,
        state: state.into(),
        reason,
        device: task
            .device
            .path
            .as_ref()
            .filter(|_| !task.drbd.is_blank())
            .map_or_default(|path| path.display().to_string()),
        nbd_uri: match transport {
            Some(TransportKind::Socket) => nbd_uri(task),
            _ => String::new(),
        },
        syncing: report.map_or_default(syncing),
        counters: report.map(counters),
        transport: transport.map_or("", TransportKind::as_str).to_owned(),
        read_only: task.engine.as_ref().is_some_and(|engine| engine.read_only),
        snapshot_id: snapshot.map_or_default(|(id, _)| id.to_string()),
        snapshot_stage: snapshot.map_or("", |(_, stage)| stage_name(stage)).to_owned(),
        scrub: report.and_then(|report| report.scrub.as_ref()).map(scrub),
        secondaries_revision: report.map_or(0, |report| report.secondaries_revision),
        fenced: task.device.is_fenced(),
        sector_size: task.engine.as_ref().map_or(0, |engine| engine.sector_size),
        wrapped_key: task
            .engine
            .as_ref()
            .and_then(|engine| engine.wrapped_key.clone())
            .unwrap_or_default(),
        desired_attachment: task.engine.as_ref().map_or(0, |engine| engine.attachment),
        desired_revision: task
            .engine
            .as_ref()
            .map_or(0, |engine| engine.volume.row.revision),
        version: running.map_or_default(|running| running.version.clone()),
        build: running.map_or_default(|running| running.build.clone()),
        change: task.change.record.status(),
        has_previous_build: task.has_previous_build(),
        locked: task.supervisor.running.is_none() && !task.key.problem().is_empty(),
        faults: report
            .iter()
            .flat_map(|report| &report.faults)
            .map(fault)
            .collect(),
        resync_delays: report
            .iter()
            .flat_map(|report| &report.resync_delays)
            .map(|&(replica, seconds)| proto::ResyncDelay {
                replica: replica.0,
                seconds,
            })
            .collect(),
        lost_offsets: report.map_or_default(|report| report.lost_offsets.clone()),
        disputed_offset: report.and_then(|report| report.disputed_offset),
        disconnected_secondaries: report.map_or_default(|report| report.disconnected_secondaries.clone()),
        supports_checksums: running.is_some_and(|running| running.reported_at.is_some()),
        io_wait_seconds: report.map_or(0, |report| report.io_wait_seconds),
        backlog: report.map_or(0, |report| report.backlog),
        unresponsive: (task.supervisor.running.as_ref())
            .and_then(Running::unresponsive_at)
            .is_some_and(|at| at <= Instant::now()),
        device_use: task.drbd.device_use().into(),
        device_size: (task.device.path.is_some() && task.device.fixed_size_reason.is_empty())
            .then_some(task.device.size),
        system_error: task.device.error.clone(),
        target: task.target.status(),
    })
}

fn fault(fault: &Fault) -> proto::ReplicaFault {
    use proto::FaultKind as Kind;
    let mut message = proto::ReplicaFault {
        replica: fault.replica.0,
        address: fault.address.clone(),
        error: fault.error.clone(),
        ..Default::default()
    };
    let kind = match fault.kind {
        ReplicaFault::Unreachable => Kind::Unreachable,
        ReplicaFault::Stalled => Kind::Stalled,
        ReplicaFault::Slow {
            latency,
            fastest,
            persistent,
        } => {
            message.persistent = persistent;
            let millis = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
            (message.latency_ms, message.fastest_ms) = (millis(latency), millis(fastest));
            Kind::Slow
        }
        ReplicaFault::NoSpace => Kind::NoSpace,
        ReplicaFault::DiskFailed => Kind::DiskFailed,
        ReplicaFault::RolledBack => Kind::RolledBack,
        ReplicaFault::Unauthorized => Kind::Unauthorized,
    };
    message.set_kind(kind);
    message
}

fn stage_name(stage: SnapshotStage) -> &'static str {
    match stage {
        SnapshotStage::Waiting => "waiting",
        SnapshotStage::Holding => "holding",
        SnapshotStage::Held => "held",
        SnapshotStage::Creating => "making",
    }
}

fn state(task: &VolumeTask, goal: Goal) -> Option<(proto::EngineState, String)> {
    use proto::EngineState as Reported;
    let stopping = task.detaching || matches!(goal, Goal::Stop(_) | Goal::Nothing | Goal::Halt);
    let Some(running) = &task.supervisor.running else {
        let reported = if stopping {
            Reported::Stopping
        } else {
            Reported::Starting
        };
        let reason = without_engine(task, stopping)?;
        return Some((reported, reason));
    };
    if stopping {
        return Some((
            Reported::Stopping,
            first_non_empty(&[&task.device.error, slow_device_reason(task)]),
        ));
    }
    let Some(report) = &running.report else {
        return Some((
            Reported::Starting,
            first_non_empty(&[&task.device.error, &task.supervisor.last_failure]),
        ));
    };
    Some(match report.state {
        State::Starting => (Reported::Starting, report.reason.clone()),
        // An attachment with a device is reported as serving only once the device is attached.
        State::Serving if task.lacks_device() => match task.device.error.as_str() {
            "" => (
                Reported::Starting,
                first_non_empty(&[slow_device_reason(task), "creating the device"]),
            ),
            error => (Reported::Failed, error.to_owned()),
        },
        State::Serving => task.drbd_obstacle().unwrap_or_else(|| {
            let reason = first_non_empty(&[&task.device.fixed_size_reason, &report.reason]);
            (Reported::Serving, reason)
        }),
        State::Suspended => (Reported::Suspended, report.reason.clone()),
        State::Fenced => (Reported::Fenced, report.reason.clone()),
        State::Failed => (Reported::Failed, report.reason.clone()),
        State::Stopping => (Reported::Stopping, report.reason.clone()),
    })
}

/// Returns the status reason for a volume without an engine. `None` if the volume has stopped and nothing
/// remains of it.
fn without_engine(task: &VolumeTask, stopping: bool) -> Option<String> {
    let owner = task
        .latest
        .as_ref()
        .and_then(|volume| volume.row.owner.as_deref());
    let secondary = task.engine.as_ref().is_some_and(|engine| engine.forwards);
    let ours = secondary || owner == Some(task.context.node.as_str());
    if stopping {
        let remains = ours
            || !task.target.is_absent()
            || match task.device.state {
                Device::None => false,
                // Without an error, the first lookup has not finished yet.
                Device::Unknown => !task.device.error.is_empty(),
                Device::Mounted | Device::Attached => true,
            };
        // The writes that are queued in a device need an engine.
        let missing_key = if task.device.state == Device::None {
            ""
        } else {
            task.key.problem()
        };
        return remains.then(|| {
            first_non_empty(&[
                &task.device.error,
                slow_device_reason(task),
                &task.requests.rejection,
                missing_key,
            ])
        });
    }
    if !ours {
        return Some(match owner {
            Some(node) => format!("the volume is attached on node {node}"),
            None => "the volume is not attached".to_owned(),
        });
    }
    if !task.key.problem().is_empty() {
        return Some(task.key.problem().to_owned());
    }
    if task.requests.is_pending {
        let waiting = "waiting for a controller to assign a new epoch";
        return Some(match task.supervisor.last_failure.as_str() {
            "" => waiting.to_owned(),
            end => format!("{end}; {waiting}"),
        });
    }
    Some(first_non_empty(&[
        &task.requests.rejection,
        &task.device.error,
        slow_device_reason(task),
        &task.supervisor.last_failure,
    ]))
}

fn slow_device_reason(task: &VolumeTask) -> &'static str {
    if task.device.is_slow() {
        "the kernel is slow to create or remove the device: check for hung I/O"
    } else {
        ""
    }
}

fn first_non_empty(reasons: &[&str]) -> String {
    let found = reasons.iter().find(|reason| !reason.is_empty());
    found.map_or_default(|reason| (*reason).to_owned())
}

fn nbd_uri(task: &VolumeTask) -> String {
    let name = task.latest.as_ref().map_or("", |volume| volume.name.as_str());
    let socket = task.context.paths.nbd_socket(task.volume);
    format!(
        "nbd+unix:///{name}?socket={}",
        utf8_percent_encode(&socket.to_string_lossy(), ESCAPED)
    )
}

fn syncing(report: &Report) -> Vec<proto::SyncProgress> {
    let progress = |progress: &stor_satellite_control::engine_control::Progress| proto::SyncProgress {
        replica: progress.replica.0,
        total_bytes: progress.total_bytes,
        done_bytes: progress.done_bytes,
    };
    report.syncing.iter().map(progress).collect()
}

fn scrub(scrub: &stor_satellite_control::engine_control::Scrub) -> proto::ScrubProgress {
    proto::ScrubProgress {
        run: scrub.run.0,
        cursor: scrub.cursor,
        waits: scrub.wait_reason.clone(),
    }
}

fn counters(report: &Report) -> proto::EngineCounters {
    let counters = report.counters;
    let clients = &report.clients;
    proto::EngineCounters {
        reads: counters.reads,
        read_bytes: counters.read_bytes,
        writes: counters.writes,
        written_bytes: counters.written_bytes,
        flushes: counters.flushes,
        resynced_bytes: counters.resynced_bytes,
        repaired_bytes: counters.repaired_bytes,
        snapshots: counters.snapshots,
        held_last_us: counters.held_last_us,
        held_longest_us: counters.held_longest_us,
        held_p99_us: counters.held_p99_us,
        read_latency: Some(histogram(&clients.read_latency)),
        write_latency: Some(histogram(&clients.write_latency)),
        flush_latency: Some(histogram(&clients.flush_latency)),
        errors: clients.errors,
        client_read_bytes: clients.read_bytes,
        client_written_bytes: clients.written_bytes,
        last_completion_us: clients.last_completion_us,
        replicas: report
            .replicas
            .iter()
            .take(MAX_REPLICAS)
            .map(replica_counters)
            .collect(),
    }
}

fn replica_counters((replica, counters): &(ReplicaId, ReplicaCounters)) -> proto::ReplicaCounters {
    proto::ReplicaCounters {
        replica: replica.0,
        latency: Some(histogram(&counters.latency)),
        errors: counters.errors,
    }
}

fn histogram(histogram: &Histogram) -> proto::LatencyHistogram {
    proto::LatencyHistogram {
        buckets: histogram.buckets.to_vec(),
        sum_us: histogram.sum_us,
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn engine_and_session_use_the_same_buckets() {
        assert_eq!(
            stor_replication::latency::BOUNDS_US,
            stor_proto::LATENCY_BOUNDS_US
        );
    }
}
