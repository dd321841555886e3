//! Cache of the last LVM report for each volume group.
//!
//! Each query starts a process that scans every disk. All callers for a group therefore share one query, and
//! it runs only when something may have changed: after Stor changes the group, when the kernel shows
//! different devices for it, and otherwise once per minute. External changes that affect no device, such as
//! tags, are not noticed in between.
//!
//! A failure is also cached, for as long as the failed query took. Callers that waited for that query do not
//! start another wait, and a pool scan with several queries waits only once.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use stor_host::lock;

use super::ThinError;
use super::crash_recovery::Repair;
use super::dm_status::DmStatus;
use super::report::Lv;
use crate::pool::serial_executor::SerialExecutor;
use crate::pool::subprocess::CommandError;

/// Maximum age of a cached report.
const CACHE_TTL: Duration = Duration::from_mins(1);
/// How long after the start of a [`Series`] a query waits for its end.
const SERIES_TIMEOUT: Duration = Duration::from_secs(20);

/// Cached LVM state by volume group name, shared by all callers.
#[derive(Clone, Debug, Default)]
pub(super) struct ReportCache(Arc<Mutex<BTreeMap<String, Arc<GroupState>>>>);

#[derive(Debug, Default)]
struct GroupState {
    /// Serializes the device-mapper queries for the group.
    kernel: SerialExecutor,
    /// Incremented at the start and end of each change. A report that was requested before an increment is
    /// stale.
    changes: AtomicU64,
    last: Mutex<LastResult>,
    last_repair: Mutex<Option<Repair>>,
    activating_pool: Mutex<Option<String>>,
    last_progress: Mutex<Option<Instant>>,
    /// The thread that runs a [`Series`], and its start.
    series: Mutex<Option<(ThreadId, Instant)>>,
    series_ended: Condvar,
}

impl GroupState {
    fn wait_for_series(&self) {
        let series = lock(&self.series);
        if let Some(awaited @ (owner, start)) = *series
            && owner != thread::current().id()
        {
            let timeout = SERIES_TIMEOUT.saturating_sub(start.elapsed());
            let is_running = |series: &mut Option<_>| *series == Some(awaited);
            drop(self.series_ended.wait_timeout_while(series, timeout, is_running));
        }
    }
}

/// Several changes in a row by one thread. The queries of other threads wait until it is dropped, because a query
/// delays the next change, which then outdates its result.
#[derive(Debug)]
pub(super) struct Series(Arc<GroupState>);

impl Drop for Series {
    fn drop(&mut self) {
        *lock(&self.0.series) = None;
        self.0.series_ended.notify_all();
    }
}

#[derive(Debug, Default)]
enum LastResult {
    #[default]
    Nothing,
    Report {
        at: Instant,
        changes: u64,
        mapped: DmStatus,
        all: Vec<Lv>,
    },
    Failure {
        until: Instant,
        error: Arc<CommandError>,
    },
}

/// Cached state does not affect the equality of two `Lvm` values.
impl PartialEq for ReportCache {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for ReportCache {}

impl ReportCache {
    fn of(&self, group: &str) -> Arc<GroupState> {
        let mut groups = lock(&self.0);
        Arc::clone(groups.entry(group.to_owned()).or_default())
    }

    /// The executor for the device-mapper queries of a group.
    pub(super) fn kernel(&self, group: &str) -> SerialExecutor {
        self.of(group).kernel.clone()
    }

    /// See [`Lvm::record_repair`](super::command::Lvm::record_repair).
    pub(super) fn record_repair(&self, group: &str, repair: Repair) {
        *lock(&self.of(group).last_repair) = Some(repair);
    }

    /// See [`Lvm::last_repair`](super::command::Lvm::last_repair).
    pub(super) fn last_repair(&self, group: &str) -> Option<Repair> {
        lock(&self.of(group).last_repair).clone()
    }

    /// Sets the result of [`Lvm::activating_pool`](super::command::Lvm::activating_pool).
    pub(super) fn set_activating_pool(&self, group: &str, pool: Option<&str>) {
        *lock(&self.of(group).activating_pool) = pool.map(str::to_owned);
    }

    /// See [`Lvm::activating_pool`](super::command::Lvm::activating_pool).
    pub(super) fn activating_pool(&self, group: &str) -> Option<String> {
        lock(&self.of(group).activating_pool).clone()
    }

    pub(super) fn record_progress(&self, group: &str) {
        *lock(&self.of(group).last_progress) = Some(Instant::now());
    }

    pub(super) fn last_progress(&self, group: &str) -> Option<Instant> {
        *lock(&self.of(group).last_progress)
    }

    /// Starts a series, unless the group has one.
    pub(super) fn start_series(&self, group: &str) -> Option<Series> {
        let state = self.of(group);
        let mut series = lock(&state.series);
        series.is_none().then(|| {
            *series = Some((thread::current().id(), Instant::now()));
            Series(Arc::clone(&state))
        })
    }

    /// Invalidates the group's cached report. Called before and after a change.
    pub(super) fn invalidate(&self, group: &str) {
        self.of(group).changes.fetch_add(1, Ordering::AcqRel);
    }

