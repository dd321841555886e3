//! The order and timing of the steps that serve a target. All effects go through [`Host`].
//!
//! ```text
//! start:  probe → configure → assign the address → listen → announce
//! move:   disconnect → withdraw the address → remove
//! fence:  withdraw the address → disconnect → remove
//! ```
//!
//! Initiators retry after silence or a refused connection, but may give up when a target rejects their login. The
//! listener therefore opens only on a complete target. It follows the address, which nvmet needs in order to bind.
//!
//! A connection that is closed without its address ends silently. The initiator then notices a move only when a
//! retransmission reaches the next gateway, and TCP doubles the time between those.
//!
//! The right to the address is the engine's lease, which needs every in-sync replica and no controller.

use std::path::PathBuf;
use std::time::Duration;

use stor_proto::satellite::{TargetState, TargetStatus};

use super::error::{Result, TargetError};
use super::job::Job;
use super::spec::Spec;

/// Maximum time since the end of the lease for adding, renewing or announcing the address. An idle engine renews
/// its lease every one or two seconds, and reports it every second.
const MAX_LEASE_AGE: Duration = Duration::from_secs(3);
/// Time since the end of the lease at which the address is withdrawn. The leader waits as long before a failover.
const WITHDRAWAL_LEASE_AGE: Duration = Duration::from_secs(7);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// Number of announcements, a second apart, that outlast the address of a replaced gateway.
const INITIAL_ANNOUNCEMENTS: u32 = 30;
/// Interval between later announcements. They correct a host that a resumed gateway has misled.
const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_secs(10);
/// Interval at which the configuration is applied again, to undo changes by other tools.
const REPAIR_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A target is rolled back after this many failed jobs without a success.
const MAX_FAILURES: u32 = 3;
/// Time without the address after which all sessions have timed out. LIO cannot close them sooner while they
/// have I/O in flight.
pub(super) const SESSION_TIMEOUT: Duration = Duration::from_secs(20);

/// The effects of one target on its node.
pub(super) trait Host {
    /// The time since boot.
    fn now(&self) -> Duration;
    fn probe(&mut self, takeover: bool) -> Result;
    fn assign(&mut self) -> Result;
    fn announce(&mut self) -> Result;
    fn withdraw(&mut self) -> Result;
    /// Starts a job. At most one runs at a time.
    fn start(&mut self, job: &Job) -> Result;
    /// Returns the job's result, once it has ended.
    fn poll(&mut self) -> Option<Result>;
}

/// Everything that a change of the kernel's configuration can result from.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Export {
    pub(super) revision: u64,
    pub(super) spec: Spec,
    pub(super) device: PathBuf,
    pub(super) size: u64,
}

/// What the volume's task asks for.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Wish {
    /// `None` while a restarted agent is still looking for the device.
    pub(super) export: Option<Export>,
    /// The latest end of a lease that an engine has reported.
    pub(super) lease: Option<Duration>,
    /// Remove the target. This is final.
    pub(super) stop: bool,
    /// The stop is part of a clean detach, which the next gateway waits for.
    pub(super) is_planned: bool,
}

/// What the volume's task is told.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Progress {
    pub(super) status: TargetStatus,
    /// The target is stopping, and no I/O error can reach an initiator any more.
    pub(super) isolated: bool,
}

/// The next job, or the one that is running.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Stage {
    #[default]
    Configure,
    Listen,
    Complete {
        at: Duration,
    },
    Disconnect,
    Remove,
    Removed,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Address {
    /// The previous agent may have left it.
    #[default]
    Unknown,
    Withdrawn {
        at: Duration,
    },
    Assigned {
        at: Duration,
    },
}

/// The state of one target.
#[derive(Debug, Default)]
pub(super) struct Service {
    stage: Stage,
    has_job: bool,
    address: Address,
    probed: bool,
    /// What the latest [`Job::Configure`] was started for.
    applied: Option<Export>,
    /// The revision for which the target last opened its listener.
    listening: Option<u64>,
    announcements: u32,
    /// The lease at the last announcement.
    announced: Duration,
    failures: u32,
    retry_at: Duration,
    /// Why the target does not serve. It stays set during retries.
    error: String,
}

impl Service {
    pub(super) fn has_job(&self) -> bool {
        self.has_job
    }

    /// Takes the steps that are due. Returns `None` once a stopped target has left nothing behind.
    pub(super) fn advance(&mut self, wish: &Wish, host: &mut dyn Host) -> Option<Progress> {
        if self.has_job
            && let Some(result) = host.poll()
        {
            self.job_ended(result, host.now());
        }
        if self.stage == Stage::Removed {
            if wish.stop {
                return None;
            }
            (self.stage, self.failures, self.retry_at) = (Stage::Configure, 0, host.now() + RETRY_INTERVAL);
        }
        let result = if wish.stop || self.failures >= MAX_FAILURES {
            self.tear_down(wish, host)
        } else {
            // Sessions survive a short loss of the link, so only the address goes.
            self.serve(wish, host)
                .or_else(|error| self.withdraw(host).and(Err(error)))
        };
        if let Err(error) = result {
            (self.error, self.retry_at) = (error.to_string(), host.now() + RETRY_INTERVAL);
        }
        Some(self.progress(wish, host.now()))
    }

