//! Liveness detection for the satellite of an open session.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use stor_host::lock;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The liveness state of a session, shared with new sessions that want to replace it.
#[derive(Debug)]
pub(crate) struct Liveness {
    /// Cancelled when the session has ended or must end.
    pub(crate) ended: CancellationToken,
    last_message: Mutex<Instant>,
    /// The number of the last probe that was requested.
    requested: watch::Sender<u64>,
    /// The number of the last probe that the satellite answered.
    answered: watch::Sender<u64>,
}

/// The result of [`Liveness::probe`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ProbeResult {
    /// The satellite answered on this session after the probe began.
    Alive,
    /// The session has ended.
    Ended,
    /// The probe timed out.
    TimedOut,
}

impl Liveness {
    pub(super) fn new() -> Self {
        Self {
            ended: CancellationToken::new(),
            last_message: Mutex::new(Instant::now()),
            requested: watch::Sender::new(0),
            answered: watch::Sender::new(0),
        }
    }

    /// Records that a message has arrived.
    pub(crate) fn record_message(&self) {
        *lock(&self.last_message) = Instant::now();
    }

    /// The time since the last message.
    pub(crate) fn silence(&self) -> Duration {
        lock(&self.last_message).elapsed()
    }

    /// Subscribes to the numbers of the probes that the session must send. Concurrent probes are coalesced.
    pub(crate) fn requests(&self) -> watch::Receiver<u64> {
        self.requested.subscribe()
    }

    /// Records the response to a probe.
    pub(crate) fn record_response(&self, number: u64) {
        self.answered.send_replace(number);
    }

    /// Sends a probe to the satellite and waits for the response. Unlike a heartbeat, the response cannot be
    /// an old message that was waiting in a buffer.
    pub(crate) async fn probe(&self, timeout: Duration) -> ProbeResult {
        let mut number = 0;
        self.requested.send_modify(|last| {
            *last += 1;
            number = *last;
        });
        let mut answered = self.answered.subscribe();
        tokio::select! {
            biased;
            () = self.ended.cancelled() => ProbeResult::Ended,
            _ = answered.wait_for(|last| *last >= number) => ProbeResult::Alive,
            () = tokio::time::sleep(timeout) => ProbeResult::TimedOut,
        }
    }
}
