//! A client's I/O, and the comparison of everything that Stor hands out with the model.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use anyhow::{bail, ensure};
use rustix::fs::{SeekFrom, seek};
use stor_api::objects::Backup;
use stor_tests::block::BLOCK;
use stor_tests::medium::VolumeHandle;
use stor_tests::nbd::Failure;
use stor_tests::wait;

use super::model::{Content, Damage, Loss, SECTOR_BYTES, blocks_of, content_of};
use super::site::{Answer, KEY};
use super::verdicts::{LOST, Outcome, WRONG_BYTE};
use super::world::World;

pub(super) const BLOCK_BYTES: u64 = BLOCK as u64;
/// The file in the cluster's directory to which steps export.
pub(super) const EXPORTED: &str = "exported";
const BLOCKS_PER_READ: u64 = 64;
/// A larger volume is read only at its ends, and near the blocks that were written.
const MAX_BLOCKS_TO_READ: u64 = 4096;
/// The most that one damaged bit may cost a backup: one chunk.
const CHUNK_BLOCKS: usize = 16;

/// The content of some blocks. `None` is one that cannot be read.
type Image = BTreeMap<u64, Option<Vec<u8>>>;

/// Reads an object of `size` bytes: all of a small one, and the surroundings of `wanted` in a large one.
fn read_image(
    size: u64,
    wanted: &[u64],
    mut read: impl FnMut(u64, &mut [u8]) -> Result<(), Failure>,
) -> Result<Image, Failure> {
    let blocks = size / BLOCK_BYTES;
    let start = 0..if blocks <= MAX_BLOCKS_TO_READ { blocks } else { 1 };
    let all = start.chain(blocks.checked_sub(1)).chain(wanted.iter().copied());
    let firsts: BTreeSet<_> = all.map(|index| index - index % BLOCKS_PER_READ).collect();
    let mut image = Image::new();
    for first in firsts.into_iter().filter(|first| *first < blocks) {
        let indices = first..blocks.min(first + BLOCKS_PER_READ);
        let mut bytes = vec![0; indices.clone().count() * BLOCK];
        let mut read = |index, bytes: &mut [u8]| match read(index * BLOCK_BYTES, bytes) {
            Err(Failure::Rejected(_)) => Ok(false),
            other => other.map(|()| true),
        };
        let is_read = read(first, &mut bytes)?;
        for (index, block) in indices.zip(bytes.chunks_mut(BLOCK)) {
            image.insert(index, (is_read || read(index, block)?).then(|| block.to_vec()));
        }
    }
    Ok(image)
}

/// The blocks of a sparse file that are allocated.
fn allocated(file: &File) -> anyhow::Result<Vec<u64>> {
    let (mut indices, mut end) = (Vec::new(), 0);
    while let Ok(start) = seek(file, SeekFrom::Data(end)) {
        end = seek(file, SeekFrom::Hole(start))?;
        ensure!(end - start < 1 << 30, "the export has data from {start} to {end}");
        indices.extend(start / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES));
    }
    Ok(indices)
}

impl World {
    fn outcome_of(&mut self, result: Option<Result<(), Failure>>) -> Outcome {
        let Some(Err(failure)) = result else {
            return result.map_or(Outcome::Refused, |_| Outcome::Done);
        };
        self.note(&failure.to_string());
        self.is_busy = true;
        Outcome::Unknown
    }

