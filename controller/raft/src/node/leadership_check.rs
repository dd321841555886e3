//! Batched leadership checks: concurrent callers share one round trip to a majority.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::task::JoinError;

/// Runs leadership checks in rounds, one at a time. A successful round satisfies all callers that arrived
/// before it started.
#[derive(Debug)]
pub(crate) struct LeadershipChecks {
    count: Arc<RoundCounters>,
    /// The runtime on which all rounds run, so that a caller on a busy runtime or a cancelled caller does not
    /// delay other callers.
    runtime: Handle,
}

#[derive(Debug, Default)]
struct RoundCounters {
    /// Number of rounds that have started.
    started: AtomicU64,
    /// Number of the last successful round. The lock is held while a round is in progress.
    succeeded: Mutex<u64>,
}

impl LeadershipChecks {
    /// Creates an instance whose rounds run on the current runtime.
    pub(crate) fn on_current_runtime() -> Self {
        Self {
            count: Arc::default(),
            runtime: Handle::current(),
        }
    }

    /// Returns once a round that started after this call has succeeded. That round is either `round` or
    /// another caller's. An error always comes from `round`, which must enforce its own timeout. Cancel-safe:
    /// a round that has started still completes for the other callers.
    pub(crate) async fn confirm<E: Send + 'static>(
        &self,
        round: impl Future<Output = Result<(), E>> + Send + 'static,
    ) -> Result<Result<(), E>, JoinError> {
        let count = Arc::clone(&self.count);
        let before = count.started.load(Ordering::SeqCst);
        let task = async move {
            let mut succeeded = count.succeeded.lock().await;
            if *succeeded > before {
                return Ok(());
            }
            let number = count.started.fetch_add(1, Ordering::SeqCst) + 1;
            round.await?;
            *succeeded = number;
            Ok(())
        };
        self.runtime.spawn(task).await
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::Arc;

    use tokio::sync::Semaphore;

    use super::*;

    /// Test fixture that counts rounds and blocks each one until the test releases it.
    #[derive(Debug)]
    struct FakeQuorum {
        rounds: LeadershipChecks,
        started: AtomicU64,
        release: Semaphore,
    }

    impl FakeQuorum {
        fn new() -> Arc<Self> {
            Arc::new(Self {
                rounds: LeadershipChecks::on_current_runtime(),
                started: AtomicU64::new(0),
                release: Semaphore::new(0),
            })
        }

        fn spawn_check(self: &Arc<Self>) -> tokio::task::JoinHandle<Result<(), Infallible>> {
            let all = Arc::clone(self);
            tokio::spawn(async move {
                let quorum = Arc::clone(&all);
                let round = async move {
                    quorum.started.fetch_add(1, Ordering::SeqCst);
                    quorum.release.acquire().await.unwrap().forget();
                    Ok(())
                };
                all.rounds.confirm(round).await.unwrap()
            })
        }

        async fn settle() {
            for _ in 0..100 {
                tokio::task::yield_now().await;
            }
        }
    }

    #[tokio::test]
    async fn callers_arriving_during_a_round_share_the_next_round() {
        let quorum = FakeQuorum::new();
        let first = quorum.spawn_check();
        FakeQuorum::settle().await;
        let late: Vec<_> = (0..100).map(|_| quorum.spawn_check()).collect();
        FakeQuorum::settle().await;
        quorum.release.add_permits(1);
        first.await.unwrap().unwrap();
        FakeQuorum::settle().await;
        // The result of the first round may predate the late callers.
        assert!(late.iter().all(|one| !one.is_finished()));
        quorum.release.add_permits(1);
        for one in late {
            one.await.unwrap().unwrap();
        }
        assert_eq!(quorum.started.load(Ordering::SeqCst), 2);
    }

    #[tokio::test]
    async fn cancelled_or_slow_caller_does_not_block_others() {
        let quorum = FakeQuorum::new();
        let first = quorum.spawn_check();
        FakeQuorum::settle().await;
        let second = quorum.spawn_check();
        FakeQuorum::settle().await;
        let third = quorum.spawn_check();
        FakeQuorum::settle().await;
        quorum.release.add_permits(1);
        first.await.unwrap().unwrap();
        FakeQuorum::settle().await;
        // The second caller's round is in progress and also satisfies the third caller.
        second.abort();
        quorum.release.add_permits(1);
        third.await.unwrap().unwrap();
        assert_eq!(quorum.started.load(Ordering::SeqCst), 2);

        // A caller that is polled once and never again.
        let all = Arc::clone(&quorum);
        let round = async move {
            all.release
                .acquire()
                .await
                .map(tokio::sync::SemaphorePermit::forget)
        };
        let mut slow = std::pin::pin!(quorum.rounds.confirm(round));
        let first_poll =
            std::future::poll_fn(|context| std::task::Poll::Ready(slow.as_mut().poll(context))).await;
        assert!(first_poll.is_pending());
        FakeQuorum::settle().await;
        let next = quorum.spawn_check();
        quorum.release.add_permits(2);
        next.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn failed_round_does_not_affect_other_callers() {
        let rounds = LeadershipChecks::on_current_runtime();
        let (fail, failed) = tokio::sync::oneshot::channel::<()>();
        let first = rounds.confirm(async move {
            failed.await.unwrap();
            Err("first round failed")
        });
        let second = rounds.confirm(async { Err("second round failed") });
        let (first, second, ()) = tokio::join!(first, second, async { fail.send(()).unwrap() });
        assert_eq!(
            (first.unwrap(), second.unwrap()),
            (Err("first round failed"), Err("second round failed"))
        );
        rounds
            .confirm(async { Ok::<_, &str>(()) })
            .await
            .unwrap()
            .unwrap();
    }
}
