//! The node's status, which the main loop updates and the session sends, as a whole or as deltas.

use std::sync::{Arc, Mutex, MutexGuard};

use stor_host::lock;
use stor_proto::delta::StatusTracker;
use stor_proto::satellite::Status;
use stor_proto::satellite::from_satellite::Kind;

/// A handle on the node's status.
#[derive(Clone, Debug, Default)]
pub struct SharedStatus(Arc<Mutex<StatusTracker>>);

impl SharedStatus {
    /// Locks the status. Heartbeats wait for the lock, so do no I/O while holding it.
    pub fn lock(&self) -> MutexGuard<'_, StatusTracker> {
        lock(&self.0)
    }
}

impl From<Status> for SharedStatus {
    fn from(status: Status) -> Self {
        let shared = Self::default();
        shared.lock().set(status);
        shared
    }
}

/// The fields of the status that the session fills in: `trust_digest` and `revoked`.
pub(super) type TrustStatus = (String, Vec<u8>);

/// Builds the status messages of one session.
#[derive(Debug)]
pub(super) struct StatusSender {
    sends_deltas: bool,
    /// `None` before the first message.
    sent_trust: Option<TrustStatus>,
}

impl StatusSender {
    pub(super) fn new(sends_deltas: bool) -> Self {
        Self {
            sends_deltas,
            sent_trust: None,
        }
    }

    /// Returns the next message. If it cannot be sent, the session must end.
    pub(super) fn next_message(&mut self, status: &SharedStatus, trust: TrustStatus) -> Kind {
        let sent_trust = self.sent_trust.replace(trust.clone());
        let trust_changed = sent_trust.as_ref() != Some(&trust);
        let with_trust = |status| Status {
            trust_digest: trust.0,
            revoked: trust.1,
            ..status
        };
        let mut status = status.lock();
        if !self.sends_deltas || sent_trust.is_none() {
            let mut whole = with_trust(status.take_whole());
            super::status_size::fit(&mut whole);
            return Kind::Status(whole);
        }
        let mut delta = status.take_delta();
        delta.node = (trust_changed || delta.node.is_some()).then(|| with_trust(status.node().clone()));
        Kind::StatusDelta(delta)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deltas_follow_a_whole_status_and_carry_changes_of_trust() {
        let status = SharedStatus::default();
        let digests = |sends_deltas| {
            let mut sender = StatusSender::new(sends_deltas);
            ["a", "a", "b"].map(|digest| {
                match sender.next_message(&status, (digest.to_owned(), Vec::new())) {
                    Kind::Status(whole) => format!("whole {}", whole.trust_digest),
                    Kind::StatusDelta(delta) => format!(
                        "{} {}",
                        delta.sequence,
                        delta.node.unwrap_or_default().trust_digest
                    ),
                    other => panic!("{other:?}"),
                }
            })
        };
        assert_eq!(digests(true), ["whole a", "1 ", "2 b"]);
        assert_eq!(digests(true), ["whole a", "1 ", "2 b"], "the next session");
        assert_eq!(digests(false), ["whole a", "whole a", "whole b"]);
    }
}