    /// Writes or discards those of `sectors` that the volume has.
    pub(super) fn write(
        &mut self,
        name: &str,
        sectors: &Range<u64>,
        is_discard: bool,
    ) -> anyhow::Result<Outcome> {
        let (id, tag) = (
            self.id_of(name).unwrap_or_default(),
            if is_discard { 0 } else { self.tag() },
        );
        let blocks: Vec<_> = blocks_of(sectors).map(|index| content_of(index, tag)).collect();
        let skipped = usize::try_from(sectors.start)? * SECTOR_BYTES % BLOCK;
        let bytes = blocks.concat()[skipped..][..sectors.clone().count() * SECTOR_BYTES].to_vec();
        let (start, may_be_overtaken) = (sectors.start * SECTOR_BYTES as u64, self.may_be_overtaken(name));
        let result = self.request(name, move |handle| {
            let room = handle.size()?.saturating_sub(start);
            let length = bytes.len().min(usize::try_from(room).unwrap_or(usize::MAX));
            match length {
                0 => {}
                _ if is_discard => handle.zero(start, length, true)?,
                _ => handle.write(start, &bytes[..length])?,
            }
            Ok((length / SECTOR_BYTES) as u64)
        })?;
        match &result {
            Some(Ok(count)) => {
                let written = sectors.start..sectors.start + count;
                self.model.write(&id, &written, tag, !may_be_overtaken);
            }
            Some(Err(_)) => {
                let volume = self.view.volume(name);
                let size = volume.map_or(u64::MAX, |one| one.growing_to_bytes.unwrap_or(one.size_bytes));
                let end = sectors.end.min(size / SECTOR_BYTES as u64);
                self.model.write(&id, &(sectors.start.min(end)..end), tag, false);
            }
            None => {}
        }
        Ok(self.outcome_of(result.map(|result| result.map(drop))))
    }

    /// Writes parts of blocks, if the volume has small sectors and the rest of those blocks can be read.
    pub(super) fn write_sectors(&mut self, name: &str, sectors: &Range<u64>) -> anyhow::Result<Outcome> {
        let Some(volume) = self.view.volume(name) else {
            return Ok(Outcome::Refused);
        };
        let is_readable = |index| {
            let block = self.model.get(&volume.id).block(index);
            block.is_owed() && (block.damage == Damage::None || !self.has_unreliable_replica(name))
        };
        if volume.sector_size as usize != SECTOR_BYTES || !blocks_of(sectors).all(is_readable) {
            return Ok(Outcome::Refused);
        }
        self.write(name, sectors, false)
    }

    pub(super) fn flush(&mut self, name: &str) -> anyhow::Result<Outcome> {
        let is_complete = !self.may_be_overtaken(name);
        let result = self.request(name, VolumeHandle::flush)?;
        if is_complete && matches!(result, Some(Ok(()))) {
            self.model.flush(&self.id_of(name).unwrap_or_default());
        }
        Ok(self.outcome_of(result))
    }

    /// Reads a whole volume. A block that is owed and cannot be read makes the step fail. With `must_succeed`, it makes
    /// the run fail, unless a fault keeps the volume or a good copy of that block out of reach.
    pub(super) fn read(&mut self, name: &str, must_succeed: bool) -> anyhow::Result<Outcome> {
        let Some(id) = self.id_of(name) else {
            return Ok(Outcome::Refused);
        };
        let wanted = self.model.get(&id).indices(|_| true);
        let result = self.request(name, move |handle| {
            read_image(handle.size()?, &wanted, |offset, bytes| {
                handle.read(offset, bytes)
            })
        })?;
        let image = match result {
            Some(Ok(image)) => image,
            other => return Ok(self.outcome_of(other.map(|result| result.map(drop)))),
        };
        let unreadable = image.iter().filter(|(_, bytes)| bytes.is_none());
        let mut unreadable: Vec<_> = unreadable.map(|(index, _)| *index).collect();
        if !unreadable.is_empty() {
            // A replica may have been removed since the last listing.
            self.observe()?;
        }
        let content = self.model.get(&id).clone();
        self.compare(name, &content, &image)?;
        unreadable.retain(|index| content.block(*index).is_owed());
        if unreadable.is_empty() {
            return Ok(Outcome::Done);
        }
        let message = format!(
            "{} blocks of {name} cannot be read, the first is {}",
            unreadable.len(),
            unreadable[0]
        );
        let is_damaged = |index: &u64| content.block(*index).damage != Damage::None;
        let is_excused =
            !self.must_serve(name) || self.has_unreliable_replica(name) && unreadable.iter().all(is_damaged);
        ensure!(!must_succeed || is_excused, "{LOST}: {message}");
        self.note(&message);
        Ok(Outcome::Failed)
    }

