//! Attach tokens, as issued by the leader. They are short-lived and are renewed as long as the attachment
//! exists.
//!
//! Issuing is stateless. Time is divided into renewal periods of [`RENEWAL_PERIOD`], with a different offset
//! for each node. The token for an epoch is a function of the period, so repeated requests in one period
//! return the same bytes, and a satellite receives a new token once per period.

use std::time::Duration;

use stor_attach_token::{AttachToken, Claims, Scope, Seconds, Signer};
use stor_catalogue::volume::Volume;
use stor_replication::ids::{Epoch, SnapshotId, VolumeId};
use stor_replication::volume_row::VolumeRow;
use stor_replication::wire::crc32c;

/// How long a token is valid, by the controllers' clock.
pub const TOKEN_LIFETIME: Duration = Duration::from_mins(10);
/// How often tokens are renewed. A satellite's token remains valid for at least [`TOKEN_LIFETIME`] minus this
/// period, so it survives a leader outage of that length.
pub const RENEWAL_PERIOD: Duration = Duration::from_mins(3);

/// The start of the node's renewal period that contains `now`.
pub fn period_start(node: &str, now: Seconds) -> Seconds {
    // The offset prevents all nodes from being renewed at the same moment.
    let shift = u64::from(crc32c(node.as_bytes())) % RENEWAL_PERIOD.as_secs();
    let elapsed = now.0.wrapping_add(shift) % RENEWAL_PERIOD.as_secs();
    Seconds(now.0.saturating_sub(elapsed))
}

/// Issues the attach tokens for one node in one renewal period.
#[derive(Clone, Copy, Debug)]
pub struct Issuer<'a> {
    signer: &'a Signer,
    node: &'a str,
    period: Seconds,
}

impl<'a> Issuer<'a> {
    /// Creates an issuer for the current renewal period of `node`.
    pub fn new(signer: &'a Signer, node: &'a str) -> Self {
        let period = period_start(node, Seconds::now());
        Self { signer, node, period }
    }

    /// The start of the renewal period that the tokens belong to.
    pub fn period(&self) -> Seconds {
        self.period
    }

    /// A token to read a snapshot from other nodes. Its volume field holds the snapshot id.
    pub fn snapshot_token(&self, snapshot: SnapshotId) -> AttachToken {
        self.signer.sign(&Claims {
            scope: Scope::Open,
            volume: VolumeId(snapshot.0),
            epoch: Epoch(1),
            node: self.node.to_owned(),
            read_only: true,
            issued: self.period,
            expires: self.period.after(TOKEN_LIFETIME),
        })
    }

    /// A token that lets a secondary forward its I/O to the volume's primary. `None` unless the node is a
    /// secondary.
    pub fn secondary_token(&self, volume: &Volume) -> Option<AttachToken> {
        let attachment = volume.secondaries.get(self.node)?;
        Some(self.signer.sign(&Claims {
            scope: Scope::Forward,
            volume: volume.row.volume,
            epoch: Epoch(attachment.number),
            node: self.node.to_owned(),
            read_only: attachment.read_only,
            issued: self.period,
            expires: self.period.after(TOKEN_LIFETIME),
        }))
    }

    /// A token for the row's epoch. `None` unless the node owns the volume. The row must be committed: the
    /// owner of an epoch then never changes, even after a later epoch has started.
    pub fn attach_token(&self, row: &VolumeRow, read_only: bool) -> Option<AttachToken> {
        (row.owner.as_deref() == Some(self.node)).then(|| {
            self.signer.sign(&Claims {
                scope: Scope::Open,
                volume: row.volume,
                epoch: row.view.epoch,
                node: self.node.to_owned(),
                read_only,
                issued: self.period,
                expires: self.period.after(TOKEN_LIFETIME),
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_period_is_stable_and_offset_per_node() {
        for node in ["s1", "s2", "k1", ""] {
            let first = period_start(node, Seconds(1_700_000_000));
            for now in 0..RENEWAL_PERIOD.as_secs() {
                assert_eq!(period_start(node, Seconds(first.0 + now)), first);
            }
            assert_eq!(
                period_start(node, Seconds(first.0 + RENEWAL_PERIOD.as_secs())).0,
                first.0 + RENEWAL_PERIOD.as_secs()
            );
        }
        assert_ne!(
            period_start("s1", Seconds(1_700_000_000)),
            period_start("s2", Seconds(1_700_000_000))
        );
    }
}
