//! The catalogue's objects as they are stored.

use std::collections::{BTreeMap, BTreeSet};

use stor_attach_token::PublicKey;
use stor_replication::ids::{Lineage, ReplicaId, VolumeId};
use stor_replication::volume_row::{MemberState, VolumeRow};
use uuid::Uuid;

use super::command::{
    Attach, ClassWish, Device, Leaving, Limits, NodeKind, PoolKind, PoolWish, Probe, Purpose, VolumeWish,
};
use super::scrub::{self, Scrub};
use crate::query::from_columns;

/// A node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Node {
    /// Name.
    pub name: String,
    /// Where it is reached.
    pub address: String,
    /// What for.
    pub kind: NodeKind,
    /// Properties for placement.
    pub properties: BTreeMap<String, String>,
    /// `host:port` of its replica server. Written by `NodeSeen`; engines dial it.
    pub data_address: Option<String>,
    /// Version of its satellite; `None` until first seen.
    pub version: Option<String>,
    /// Kernel boot it was last seen in.
    pub boot_id: Option<String>,
    /// What its probe found.
    pub transports: Vec<Probe>,
    /// Last recorded connection state. For events only: the leader knows better from its sessions.
    pub online: Option<bool>,
    /// It is being emptied.
    pub leaving: Option<Leaving>,
    /// When it was last found gone; `None` while it is connected.
    pub offline_since: Option<String>,
    /// Whose; `None`: the cluster's own.
    pub tenant: Option<String>,
    /// Index of the last entry that may have changed what it should hold.
    pub desired: u64,
    /// Index of the last entry that changed it.
    pub revision: u64,
}

/// A token to join with.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JoinToken {
    /// Hash of its secret.
    pub secret: String,
    /// "node" or "controller".
    pub role: String,
    /// Who may join with it.
    pub name: String,
    /// Until when, RFC 3339.
    pub expires: String,
    /// Fingerprint of the key that did.
    pub used_by: Option<String>,
    /// Any number of diskless nodes of this tenant may join with it, under names of their own.
    pub tenant: Option<String>,
}

from_columns!(JoinToken {
    secret,
    role,
    name,
    expires,
    used_by,
    tenant
});

/// A pool as its node is told of it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PoolOn {
    /// Name.
    pub name: String,
    /// Kind.
    pub kind: PoolKind,
    /// Directory; `VG/POOL` of a thin pool.
    pub dir: String,
    /// Disks it is made of.
    pub devices: Vec<Device>,
    /// A volume group that Stor did not make may be used.
    pub adopt: bool,
    /// Its node has reported it usable once: it is not made again.
    pub ready: bool,
    /// Its storage was replaced at least once.
    pub replaced: bool,
    /// Index of the last entry that changed it.
    pub revision: u64,
}

/// A pool on one node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pool {
    /// What was asked for.
    pub wish: PoolWish,
    /// Bytes promised to replicas here.
    pub promised: u64,
    /// Replicas here.
    pub replicas: u64,
    /// Its node has reported once that it can be used.
    pub ready: bool,
    /// Index of the last entry that changed it.
    pub revision: u64,
}

/// A class.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Class {
    /// What was asked for.
    pub wish: ClassWish,
    /// Volumes made from it.
    pub volumes: u64,
    /// Index of the last entry that changed it.
    pub revision: u64,
}

