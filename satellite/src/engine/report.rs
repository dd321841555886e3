//! What an engine tells its agent of itself.

use stor_replication::engine::{ReplicaFault, State};
use stor_replication::time::Time;

use super::event_loop::Shell;
use super::role::Core;
use crate::engine_control::{
    Counters, Fault, Features, HEARTBEAT, Progress, Report, Scrub, State as ToldState,
};

impl Shell {
    /// Since which revision of the catalogue nobody's I/O is done but that of the guests it names: nothing of others is under way
    /// here, nor can an engine before this one do any. 0: that can't be said.
    //= docs/replication.md#H7
    fn guests_of(&self, now: Time) -> u64 {
        let fenced = matches!(self.engine, Core::Engine(_))
            && matches!(
                self.engine.state(now),
                State::Serving | State::Suspended(_) | State::Stopping
            );
        if fenced
            && !self
                .requests
                .any_of_others(|attachment| self.host.knows(attachment))
        {
            self.config.guests_of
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
                let barred = self.engine.barred();
                let waits = || self.engine.waits_for(now).unwrap_or_default();
                (
                    ToldState::Starting,
                    if barred.is_empty() { waits() } else { barred },
                )
            }
            State::Serving => (ToldState::Serving, String::new()),
            State::Suspended(reason) => (ToldState::Suspended, reason),
            State::Fenced => (ToldState::Fenced, "a newer engine has the volume".to_owned()),
            State::Failed(reason) => (ToldState::Failed, reason.to_string()),
            State::Stopping | State::Stopped { .. } => (ToldState::Stopping, String::new()),
        };
        let progress = |p: stor_replication::engine::Progress| Progress {
            replica: p.replica,
            total_bytes: p.total,
            done_bytes: p.done,
        };
        let c = self.engine.counters();
        Report {
            state,
            reason,
            size: self.export.size,
            guests_of: self.guests_of(now),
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
                waits: scrub.waits.unwrap_or_default(),
            }),
            faults: self.faults(now),
            io_wait_seconds: u32::try_from(self.engine.longest_wait(now).as_secs()).unwrap_or(u32::MAX),
            heartbeat: if self.config.features.contains(Features::HEARTBEAT) {
                now.0.as_secs() / HEARTBEAT.as_secs()
            } else {
                0
            },
        }
    }
}
