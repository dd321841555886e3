//! The status report that an engine sends to its agent.

use stor_replication::engine::{FailReason, ReplicaFault, State};
use stor_replication::time::Time;
use stor_satellite_control::engine_control::{
    Counters, Fault, HEARTBEAT, Progress, Report, Scrub, State as ReportedState,
};

use super::event_loop::EventLoop;
use super::role::Role;

impl EventLoop {
    /// Returns the catalogue revision whose list of secondaries is enforced: no request of a removed
    /// secondary is in flight here, and earlier engines are fenced. Returns 0 if that is not yet guaranteed.
    //= docs/dev/replication.md#H7
    fn secondaries_revision(&self, now: Time) -> u64 {
        let fenced = matches!(self.engine, Role::Primary(_))
            && matches!(
                self.engine.state(now),
                // An engine notices lost writes only after it has fenced the replicas.
                State::Serving | State::Suspended(_) | State::Stopping | State::Failed(FailReason::CacheLost)
            );
        if fenced
            && !self
                .requests
                .any_from_removed_secondary(|attachment| self.forwarding.has_secondary(attachment))
        {
            self.config.secondaries_revision
        } else {
            0
        }
    }

    fn faults(&self, now: Time) -> Vec<Fault> {
        let fault = |(replica, kind)| {
            let error = self
                .link_errors
                .get(&replica)
                .filter(|_| kind == ReplicaFault::Unreachable);
            Fault {
                replica,
                kind,
                address: self.address_of(replica).unwrap_or_default().to_owned(),
                error: error.cloned().unwrap_or_default(),
            }
        };
        self.engine.replica_faults(now).into_iter().map(fault).collect()
    }

    pub(super) fn report(&self, now: Time) -> Report {
        let (state, reason) = match self.engine.state(now) {
            State::Starting => {
                let rejections = self.engine.token_rejections();
                let wait_reason = || self.engine.wait_reason(now).unwrap_or_default();
                (
                    ReportedState::Starting,
                    if rejections.is_empty() {
                        wait_reason()
                    } else {
                        rejections
                    },
                )
            }
            State::Serving => {
                let queued = self.engine.resync_queued_on();
                let reason = queued
                    .map(|node| format!("a resync waits for one of the `max_resyncs` slots of node {node}"));
                (ReportedState::Serving, reason.unwrap_or_default())
            }
            State::Suspended(reason) => (ReportedState::Suspended, reason),
            State::Fenced => (
                ReportedState::Fenced,
                "a newer engine serves the volume".to_owned(),
            ),
            State::Failed(reason) => (ReportedState::Failed, reason.to_string()),
            State::Stopping | State::Stopped { .. } => (ReportedState::Stopping, String::new()),
        };
        let progress = |p: stor_replication::engine::Progress| Progress {
            replica: p.replica,
            total_bytes: p.total,
            done_bytes: p.done,
        };
        let (lost_offsets, disputed_offset) = match &self.engine {
            Role::Primary(engine) => (engine.lost_sectors(), engine.disputed_sector()),
            Role::Secondary(_) => (Vec::new(), None),
        };
        let c = self.engine.counters();
        Report {
            state,
            reason,
            size: self.size,
            secondaries_revision: self.secondaries_revision(now),
            syncing: self.engine.progress().into_iter().map(progress).collect(),
            counters: Counters {
                reads: c.reads,
                read_bytes: c.read_bytes,
                writes: c.writes,
                written_bytes: c.written_bytes,
                flushes: c.flushes,
                resynced_bytes: c.resynced_bytes,
                repaired_bytes: c.repaired_bytes,
                snapshots: c.snapshots,
                held_last_us: c.held_last_us,
                held_longest_us: c.held_longest_us,
                held_p99_us: c.held_p99_us,
            },
            snapshot: self.engine.snapshot(),
            scrub: self.engine.scrub().map(|scrub| Scrub {
                run: scrub.run,
                cursor: scrub.cursor,
                wait_reason: scrub.wait_reason.unwrap_or_default(),
            }),
            faults: self.faults(now),
            resync_delays: self.engine.resync_delays(now),
            lost_offsets,
            disputed_offset,
            disconnected_secondaries: self.forwarding.disconnected(),
            io_wait_seconds: u32::try_from(self.engine.longest_wait(now).as_secs()).unwrap_or(u32::MAX),
            backlog: match &self.engine {
                Role::Primary(engine) => u32::try_from(engine.lasting_backlog(now)).unwrap_or(u32::MAX),
                Role::Secondary(_) => 0,
            },
            heartbeat: now.0.as_secs() / HEARTBEAT.as_secs(),
            lease_expiry: match &self.engine {
                Role::Primary(engine) if self.config.exported => engine.lease_expiry().map(|time| time.0),
                Role::Primary(_) | Role::Secondary(_) => None,
            },
            clients: Box::new(self.requests.counters),
            replicas: self.engine.replica_counters(),
        }
    }
}