/// A volume with its replicas and its attachment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Volume {
    /// What the data path depends on. Its `revision` is the index of the last entry that changed
    /// anything of the volume.
    pub row: VolumeRow,
    /// Name.
    pub name: String,
    /// Where in its life it is.
    pub phase: VolumePhase,
    /// What was asked for.
    pub wish: VolumeWish,
    /// When it was made.
    pub created: String,
    /// Beside each of `row.replicas`: where it lies.
    pub places: BTreeMap<ReplicaId, Place>,
    /// How the owner uses it; there exactly while there is an owner.
    pub attachment: Option<Attachment>,
    /// How further nodes use it, whose I/O goes through the owner. While there is no owner, one of them is about to be.
    pub guests: BTreeMap<String, Attachment>,
    /// Nodes that had it beside others and were cut off: an engine may still do what they had asked for.
    pub cut_off: BTreeMap<String, CutOff>,
    /// The row may be older than the data: nothing is decided by it before it is trusted again or adopted.
    pub doubt: bool,
    /// Size it is to have; its replicas have it first.
    pub grow_to: Option<u64>,
    /// The scrub under way, or the last.
    pub scrub: Option<Scrub>,
    /// Nobody has used it yet, but for making a file system.
    pub blank: bool,
    /// It was deleted before its snapshots: nobody gets it any more, and it goes with the last of them.
    pub retired: bool,
    /// It is being made what a snapshot of it holds, and may still become what it was.
    pub goes_back: bool,
    /// What is said of it to people.
    pub properties: BTreeMap<String, String>,
    /// What its engine does for clients.
    pub limits: Limits,
}

/// Which history of the catalogue this is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct History {
    /// Identity; the first one is named like the cluster.
    pub id: Uuid,
    /// Restores so far.
    pub generation: u64,
    /// When it was restored.
    pub restored: Option<String>,
    /// Not everything that an earlier history knew was heard yet.
    pub unsettled: bool,
}

/// Life of a volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VolumePhase {
    /// Its replicas are being made.
    Creating,
    /// Can be attached.
    Available,
    /// Its replicas are being removed; the row goes with the last of them.
    Deleting,
}

/// Where a replica lies.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Place {
    /// Pool on the member's node.
    pub pool: String,
    /// Where in its life it is.
    pub phase: ReplicaPhase,
    /// The replica whose place it takes once it is in sync.
    pub replaces: Option<ReplicaId>,
}

/// Life of a replica's files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplicaPhase {
    /// To be made.
    Creating,
    /// Were made: their absence is a failure.
    Ready,
    /// To be removed.
    Deleting,
}

/// A replica of a volume that is gone, which its node has not removed yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Tombstone {
    /// The volume's id.
    pub volume: VolumeId,
    /// Replica.
    pub replica: ReplicaId,
    /// The volume's name, which may be another volume's by now.
    pub name: String,
    /// Node.
    pub node: String,
    /// Pool.
    pub pool: String,
    /// The volume's size.
    pub size: u64,
    /// The history it belongs to.
    pub lineage: Lineage,
    /// Bytes it takes as last reported, where that was heard.
    pub allocated: Option<u64>,
    /// When the volume was deleted.
    pub deleted: String,
    /// Not to be removed yet: its volume goes back to a snapshot.
    pub held: bool,
}

impl Volume {
    /// Whether it is still being created for the first time, so that nothing was ever written to it.
    pub fn is_unused(&self) -> bool {
        self.phase == VolumePhase::Creating && self.row.view.epoch.0 == 0 && !self.goes_back && !self.doubt
    }

    /// In how many places its copies differ, and what ends that, in words; `None` if they don't. One copy alone is right.
    pub fn differing(&self) -> Option<String> {
        let scrub = self.scrub.as_ref().filter(|_| self.row.in_sync().count() > 1)?;
        let places = match scrub.differing() {
            0 => return None,
            count => scrub::places(count.into()),
        };
        let name = &self.name;
        let remedy = if scrub.is_running() {
            format!("wait for the scrub that is under way (storctl volume describe {name})")
        } else {
            format!(
                "have them made equal (storctl volume scrub {name}; where no majority tells whose copy is right, with --prefer NODE), \
                 after removing a replica that does not keep what is written to it"
            )
        };
        Some(format!("differ in {places}: {remedy}"))
    }

