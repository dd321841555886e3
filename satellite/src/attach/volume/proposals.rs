//! What the answers of the catalogue mean for a volume's task and its engine.

use stor_replication::ids::Epoch;
use stor_replication::volume_row::Change;
use stor_satellite_control::engine_control::ToEngine;

use super::engine::BAD_PEER_RETRY_INTERVAL;
use super::requests::Origin;
use super::{VolumeTask, rank};
use crate::catalogue_requests::Reply;
use crate::desired::volume_row::{self, Volume};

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
        if !self.requests.relay(id, change) {
            self.drop_link(BAD_PEER_RETRY_INTERVAL);
        }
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
                self.requests.relay_answered(id);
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
                if let (Change::Restart { expect, .. }, Reply::Row(_)) = (&change, &reply)
                    && self.supervisor.used_epoch == Epoch(u64::MAX)
                {
                    // The epoch file was unreadable. The epoch that was just created is known to be unused.
                    self.supervisor.used_epoch = *expect;
                }
                self.requests.own_change_answered(&change, reply);
            }
        }
    }
}
