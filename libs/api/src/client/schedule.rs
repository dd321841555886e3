//! Calls for snapshot schedules. They are not variants of [`super::Wish`], because callers may match that enum
//! exhaustively.

use reqwest::Method;

use super::mutation::{body, segment};
use super::{Client, Error, Filter};
use crate::objects::{Plan, Schedule, ScheduleSpec};

const SCHEDULES: &str = "/api/v1/schedules";

impl Client {
    /// All snapshot schedules.
    pub async fn schedules(&self) -> Result<Vec<Schedule>, Error> {
        self.list(SCHEDULES, &Filter::default()).await
    }

    /// One snapshot schedule.
    pub async fn schedule(&self, name: &str) -> Result<Schedule, Error> {
        self.get(&path_of(name)).await
    }

    /// Creates a snapshot schedule.
    pub async fn create_schedule(&self, spec: &ScheduleSpec) -> Result<Schedule, Error> {
        self.call(&Method::POST, SCHEDULES, body(spec))
            .await?
            .read(SCHEDULES)
    }

    /// Dry run of [`Client::create_schedule`].
    pub async fn plan_schedule(&self, spec: &ScheduleSpec) -> Result<Plan, Error> {
        let path = format!("{SCHEDULES}?dry_run=true");
        self.call(&Method::POST, &path, body(spec)).await?.read(&path)
    }

    /// Deletes a snapshot schedule. Its snapshots are kept.
    pub async fn delete_schedule(&self, name: &str) -> Result<(), Error> {
        match self.call(&Method::DELETE, &path_of(name), None).await {
            // An earlier attempt of this call may have deleted the schedule.
            Ok(_) | Err(Error::NotFound { retried: true, .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Dry run of [`Client::delete_schedule`].
    pub async fn plan_schedule_deletion(&self, name: &str) -> Result<Plan, Error> {
        let path = format!("{}?dry_run=true", path_of(name));
        self.call(&Method::DELETE, &path, None).await?.read(&path)
    }
}

fn path_of(name: &str) -> String {
    format!("{SCHEDULES}/{}", segment(name))
}