    /// Which replicas of `row`, this volume's next one, are to go now because another one has taken their place: none while one that stays is
    /// behind.
    pub fn replaced(&self, row: &VolumeRow) -> BTreeSet<ReplicaId> {
        let in_sync = |id: &ReplicaId| {
            let member = row.replicas.get(id);
            member.is_some_and(|member| member.state == MemberState::InSync)
        };
        // Whose move was taken back has taken nobody's place.
        let goes = |id: &ReplicaId| row.replicas.get(id).is_some_and(|member| member.leaving);
        let taken = self.places.iter().filter(|(new, _)| in_sync(new) && !goes(new));
        let mut old: BTreeSet<_> = taken.filter_map(|(_, place)| place.replaces).collect();
        let mut stay = row
            .replicas
            .iter()
            .filter(|(id, member)| !old.contains(id) && !member.leaving);
        if !stay.all(|(id, _)| in_sync(id)) {
            return BTreeSet::new();
        }
        old.retain(|id| row.replicas.get(id).is_some_and(|member| !member.leaving));
        old
    }

    /// Whether an attach is one beside those who have the volume: they and it allow that.
    pub fn is_open_to(&self, attach: &Attach) -> bool {
        let owner = match &self.attachment {
            Some(is) => is.shared && is.purpose == Purpose::User,
            None => !self.guests.is_empty(),
        };
        owner && attach.shared && self.row.owner.as_ref() != Some(&attach.node)
    }
}

/// How a node uses a volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Attachment {
    /// How the device is served.
    pub transport: String,
    /// Writes are refused.
    pub read_only: bool,
    /// For whom.
    pub purpose: Purpose,
    /// The engine is asked to end.
    pub detaching: bool,
    /// Others may have the volume at the same time.
    pub shared: bool,
    /// Index of the entry that attached it: names this attachment for good. 0: of before there were numbers.
    pub number: u64,
}

impl Attachment {
    /// What is not as it is asked for now.
    pub fn difference(&self, wish: &Attach) -> Option<String> {
        if self.read_only != wish.read_only {
            let how = if self.read_only { "read-only" } else { "writable" };
            Some(format!("it is {how}"))
        } else if self.transport != wish.transport {
            Some(format!("its transport is {}", self.transport))
        } else if self.shared != wish.shared {
            let how = if self.shared { "shared" } else { "not shared" };
            Some(format!("it is {how}"))
        } else {
            None
        }
    }
}

/// See [`Volume::cut_off`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CutOff {
    /// What it was.
    pub was: Attachment,
    /// Index of the entry that ended it.
    pub since: u64,
}

/// A key rights are signed with.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Signer {
    /// Whose, by its id in Raft.
    pub controller: u64,
    /// The key.
    pub key: PublicKey,
    /// It opens no new epoch.
    pub retired: bool,
}

/// Something that happened.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Event {
    /// Rises by one.
    pub seq: u64,
    /// When.
    pub time: String,
    /// `info`, `warning`, `error`.
    pub severity: String,
    /// `volume-created`, …
    pub kind: String,
    /// `volume/db1`, …
    pub object: String,
    /// One sentence.
    pub message: String,
}

macro_rules! words {
    ($name:ident { $($variant:ident = $word:literal),* $(,)? }) => {
        impl $name {
            /// As it is stored.
            pub fn word(self) -> &'static str {
                match self { $(Self::$variant => $word),* }
            }

            /// From its stored form.
            pub fn from_word(word: &str) -> Option<Self> {
                match word { $($word => Some(Self::$variant),)* _ => None }
            }
        }
    };
}

words!(NodeKind { Storage = "storage", Diskless = "diskless" });
words!(VolumePhase { Creating = "creating", Available = "available", Deleting = "deleting" });
words!(ReplicaPhase { Creating = "creating", Ready = "ready", Deleting = "deleting" });
words!(Leaving { Drain = "drain", Lost = "lost" });
words!(Purpose { User = "user", Healing = "healing" });
