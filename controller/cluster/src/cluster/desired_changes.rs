//! The changes to a node's desired state that its session has not sent yet.

use std::collections::BTreeSet;
use std::sync::Mutex;

use stor_host::lock;
use stor_replication::ids::VolumeId;
use tokio::sync::Notify;

/// With more changed volumes than this, the session loads the node's whole state.
const MAX_VOLUMES: usize = 4096;

/// What may have changed.
#[derive(Clone, Debug, Default)]
pub(crate) struct DesiredChanges {
    /// Index of the last log entry that affected the node, or 0 if there is none.
    pub(crate) revision: u64,
    /// The changed volumes are unknown.
    pub(crate) all: bool,
    /// IDs of changed volumes that are stored or attached on the node.
    pub(crate) volumes: BTreeSet<String>,
    /// IDs of changed volumes that may have left the node.
    pub(crate) others: BTreeSet<String>,
    /// A client may be waiting, unlike for a change that affects all nodes.
    pub(crate) is_urgent: bool,
}

impl DesiredChanges {
    /// An urgent change to a volume by a command that does not mark the node as affected. The node's desired
    /// state keeps its revision, as in a renewal of the attach tokens.
    pub(crate) fn unmarked(volume: VolumeId) -> Self {
        Self {
            volumes: BTreeSet::from([volume.to_string()]),
            is_urgent: true,
            ..Self::default()
        }
    }

    /// Whether the session must load the changes. Otherwise they wait for the next that it must load.
    pub(crate) fn is_due(&self) -> bool {
        self.revision > 0 || self.is_urgent
    }
}

/// How far a session has brought its satellite. An entry that changes nothing for the node causes no message.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Published {
    /// The revision of the last desired state that was sent.
    pub(crate) sent: u64,
    /// The latest revision at which the desired state was found to be the same.
    pub(crate) checked: u64,
}

/// Collects the changes for one session.
#[derive(Debug, Default)]
pub(crate) struct ChangeQueue {
    changes: Mutex<DesiredChanges>,
    added: Notify,
    published: Mutex<Published>,
}

impl ChangeQueue {
    pub(crate) fn add(&self, new: DesiredChanges) {
        let mut changes = lock(&self.changes);
        changes.revision = changes.revision.max(new.revision);
        changes.is_urgent |= new.is_urgent;
        changes.volumes.extend(new.volumes);
        changes.others.extend(new.others);
        changes.all |= new.all || changes.volumes.len() + changes.others.len() > MAX_VOLUMES;
        if changes.all {
            changes.volumes.clear();
            changes.others.clear();
        }
        if changes.is_due() {
            self.added.notify_one();
        }
    }

    /// Waits until the collected changes meet a condition. There must be only one waiter. Cancel-safe.
    pub(crate) async fn wait_for(&self, condition: fn(&DesiredChanges) -> bool) {
        while !condition(&lock(&self.changes)) {
            self.added.notified().await;
        }
    }

    pub(crate) fn set_published(&self, published: Published) {
        *lock(&self.published) = published;
    }

    /// Returns the revision under which the satellite gets the desired state of `revision`.
    pub(crate) fn revision_on_node(&self, revision: u64) -> u64 {
        let Published { sent, checked } = *lock(&self.published);
        if revision <= checked {
            revision.min(sent)
        } else {
            revision
        }
    }

    pub(crate) fn take(&self) -> DesiredChanges {
        std::mem::take(&mut lock(&self.changes))
    }
}
