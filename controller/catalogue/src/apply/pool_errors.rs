//! The totals of a pool's checksum errors.

use super::{Apply, ApplyResult};
use crate::checksums::{PoolErrors, format_sectors};
use crate::command::{ClearPoolErrors, PoolErrorsObserved};
use crate::db::Json;
use crate::outcome::{Kind, Object, Outcome};
use crate::row::Pool;
use crate::{load, sql};

/// The part of an RFC 3339 time up to the hour.
fn hour(time: &str) -> Option<&str> {
    time.split(':').next()
}

impl Apply<'_> {
    pub(super) async fn pool_errors_observed(&mut self, args: &PoolErrorsObserved) -> ApplyResult {
        let PoolErrorsObserved { name, node, counters } = args;
        let (
            Pool {
                errors: before,
                replicas,
                ..
            },
            object,
        ) = self.pool_with_errors(name, node).await?;
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        let mut totals = before.clone();
        if replicas == 0 && before == PoolErrors::default() {
            // A satellite counts by path, so these errors belong to a deleted pool.
            totals.counted.clone_from(counters);
        }
        if totals.count(counters) > 0 {
            totals.last = Some(self.at.to_owned());
            // A failing disk must not displace all other events: one each hour, and one when the total doubles.
            if before.last.as_deref().and_then(hour) != hour(self.at)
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

    pub(super) async fn clear_pool_errors(&mut self, args: &ClearPoolErrors) -> ApplyResult {
        let (Pool { errors: before, .. }, _) = self.pool_with_errors(&args.name, &args.node).await?;
        if before.errors == 0 {
            return Ok(Outcome::Unchanged);
        }
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        let cleared = PoolErrors {
            counted: before.counted,
            ..PoolErrors::default()
        };
        self.store_pool_errors(&args.name, &args.node, &cleared).await
    }

    async fn pool_with_errors(&mut self, name: &str, node: &str) -> ApplyResult<(Pool, Object)> {
        let object = Object::new(Kind::Pool, format!("{name} on {node}"));
        match load::pool(self.conn, name, node).await? {
            Some(pool) => Ok((pool, object)),
            None => Err(object.not_found()),
        }
    }

    async fn store_pool_errors(&mut self, name: &str, node: &str, totals: &PoolErrors) -> ApplyResult {
        self.run(sql::damage::SET_POOL_ERRORS, (Json(totals), name, node))
            .await?;
        Ok(Outcome::Changed)
    }
}
