//! Goals, and the loop that polls them.
//!
//! A goal is a pure function of API objects that returns a [`GoalState`]. An object that was not found is `None`.

use std::fmt;
use std::time::Duration;

use stor_api::calls::Call;
use tokio::time::Instant;

use crate::transport::Transport;

/// The first pause between two polls. It is short because a create or an attach takes only tens of milliseconds.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a goal may be [failing](GoalState::Failing). A fault that lasts this long, such as a full pool or a broken
/// disk, is unlikely to end soon.
const FAILING_TIMEOUT: Duration = Duration::from_secs(5);

/// How far an operation has got.
#[derive(Clone, Debug, PartialEq)]
pub enum GoalState<T> {
    /// It is complete.
    Done(T),
    /// It is in progress: what it does or waits for and, if known, the percentage completed (0 to 100).
    Pending(String, Option<f64>),
    /// It has met a fault that may pass by itself.
    Failing(Fault),
    /// It will not complete by itself.
    Failed(Fault),
}

impl<T> GoalState<T> {
    /// The state of an operation that waits for the `reason` that an object gives, or else for `otherwise`.
    pub fn pending(reason: &str, otherwise: &str) -> Self {
        Self::Pending(
            if reason.is_empty() { otherwise } else { reason }.to_owned(),
            None,
        )
    }

    /// Continues with another goal when this one is reached.
    pub fn and_then<U>(self, next: impl FnOnce(T) -> GoalState<U>) -> GoalState<U> {
        match self {
            Self::Done(value) => next(value),
            Self::Pending(status, percent) => GoalState::Pending(status, percent),
            Self::Failing(fault) => GoalState::Failing(fault),
            Self::Failed(fault) => GoalState::Failed(fault),
        }
    }
}

/// Why an operation does not complete.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fault {
    /// Another request has undone the operation. Otherwise something is broken.
    pub is_cancelled: bool,
    /// What has failed.
    pub title: String,
    /// The cause; may be empty.
    pub detail: String,
    /// What to do; may be empty.
    pub remedy: String,
}

impl Fault {
    pub(crate) fn new(title: String, detail: &str) -> Self {
        Self {
            title,
            detail: detail.to_owned(),
            ..Self::default()
        }
    }

    pub(crate) fn cancelled(title: String, detail: &str) -> Self {
        Self {
            is_cancelled: true,
            ..Self::new(title, detail)
        }
    }

    pub(crate) fn remedy(self, remedy: impl Into<String>) -> Self {
        let remedy = remedy.into();
        Self { remedy, ..self }
    }
}

/// Shows the title and the cause.
impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.detail.is_empty() { "" } else { ": " };
        write!(f, "{}{separator}{}", self.title, self.detail)
    }
}

/// Why a wait has ended without its goal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unmet {
    /// The deadline has passed, and the operation continues. Holds its last status.
    TimedOut(String),
    /// See [`GoalState::Failed`].
    Failed(Fault),
}

/// The pace and the deadline of a wait.
#[derive(Debug)]
pub struct Poller {
    start: Instant,
    deadline: Option<Instant>,
    interval: Duration,
    failing_since: Option<Instant>,
}

impl Poller {
    /// Starts a wait of at most `timeout`.
    pub fn new(timeout: Duration) -> Self {
        let start = Instant::now();
        Self {
            start,
            deadline: start.checked_add(timeout),
            interval: MIN_POLL_INTERVAL,
            failing_since: None,
        }
    }

    /// Starts a wait that ends at `deadline`.
    pub fn ending_at(deadline: impl Into<Instant>) -> Self {
        Self {
            deadline: Some(deadline.into()),
            ..Self::endless()
        }
    }

    /// Starts a wait whose caller decides when it ends.
    pub fn endless() -> Self {
        Self::new(Duration::MAX)
    }

    /// The time since the wait began.
    pub fn elapsed(&self) -> Duration {
        self.start.elapsed()
    }

    /// Sleeps until the next poll, which is at the deadline at the latest. Returns false if that has passed. Cancel-safe.
    pub async fn pause(&mut self) -> bool {
        let remaining = self
            .deadline
            .map_or(Duration::MAX, |deadline| deadline - Instant::now());
        if remaining.is_zero() {
            return false;
        }
        tokio::time::sleep(self.interval.min(remaining)).await;
        self.interval = (self.interval * 3 / 2).min(MAX_POLL_INTERVAL);
        true
    }

    /// Takes the result of one poll. Returns `None` when it is time for the next. Cancel-safe.
    pub async fn step<T>(&mut self, state: GoalState<T>) -> Result<Option<T>, Unmet> {
        let status = match state {
            GoalState::Done(value) => return Ok(Some(value)),
            GoalState::Pending(status, _) => {
                self.failing_since = None;
                status
            }
            GoalState::Failing(fault)
                if self.failing_since.get_or_insert_with(Instant::now).elapsed() < FAILING_TIMEOUT =>
            {
                fault.to_string()
            }
            GoalState::Failing(fault) | GoalState::Failed(fault) => return Err(Unmet::Failed(fault)),
        };
        if self.pause().await {
            Ok(None)
        } else {
            Err(Unmet::TimedOut(status))
        }
    }

    /// Reads an object until it reaches `goal`. The outer error is that of a read. Cancel-safe.
    pub async fn watch<A: Transport, R: Send, T>(
        &mut self,
        api: &A,
        read: Call<R>,
        goal: impl Fn(Option<R>) -> GoalState<T>,
    ) -> Result<Result<T, Unmet>, A::Error> {
        loop {
            let state = goal(api.find(read.clone()).await?);
            if let Some(result) = self.step(state).await.transpose() {
                return Ok(result);
            }
        }
    }

    /// Calls `poll` until its goal is reached. The outer error is that of `poll`. Cancel-safe if `poll` is.
    pub async fn until<T, E>(
        &mut self,
        mut poll: impl AsyncFnMut() -> Result<GoalState<T>, E>,
    ) -> Result<Result<T, Unmet>, E> {
        loop {
            let state = poll().await?;
            if let Some(result) = self.step(state).await.transpose() {
                return Ok(result);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    /// Polls for a minute. `state` gets the seconds since the start.
    async fn outcome(state: impl Fn(u64) -> GoalState<u64>) -> Result<u64, Unmet> {
        let (mut poller, start) = (Poller::new(Duration::from_mins(1)), Instant::now());
        let Ok(result) = poller
            .until(async || Ok::<_, Infallible>(state(start.elapsed().as_secs())))
            .await;
        result
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_poll_is_at_the_deadline() {
        let done_at = |end| {
            move |now| match now {
                now if now >= end => GoalState::Done(now),
                _ => GoalState::pending("", "copying"),
            }
        };
        assert_eq!(outcome(done_at(60)).await, Ok(60));
        assert_eq!(outcome(done_at(61)).await, Err(Unmet::TimedOut("copying".into())));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_lasting_fault_is_a_failure() {
        let fault = Fault::new("the pool is full".into(), "");
        let failing = |period: u64| {
            let fault = fault.clone();
            move |now: u64| match now {
                30.. => GoalState::Done(now),
                _ if now.is_multiple_of(period) => GoalState::pending("", "creating"),
                _ => GoalState::Failing(fault.clone()),
            }
        };
        assert_eq!(outcome(failing(4)).await, Ok(30));
        assert_eq!(outcome(failing(8)).await, Err(Unmet::Failed(fault.clone())));
    }
}
