//! What LVM said last of the volumes of each group. Each question to it starts a program that looks at every disk, so that all who
//! ask about a group ask together, and only when something may have changed: after each change that Stor makes in it, when the
//! kernel shows other devices in it than then, and otherwise once a minute. What nobody sees in between are changes by others that
//! touch no device, such as tags.
//!
//! No answer is one too: it counts for as long as it took to come. Whoever waited for it does not begin to wait by himself, and a look
//! at a pool that asks several times waits once.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::ThinError;
use super::crash_recovery::Mended;
use super::dm_status::Mapped;
use super::report::Lv;
use crate::pool::serial_executor::Turns;
use crate::pool::subprocess::CommandError;

/// For so long it counts though nothing speaks against it.
const COUNTS: Duration = Duration::from_mins(1);

/// See the head of this file. Shared by all who ask LVM; by the groups' names.
#[derive(Clone, Debug, Default)]
pub(super) struct Said(Arc<Mutex<BTreeMap<String, Arc<OfGroup>>>>);

#[derive(Debug, Default)]
struct OfGroup {
    /// What is asked of the kernel about it.
    kernel: Turns,
    /// Changes begun and ended; what was asked for before one counts no more.
    changes: AtomicU64,
    last: Mutex<Last>,
    mended: Mutex<Option<Mended>>,
    starts: Mutex<Option<String>>,
}

#[derive(Debug, Default)]
enum Last {
    #[default]
    Nothing,
    Answer {
        at: Instant,
        changes: u64,
        mapped: Mapped,
        all: Vec<Lv>,
    },
    Failure {
        until: Instant,
        error: Arc<CommandError>,
    },
}

/// Two ways to ask LVM are the same whatever was said.
impl PartialEq for Said {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Said {}

impl Said {
    fn of(&self, group: &str) -> Arc<OfGroup> {
        let mut groups = lock(&self.0);
        Arc::clone(groups.entry(group.to_owned()).or_default())
    }

    /// For questions to the kernel about a group.
    pub(super) fn kernel(&self, group: &str) -> Turns {
        self.of(group).kernel.clone()
    }

    /// See [`Lvm::note`](super::command::Lvm::note).
    pub(super) fn note(&self, group: &str, mended: Mended) {
        *lock(&self.of(group).mended) = Some(mended);
    }

    /// See [`Lvm::mended`](super::command::Lvm::mended).
    pub(super) fn mended(&self, group: &str) -> Option<Mended> {
        lock(&self.of(group).mended).clone()
    }

    /// See [`Lvm::starts`](super::command::Lvm::starts).
    pub(super) fn starts(&self, group: &str, pool: Option<&str>) {
        *lock(&self.of(group).starts) = pool.map(str::to_owned);
    }

    /// See [`Lvm::starts`](super::command::Lvm::starts).
    pub(super) fn started(&self, group: &str) -> Option<String> {
        lock(&self.of(group).starts).clone()
    }

    /// Something is about to change in a group, or has.
    pub(super) fn forget(&self, group: &str) {
        self.of(group).changes.fetch_add(1, Ordering::AcqRel);
    }

