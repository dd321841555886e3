//! Attachments: the use of a volume by a node.

mod primary;
mod secondary;

use serde::{Deserialize, Serialize};
use stor_replication::ids::{Epoch, VolumeId};

use crate::db::{statements, words};
use primary::describe_mode;
use secondary::still_detaching;

statements! {
    pub(crate) DELETE_ATTACHMENT = "DELETE FROM attachments WHERE volume = ?";
}

/// The settings with which a node has attached a volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Attachment {
    /// The transport that exposes the device.
    pub transport: String,
    /// Writes are rejected.
    pub read_only: bool,
    /// Whether the attachment is for a user or for maintenance.
    pub purpose: Purpose,
    /// The engine was asked to stop.
    pub detaching: bool,
    /// Other nodes may attach the volume at the same time.
    pub shared: bool,
    /// Index of the log entry that created the attachment, which identifies it permanently. 0 for attachments
    /// from versions that did not number them.
    pub number: u64,
}

impl Attachment {
    /// Describes how the attachment differs from a new request, or returns `None` if they match.
    pub fn difference(&self, request: &Attach) -> Option<String> {
        if self.read_only != request.read_only {
            let mode = if self.read_only { "read-only" } else { "writable" };
            Some(format!("it is {mode}"))
        } else if self.transport != request.transport {
            Some(format!("its transport is {}", self.transport))
        } else if self.shared != request.shared {
            let mode = if self.shared { "shared" } else { "not shared" };
            Some(format!("it is {mode}"))
        } else {
            None
        }
    }
}

/// An attachment that was forcibly ended; see [`crate::volume::Volume::fenced`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FencedAttachment {
    /// The attachment before it was fenced.
    pub attachment: Attachment,
    /// Index of the log entry that fenced it.
    pub since: u64,
}

/// The arguments of [`crate::Action::Attach`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Attach {
    /// Volume ID.
    pub volume: VolumeId,
    /// The node to attach the volume on.
    pub node: String,
    /// The volume's epoch as read by the proposer.
    pub expect: Epoch,
    /// Fence the current owner, if there is one.
    pub force: bool,
    /// The transport that exposes the device.
    pub transport: String,
    /// Reject writes.
    pub read_only: bool,
    /// Whether the attachment is for a user or for maintenance.
    pub purpose: Purpose,
    /// Allow other nodes to attach the volume at the same time.
    #[serde(default)]
    pub shared: bool,
    /// The client creates a file system if the volume is unformatted, and marks the volume as initialized
    /// before anything else is written.
    #[serde(default)]
    pub formats: bool,
    /// Maximum number of volumes attached on the node, including the new one. `None` means no limit.
    #[serde(default)]
    #[serde(rename = "most_volumes")]
    pub max_volumes: Option<u32>,
}

/// A change to a secondary attachment; see [`crate::Action::ChangeSecondary`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "change")]
pub enum SecondaryChange {
    /// Detach the secondary.
    Detach {
        /// Do not wait for confirmation. Otherwise the engine is asked to stop and reports when it has.
        force: bool,
    },
    /// Remove a fenced node from the list, because no engine can execute its I/O now.
    Forget,
    /// Promote the secondary, because the volume has no primary.
    #[serde(rename = "succeed")]
    Promote {
        /// The volume's epoch as read by the proposer.
        expect: Epoch,
    },
}

/// The reason why a volume is attached.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Purpose {
    /// A user's workload uses the volume.
    User,
    /// The cluster attached the volume for maintenance, such as an offline resync. A user's attach preempts
    /// it immediately.
    #[serde(rename = "healing")]
    Maintenance,
}

words!(Purpose { User = "user", Maintenance = "healing" });

/// The arguments of [`crate::Action::Detach`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Detach {
    /// Volume ID.
    pub volume: VolumeId,
    /// The volume's epoch as read by the proposer.
    pub expect: Epoch,
    /// Detach immediately, without confirmation; the next engine fences the old one. Otherwise the engine
    /// is asked to stop and reports when it has.
    pub force: bool,
}

/// The arguments of [`crate::Action::ChangeSecondary`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangeSecondary {
    /// Volume ID.
    pub volume: VolumeId,
    /// The secondary's node.
    pub node: String,
    /// The attachment number, so that a later attachment on the same node is not affected.
    pub number: u64,
    /// The change to apply.
    pub change: SecondaryChange,
}