    fn compare(&mut self, name: &str, content: &Content, image: &Image) -> anyhow::Result<()> {
        for (&index, bytes) in image {
            let (block, is_unreadable) = (content.block(index), bytes.is_none());
            let bytes = bytes.as_deref().unwrap_or_default();
            if block.may_be(index, bytes) {
                continue;
            }
            // Even an excused block has no other bytes than its own.
            let is_own = is_unreadable || block.may_be_damaged(index, bytes, content.cipher.is_some());
            if block.loss == Loss::Accepted && (is_own || bytes == content_of(index, 0)) {
                continue;
            }
            match block.risk.filter(|_| is_own) {
                Some(risk) => *self.summary.excused.entry(risk).or_default() += 1,
                None if is_unreadable => {}
                None => bail!(
                    "{WRONG_BYTE}: block {index} of {name} must be {block:?}, but is {:?}",
                    stor_tests::block::number(index, bytes).map_err(|error| error.to_string())
                ),
            }
        }
        Ok(())
    }

    /// Compares the file that an export has written, apart from the `missing` blocks.
    pub(super) fn compare_export(
        &mut self,
        name: &str,
        content: &Content,
        size: u64,
        missing: &[u64],
    ) -> anyhow::Result<()> {
        let file = File::open(self.site.file(EXPORTED))?;
        let length = file.metadata()?.len();
        ensure!(
            length >= size,
            "{WRONG_BYTE}: the export of {name} has {length} bytes"
        );
        let wanted = [content.indices(|_| true), allocated(&file)?].concat();
        let mut image = read_image(length, &wanted, |offset, bytes| {
            file.read_exact_at(bytes, offset).map_err(Failure::Lost)
        })?;
        image.extend(missing.iter().map(|index| (*index, None)));
        self.compare(name, content, &image)
    }

    /// What an export needs to decrypt the content.
    pub(super) fn key_option(&self, content: &Content) -> String {
        let option = |_| format!(" --key-file {}", self.site.file(KEY).display());
        content.cipher.as_ref().map_or_default(option)
    }

    /// Reads a backup without the cluster, which thus learns nothing about damage, and cannot delay it.
    pub(super) fn export_backup(&mut self, backup: &Backup, options: &str) -> anyhow::Result<Answer> {
        let line = format!(
            "backup export {}@{} {} --force --from {}{options}{}",
            backup.volume,
            backup.name,
            self.site.file(EXPORTED).display(),
            self.site.remote.location(),
            self.key_option(self.model.get(&backup.snapshot_id))
        );
        self.with_patience(wait::LONG, |world| world.site.storctl(&line))
    }

    /// Checks that a backup has the right content. If the test has damaged a pack, one chunk may be missing.
    pub(super) fn check_backup(&mut self, backup: &Backup) -> anyhow::Result<()> {
        let name = format!("backup {}@{}", backup.volume, backup.name);
        let content = self.model.get(&backup.snapshot_id).backed_up();
        let mut answer = self.export_backup(backup, "")?;
        if answer.outcome == Outcome::Done {
            return self.compare_export(&name, &content, backup.size_bytes, &[]);
        }
        if self.damaged_packs.contains_key(&backup.volume_id) {
            answer = self.export_backup(backup, " --partial")?;
            let block =
                |range: &serde_json::Value, end| range[end].as_u64().unwrap_or_default() / BLOCK_BYTES;
            let ranges = answer.json["missing"].as_array().into_iter().flatten();
            let missing: Vec<_> = ranges
                .flat_map(|range| block(range, "start")..block(range, "end"))
                .collect();
            if answer.json.is_object() && missing.len() <= CHUNK_BLOCKS {
                return self.compare_export(&name, &content, backup.size_bytes, &missing);
            }
        }
        // A schedule may have pruned it meanwhile.
        let is_listed = self.observe()? && self.view.backups.contains(backup);
        ensure!(!is_listed, "{LOST}: {name} cannot be read: {}", answer.stderr);
        Ok(())
    }
}
