//! Runs a `storctl` command, and lets the model follow it. Nothing here predicts the answer.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use stor_api::objects::{ChecksumState, Volume};

use super::answers::{new_volume, option};
use super::faults::Kind;
use super::model::{Content, Key, Loss, content_of, sectors_of};
use super::site::{View, is_at_rest};
use super::verdicts::{NOT_DONE, Outcome, Risk};
use super::world::{SCHEDULED, World, key_of};

/// The size of an imported image.
const IMAGE_BLOCKS: u64 = 768;

/// What a command can change, and the cluster does not change by itself while it has nothing to do.
fn settings(view: &View) -> String {
    let volumes = view.volumes.iter().map(|one| {
        let replicas: Vec<_> = one
            .replicas
            .iter()
            .map(|replica| (replica.id, replica.leaving))
            .collect();
        let users: Vec<_> = one
            .attachments
            .iter()
            .map(|attachment| &attachment.node)
            .collect();
        let flags = (
            one.protected,
            one.retired,
            one.checksums.state == ChecksumState::Off,
        );
        let rules = (&one.class, one.min_in_sync, &one.limits, &one.schedules);
        (&one.id, &one.name, one.size_bytes, replicas, users, flags, rules)
    });
    // The steps name what they create `n` and a number. Other snapshots are temporary, or are pruned.
    let snapshots = view.snapshots.iter().map(|one| &one.name);
    let names = snapshots.chain(view.backups.iter().map(|one| &one.name));
    let names: Vec<_> = names.filter(|name| name.starts_with('n')).collect();
    format!("{:?} {names:?}", volumes.collect::<Vec<_>>())
}

/// A move may wait for a scrub with all its replicas in sync, and then removes one without a command.
fn is_moving(volume: &Volume) -> bool {
    let mut replaced = volume.replicas.iter().filter_map(|one| one.replaces);
    replaced.any(|old| volume.replicas.iter().any(|one| one.id == old))
}

