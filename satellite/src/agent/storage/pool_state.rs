//! A pool and the job that looks after it.

use std::time::Duration;

use tokio::time::Instant;
use uuid::Uuid;

use crate::agent::storage::pool_worker::{Keeper, PoolReport, Search};
use crate::pool::lvm::command::Lvm;
use crate::pool::{Kind, PoolSpec, Usage};

/// Between looks at a pool in which nothing is to be done.
const LOOK: Duration = Duration::from_secs(5);

/// The same while it fills up fast: what is said and done at 80, 90 and 95 % must not come when it is full.
const LOOK_FILLING: Duration = Duration::from_secs(1);

/// A pool that loses more than this part of its space, or of its metadata's, in a second fills up fast: a hundredth from one look
/// to the next.
const FAST: u128 = 500;

/// A job that takes longer is told as the pool's error.
const SLOW: Duration = Duration::from_secs(15);

/// The same of a thin pool: making one takes several LVM commands, each with a limit of its own.
const SLOW_THIN: Duration = Duration::from_mins(3);

/// See the head of this file.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) spec: PoolSpec,
    /// Tells its jobs from those of abandoned storage, which may finish at any later time.
    pub(super) id: Uuid,
    /// Absent while a job has it.
    pub(super) keeper: Option<Keeper>,
    /// When the last job began.
    pub(super) since: Instant,
    /// Something changed while the job ran.
    pub(super) again: bool,
    pub(super) leaving: bool,
    pub(super) last: Option<Result<Box<PoolReport>, String>>,
    /// Of what was asked for when that was found.
    pub(super) revision: u64,
    fills: bool,
    /// What the next look is compared with, and when that was.
    measured: Option<(Instant, Usage)>,
    /// What is to be removed of what belongs to nothing.
    pub(super) remove: Vec<String>,
    /// What is in it that nobody asked for, once it was looked for.
    pub(super) search: Option<Search>,
}

impl Slot {
    pub(super) fn new(spec: PoolSpec, lvm: &Lvm) -> Self {
        Self {
            spec,
            id: Uuid::new_v4(),
            keeper: Some(Keeper::new(lvm.clone())),
            since: Instant::now(),
            again: false,
            leaving: false,
            last: None,
            revision: 0,
            fills: false,
            measured: None,
            remove: Vec::new(),
            search: None,
        }
    }

    /// Whether it is to be looked at though nothing is to be done.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        let pause = if self.fills { LOOK_FILLING } else { LOOK };
        self.keeper.is_some() && now.duration_since(self.since) >= pause
    }

    /// Takes in what a look has found.
    pub(super) fn looked(&mut self, found: Result<Box<PoolReport>, String>) {
        if let Ok(report) = &found {
            self.measure(report.usage);
        } else {
            (self.fills, self.measured) = (false, None);
        }
        self.last = Some(found);
    }

    fn measure(&mut self, now: Usage) {
        if let Some((at, before)) = self.measured {
            let within = self.since.duration_since(at);
            // Where something is to be done looks follow each other at once: too little time to tell.
            if within < LOOK_FILLING {
                return;
            }
            self.fills = fills(before, now, within);
        }
        self.measured = Some((self.since, now));
    }

    /// The thin pool that its job waits for, once that takes longer than a moment.
    pub(super) fn starts(&self, lvm: &Lvm) -> Option<String> {
        match &self.spec.kind {
            Kind::Thin(thin) if self.keeper.is_none() && self.since.elapsed() >= SLOW => {
                lvm.starts(&thin.group)
            }
            Kind::File | Kind::Thin(_) => None,
        }
    }

    /// For how long its job has given no answer, once that is too long.
    pub(super) fn hangs(&self) -> Option<Duration> {
        let limit = match self.spec.kind {
            Kind::File => SLOW,
            Kind::Thin(_) => SLOW_THIN,
        };
        let since = self.since.elapsed();
        (self.keeper.is_none() && since >= limit).then_some(since)
    }
}

fn fills(before: Usage, now: Usage, within: Duration) -> bool {
    let is_fast = |lost: u64, of: u64| u128::from(lost) * FAST * 1000 > u128::from(of) * within.as_millis();
    is_fast(before.free.saturating_sub(now.free), now.capacity)
        || is_fast(
            now.metadata_used.saturating_sub(before.metadata_used),
            now.metadata_capacity,
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pool_fills_up_fast_by_what_it_loses_in_a_second() {
        let free = |free| Usage {
            capacity: 1000,
            free,
            ..Usage::default()
        };
        assert!(fills(free(900), free(889), LOOK));
        assert!(!fills(free(900), free(890), LOOK));
        assert!(!fills(free(900), free(950), LOOK));
        // It goes on being looked at every second.
        assert!(fills(free(900), free(897), LOOK_FILLING));
        assert!(!fills(free(900), free(880), LOOK * 2));
        let used = |metadata_used| Usage {
            metadata_capacity: 1000,
            metadata_used,
            ..free(900)
        };
        assert!(fills(used(0), used(11), LOOK));
        assert!(!fills(used(0), used(10), LOOK));
    }

    #[test]
    fn looks_that_follow_each_other_at_once_do_not_tell_how_fast_a_pool_fills_up() {
        let spec = PoolSpec {
            name: "sp01".to_owned(),
            path: "/pool".into(),
            kind: Kind::File,
        };
        let mut slot = Slot::new(spec, &Lvm::default());
        let mut look = |after: Duration, free| {
            slot.since += after;
            slot.measure(Usage {
                capacity: 1000,
                free,
                ..Usage::default()
            });
            slot.fills
        };
        assert!(!look(LOOK, 900));
        assert!(look(LOOK, 800));
        assert!(look(Duration::from_millis(10), 800), "nothing is lost in no time");
        assert!(look(LOOK_FILLING, 790));
        assert!(!look(LOOK_FILLING, 790));
    }
}
