//! A client's I/O, and the comparison of everything that Stor hands out with the model.

use std::fs;
use std::os::unix::net::UnixStream;

use anyhow::{bail, ensure};
use stor_api::objects::Backup;
use stor_tests::block::BLOCK;
use stor_transport::nbd::client::{Client, Failure};

use super::model::{Content, Loss, content_of};
use super::site::Answer;
use super::verdicts::{LOST, Outcome, WRONG_BYTE};
use super::world::World;

pub(super) const SECTOR: u64 = BLOCK as u64;
/// The file in the cluster's directory to which steps export.
pub(super) const EXPORTED: &str = "exported";
const BLOCKS_PER_READ: usize = 64;

impl World {
    /// The ID of an attached volume, and a connection to it.
    fn connect(&self, name: &str) -> Option<(String, Client<UnixStream>)> {
        let volume = &self.view.volume(name)?.volume;
        let (_, socket) = volume
            .attachments
            .iter()
            .find_map(|one| one.nbd_uri.split_once("?socket="))?;
        let stream = UnixStream::connect(socket).ok()?;
        stream.set_read_timeout(Some(self.site.patience)).ok()?;
        stream.set_write_timeout(Some(self.site.patience)).ok()?;
        Some((volume.id.clone(), Client::negotiate(stream, name).ok()?))
    }

    fn outcome_of(&mut self, result: Result<(), Failure>) -> Outcome {
        let Err(failure) = result else {
            return Outcome::Done;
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
        let Some((id, mut client)) = self.connect(name) else {
            return Ok(Outcome::Refused);
        };
        let blocks = client.size() / SECTOR;
        let range = first.min(blocks - 1)..blocks.min(first + count);
        let tag = if is_discard { 0 } else { self.tag() };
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
        if let Err(Failure::Rejected(error)) = &result {
            ensure!(
                self.is_degraded,
                "{LOST}: a write failed without a fault: {error}"
            );
        }
        self.model.write(&id, &range, tag, result.is_ok());
        Ok(self.outcome_of(result))
    }

    pub(super) fn flush(&mut self, name: &str) -> Outcome {
        let result = self.connect(name).map(|(_, mut client)| client.flush());
        result.map_or(Outcome::Refused, |result| self.outcome_of(result))
    }

    /// Reads a whole volume. A block that is owed and cannot be read makes the step fail, or with `must_succeed` the run.
    pub(super) fn read(&mut self, name: &str, must_succeed: bool) -> anyhow::Result<Outcome> {
        let Some((id, mut client)) = self.connect(name) else {
            return Ok(Outcome::Refused);
        };
        let (mut image, mut unreadable) = (vec![0; usize::try_from(client.size())?], Vec::new());
        for (first, chunk) in (0..)
            .step_by(BLOCKS_PER_READ)
            .zip(image.chunks_mut(BLOCKS_PER_READ * BLOCK))
        {
            match client.read(first * SECTOR, chunk) {
                Ok(()) => continue,
                Err(Failure::Rejected(_)) => {}
                lost => return Ok(self.outcome_of(lost)),
            }
            for (index, block) in (first..).zip(chunk.chunks_mut(BLOCK)) {
                match client.read(index * SECTOR, block) {
                    Err(Failure::Rejected(_)) => unreadable.push(index),
                    Ok(()) => {}
                    lost => return Ok(self.outcome_of(lost)),
                }
            }
        }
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
        ensure!(!must_succeed, "{LOST}: {message}");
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
            if block.loss == Loss::Accepted || (!is_unreadable && block.may_be(index, bytes)) {
                continue;
            }
            match block.risk {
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

    /// Reads a backup without the cluster, which thus learns nothing about damage.
    pub(super) fn export_backup(&self, backup: &Backup) -> anyhow::Result<Answer> {
        self.site.storctl(&format!(
            "backup export {}@{} {} --force --from file://{}",
            backup.volume,
            backup.name,
            self.site.file(EXPORTED).display(),
            self.site.remote().display()
        ))
    }

    /// Checks that a backup has the right content, and can be read unless the test has damaged one of its packs.
    pub(super) fn check_backup(&mut self, backup: &Backup) -> anyhow::Result<()> {
        let (name, answer) = (
            format!("backup {}@{}", backup.volume, backup.name),
            self.export_backup(backup)?,
        );
        if answer.outcome == Outcome::Done {
            return self.compare_export(
                &name,
                &self.model.get(&backup.snapshot_id).backed_up(),
                backup.size_bytes,
            );
        }
        // A schedule may have pruned it meanwhile.
        let is_listed = self.observe()? && self.view.backups.contains(backup);
        let is_excused =
            answer.outcome == Outcome::Unknown || self.damaged_packs.contains_key(&backup.volume_id);
        ensure!(
            is_excused || !is_listed,
            "{LOST}: {name} cannot be read: {}",
            answer.stderr
        );
        Ok(())
    }
}
