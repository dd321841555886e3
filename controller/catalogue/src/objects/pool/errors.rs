//! The totals of a pool's checksum errors.

use serde::{Deserialize, Serialize};

use super::Pool;
use crate::Time;
use crate::context::{Apply, ApplyResult};
use crate::db::{Json, statements};
use crate::objects::checksums::format_sectors;
use crate::objects::pool;
use crate::outcome::{Kind, Object, Outcome};

statements! {
    SET_POOL_ERRORS = "UPDATE pools SET errors = ? WHERE name = ? AND node = ?";
}

/// The checksum errors of a pool since a user cleared them or its disk was replaced.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PoolErrors {
    /// Number of damaged sectors.
    pub errors: u64,
    /// Number of those that were rewritten.
    pub repairs: u64,
    /// When the latest error was recorded.
    pub last: Option<Time>,
    /// An event has announced errors, and none has announced their repair.
    pub announced: bool,
    /// The node's counters up to which the totals are complete.
    pub counted: PoolCounters,
}

impl PoolErrors {
    /// Adds what `counters` have gained. Returns the number of new errors.
    pub(crate) fn count(&mut self, counters: &PoolCounters) -> u64 {
        let mut before = std::mem::replace(&mut self.counted, counters.clone());
        if before.process != counters.process || before.errors > counters.errors {
            before = PoolCounters::default();
        }
        let errors = counters.errors - before.errors;
        let repairs = counters.repairs.saturating_sub(before.repairs);
        self.errors = self.errors.saturating_add(errors);
        self.repairs = self.repairs.saturating_add(repairs).min(self.errors);
        errors
    }
}

/// The counters of a pool in one run of its satellite.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PoolCounters {
    /// The ID of the satellite process.
    pub process: String,
    /// Number of damaged sectors.
    pub errors: u64,
    /// Number of those that were rewritten.
    pub repairs: u64,
}

/// The arguments of [`crate::Action::PoolErrorsObserved`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PoolErrorsObserved {
    /// Pool name.
    pub name: String,
    /// Node name.
    pub node: String,
    /// The counters that the node reports.
    pub counters: PoolCounters,
}

/// The arguments of [`crate::Action::ClearPoolErrors`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClearPoolErrors {
    /// Pool name.
    pub name: String,
    /// Node name.
    pub node: String,
}

impl Apply<'_> {
    pub(crate) async fn pool_errors_observed(&mut self, args: &PoolErrorsObserved) -> ApplyResult {
        let PoolErrorsObserved { name, node, counters } = args;
        let (
            Pool {
                errors: before,
                replicas,
                ..
            },
            object,
        ) = self.pool_with_errors(name, node).await?;
        let mut totals = before.clone();
        if replicas == 0 && before == PoolErrors::default() {
            // A pool that has held no replica has no errors, so these belong to a deleted one.
            totals.counted.clone_from(counters);
        }
        if totals.count(counters) > 0 {
            totals.last = Some(self.at.clone());
            // A failing disk must not displace all other events: one each hour, and one when the total doubles.
            if before.last.as_ref().and_then(hour) != hour(self.at)
                || before.errors.checked_ilog2() != totals.errors.checked_ilog2()
            {
                totals.announced = true;
                let message = format!(
                    "Pool {name} on node {node} has returned wrong data for {} in total.",
                    format_sectors(totals.errors)
                );
                self.warn("checksum-error", &object, &message).await?;
            }
        }
        if totals.announced && totals.repairs > before.repairs {
            totals.announced = false;
            let message = format!(
                "Pool {name} on node {node}: {} of {} with wrong data rewritten.",
                totals.repairs,
                format_sectors(totals.errors)
            );
            self.info("checksum-repaired", &object, &message).await?;
        }
        self.store_pool_errors(name, node, &totals).await
    }

    pub(crate) async fn clear_pool_errors(&mut self, args: &ClearPoolErrors) -> ApplyResult {
        let (Pool { errors: before, .. }, _) = self.pool_with_errors(&args.name, &args.node).await?;
        if before.errors == 0 {
            return Ok(Outcome::Unchanged);
        }
        let cleared = PoolErrors {
            counted: before.counted,
            ..PoolErrors::default()
        };
        self.store_pool_errors(&args.name, &args.node, &cleared).await
    }

    async fn pool_with_errors(&mut self, name: &str, node: &str) -> ApplyResult<(Pool, Object)> {
        let object = Object::new(Kind::Pool, format!("{name} on {node}"));
        match pool::pool(self.conn, name, node).await? {
            Some(pool) => Ok((pool, object)),
            None => Err(object.not_found()),
        }
    }

    async fn store_pool_errors(&mut self, name: &str, node: &str, totals: &PoolErrors) -> ApplyResult {
        self.run(SET_POOL_ERRORS, (Json(totals), name, node)).await?;
        Ok(Outcome::Changed)
    }
}

/// The part of an RFC 3339 time up to the hour.
fn hour(time: &Time) -> Option<&str> {
    time.as_str().split(':').next()
}
