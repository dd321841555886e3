//! Harm to stored data, which always leaves one good copy of each block.
//!
//! The atlas judges a copy by its file, and not by what the cluster says about it. It therefore need not know when Stor
//! repairs or moves something.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::ensure;
use stor_api::objects::{Replica, ReplicaState, SnapshotCopyState, SnapshotState, VolumeState};
use stor_tests::block::BLOCK;
use stor_tests::maps;

use super::io::BLOCK_BYTES;
use super::model::{Block, Content, Damage, FLIPPED_BIT, FLIPPED_BYTE, Loss};
use super::site::View;
use super::verdicts::{LOST, Outcome, Risk};
use super::world::World;

/// A replica of a volume or of a snapshot.
#[derive(Debug)]
pub(super) struct Copy {
    pub node: String,
    pub data: PathBuf,
    pub table: PathBuf,
    /// The cluster takes it to be complete.
    pub is_current: bool,
    /// Its volume has a replica there that is in sync and not about to be removed.
    stays: bool,
    /// It is a thin volume, which cannot be truncated or removed like a file.
    is_thin: bool,
}

impl Copy {
    /// Whether the test can read it. The thin volume of a snapshot is active only while Stor reads it.
    pub(super) fn is_visible(&self) -> bool {
        !self.is_thin || self.table.extension().is_some_and(|one| one == "meta")
    }

    /// Those of `indices` whose content in the file is not what the model allows.
    pub(super) fn bad_blocks(&self, content: &Content, indices: &[u64]) -> Vec<u64> {
        let Ok(file) = File::open(&self.data) else {
            return indices.to_vec();
        };
        // The satellite writes past the page cache.
        _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
        let mut bytes = [0; BLOCK];
        let mut is_good = |index: u64| {
            let is_read = file.read_exact_at(&mut bytes, index * BLOCK_BYTES).is_ok();
            if let Some(cipher) = &content.cipher {
                cipher.decrypt(index * BLOCK_BYTES, &mut bytes);
            }
            is_read && content.block(index).may_be(index, &bytes)
        };
        indices.iter().copied().filter(|index| !is_good(*index)).collect()
    }
}

/// Those of `indices` that none of the copies has.
pub(super) fn lacking<'a>(
    copies: impl Iterator<Item = &'a Copy>,
    content: &Content,
    indices: Vec<u64>,
) -> Vec<u64> {
    copies.fold(indices, |lacking, copy| copy.bad_blocks(content, &lacking))
}

/// Changes one bit of each of the 4 KiB blocks.
fn flip(path: &Path, indices: &[u64]) -> std::io::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    for offset in indices
        .iter()
        .map(|index| index * BLOCK_BYTES + FLIPPED_BYTE as u64)
    {
        let mut byte = [0];
        file.read_exact_at(&mut byte, offset)?;
        file.write_all_at(&[byte[0] ^ FLIPPED_BIT], offset)?;
    }
    file.sync_all()
}

fn is_plain(block: &Block) -> bool {
    block.is_owed() && matches!(block.tags[..], [tags] if tags[0] != 0)
}

impl World {
    /// The ID of a volume, or of a snapshot that is given as `VOLUME@NAME`.
    pub(super) fn id_of(&self, object: &str) -> Option<String> {
        let volume = self.view.volume(object).map(|one| &one.id);
        volume.or(self.view.snapshot(object).map(|one| &one.id)).cloned()
    }

    /// A volume and its ready snapshots, as names and IDs.
    pub(super) fn family(&self, volume: &str) -> Vec<(String, String)> {
        let snapshots = self
            .view
            .snapshots_of(volume)
            .map(|one| format!("{volume}@{}", one.name));
        let names = [volume.to_owned()].into_iter().chain(snapshots);
        names
            .filter_map(|name| Some((name.clone(), self.id_of(&name)?)))
            .collect()
    }

    /// All volumes and ready snapshots.
    pub(super) fn objects(&self) -> Vec<(String, String)> {
        let volumes = self.view.volumes.iter();
        volumes.flat_map(|one| self.family(&one.name)).collect()
    }

    pub(super) fn copies(&self, object: &str) -> Vec<Copy> {
        self.copies_in(&self.view, object)
    }

