//! The client's side of a transfer's life: renewal, retries, interruption and the end.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use stor_api::client::{Client, Error};
use stor_api::transfer::{Transfer, TransferState};
use tokio::signal::unix::{SignalKind, signal};

use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::output::Output;
use crate::output::progress::Progress;
use crate::wait::Poller;

/// Interval between renewals. The leader lets another import take the name after 10 s without one.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// How long a transfer waits for the controllers or for a node. It covers an election or a reboot.
const OUTAGE_TIMEOUT: Duration = Duration::from_mins(5);
/// Time limit for ending a transfer. If it is missed, the leader ends the transfer.
const END_TIMEOUT: Duration = Duration::from_secs(10);

/// One import or export.
pub(super) struct Session<'a> {
    pub(super) id: String,
    pub(super) client: &'a Client,
    out: &'a Output,
    operation: String,
    progress: RefCell<Option<Progress>>,
}

impl<'a> Session<'a> {
    /// `operation` names the transfer in messages, such as "import of volume db1".
    pub(super) fn new(context: &'a Context, operation: String) -> Self {
        Self {
            id: uuid::Uuid::new_v4().to_string(),
            client: &context.client,
            out: &context.out,
            operation,
            progress: RefCell::default(),
        }
    }

    /// Runs `work`, which starts the transfer, and keeps the transfer alive meanwhile. Ends the transfer however
    /// `work` ends.
    pub(super) async fn run<T>(&self, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        let catch =
            |kind| signal(kind).map_err(|error| Failure::failed(format!("cannot handle signals: {error}")));
        let (mut interrupt, mut terminate) =
            (catch(SignalKind::interrupt())?, catch(SignalKind::terminate())?);
        let (client, id) = (self.client.clone(), self.id.clone());
        let renewals = tokio::spawn(async move {
            loop {
                tokio::time::sleep(RENEWAL_INTERVAL).await;
                // The other requests report a failure that lasts.
                drop(client.renew_transfer(&id).await);
            }
        });
        let interrupted = || Err(Failure::failed(format!("the {} was interrupted", self.operation)));
        let result = tokio::select! {
            result = Box::pin(work) => result,
            _ = interrupt.recv() => interrupted(),
            _ = terminate.recv() => interrupted(),
        };
        renewals.abort();
        self.progress.take();
        let ended = self.client.with_timeout(END_TIMEOUT).end_transfer(&self.id).await;
        if let Err(error @ (Error::Conflict(_) | Error::TimedOut { .. } | Error::Failed(_))) = ended {
            self.out.remark(&format!(
                "the cluster will clean up after the {}: {error}",
                self.operation
            ));
        }
        result
    }

    pub(super) fn report(&self, done: u64, total: u64, status: &str) {
        let mut progress = self.progress.borrow_mut();
        progress
            .get_or_insert_with(|| Progress::new(self.out.format, &self.operation))
            .update(done, total, status);
    }

    /// Repeats a request while the controllers or a node are unavailable.
    pub(super) async fn retry<T>(&self, request: impl AsyncFn() -> Result<T, Error>) -> Result<T, Failure> {
        let mut outage = None;
        loop {
            match request().await.map_err(Failure::from) {
                Err(failure) if matches!(failure.exit, Exit::Unreachable | Exit::TimedOut) => {
                    let cause = failure.detail.lines().last().unwrap_or(&failure.title);
                    self.report(0, 0, &format!("retrying: {cause}"));
                    if !outage
                        .get_or_insert_with(|| Poller::new(OUTAGE_TIMEOUT))
                        .pause()
                        .await
                    {
                        return Err(failure);
                    }
                }
                result => return result,
            }
        }
    }

    /// Waits until the transfer has the state `wanted`. This has no time limit while the nodes make progress,
    /// because verification reads the whole volume. The leader fails a snapshot that takes too long.
    pub(super) async fn wait_for(&self, wanted: TransferState, status: &str) -> Result<Transfer, Failure> {
        let (mut poller, mut reached, mut advanced) = (Poller::endless(), 0, Instant::now());
        loop {
            let transfer = self
                .retry(async || self.client.renew_transfer(&self.id).await)
                .await?;
            if transfer.state == wanted {
                return Ok(transfer);
            }
            if transfer.state == TransferState::Failed {
                return Err(Failure::failed(format!("the {} failed", self.operation))
                    .detail(transfer.reason)
                    .help("fix the cause, and repeat the command"));
            }
            let is_verifying = transfer.state == TransferState::Verifying;
            if transfer.verified_bytes != reached {
                (reached, advanced) = (transfer.verified_bytes, Instant::now());
            } else if is_verifying && advanced.elapsed() >= OUTAGE_TIMEOUT {
                return Err(Failure::new(
                    Exit::TimedOut,
                    format!("the {} makes no progress", self.operation),
                )
                .detail(transfer.reason)
                .help("check the nodes with `storctl status`, and repeat the command"));
            }
            let total = if is_verifying { transfer.size_bytes } else { 0 };
            self.report(
                reached,
                total,
                if transfer.reason.is_empty() {
                    status
                } else {
                    &transfer.reason
                },
            );
            poller.pause().await;
        }
    }
}
