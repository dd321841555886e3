//! Catalogue requests of a volume: the task's own, and the proposals that it relays for the engine.

use std::time::Duration;

use stor_replication::ids::Epoch;
use stor_replication::volume_row::Change;
use stor_satellite_control::engine_control::ToEngine;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::engine::BAD_PEER_RETRY_INTERVAL;
use super::{Origin, VolumeTask, rank};
use crate::catalogue_requests::{CatalogueRequest, Reply};
use crate::desired::volume_row::{self, Volume};

/// Maximum number of pending proposals per engine. An engine normally has one.
const MAX_OPEN_PROPOSALS: usize = 32;

/// Retry interval after a rejected request. The desired state is expected to change before the retry.
const REJECTED_RETRY_INTERVAL: Duration = Duration::from_secs(2);

impl VolumeTask {
    /// Applies the row from a response, unless a newer row is already known.
    pub(super) fn apply_row_if_newer(&mut self, volume: &Volume) {
        if self
            .latest
            .as_ref()
            .is_none_or(|latest| rank(volume) > rank(latest))
        {
            self.apply_row(volume.clone());
        }
    }

    pub(super) fn relay(&mut self, id: u64, change: Change) {
        if self.relayed.contains_key(&id) {
            return;
        }
        if self.relayed.len() >= MAX_OPEN_PROPOSALS {
            tracing::error!(volume = %self.volume, "the engine has too many pending proposals");
            self.drop_link(BAD_PEER_RETRY_INTERVAL);
            return;
        }
        // Only the agent and the controllers may change attachments and epochs.
        if let Change::Attach { .. } | Change::Restart { .. } | Change::Detach { .. } = change {
            tracing::error!(volume = %self.volume, ?change, "ignoring a change that an engine is not allowed to propose");
            return;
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
        let handle = self.request_change(origin, change);
        self.relayed.insert(id, handle);
    }

    pub(super) fn request_own_change(&mut self, change: Change) {
        self.request_pending = true;
        self.request_change(Origin::Agent(change.clone()), change);
    }

    pub(super) fn request_change(&mut self, origin: Origin, change: Change) -> AbortHandle {
        let (client, volume) = (self.context.asker.clone(), self.volume);
        let (epoch, losses) = &self.final_losses;
        let request = match change {
            Change::Restart { expect, .. } | Change::Detach { expect, .. }
                if expect == *epoch && !losses.is_empty() =>
            {
                CatalogueRequest::EndWithLosses(change, losses.clone())
            }
            _ => CatalogueRequest::Change(change),
        };
        self.requests.spawn(async move {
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

    pub(super) fn on_response(&mut self, origin: Origin, reply: Reply) {
        let volume = match &reply {
            Reply::Row(volume) => Some(volume.clone()),
            Reply::Rejected { volume, .. } => volume.clone(),
        };
        if let Some(volume) = &volume {
            self.apply_row_if_newer(volume);
        }
        match origin {
            Origin::Engine { id, change } => {
                self.relayed.remove(&id);
                // An engine that learnt of the next epoch would fail the requests that the next engine can complete.
                let Some(volume) = volume.filter(|_| !self.can_hand_over()) else {
                    return;
                };
                let rejection = match &reply {
                    Reply::Rejected { .. } => Some(volume_row::rejection(&volume.row, &change)),
                    Reply::Row(_) => None,
                };
                let row = volume.row;
                self.send(&ToEngine::Outcome { id, row, rejection });
            }
            Origin::Agent(change) => {
                self.request_pending = false;
                let Reply::Rejected { code, message, .. } = reply else {
                    self.rejection.clear();
                    if let Change::Detach { expect, .. } = change {
                        self.released = Some(expect);
                    }
                    if let Change::Restart { expect, .. } = change
                        && self.used_epoch == Epoch(u64::MAX)
                    {
                        // The epoch file was unreadable. The epoch that was just created is known to be
                        // unused.
                        self.used_epoch = expect;
                    }
                    return;
                };
                self.request_not_before = Instant::now() + REJECTED_RETRY_INTERVAL;
                // Do not report a rejection if the epoch has advanced since the request: it is obsolete.
                if !volume.is_some_and(|volume| epoch_has_advanced(&volume, &change)) {
                    self.rejection = format!("the catalogue rejected the request ({code}): {message}");
                }
                if let Change::Detach { expect, .. } = change
                    && matches!(code.as_str(), "not-found" | "not-attached" | "not-owner")
                {
                    self.released = Some(expect);
                }
            }
        }
    }
}

fn epoch_has_advanced(volume: &Volume, change: &Change) -> bool {
    match change {
        Change::Restart { expect, .. } | Change::Detach { expect, .. } => volume.row.view.epoch > *expect,
        _ => false,
    }
}
