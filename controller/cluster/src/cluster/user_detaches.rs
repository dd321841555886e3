//! The detaches that users have requested since the last pass of the switchovers.
//!
//! During a switchover the old primary is already detaching or detached, so a user's request changes no row. The
//! leader must still learn of it, or it would attach the node again.

use std::collections::BTreeSet;

use stor_replication::ids::VolumeId;
use tokio::sync::{Mutex, MutexGuard};

/// Volumes, each with the name of a node.
type Detaches = BTreeSet<(VolumeId, String)>;

/// Every pass empties it.
#[derive(Debug, Default)]
pub(crate) struct UserDetaches(Mutex<Detaches>);

impl UserDetaches {
    /// When this returns, a switchover has either attached the node again or never will. Cancel-safe.
    pub(crate) async fn record(&self, volume: VolumeId, node: &str) {
        self.lock().await.insert((volume, node.to_owned()));
    }

    /// A pass holds the lock until its attaches are applied. Cancel-safe.
    pub(crate) async fn lock(&self) -> MutexGuard<'_, Detaches> {
        self.0.lock().await
    }
}
