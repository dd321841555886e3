//! The reference model: what each volume, snapshot and backup may contain, as one tag for each 512 bytes.
//!
//! It knows no rule of Stor. What it knows about a block is copied with the block, so a clone of a snapshot inherits
//! the damage and the excuses of that snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use stor_encryption::Cipher;
use stor_tests::block;

use super::protection::Protection;
use super::undo::Destroyed;
use super::verdicts::Risk;

/// The test damages a block by changing this bit of this byte.
pub(super) const FLIPPED_BIT: u8 = 0x10;
pub(super) const FLIPPED_BYTE: usize = 100;
/// The bytes that this garbles in an encrypted volume.
const GARBLED: Range<usize> = 96..112;
/// The smallest unit of a write.
pub(super) const SECTOR_BYTES: usize = 512;
pub(super) const SECTORS_PER_BLOCK: u64 = 8;

/// For each sector of a block, the step that wrote it; 0 is zeroes.
pub(super) type Tags = [u64; 8];

/// Whether a read may fail, because the test has left this object no good copy of the block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Loss {
    #[default]
    None,
    Possible,
    /// A read of the volume has failed, so the cluster knows.
    Met,
    /// The operator has accepted the damaged content.
    Accepted,
}

/// Whether the test has damaged a copy of the block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Damage {
    #[default]
    None,
    Scrubbed,
    Unscrubbed,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Block {
    /// What a read may return. There are several while an outcome is unknown.
    pub tags: Vec<Tags>,
    pub loss: Loss,
    pub damage: Damage,
    /// The documented risk under which the block may be wrong or unreadable.
    pub risk: Option<Risk>,
}

static UNWRITTEN: Block = Block {
    tags: Vec::new(),
    loss: Loss::None,
    damage: Damage::None,
    risk: None,
};

impl Block {
    fn tags(&self) -> &[Tags] {
        if self.tags.is_empty() {
            &[[0; 8]]
        } else {
            &self.tags
        }
    }

    pub(super) fn may_be(&self, index: u64, bytes: &[u8]) -> bool {
        self.tags().iter().any(|tags| bytes == bytes_of(index, tags))
    }

    /// Whether `bytes` are what the test's damage has made of the block.
    pub(super) fn may_be_damaged(&self, index: u64, bytes: &[u8], is_encrypted: bool) -> bool {
        self.tags().iter().any(|tags| {
            let mut damaged = bytes_of(index, tags);
            damaged[FLIPPED_BYTE] ^= FLIPPED_BIT;
            if is_encrypted {
                damaged[GARBLED].copy_from_slice(&bytes[GARBLED]);
            }
            damaged == bytes
        })
    }

    /// Whether it must be readable, with the right content.
    pub(super) fn is_owed(&self) -> bool {
        self.loss == Loss::None && self.risk.is_none()
    }

    fn allow(&mut self, other: &Self) {
        self.tags = Vec::from_iter(BTreeSet::from_iter([self.tags(), other.tags()].concat()));
        self.loss = self.loss.max(other.loss);
        if self.loss == Loss::Met {
            self.loss = Loss::Possible;
        }
        self.damage = self.damage.max(other.damage);
        self.risk = self.risk.or(other.risk);
    }
}

pub(super) fn content_of(index: u64, tag: u64) -> Vec<u8> {
    if tag == 0 {
        vec![0; block::BLOCK]
    } else {
        block::fill(index, tag)
    }
}

fn bytes_of(index: u64, tags: &Tags) -> Vec<u8> {
    let mut bytes = content_of(index, tags[0]);
    for (sector, tag) in tags.iter().enumerate().filter(|(_, tag)| **tag != tags[0]) {
        let part = sector * SECTOR_BYTES..(sector + 1) * SECTOR_BYTES;
        bytes[part.clone()].copy_from_slice(&content_of(index, *tag)[part]);
    }
    bytes
}

/// The sectors of some blocks.
pub(super) fn sectors_of(blocks: Range<u64>) -> Range<u64> {
    blocks.start * SECTORS_PER_BLOCK..blocks.end * SECTORS_PER_BLOCK
}

/// The blocks that have some sectors.
pub(super) fn blocks_of(sectors: &Range<u64>) -> Range<u64> {
    sectors.start / SECTORS_PER_BLOCK..sectors.end.div_ceil(SECTORS_PER_BLOCK)
}

#[derive(Clone, Debug, Default)]
pub(super) struct Content {
    /// The cipher of an encrypted volume, which its snapshots, clones and backups share.
    pub cipher: Option<Arc<Cipher>>,
    pub blocks: BTreeMap<u64, Block>,
    /// The risk under which damage that happens now may go unnoticed.
    pub gap: Option<Risk>,
    /// The nodes on which the test has harmed the checksum table.
    pub without_table: BTreeSet<String>,
    /// The ID of a volume from which this content is taken at an instant that may still lie ahead.
    pub follows: Option<String>,
}

impl Content {
    pub(super) fn block(&self, index: u64) -> &Block {
        self.blocks.get(&index).unwrap_or(&UNWRITTEN)
    }

    pub(super) fn write(&mut self, sectors: &Range<u64>, tag: u64, is_certain: bool) {
        for index in blocks_of(sectors) {
            let block = self.blocks.entry(index).or_default();
            let own = sectors_of(index..index + 1);
            let is_whole = sectors.start <= own.start && own.end <= sectors.end;
            let mut written = if is_whole { Block::default() } else { block.clone() };
            written.tags = written.tags().to_vec();
            for tags in &mut written.tags {
                let covered = own
                    .clone()
                    .zip(tags)
                    .filter(|(sector, _)| sectors.contains(sector));
                covered.for_each(|(_, old)| *old = tag);
            }
            if is_certain {
                *block = written;
            } else {
                block.allow(&written);
            }
        }
    }