    fn serve(&mut self, wish: &Wish, host: &mut dyn Host) -> Result {
        let Some(lease) = wish.lease else { return Ok(()) };
        if host.now() > lease + WITHDRAWAL_LEASE_AGE {
            return self.withdraw(host);
        }
        let Some(export) = wish.export.as_ref().filter(|_| host.now() >= self.retry_at) else {
            return Ok(());
        };
        if !self.probed {
            host.probe(export.spec.takeover)?;
            self.probed = true;
        }
        let now = host.now();
        let is_due = matches!(self.stage, Stage::Complete { at } if now >= at + REPAIR_INTERVAL);
        if !self.has_job
            && (self.stage == Stage::Configure || is_due || self.applied.as_ref() != Some(export))
        {
            (self.stage, self.applied) = (Stage::Configure, Some(export.clone()));
            let (device, initiators) = (export.device.clone(), export.spec.initiators.clone());
            self.start(&Job::Configure { device, initiators }, host);
        }
        if host.now() > lease + MAX_LEASE_AGE || (self.stage == Stage::Configure && self.listening.is_none())
        {
            return Ok(());
        }
        if !matches!(self.address, Address::Assigned { at } if now < at + RENEWAL_INTERVAL) {
            host.assign()?;
            self.address = Address::Assigned { at: now };
        }
        if self.stage == Stage::Listen && !self.has_job {
            self.start(&Job::Listen, host);
        }
        if self.listening.is_some() {
            self.announce(lease, host)?;
            self.error.clear();
        }
        Ok(())
    }

    /// The lease sets the pace instead of the clock, which may have stood still while the machine was replaced.
    fn announce(&mut self, lease: Duration, host: &mut dyn Host) -> Result {
        let is_due = match self.announcements {
            0 => true,
            1..INITIAL_ANNOUNCEMENTS => lease > self.announced,
            _ => lease >= self.announced + ANNOUNCEMENT_INTERVAL,
        };
        if is_due {
            match host.announce() {
                // A full transmit queue must not interrupt a target that serves.
                Err(TargetError::Network { .. }) if self.announcements > 0 => {}
                other => other?,
            }
            (self.announcements, self.announced) = (self.announcements.saturating_add(1), lease);
        }
        Ok(())
    }

    fn withdraw(&mut self, host: &mut dyn Host) -> Result {
        (self.probed, self.announcements) = (false, 0);
        if !matches!(self.address, Address::Withdrawn { .. }) {
            host.withdraw()?;
            self.address = Address::Withdrawn { at: host.now() };
        }
        Ok(())
    }

    fn tear_down(&mut self, wish: &Wish, host: &mut dyn Host) -> Result {
        self.listening = None;
        // A stopping target learns of no later lease, so sessions that hang cannot keep the address.
        let has_lease = wish
            .lease
            .is_some_and(|lease| host.now() <= lease + MAX_LEASE_AGE);
        if !(wish.is_planned && has_lease) || self.stage == Stage::Remove {
            self.withdraw(host)?;
        }
        if self.has_job || host.now() < self.retry_at {
            return Ok(());
        }
        if self.stage == Stage::Remove {
            self.start(&Job::Remove, host);
        } else {
            self.stage = Stage::Disconnect;
            self.start(&Job::Disconnect, host);
        }
        Ok(())
    }

    fn start(&mut self, job: &Job, host: &mut dyn Host) {
        self.has_job = true;
        if let Err(error) = host.start(job) {
            self.job_ended(Err(error), host.now());
        }
    }

    fn job_ended(&mut self, result: Result, now: Duration) {
        self.has_job = false;
        if let Err(error) = result {
            (self.failures, self.retry_at) = (self.failures.saturating_add(1), now + RETRY_INTERVAL);
            if self.failures >= MAX_FAILURES {
                self.error = error.to_string();
            }
            return;
        }
        self.stage = match self.stage {
            Stage::Configure => Stage::Listen,
            Stage::Listen | Stage::Complete { .. } => {
                (self.listening, self.failures) = (self.applied.as_ref().map(|export| export.revision), 0);
                Stage::Complete { at: now }
            }
            Stage::Disconnect => Stage::Remove,
            Stage::Remove | Stage::Removed => Stage::Removed,
        };
    }

    fn progress(&self, wish: &Wish, now: Duration) -> Progress {
        let wanted = wish.export.as_ref().map_or(0, |export| export.revision);
        let (state, revision) = match self.listening {
            _ if wish.stop => (TargetState::Stopping, wanted),
            _ if !self.error.is_empty() => (TargetState::Failed, wanted),
            Some(revision) if self.announcements > 0 => (TargetState::Serving, revision),
            _ => (TargetState::Starting, wanted),
        };
        let timed_out = matches!(self.address, Address::Withdrawn { at } if now >= at + SESSION_TIMEOUT);
        Progress {
            status: TargetStatus {
                revision,
                state: state.into(),
                error: self.error.clone(),
            },
            isolated: wish.stop && (self.stage == Stage::Remove || timed_out),
        }
    }
}

#[cfg(test)]
mod tests;
