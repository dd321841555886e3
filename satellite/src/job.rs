//! A long task of the agent on a thread of its own: a backup, a fill, a rebuild, a check of a snapshot or of an import.
//!
//! The agent polls its jobs. A job has an outcome only when its thread has ended, so that its files are closed by then.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;
use tokio::time::Instant;

/// The niceness of the threads that transfer backups.
const NICENESS: i32 = 10;

/// What a job's thread shares with the agent.
#[derive(Debug, Default)]
pub(crate) struct Signals {
    is_stopped: AtomicBool,
    stop: Notify,
    progress: AtomicU64,
}

impl Signals {
    /// Whether the job must end. That also wakes a parked thread.
    pub(crate) fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }

    /// Returns when the job must end.
    pub(crate) async fn stopped(&self) {
        self.stop.notified().await;
    }

    /// Tells the offset that the job has reached.
    pub(crate) fn advance(&self, offset: u64) {
        self.progress.store(offset, Ordering::Relaxed);
    }
}

/// The handle of a job. Dropping it stops the job, without waiting for that.
#[derive(Debug)]
pub(crate) struct Job<T = (), E = String> {
    signals: Arc<Signals>,
    /// `None` if it could not be started.
    thread: Option<JoinHandle<()>>,
    outcome: Arc<OnceLock<Result<T, E>>>,
}

impl<T: Send + Sync + 'static, E: From<String> + Send + Sync + 'static> Job<T, E> {
    /// Runs `work` on a new thread. A failure to start it, and a panic, are outcomes like its own errors.
    pub(crate) fn start(
        name: &str,
        work: impl FnOnce(&Arc<Signals>) -> Result<T, E> + Send + 'static,
    ) -> Self {
        let (signals, outcome) = (Arc::<Signals>::default(), Arc::new(OnceLock::new()));
        let own = (Arc::clone(&signals), Arc::clone(&outcome));
        let thread = thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || drop(own.1.set(work(&own.0))))
            .map_err(|error| outcome.set(Err(format!("cannot start a thread: {error}").into())))
            .ok();
        Self {
            signals,
            thread,
            outcome,
        }
    }

    /// How the job has ended.
    pub(crate) fn outcome(&self) -> Option<&Result<T, E>> {
        let panicked = || Err("the job's thread ended unexpectedly".to_owned().into());
        (!self.is_running()).then(|| self.outcome.get_or_init(panicked))
    }
}

impl<T, E> Job<T, E> {
    pub(crate) fn is_running(&self) -> bool {
        self.thread.as_ref().is_some_and(|thread| !thread.is_finished())
    }

    /// See [`Signals::advance`].
    pub(crate) fn progress(&self) -> u64 {
        self.signals.progress.load(Ordering::Relaxed)
    }

    pub(crate) fn stop(&self) {
        self.signals.is_stopped.store(true, Ordering::Relaxed);
        self.signals.stop.notify_one();
        self.thread.iter().for_each(|thread| thread.thread().unpark());
    }
}

impl<T, E> Drop for Job<T, E> {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Gives a job's thread a runtime and a low priority, so that compression and transfers delay neither the agent nor the
/// replica server.
pub(crate) fn background_runtime(name: &str) -> Result<Runtime, String> {
    // On Linux this applies to the calling thread and to the threads that it starts.
    if let Err(error) = rustix::process::setpriority_process(None, NICENESS) {
        tracing::debug!(%error, "cannot lower the priority of a job");
    }
    let runtime = Builder::new_current_thread()
        .enable_all()
        .thread_name(name)
        .build();
    runtime.map_err(|error| format!("cannot start a runtime: {error}"))
}

/// When a job that has ended may run again. The delay doubles each time, so that one that keeps failing does not starve
/// the others.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Retry {
    pub(crate) delay: Duration,
    at: Option<Instant>,
}

impl Retry {
    /// Starts the next delay, which is between two bounds.
    pub(crate) fn postpone(&mut self, (first, limit): (Duration, Duration)) {
        self.delay = (self.delay * 2).clamp(first, limit);
        self.at = Some(Instant::now() + self.delay);
    }

    pub(crate) fn is_due(&self) -> bool {
        self.at.is_none_or(|at| at <= Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use stor_test_support::wait::wait_for;

    use super::*;

    #[test]
    fn panic_is_a_failure() {
        let job: Job = Job::start("panics", |_| panic!("a bug"));
        assert!(wait_for("the end", || job.outcome().cloned()).is_err());
    }

    #[test]
    fn stop_wakes_a_parked_job() {
        let job: Job<u8> = Job::start("parks", |signals| {
            while !signals.is_stopped() {
                thread::park();
            }
            Ok(7)
        });
        assert_eq!(job.outcome(), None);
        job.stop();
        assert_eq!(wait_for("the end", || job.outcome().cloned()), Ok(7));
    }
}