    /// The volumes of a group. `mapped`: what the kernel shows now; `check`: refuses an answer that nothing may be concluded
    /// from, which is then not kept either; `ask`: asks LVM.
    pub(super) fn volumes(
        &self,
        group: &str,
        mapped: &Mapped,
        check: impl Fn(&[Lv]) -> Result<(), ThinError>,
        ask: impl FnOnce() -> Result<Vec<Lv>, CommandError>,
    ) -> Result<Vec<Lv>, ThinError> {
        // Held while LVM is asked: others wait for the same answer.
        let of = self.of(group);
        let mut last = lock(&of.last);
        let now = of.changes.load(Ordering::Acquire);
        match &*last {
            Last::Answer {
                at,
                changes,
                mapped: then,
                all,
            } if *changes == now
                && at.elapsed() < COUNTS
                && then.is_like(mapped, group)
                && check(all).is_ok() =>
            {
                return Ok(all.clone());
            }
            Last::Failure { until, error } if Instant::now() < *until => {
                return Err(CommandError::Shared(Arc::clone(error)).into());
            }
            Last::Nothing | Last::Answer { .. } | Last::Failure { .. } => *last = Last::Nothing,
        }
        let at = Instant::now();
        let all = ask().map_err(|error| {
            let error = Arc::new(error);
            *last = Last::Failure {
                until: Instant::now() + at.elapsed(),
                error: Arc::clone(&error),
            };
            CommandError::Shared(error)
        })?;
        check(&all)?;
        *last = Last::Answer {
            at,
            changes: now,
            mapped: mapped.clone(),
            all: all.clone(),
        };
        Ok(all)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::pool::lvm::dm_status::tests::mapped;

    fn lv() -> Lv {
        Lv {
            name: "thin".to_owned(),
            ..Lv::default()
        }
    }

    fn silence() -> CommandError {
        CommandError::Deadline {
            command: "lvs".to_owned(),
            seconds: 1,
        }
    }

    fn gone() -> ThinError {
        ThinError::Gone {
            group: "a".to_owned(),
            pool: "thin".to_owned(),
        }
    }

    #[test]
    fn lvm_is_asked_again_only_when_something_may_have_changed() {
        let (said, asked) = (Said::default(), Cell::new(0));
        let ask = |group: &str, devices: &str| {
            let found = said.volumes(
                group,
                &mapped(devices),
                |_| Ok(()),
                || {
                    asked.set(asked.get() + 1);
                    Ok(vec![lv()])
                },
            );
            assert_eq!(found.unwrap(), [lv()]);
            asked.get()
        };
        let before = "a-x: 0 8 thin 1 7\na-y: 0 8 thin 1 7";
        assert_eq!(ask("a", before), 1);
        assert_eq!(ask("b", ""), 2);
        let fuller = "a-x: 0 8 thin 9 9\na-y: 0 8 thin 1 7";
        assert_eq!(ask("a", fuller), 2, "only what it holds has changed");
        assert_eq!(ask("a", "a-x: 0 8 thin 1 7"), 3, "a device is gone");
        said.clone().forget("b");
        assert_eq!(ask("a", "a-x: 0 8 thin 1 7"), 3, "another group has changed");
        assert_eq!(ask("b", ""), 4, "Stor has changed something");
        // A change that began while LVM was being asked.
        said.forget("b");
        let raced = said.volumes(
            "b",
            &mapped(""),
            |_| Ok(()),
            || {
                said.forget("b");
                Ok(Vec::new())
            },
        );
        assert_eq!(raced.unwrap(), []);
        assert_eq!(ask("b", ""), 5);
    }

    #[test]
    fn an_answer_that_says_nothing_is_not_kept() {
        let said = Said::default();
        let ask = |all: Vec<Lv>| {
            let check = |all: &[Lv]| if all.is_empty() { Err(gone()) } else { Ok(()) };
            said.volumes("a", &mapped(""), check, || Ok(all))
        };
        ask(Vec::new()).unwrap_err();
        assert_eq!(ask(vec![lv()]).unwrap(), [lv()]);
        assert_eq!(ask(Vec::new()).unwrap(), [lv()], "this one is");
        // Good for another pool of the group.
        let other = said.volumes("a", &mapped(""), |_| Err(gone()), || Ok(Vec::new()));
        assert!(matches!(other, Err(ThinError::Gone { .. })));
    }

    #[test]
    fn who_waited_for_an_answer_that_did_not_come_does_not_wait_again() {
        let said = Said::default();
        let none = |_: &[Lv]| Ok(());
        said.volumes("a", &mapped(""), none, || Err(silence()))
            .unwrap_err();
        // As if it had taken long.
        let later = Instant::now() + Duration::from_hours(1);
        match &mut *lock(&said.of("a").last) {
            Last::Failure { until, .. } => *until = later,
            other => panic!("{other:?}"),
        }
        said.forget("a");
        let asked = Cell::new(false);
        let ask = || {
            asked.set(true);
            Ok(vec![lv()])
        };
        let error = said.volumes("a", &mapped(""), none, ask).unwrap_err();
        assert!(
            !asked.get() && error.to_string().contains("gave no answer"),
            "{error}"
        );
        match &mut *lock(&said.of("a").last) {
            Last::Failure { until, .. } => *until = Instant::now(),
            other => panic!("{other:?}"),
        }
        assert_eq!(
            said.volumes("a", &mapped(""), none, || Ok(vec![lv()])).unwrap(),
            [lv()]
        );
    }
}
