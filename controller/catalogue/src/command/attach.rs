//! Who has a volume, as commands say it. Stored like all that is in [`super`].

use serde::{Deserialize, Serialize};
use stor_replication::ids::{Epoch, VolumeId};

#[cfg(doc)]
use super::Action;

/// See [`Action::Attach`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Attach {
    /// Volume.
    pub volume: VolumeId,
    /// Node that gets it.
    pub node: String,
    /// Epoch the proposer saw.
    pub expect: Epoch,
    /// Take it from a present owner.
    pub force: bool,
    /// How the device is served.
    pub transport: String,
    /// Refuse writes.
    pub read_only: bool,
    /// For whom.
    pub purpose: Purpose,
    /// Others may have it at the same time.
    #[serde(default)]
    pub shared: bool,
    /// Whoever uses it makes a file system if it is blank, and says so before anything else is written.
    #[serde(default)]
    pub formats: bool,
    /// Volumes that the node may have, this one included; `None`: any number.
    #[serde(default)]
    pub most_volumes: Option<u32>,
}

/// See [`Action::ChangeGuest`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "change")]
pub enum GuestChange {
    /// It is not to have the volume any more.
    Detach {
        /// Without its word. Otherwise it is asked to end and says so itself.
        force: bool,
    },
    /// It was cut off, and no engine does its I/O any more.
    Forget,
    /// It takes the place of the owner, who has gone.
    Succeed {
        /// Epoch the proposer saw.
        expect: Epoch,
    },
}

/// For whom a volume is attached.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Purpose {
    /// Somebody uses it.
    User,
    /// The cluster brings its replicas up to date; gives way to a user at once.
    Healing,
}