    fn copies_in(&self, view: &View, object: &str) -> Vec<Copy> {
        let Some(volume) = object.split('@').next().and_then(|name| view.volume(name)) else {
            return Vec::new();
        };
        let (id, replicas) = (&volume.id, &volume.replicas);
        // The file of a replica that fills lacks what only the source has.
        let is_in_sync = |replica: &Replica| {
            replica.in_sync && replica.state == ReplicaState::InSync && volume.fill.is_none()
        };
        let copy = |node: &str, pool: &str, stem: String, table: &str, is_current| Copy {
            node: node.to_owned(),
            data: self.site.stored(node, pool, id, &format!("{stem}.data")),
            table: self.site.stored(node, pool, id, &format!("{stem}.{table}")),
            is_thin: self.site.is_thin(pool),
            is_current,
            stays: replicas
                .iter()
                .any(|one| one.node == node && one.pool == pool && is_in_sync(one) && !one.leaving),
        };
        if !object.contains('@') {
            let of = |one: &Replica| {
                copy(
                    &one.node,
                    &one.pool,
                    format!("r{}", one.id),
                    "meta",
                    is_in_sync(one),
                )
            };
            return replicas.iter().map(of).collect();
        }
        let snapshot = view.snapshot(object).into_iter();
        let all = snapshot.flat_map(|snapshot| snapshot.copies.iter().map(|one| (&snapshot.id, one)));
        all.map(|(id, one)| {
            let is_present = one.state == SnapshotCopyState::Present;
            copy(
                &one.node,
                &one.pool,
                format!("s{id}.r{}", one.replica),
                "sums",
                is_present,
            )
        })
        .collect()
    }

    /// The ID of an object, its copy on `node`, and the others that can be relied on to keep what they have.
    fn victim(&mut self, object: &str, node: &str) -> anyhow::Result<Option<(String, Copy, Vec<Copy>)>> {
        let Some(id) = self.observe()?.then(|| self.id_of(object)).flatten() else {
            return Ok(None);
        };
        let (mut victims, mut others): (Vec<_>, _) =
            self.copies(object).into_iter().partition(|one| one.node == node);
        let without_table = &self.model.get(&id).without_table;
        others.retain(|one| {
            one.is_current
                && one.stays
                && one.is_visible()
                && !self.is_faulty(&one.node)
                && !without_table.contains(&one.node)
        });
        let victim = victims
            .pop()
            .filter(|one| one.is_current && one.is_visible() && one.data.exists());
        Ok(victim.map(|victim| (id, victim, others)))
    }

    fn mark(&mut self, id: &str, indices: &[u64], loss: Loss) {
        self.model.change(id, |content, is_object| {
            for index in indices {
                let block = content.blocks.entry(*index).or_default();
                block.damage = Damage::Unscrubbed;
                block.risk = block.risk.or(content.gap);
                block.loss = block
                    .loss
                    .max(if is_object { loss } else { loss.min(Loss::Possible) });
            }
        });
    }

    /// Damages every second block from `first` on, as far as another copy has them.
    pub(super) fn damage(
        &mut self,
        object: &str,
        node: &str,
        first: u64,
        count: usize,
    ) -> anyhow::Result<bool> {
        let Some((id, victim, others)) = self.victim(object, node)? else {
            return Ok(false);
        };
        let content = self.model.get(&id);
        let mut indices = content.indices(is_plain);
        indices = indices
            .into_iter()
            .filter(|index| *index >= first)
            .step_by(2)
            .take(count)
            .collect();
        let spared = [
            victim.bad_blocks(content, &indices),
            lacking(others.iter(), content, indices.clone()),
        ]
        .concat();
        indices.retain(|index| !spared.contains(index));
        // In a full pool, a block that is shared with a snapshot cannot be changed. Some may have been.
        self.mark(&id, &indices, Loss::None);
        Ok(!indices.is_empty() && flip(&victim.data, &indices).is_ok())
    }

    /// Damages one block on every replica of a volume, if a snapshot or a backup has it. A client then meets the loss.
    pub(super) fn lose(&mut self, name: &str, first: u64) -> anyhow::Result<bool> {
        let is_calm = self.faults.is_empty() && self.observe()?;
        let Some(volume) = self.view.volume(name).filter(|_| is_calm) else {
            return Ok(false);
        };
        let (id, copies) = (volume.id.clone(), self.copies(name));
        let content = self.model.get(&id);
        let is_copying = self
            .view
            .snapshots
            .iter()
            .any(|one| one.state == SnapshotState::Creating);
        let mut candidates = content
            .indices(|block| is_plain(block) && block.damage == Damage::None)
            .into_iter();
        let index =
            candidates.find(|index| *index >= first && !self.holders(&self.view, name, *index).is_empty());
        let is_ready = volume.state == VolumeState::Healthy
            && !volume.attachments.is_empty()
            && copies.iter().all(|copy| copy.stays)
            && content.gap.is_none()
            && content.without_table.is_empty();
        let Some(index) = index.filter(|_| is_ready && !is_copying && !self.is_busy) else {
            return Ok(false);
        };
        copies.iter().try_for_each(|copy| flip(&copy.data, &[index]))?;
        self.mark(&id, &[index], Loss::Possible);
        // After a detach, the sector stays listed until a scrub, even if it is overwritten.
        self.with_lost_sector.insert(id.clone());
        if self.read(name, false)? == Outcome::Done {
            self.mark(&id, &[index], Loss::Met);
        }
        Ok(true)
    }

