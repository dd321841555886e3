//! The state of a schedule, which also depends on its volumes, snapshots and jobs.

use jiff::Timestamp;
use sqlx::SqliteConnection;
use stor_api::objects::{Schedule, ScheduleState};
use stor_catalogue::{Loading, schedule};
use stor_decisions::status;

use crate::cluster::ReadView;

/// Maximum number of failed volumes that a schedule lists.
const MAX_LISTED_FAILURES: u64 = 20;

/// Builds the API object without its counts, which the health checks do not need.
pub fn summary<'a>(conn: &'a mut SqliteConnection, row: &'a schedule::Schedule) -> Loading<'a, Schedule> {
    Box::pin(async move {
        let failures = schedule::failures(conn, row.id, MAX_LISTED_FAILURES).await?;
        let mut summary = status::schedule(row, &failures, Timestamp::now());
        for failure in &mut summary.failures {
            let volume = stor_catalogue::volume::volume_named(conn, &failure.volume).await?;
            failure.claim = volume.and_then(|volume| volume.claim());
        }
        // A run without volumes must not interrupt the warning.
        if !row.spec.paused && failures.is_empty() && schedule::matches_nothing(conn, row).await? {
            summary.state = ScheduleState::Empty;
        } else if schedule::is_running(conn, row).await? {
            summary.state = ScheduleState::Running;
        }
        Ok(summary)
    })
}

/// Loads all schedules for the health checks.
pub async fn summaries(view: &mut ReadView) -> sqlx::Result<Vec<Schedule>> {
    let mut all = Vec::new();
    for row in schedule::schedules(view.rows()).await? {
        all.push(summary(view.rows(), &row).await?);
    }
    Ok(all)
}