    /// Makes this "either itself or `other`".
    pub(super) fn allow(&mut self, other: &Self) {
        let indices: BTreeSet<u64> = self.blocks.keys().chain(other.blocks.keys()).copied().collect();
        for index in indices {
            self.blocks.entry(index).or_default().allow(other.block(index));
        }
        self.gap = self.gap.or(other.gap);
        self.without_table.extend(other.without_table.iter().cloned());
    }

    /// The content of an object that is made from this one. While `is_degraded`, the good copy of a damaged block may
    /// be out of reach, and the new object then never has it.
    pub(super) fn copy(&self, is_degraded: bool) -> Self {
        let mut copy = self.clone();
        for block in copy.blocks.values_mut() {
            if block.loss == Loss::Met
                || (block.loss == Loss::None && is_degraded && block.damage != Damage::None)
            {
                block.loss = Loss::Possible;
            }
        }
        copy
    }

    /// The content of a backup that has completed: it has no damage and lacks nothing.
    pub(super) fn backed_up(&self) -> Self {
        let mut blocks = self.blocks.clone();
        for block in blocks.values_mut().filter(|block| block.loss != Loss::Accepted) {
            (block.loss, block.damage) = (Loss::None, Damage::None);
        }
        Self {
            blocks,
            cipher: self.cipher.clone(),
            ..Self::default()
        }
    }

    /// Records that checksums no longer cover the content. Damage that a scrub has found stays known.
    pub(super) fn open_gap(&mut self, risk: Risk) {
        self.gap = Some(risk);
        for block in self.blocks.values_mut() {
            if block.damage == Damage::Unscrubbed {
                block.risk = block.risk.or(Some(risk));
            }
        }
    }

    pub(super) fn indices(&self, filter: impl Fn(&Block) -> bool) -> Vec<u64> {
        let found = self.blocks.iter().filter(|(_, block)| filter(block));
        found.map(|(index, _)| *index).collect()
    }

    pub(super) fn has_met_loss(&self) -> bool {
        self.blocks.values().any(|block| block.loss == Loss::Met)
    }

    pub(super) fn is_owed(&self) -> bool {
        self.blocks.values().all(Block::is_owed)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Key {
    /// A volume or a snapshot. A backup has the ID of its snapshot.
    Id(String),
    /// All that the volume with this ID has contained since the last listing. A new snapshot has one of these states.
    Recent(String),
    /// All that the volume with this ID has contained since its last flush, if it has been written since.
    Unflushed(String),
    /// A volume with this name that has been requested, and was not listed yet.
    Requested(String),
}

#[derive(Debug, Default)]
pub(super) struct Model {
    pub contents: BTreeMap<Key, Content>,
    /// The objects whose creation has succeeded and whose deletion nobody has asked for, with a description of each.
    pub kept: BTreeMap<String, String>,
    /// The number of replicas that the operator has asked for, by volume ID.
    pub replicas: BTreeMap<String, usize>,
    /// What each volume had when it was last at rest, by ID, unless a command has warned about it since.
    pub protection: BTreeMap<String, Protection>,
    /// The backups that were created, or else deleted, while they could not be listed. The next listing must show that.
    pub unlisted_backups: BTreeMap<String, bool>,
    /// The IDs of the snapshots that were deleted together with a volume, by its ID. They come back with it.
    pub deleted_with: BTreeMap<String, Vec<String>>,
    pub destroyed: Destroyed,
}

impl Model {
    pub(super) fn get(&self, id: &str) -> &Content {
        &self.contents[&Key::Id(id.to_owned())]
    }

    pub(super) fn get_mut(&mut self, id: &str) -> &mut Content {
        self.contents.entry(Key::Id(id.to_owned())).or_default()
    }

    pub(super) fn knows(&self, id: &str) -> bool {
        self.contents.contains_key(&Key::Id(id.to_owned()))
    }

    /// Changes an object, and everything that may still be taken from it. `change` is told which is the object.
    pub(super) fn change(&mut self, id: &str, mut change: impl FnMut(&mut Content, bool)) {
        for (key, content) in &mut self.contents {
            let is_object = matches!(key, Key::Id(own) if own == id);
            if is_object || content.follows.as_deref() == Some(id) {
                change(content, is_object);
            }
        }
    }

    /// Starts a record of what the volume with this ID contains from now on.
    pub(super) fn follower_of(&self, id: &str) -> Content {
        Content {
            follows: Some(id.to_owned()),
            ..self.get(id).clone()
        }
    }

    pub(super) fn write(&mut self, id: &str, sectors: &Range<u64>, tag: u64, is_certain: bool) {
        let flushed = self.follower_of(id);
        self.contents
            .entry(Key::Unflushed(id.to_owned()))
            .or_insert(flushed);
        self.change(id, |content, is_volume| {
            content.write(sectors, tag, is_volume && is_certain);
        });
    }

    pub(super) fn flush(&mut self, id: &str) {
        self.contents.remove(&Key::Unflushed(id.to_owned()));
    }

    /// Allows a volume to lose its unflushed writes. Returns false if it has none.
    pub(super) fn lose_unflushed(&mut self, id: &str) -> bool {
        let older = self.contents.get(&Key::Unflushed(id.to_owned())).cloned();
        older.inspect(|older| self.replace(id, older, false)).is_some()
    }

    /// Gives a volume other content, as a rollback does.
    pub(super) fn replace(&mut self, id: &str, new: &Content, is_certain: bool) {
        self.change(id, |content, is_volume| {
            if is_volume && is_certain {
                content.clone_from(new);
                content.follows = None;
            } else {
                content.allow(new);
            }
        });
    }
}