    /// Harms a whole file or table, if another copy has everything.
    pub(super) fn harm_file(&mut self, harm: &str, object: &str, node: &str) -> anyhow::Result<bool> {
        let Some((id, victim, others)) = self.victim(object, node)? else {
            return Ok(false);
        };
        let content = self.model.get(&id);
        let all = content.indices(|_| true);
        let is_whole = |copy: &Copy| copy.table.exists() && copy.bad_blocks(content, &all).is_empty();
        let is_possible = !victim.is_thin || harm == "damage-table";
        if !is_possible || content.gap.is_some() || !content.is_owed() || !others.iter().any(is_whole) {
            return Ok(false);
        }
        let cut = |length| File::options().write(true).open(&victim.data)?.set_len(length);
        let result = match harm {
            "truncate" => cut(0),
            "shorten" => cut(100 * BLOCK_BYTES + 1),
            "remove" => fs::remove_file(&victim.data),
            "remove-table" => fs::remove_file(&victim.table),
            _ => flip(&victim.table, &[maps::TABLE / BLOCK_BYTES]),
        };
        self.harmed.insert((id.clone(), node.to_owned()));
        if harm.ends_with("table") {
            let gap = self.is_degraded.then_some(Risk::NoTable);
            self.model.change(&id, |content, _| {
                content.without_table.insert(node.to_owned());
                if let Some(risk) = gap {
                    content.open_gap(risk);
                }
            });
        } else {
            (self.is_degraded, self.has_lost_storage) = (true, true);
        }
        Ok(result.is_ok())
    }

    /// Damages the largest pack of a backup's volume, once. The volume still has newer data.
    pub(super) fn damage_pack(&mut self, backup: &str) -> bool {
        let Some(id) = self.view.backup(backup).map(|one| one.volume_id.clone()) else {
            return false;
        };
        let needs_backups =
            self.model.get(&id).has_met_loss() || self.view.volumes.iter().any(|one| one.fill.is_some());
        let packs = fs::read_dir(self.site.remote.dir().join("volumes").join(&id).join("packs"));
        // MinIO keeps each object in a directory.
        let packs = packs
            .into_iter()
            .flatten()
            .flatten()
            .filter(|pack| pack.path().is_file());
        let largest = packs
            .filter_map(|pack| Some((pack.metadata().ok()?.len(), pack.path())))
            .max();
        let Some((size, path)) = largest.filter(|_| !needs_backups && !self.damaged_packs.contains_key(&id))
        else {
            return false;
        };
        self.damaged_packs.insert(id, false);
        flip(&path, &[size / BLOCK_BYTES / 2]).is_ok()
    }

    /// Excuses the blocks that went with a removed copy because nothing had met the damage of the remaining ones.
    pub(super) fn excuse_removals(&mut self, before: &View) {
        for (object, id) in self.objects() {
            let now = self.copies(&object);
            let is_gone = |old: &Copy| now.iter().all(|new| new.data != old.data);
            if self.copies_in(before, &object).iter().any(is_gone) {
                self.excuse_removal(&object, &id);
            }
        }
    }

    pub(super) fn excuse_removal(&mut self, object: &str, id: &str) {
        let content = self.model.get(id);
        let unscrubbed = content.indices(|block| block.damage == Damage::Unscrubbed);
        let gone = lacking(self.copies(object).iter(), content, unscrubbed);
        self.model.change(id, |content, _| {
            for index in &gone {
                let block = content.blocks.entry(*index).or_default();
                block.risk = block.risk.or(Some(Risk::UnscrubbedRemoval));
            }
            if !content.without_table.is_empty() {
                content.open_gap(Risk::NoTable);
            }
        });
    }

    /// Checks that each damaged block that a scrub has met has a good copy on another node than `node`.
    pub(super) fn check_can_stop(&self, node: &str) -> anyhow::Result<()> {
        for volume in &self.view.volumes {
            let (content, copies) = (self.model.get(&volume.id), self.copies(&volume.name));
            let met = content.indices(|block| block.is_owed() && block.damage == Damage::Scrubbed);
            let others = copies.iter().filter(|copy| copy.node != node);
            let only_there = lacking(others, content, met);
            ensure!(
                volume.attachments.is_empty() || only_there.is_empty(),
                "{LOST}: {node} may stop, but only it has blocks {only_there:?} of {}",
                volume.name
            );
        }
        Ok(())
    }
}
