//! Whether this node still leads, asked once for all who want to know at the same time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::task::JoinError;

/// Rounds of asking the others; one is under way at a time, and answers everybody who came before it began.
#[derive(Debug)]
pub(crate) struct Rounds {
    count: Arc<Count>,
    /// Where rounds are done, whoever asks: a caller whose threads have much to do, or who goes away, holds up nobody else.
    threads: Handle,
}

#[derive(Debug, Default)]
struct Count {
    /// How many have begun.
    begun: AtomicU64,
    /// The last that succeeded; held while one is under way.
    succeeded: Mutex<u64>,
}

impl Rounds {
    /// To be done on the present runtime.
    pub(crate) fn here() -> Self {
        Self {
            count: Arc::default(),
            threads: Handle::current(),
        }
    }

    /// Returns once a round has succeeded that began after this call: `round`, or that of somebody else. An error is that of
    /// `round` alone, which has to end by itself. Cancel-safe: a round that was begun answers the others.
    pub(crate) async fn after_now<E: Send + 'static>(
        &self,
        round: impl Future<Output = Result<(), E>> + Send + 'static,
    ) -> Result<Result<(), E>, JoinError> {
        let count = Arc::clone(&self.count);
        let before = count.begun.load(Ordering::SeqCst);
        let asked = async move {
            let mut succeeded = count.succeeded.lock().await;
            if *succeeded > before {
                return Ok(());
            }
            let number = count.begun.fetch_add(1, Ordering::SeqCst) + 1;
            round.await?;
            *succeeded = number;
            Ok(())
        };
        self.threads.spawn(asked).await
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::Arc;

    use tokio::sync::Semaphore;

    use super::*;

    /// Rounds that end when they are let, and are counted.
    #[derive(Debug)]
    struct Others {
        rounds: Rounds,
        asked: AtomicU64,
        let_go: Semaphore,
    }

    impl Others {
        fn new() -> Arc<Self> {
            Arc::new(Self {
                rounds: Rounds::here(),
                asked: AtomicU64::new(0),
                let_go: Semaphore::new(0),
            })
        }

        fn ask(self: &Arc<Self>) -> tokio::task::JoinHandle<Result<(), Infallible>> {
            let all = Arc::clone(self);
            tokio::spawn(async move {
                let others = Arc::clone(&all);
                let round = async move {
                    others.asked.fetch_add(1, Ordering::SeqCst);
                    others.let_go.acquire().await.unwrap().forget();
                    Ok(())
                };
                all.rounds.after_now(round).await.unwrap()
            })
        }

        async fn settle() {
            for _ in 0..100 {
                tokio::task::yield_now().await;
            }
        }
    }

    #[tokio::test]
    async fn whoever_comes_while_a_round_is_under_way_is_answered_by_the_next() {
        let others = Others::new();
        let first = others.ask();
        Others::settle().await;
        let late: Vec<_> = (0..100).map(|_| others.ask()).collect();
        Others::settle().await;
        others.let_go.add_permits(1);
        first.await.unwrap().unwrap();
        Others::settle().await;
        // What the first round heard may be older than they are.
        assert!(late.iter().all(|one| !one.is_finished()));
        others.let_go.add_permits(1);
        for one in late {
            one.await.unwrap().unwrap();
        }
        assert_eq!(others.asked.load(Ordering::SeqCst), 2);
    }

    #[tokio::test]
    async fn whoever_goes_away_or_is_slow_holds_up_nobody() {
        let others = Others::new();
        let first = others.ask();
        Others::settle().await;
        let second = others.ask();
        Others::settle().await;
        let third = others.ask();
        Others::settle().await;
        others.let_go.add_permits(1);
        first.await.unwrap().unwrap();
        Others::settle().await;
        // Its round is under way, and does for the third.
        second.abort();
        others.let_go.add_permits(1);
        third.await.unwrap().unwrap();
        assert_eq!(others.asked.load(Ordering::SeqCst), 2);

        // One that asks and is never run again.
        let all = Arc::clone(&others);
        let round = async move {
            all.let_go
                .acquire()
                .await
                .map(tokio::sync::SemaphorePermit::forget)
        };
        let mut slow = std::pin::pin!(others.rounds.after_now(round));
        let begun = std::future::poll_fn(|context| std::task::Poll::Ready(slow.as_mut().poll(context))).await;
        assert!(begun.is_pending());
        Others::settle().await;
        let next = others.ask();
        others.let_go.add_permits(2);
        next.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_round_that_failed_answers_nobody_else() {
        let rounds = Rounds::here();
        let (fail, failed) = tokio::sync::oneshot::channel::<()>();
        let first = rounds.after_now(async move {
            failed.await.unwrap();
            Err("the first hears nobody")
        });
        let second = rounds.after_now(async { Err("nor does the second") });
        let (first, second, ()) = tokio::join!(first, second, async { fail.send(()).unwrap() });
        assert_eq!(
            (first.unwrap(), second.unwrap()),
            (Err("the first hears nobody"), Err("nor does the second"))
        );
        rounds
            .after_now(async { Ok::<_, &str>(()) })
            .await
            .unwrap()
            .unwrap();
    }
}