    /// The volumes of a group, from the cache or from `query`. `mapped` is the current device-mapper status.
    /// `check` rejects a report that is not reliable, and a rejected report is not cached.
    pub(super) fn volumes(
        &self,
        group: &str,
        mapped: &DmStatus,
        check: impl Fn(&[Lv]) -> Result<(), ThinError>,
        query: impl FnOnce() -> Result<Vec<Lv>, CommandError>,
    ) -> Result<Vec<Lv>, ThinError> {
        let state = self.of(group);
        state.wait_for_series();
        // Hold the lock during the query, so that other callers wait for the same result.
        let mut last = lock(&state.last);
        let now = state.changes.load(Ordering::Acquire);
        match &*last {
            LastResult::Report {
                at,
                changes,
                mapped: then,
                all,
            } if *changes == now
                && at.elapsed() < CACHE_TTL
                && then.has_same_layout(mapped, group)
                && check(all).is_ok() =>
            {
                return Ok(all.clone());
            }
            LastResult::Failure { until, error } if Instant::now() < *until => {
                return Err(CommandError::Shared(Arc::clone(error)).into());
            }
            LastResult::Nothing | LastResult::Report { .. } | LastResult::Failure { .. } => {
                *last = LastResult::Nothing;
            }
        }
        let at = Instant::now();
        let all = query().map_err(|error| {
            let error = Arc::new(error);
            *last = LastResult::Failure {
                until: Instant::now() + at.elapsed(),
                error: Arc::clone(&error),
            };
            CommandError::Shared(error)
        })?;
        check(&all)?;
        *last = LastResult::Report {
            at,
            changes: now,
            mapped: mapped.clone(),
            all: all.clone(),
        };
        Ok(all)
    }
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

    fn timeout_error() -> CommandError {
        CommandError::Timeout {
            command: "lvs".to_owned(),
            seconds: 1,
        }
    }

    fn group_missing() -> ThinError {
        ThinError::GroupMissing {
            group: "a".to_owned(),
            pool: "thin".to_owned(),
        }
    }

    #[test]
    fn lvm_is_queried_only_after_possible_change() {
        let (cache, queries) = (ReportCache::default(), Cell::new(0));
        let query = |group: &str, devices: &str| {
            let found = cache.volumes(
                group,
                &mapped(devices),
                |_| Ok(()),
                || {
                    queries.set(queries.get() + 1);
                    Ok(vec![lv()])
                },
            );
            assert_eq!(found.unwrap(), [lv()]);
            queries.get()
        };
        let before = "a-x: 0 8 thin 1 7\na-y: 0 8 thin 1 7";
        assert_eq!(query("a", before), 1);
        assert_eq!(query("b", ""), 2);
        let fuller = "a-x: 0 8 thin 9 9\na-y: 0 8 thin 1 7";
        assert_eq!(query("a", fuller), 2, "only the space usage changed");
        assert_eq!(query("a", "a-x: 0 8 thin 1 7"), 3, "a device was removed");
        cache.clone().invalidate("b");
        assert_eq!(query("a", "a-x: 0 8 thin 1 7"), 3, "another group has changed");
        assert_eq!(query("b", ""), 4, "Stor has changed something");
        // A change starts while the query is running.
        cache.invalidate("b");
        let raced = cache.volumes(
            "b",
            &mapped(""),
            |_| Ok(()),
            || {
                cache.invalidate("b");
                Ok(Vec::new())
            },
        );
        assert_eq!(raced.unwrap(), []);
        assert_eq!(query("b", ""), 5);
    }

    #[test]
    fn only_other_threads_wait_for_a_series() {
        let (cache, step) = (ReportCache::default(), AtomicU64::new(0));
        let step_of_query = || {
            let mut seen = 0;
            let query = || {
                seen = step.load(Ordering::SeqCst);
                Ok(Vec::new())
            };
            cache.volumes("a", &mapped(""), |_| Ok(()), query).unwrap();
            seen
        };
        let series = cache.start_series("a").unwrap();
        assert!(cache.start_series("a").is_none());
        thread::scope(|scope| {
            let other = scope.spawn(step_of_query);
            for number in 1..=50 {
                step.store(number, Ordering::SeqCst);
                assert_eq!(step_of_query(), number);
                cache.invalidate("a");
                thread::sleep(Duration::from_millis(1));
            }
            drop(series);
            assert_eq!(other.join().unwrap(), 50);
        });
    }

    #[test]
    fn rejected_report_is_not_cached() {
        let cache = ReportCache::default();
        let query = |all: Vec<Lv>| {
            let check = |all: &[Lv]| {
                if all.is_empty() {
                    Err(group_missing())
                } else {
                    Ok(())
                }
            };
            cache.volumes("a", &mapped(""), check, || Ok(all))
        };
        query(Vec::new()).unwrap_err();
        assert_eq!(query(vec![lv()]).unwrap(), [lv()]);
        assert_eq!(query(Vec::new()).unwrap(), [lv()], "an accepted report is cached");
        // The cached report is valid only for the other pool of the group.
        let other = cache.volumes("a", &mapped(""), |_| Err(group_missing()), || Ok(Vec::new()));
        std::assert_matches!(other, Err(ThinError::GroupMissing { .. }));
    }

    #[test]
    fn failed_query_is_cached_for_its_duration() {
        let cache = ReportCache::default();
        let none = |_: &[Lv]| Ok(());
        cache
            .volumes("a", &mapped(""), none, || Err(timeout_error()))
            .unwrap_err();
        // Simulate a slow query.
        let later = Instant::now() + Duration::from_hours(1);
        match &mut *lock(&cache.of("a").last) {
            LastResult::Failure { until, .. } => *until = later,
            other => panic!("{other:?}"),
        }
        cache.invalidate("a");
        let queried = Cell::new(false);
        let query = || {
            queried.set(true);
            Ok(vec![lv()])
        };
        let error = cache.volumes("a", &mapped(""), none, query).unwrap_err();
        assert!(
            !queried.get() && error.to_string().contains("timed out"),
            "{error}"
        );
        match &mut *lock(&cache.of("a").last) {
            LastResult::Failure { until, .. } => *until = Instant::now(),
            other => panic!("{other:?}"),
        }
        assert_eq!(
            cache.volumes("a", &mapped(""), none, || Ok(vec![lv()])).unwrap(),
            [lv()]
        );
    }
}