impl World {
    pub(super) fn command(&mut self, words: &[&str], interrupt: Option<Duration>) -> anyhow::Result<Outcome> {
        if let ["volume", "detach", name, options @ ..] = words
            && !options.contains(&"--node")
            && let Some([others @ .., _]) = self.view.volume(name).map(|one| &one.attachments[..])
        {
            for node in others.iter().map(|one| one.node.clone()).collect::<Vec<_>>() {
                let outcome = self.step(&[words, &["--node", &node]].concat().join(" "))?;
                if outcome != Outcome::Done || options.contains(&"--dry-run") {
                    return Ok(outcome);
                }
            }
        }
        let Some(line) = self.prepare(words)? else {
            return Ok(Outcome::Refused);
        };
        let is_dry = words.contains(&"--dry-run");
        let was_calm = !self.is_degraded
            && !self.is_busy
            && self
                .view
                .volumes
                .iter()
                .all(|one| is_at_rest(one) && !is_moving(one));
        let (before, source) = (settings(&self.view), self.source(words));
        let scrubs_before = words.get(2).and_then(|name| self.scrubs(name));
        let warnings = (!is_dry).then(|| self.heed_plan(&line)).transpose()?;
        let mut answer = self.site.interrupted(&line, interrupt)?;
        if answer.outcome == Outcome::Refused
            && !is_dry
            // Only its data can refuse an export.
            && words.get(1) != Some(&"export")
            // Only its node knows that a device is open.
            && (words.get(1) != Some(&"detach") || self.unanswered.is_empty())
            && self.site.storctl(&format!("{line} --dry-run"))?.outcome == Outcome::Done
        {
            // A repair or a move can change the answer between any two requests.
            self.note(&format!("Refused, unlike its dry run {}", answer.stderr));
            answer = self.site.storctl(&line)?;
            ensure!(
                answer.outcome != Outcome::Refused
                    || self.site.storctl(&format!("{line} --dry-run"))?.outcome != Outcome::Done,
                "{NOT_DONE}: the dry run missed {}",
                answer.stderr
            );
        }
        self.note(&format!("{:?} {}", answer.outcome, answer.stderr));
        if answer.outcome == Outcome::Refused || is_dry {
            if was_calm && self.observe()? {
                let after = settings(&self.view);
                ensure!(before == after, "{NOT_DONE}: {before} has become {after}");
            }
            return Ok(answer.outcome);
        }
        let is_done = answer.outcome == Outcome::Done;
        self.is_busy |= answer.outcome == Outcome::Unknown;
        let overwritten = match words {
            ["snapshot", "rollback", snapshot] => {
                snapshot.split('@').next().and_then(|name| self.view.volume(name))
            }
            _ => None,
        };
        // Its replicas may lose the good copy of a damaged block, and nothing repairs them.
        let overwritten = overwritten.map(|one| (one.clone(), self.model.get(&one.id).copy(true)));
        self.expect_undo(words, is_done);
        self.allow_effects(words, source.as_ref(), is_done);
        let is_observed = self.observe()?;
        if let (["snapshot", "rollback", snapshot], Some(content)) = (words, &source)
            && let Some(id) = snapshot.split('@').next().and_then(|name| self.id_of(name))
        {
            self.model.replace(&id, content, is_done);
        } else if let (Some(id), Some(content)) =
            (option(words, "--into").and_then(|name| self.id_of(name)), &source)
        {
            // The volume keeps its own tables, and its damage in the blocks that are equal.
            let mut restored = content.clone();
            let old = self.model.get(&id);
            for (index, block) in &mut restored.blocks {
                block.damage = old.block(*index).damage;
                block.risk = block.risk.or(old.block(*index).risk);
            }
            (restored.gap, restored.without_table) = (old.gap, old.without_table.clone());
            self.model.replace(&id, &restored, is_done);
        }
        if let Some((volume, content)) = overwritten.filter(|_| is_done && is_observed) {
            self.keep_overwritten(&volume, content)?;
        }
        match words {
            ["volume", "scrub", name, ..] => {
                let has_ended =
                    is_observed && answer.outcome != Outcome::Unknown && words.contains(&"--wait");
                if has_ended && self.scrubs(name) > scrubs_before {
                    self.note_scrub(name, is_done)?;
                }
            }
            ["volume", "export", object, ..] if is_done => {
                let size = answer.json["size_bytes"]
                    .as_u64()
                    .context("the export has no size")?;
                self.compare_export(
                    object,
                    &source.context("the exported object is unknown")?,
                    size,
                    &[],
                )?;
            }
            _ if answer.outcome == Outcome::Failed => self.check_failure(words, &answer)?,
            _ if is_done && is_observed => {
                self.check_done(words, &answer)?;
                let renamed = words.get(3).copied().filter(|_| words[1] == "rename");
                if let Some((name, warnings)) = new_volume(words).or(renamed).zip(warnings) {
                    self.check_successor(name, &warnings)?;
                }
            }
            _ => {}
        }
        Ok(answer.outcome)
    }

    /// Writes the files that a command reads, and returns its line.
    fn prepare(&mut self, words: &[&str]) -> anyhow::Result<Option<String>> {
        match words {
            ["volume", "import", _, file, ..] => {
                let blocks: Vec<_> = (0..IMAGE_BLOCKS)
                    .map(|index| content_of(index, self.tag()))
                    .collect();
                fs::write(file, blocks.concat())?;
            }
            ["apply", name, replicas, options @ ..] => {
                let (Some(volume), file) = (self.view.volume(name), self.site.file("volume.yaml")) else {
                    return Ok(None);
                };
                let size = volume.size_bytes / 1024;
                fs::write(
                    &file,
                    format!("volumes: [{{name: {name}, size: {size}Ki, replicas: {replicas}}}]"),
                )?;
                return Ok(Some(
                    [&["apply", "-f", &file.to_string_lossy()], options]
                        .concat()
                        .join(" "),
                ));
            }
            ["volume", "export", ..] => {
                let key = self.source(words).map(|content| self.key_option(&content));
                return Ok(Some(words.join(" ") + &key.unwrap_or_default()));
            }
            // Whether the old disk may come back must not be in doubt.
            ["pool", "replace", ..] if self.faults.iter().any(|fault| fault.kind != Kind::FailedPool) => {
                return Ok(None);
            }
            _ => {}
        }
        Ok(Some(words.join(" ")))
    }

