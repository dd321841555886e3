//! Whether the satellite at the other end of an open session still runs.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The state that a session shares with those that want to replace it.
#[derive(Debug)]
pub(crate) struct Liveness {
    /// Cancelled when the session has ended or must end.
    pub(crate) ended: CancellationToken,
    heard: Mutex<Instant>,
    /// The number of the last probe that was requested.
    requested: watch::Sender<u64>,
    /// The number of the last probe that the satellite answered.
    answered: watch::Sender<u64>,
}

/// The result of [`Liveness::probe`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Probed {
    /// The satellite answered on this session after the probe began.
    Alive,
    /// The session has ended.
    Ended,
    /// Neither happened in time.
    NoAnswer,
}

impl Liveness {
    pub(super) fn new() -> Self {
        Self {
            ended: CancellationToken::new(),
            heard: Mutex::new(Instant::now()),
            requested: watch::Sender::new(0),
            answered: watch::Sender::new(0),
        }
    }

    /// Records that a message has arrived.
    pub(crate) fn hear(&self) {
        *self.heard.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
    }

    /// The time since the last message.
    pub(crate) fn silence(&self) -> Duration {
        self.heard
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .elapsed()
    }

    /// The numbers of the probes that the session is to send. Concurrent probes are coalesced.
    pub(crate) fn requests(&self) -> watch::Receiver<u64> {
        self.requested.subscribe()
    }

    /// Records the answer to a probe.
    pub(crate) fn answer(&self, number: u64) {
        self.answered.send_replace(number);
    }

    /// Asks the satellite for an answer. Unlike a heartbeat, an answer cannot have been waiting in a buffer.
    pub(crate) async fn probe(&self, timeout: Duration) -> Probed {
        let mut number = 0;
        self.requested.send_modify(|last| {
            *last += 1;
            number = *last;
        });
        let mut answered = self.answered.subscribe();
        tokio::select! {
            biased;
            () = self.ended.cancelled() => Probed::Ended,
            _ = answered.wait_for(|last| *last >= number) => Probed::Alive,
            () = tokio::time::sleep(timeout) => Probed::NoAnswer,
        }
    }
}
