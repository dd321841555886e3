//! A client's I/O, and the comparison of everything that Stor hands out with the model.

use std::fs;

use anyhow::{bail, ensure};
use stor_api::objects::Backup;
use stor_tests::block::BLOCK;
use stor_tests::wait;
use stor_transport::nbd::client::Failure;

use super::model::{Content, Damage, Loss, content_of};
use super::serving::Connection;
use super::site::{Answer, Site};
use super::verdicts::{LOST, Outcome, WRONG_BYTE};
use super::world::World;

pub(super) const SECTOR: u64 = BLOCK as u64;
/// The file in the cluster's directory to which steps export.
pub(super) const EXPORTED: &str = "exported";
const BLOCKS_PER_READ: usize = 64;
/// The most that one damaged bit may cost a backup: one chunk.
const CHUNK_BLOCKS: usize = 16;

/// Returns the content of a volume, and the blocks that cannot be read.
fn read_image(client: &mut Connection) -> Result<(Vec<u8>, Vec<u64>), Failure> {
    let size = usize::try_from(client.size()).unwrap_or_default();
    let (mut image, mut unreadable) = (vec![0; size], Vec::new());
    for (first, chunk) in (0..)
        .step_by(BLOCKS_PER_READ)
        .zip(image.chunks_mut(BLOCKS_PER_READ * BLOCK))
    {
        match client.read(first * SECTOR, chunk) {
            Ok(()) => continue,
            Err(Failure::Rejected(_)) => {}
            Err(lost) => return Err(lost),
        }
        for (index, block) in (first..).zip(chunk.chunks_mut(BLOCK)) {
            match client.read(index * SECTOR, block) {
                Err(Failure::Rejected(_)) => unreadable.push(index),
                other => other?,
            }
        }
    }
    Ok((image, unreadable))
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

    pub(super) fn write(
        &mut self,
        name: &str,
        first: u64,
        count: u64,
        is_discard: bool,
    ) -> anyhow::Result<Outcome> {
        let (id, tag) = (
            self.id_of(name).unwrap_or_default(),
            if is_discard { 0 } else { self.tag() },
        );
        let result = self.request(name, |world, client| {
            let blocks = client.size() / SECTOR;
            let range = first.min(blocks - 1)..blocks.min(first + count);
            let bytes = range
                .clone()
                .map(|index| content_of(index, tag))
                .collect::<Vec<_>>()
                .concat();
            let result = if is_discard {
                client.zero(range.start * SECTOR, bytes.len(), true)
            } else {
                client.write(range.start * SECTOR, &bytes)
            };
            world.model.write(&id, &range, tag, result.is_ok());
            result
        })?;
        Ok(self.outcome_of(result))
    }

    pub(super) fn flush(&mut self, name: &str) -> anyhow::Result<Outcome> {
        let result = self.request(name, |_, client| client.flush())?;
        Ok(self.outcome_of(result))
    }

    /// Reads a whole volume. A block that is owed and cannot be read makes the step fail. With `must_succeed`, it makes
    /// the run fail, unless a fault keeps the volume or a good copy of that block out of reach.
    pub(super) fn read(&mut self, name: &str, must_succeed: bool) -> anyhow::Result<Outcome> {
        let id = self.id_of(name).unwrap_or_default();
        let (image, mut unreadable) = match self.request(name, |_, client| read_image(client))? {
            Some(Ok(read)) => read,
            other => return Ok(self.outcome_of(other.map(|result| result.map(drop)))),
        };
        if !unreadable.is_empty() {
            // A replica may have been removed since the last listing.
            self.observe()?;
        }
        let content = self.model.get(&id).clone();
        self.compare(name, &content, &image, &unreadable)?;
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

    fn compare(
        &mut self,
        name: &str,
        content: &Content,
        image: &[u8],
        unreadable: &[u64],
    ) -> anyhow::Result<()> {
        for (index, bytes) in (0..).zip(image.chunks(BLOCK)) {
            let (block, is_unreadable) = (content.block(index), unreadable.contains(&index));
            if !is_unreadable && block.may_be(index, bytes) {
                continue;
            }
            // Even an excused block has no other bytes than its own.
            let is_own = is_unreadable || block.may_be_damaged(index, bytes);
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

    /// Compares the file that an export has written.
    pub(super) fn compare_export(&mut self, name: &str, content: &Content, size: u64) -> anyhow::Result<()> {
        let image = fs::read(self.site.file(EXPORTED))?;
        ensure!(
            image.len() as u64 >= size,
            "{WRONG_BYTE}: the export of {name} has {} bytes",
            image.len()
        );
        self.compare(name, content, &image, &[])
    }

    /// Reads a backup without the cluster, which thus learns nothing about damage, and cannot delay it.
    pub(super) fn export_backup(&mut self, backup: &Backup, options: &str) -> anyhow::Result<Answer> {
        let patience = std::mem::replace(&mut self.site.patience, wait::LONG);
        let answer = self.site.storctl(&format!(
            "backup export {}@{} {} --force --from file://{}{options}",
            backup.volume,
            backup.name,
            self.site.file(EXPORTED).display(),
            self.site.remote().display()
        ));
        self.site.patience = patience;
        answer
    }

    /// Checks that a backup has the right content. If the test has damaged a pack, one chunk may be missing.
    pub(super) fn check_backup(&mut self, backup: &Backup) -> anyhow::Result<()> {
        let name = format!("backup {}@{}", backup.volume, backup.name);
        let content = self.model.get(&backup.snapshot_id).backed_up();
        let mut answer = self.export_backup(backup, "")?;
        if answer.outcome == Outcome::Done {
            return self.compare_export(&name, &content, backup.size_bytes);
        }
        if self.damaged_packs.contains_key(&backup.volume_id) {
            if !Site::has_command("backup export --partial")? {
                return Ok(());
            }
            answer = self.export_backup(backup, " --partial")?;
            let block = |range: &serde_json::Value, end| range[end].as_u64().unwrap_or_default() / SECTOR;
            let ranges = answer.json["missing"].as_array().into_iter().flatten();
            let missing: Vec<_> = ranges
                .flat_map(|range| block(range, "start")..block(range, "end"))
                .collect();
            if answer.json.is_object() && missing.len() <= CHUNK_BLOCKS {
                return self.compare(&name, &content, &fs::read(self.site.file(EXPORTED))?, &missing);
            }
        }
        // A schedule may have pruned it meanwhile.
        let is_listed = self.observe()? && self.view.backups.contains(backup);
        ensure!(!is_listed, "{LOST}: {name} cannot be read: {}", answer.stderr);
        Ok(())
    }
}