    /// The content that a command copies.
    fn source(&self, words: &[&str]) -> Option<Content> {
        let object = match words {
            ["volume", "import", ..] => {
                let mut image = Content::default();
                image.write(&sectors_of(0..IMAGE_BLOCKS), self.tag(), true);
                return Some(image);
            }
            ["backup", "restore", backup, ..] => {
                let backup = self.view.backup(backup)?;
                let mut content = self.model.get(&backup.snapshot_id).backed_up();
                // A new volume is kept without the chunks that the backup has lost.
                if self.damaged_packs.contains_key(&backup.volume_id) && words.contains(&"--as") {
                    for block in content.blocks.values_mut() {
                        block.loss = block.loss.max(Loss::Possible);
                    }
                }
                return Some(content);
            }
            ["volume", "clone" | "export", object, ..] | ["snapshot", "restore" | "rollback", object, ..] => {
                object
            }
            _ => option(words, "--from-snapshot").or(option(words, "--from-volume"))?,
        };
        if let Some((_, name)) = object.split_once('@').filter(|(_, name)| self.model.knows(name)) {
            return Some(self.model.get(name).clone());
        }
        let id = self.id_of(object)?;
        // A rollback replaces good data, so it must wait for a good copy of each block.
        let mut content = self
            .model
            .get(&id)
            .copy(self.is_degraded && words[1] != "rollback");
        content.follows = (!object.contains('@')).then_some(id);
        Some(content)
    }

    /// Lets the model allow what a command that was not refused may do.
    fn allow_effects(&mut self, words: &[&str], source: Option<&Content>, is_done: bool) {
        if let Some(name) = new_volume(words) {
            let mut content = source.cloned().unwrap_or_default();
            let key = Key::Requested(name.to_owned());
            if let Some(earlier) = self.model.contents.get(&key).filter(|_| !is_done) {
                content.allow(earlier);
            }
            self.model.contents.insert(key, content);
        }
        let family = words.get(2).map_or_default(|name| self.family(name));
        let id = family.first().map_or_default(|(_, id)| id.clone());
        match words {
            ["volume", "delete", ..] => {
                let deleted = if words.contains(&"--snapshots") {
                    family.len()
                } else {
                    1
                };
                family
                    .iter()
                    .take(deleted)
                    .for_each(|(_, id)| _ = self.model.kept.remove(id));
                // The other snapshots are temporary, or are pruned.
                let snapshots = family
                    .iter()
                    .take(deleted)
                    .filter(|(name, _)| name.contains("@n"));
                self.model
                    .deleted_with
                    .insert(id, snapshots.map(|(_, id)| id.clone()).collect());
            }
            // The overwritten content has the replicas of its time.
            ["snapshot", "rollback", name] if name.contains("@before-rollback-") => {
                let id = name.split('@').next().and_then(|name| self.id_of(name));
                self.model.replicas.remove(&id.unwrap_or_default());
            }
            ["snapshot", "delete", ..] => {
                self.model.kept.remove(&id);
                self.view.snapshots.retain(|one| one.id != id);
            }
            ["backup", "delete", name, ..] => {
                let key = self.view.backup(name).map_or_default(key_of);
                self.model.kept.remove(&key);
                self.model.unlisted_backups.remove(*name);
                self.view.backups.retain(|one| key_of(one) != key);
            }
            ["schedule", "run" | "set", ..] => {
                self.model.kept.retain(|_, object| !object.contains(SCHEDULED));
                self.model
                    .unlisted_backups
                    .retain(|name, _| !name.contains(SCHEDULED));
            }
            ["volume", "attach" | "detach", ..] if words.contains(&"--force") => {
                _ = self.ended_engines.insert(id);
            }
            ["node", "lost", ..] => (self.has_lost_storage, self.may_have_orphans) = (true, true),
            ["pool", "replace", _, "--node", node, ..] => {
                self.faults.retain(|fault| fault.victim != *node);
                for (object, id) in self.objects() {
                    self.excuse_removal(&object, &id);
                }
            }
            ["volume", "set", _, "--checksums", "off", ..] => {
                for (_, id) in &family {
                    self.model
                        .change(id, |content, _| content.open_gap(Risk::NoChecksums));
                }
            }
            ["volume", "scrub", ..] if words.contains(&"--accept") => self.model.change(&id, |content, _| {
                let lost = content
                    .blocks
                    .values_mut()
                    .filter(|block| block.loss != Loss::None);
                lost.for_each(|block| block.loss = Loss::Accepted);
            }),
            ["volume", "set", _, "--replicas", ..] | ["replica", "add" | "remove", ..] => {
                self.model.replicas.remove(&id);
            }
            ["volume", "set", ..] if words.contains(&"--class") => _ = self.model.replicas.remove(&id),
            ["apply", ..] => self.model.replicas.clear(),
            _ => {}
        }
    }
}
