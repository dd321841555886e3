//! Catalogue requests of a volume: the task's own, and the proposals that it relays for the engine.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use stor_replication::ids::{Epoch, VolumeId};
use stor_replication::volume_row::Change;
use tokio::task::{AbortHandle, JoinError, JoinSet};
use tokio::time::Instant;

use crate::attach::Context;
use crate::catalogue_requests::{CatalogueRequest, Reply};
use crate::desired::volume_row::Volume;

/// Maximum number of pending proposals per engine. An engine normally has one.
const MAX_OPEN_PROPOSALS: usize = 32;

/// Retry interval after a rejected request. The desired state is expected to change before the retry.
const REJECTED_RETRY_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
pub(super) enum Origin {
    Agent(Change),
    Engine { id: u64, change: Change },
}

/// The requests that wait for the catalogue, and the last rejection.
#[derive(Debug)]
pub(super) struct Requests {
    context: Arc<Context>,
    volume: VolumeId,
    tasks: JoinSet<Option<(Origin, Reply)>>,
    relayed: BTreeMap<u64, AbortHandle>,
    /// The most recent relayed proposal that removes replicas from the in-sync set.
    removal: Option<u64>,
    /// A request of the task itself has no answer yet.
    pub(super) is_pending: bool,
    pub(super) not_before: Instant,
    /// Why its last request was rejected; otherwise empty.
    pub(super) rejection: String,
    /// See [`crate::attach::next_step::Facts::released`].
    pub(super) released: Option<Epoch>,
}

impl Requests {
    pub(super) fn new(context: &Arc<Context>, volume: VolumeId) -> Self {
        Self {
            context: Arc::clone(context),
            volume,
            tasks: JoinSet::new(),
            relayed: BTreeMap::new(),
            removal: None,
            is_pending: false,
            not_before: Instant::now(),
            rejection: String::new(),
            released: None,
        }
    }

    /// The next answer, which is `Ok(None)` if the agent is shutting down, and an error if the request was cancelled.
    /// Cancel-safe.
    pub(super) async fn next_answer(&mut self) -> Option<Result<Option<(Origin, Reply)>, JoinError>> {
        self.tasks.join_next().await
    }

    /// Proposes a change for the engine. Returns false if the engine has too many.
    pub(super) fn relay(&mut self, id: u64, change: Change) -> bool {
        if self.relayed.contains_key(&id) {
            return true;
        }
        if self.relayed.len() >= MAX_OPEN_PROPOSALS {
            tracing::error!(volume = %self.volume, "the engine has too many pending proposals");
            return false;
        }
        // Only the agent and the controllers may change attachments and epochs.
        if let Change::Attach { .. } | Change::Restart { .. } | Change::Detach { .. } = change {
            tracing::error!(volume = %self.volume, ?change, "ignoring a change that an engine is not allowed to propose");
            return true;
        }
        if change.withdraws()
            && let Some(pending) = self.removal.take().and_then(|id| self.relayed.remove(&id))
        {
            // The removal may not have reached a controller yet. Cancel it so that it never does.
            pending.abort();
        }
        if change.removes() {
            self.removal = Some(id);
        }
        let origin = Origin::Engine {
            id,
            change: change.clone(),
        };
        let handle = self.send(origin, CatalogueRequest::Change(change));
        self.relayed.insert(id, handle);
        true
    }

    pub(super) fn relay_answered(&mut self, id: u64) {
        self.relayed.remove(&id);
    }

    /// Cancels the proposals of an engine whose link has ended.
    pub(super) fn cancel_relayed(&mut self) {
        for (_, relayed) in std::mem::take(&mut self.relayed) {
            relayed.abort();
        }
    }

    /// Ends the epoch of an engine. `final_losses` are the sectors that the engine of an epoch has last reported as lost.
    pub(super) fn request_own_change(&mut self, change: Change, final_losses: &(Epoch, Vec<u64>)) {
        self.is_pending = true;
        let (origin, (epoch, losses)) = (Origin::Agent(change.clone()), final_losses);
        let request = match change {
            Change::Restart { expect, .. } | Change::Detach { expect, .. }
                if expect == *epoch && !losses.is_empty() =>
            {
                CatalogueRequest::EndWithLosses(change, losses.clone())
            }
            _ => CatalogueRequest::Change(change),
        };
        self.send(origin, request);
    }

    pub(super) fn own_change_answered(&mut self, change: &Change, reply: Reply) {
        self.is_pending = false;
        let is_released = match reply {
            Reply::Row(_) => {
                self.rejection.clear();
                true
            }
            Reply::Rejected {
                code,
                message,
                volume,
            } => {
                self.not_before = Instant::now() + REJECTED_RETRY_INTERVAL;
                // Do not report a rejection if the epoch has advanced since the request: it is obsolete.
                if !volume.is_some_and(|volume| epoch_has_advanced(&volume, change)) {
                    self.rejection = format!("the catalogue rejected the request ({code}): {message}");
                }
                matches!(code.as_str(), "not-found" | "not-attached" | "not-owner")
            }
        };
        if let Change::Detach { expect, .. } = change
            && is_released
        {
            self.released = Some(*expect);
        }
    }

    /// Forgets a rejection, because the volume has a new epoch.
    pub(super) fn epoch_changed(&mut self) {
        self.not_before = Instant::now();
        self.rejection.clear();
    }

    fn send(&mut self, origin: Origin, request: CatalogueRequest) -> AbortHandle {
        let (client, volume) = (self.context.asker.clone(), self.volume);
        self.tasks.spawn(async move {
            loop {
                // An error means that the agent is shutting down.
                let reply = client.request(volume, request.clone()).await.ok()?;
                match (&origin, &reply) {
                    // A rejection without a row is not an outcome, and outcomes are never invented. Retry
                    // while the engine waits.
                    (Origin::Engine { .. }, Reply::Rejected { volume: None, .. }) => {
                        tokio::time::sleep(REJECTED_RETRY_INTERVAL).await;
                    }
                    _ => return Some((origin, reply)),
                }
            }
        })
    }
}

fn epoch_has_advanced(volume: &Volume, change: &Change) -> bool {
    match change {
        Change::Restart { expect, .. } | Change::Detach { expect, .. } => volume.row.view.epoch > *expect,
        _ => false,
    }
}
