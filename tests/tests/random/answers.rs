//! What the success or the failure of a `storctl` command implies.

use anyhow::ensure;
use stor_api::objects::{ChecksumState, ReplicaState, Schedule, ScrubState, Volume, VolumeState};

use super::io::BLOCK_BYTES;
use super::model::{Content, Damage};
use super::site::{Answer, is_at_rest};
use super::verdicts::{LOST, NOT_DONE};
use super::world::{World, key_of};

/// The value of a flag.
pub(super) fn option<'a>(words: &[&'a str], flag: &str) -> Option<&'a str> {
    words.windows(2).find(|pair| pair[0] == flag).map(|pair| pair[1])
}

/// The name of the volume that a command creates.
pub(super) fn new_volume<'a>(words: &[&'a str]) -> Option<&'a str> {
    match words {
        ["volume", "create" | "import", name, ..]
        | ["volume", "clone", _, name, ..]
        | ["snapshot", "restore", _, name, ..] => Some(name),
        ["backup", "restore", ..] => option(words, "--as"),
        _ => None,
    }
}

impl World {
    /// Checks that an accepted command fails only if the test has given it a reason.
    pub(super) fn check_failure(&mut self, words: &[&str], answer: &Answer) -> anyhow::Result<()> {
        if let ["backup", "verify" | "restore", name, ..] = words
            && let Some(is_met) = self
                .view
                .backup(name)
                .and_then(|one| self.damaged_packs.get_mut(&one.volume_id))
        {
            *is_met |= !self.is_degraded && !self.is_busy;
        }
        let has_reason = self.is_degraded
            || self.is_busy
            || !self.damaged_packs.is_empty()
            || !self.model.contents.values().all(Content::is_owed)
            || self.reports_deleted_volume(words, answer)?;
        ensure!(
            has_reason,
            "{LOST}: it failed, although each block has a good copy: {}",
            answer.stderr
        );
        Ok(())
    }

    /// Whether a schedule's run failed for its target, which is kept only for its snapshots.
    fn reports_deleted_volume(&self, words: &[&str], answer: &Answer) -> anyhow::Result<bool> {
        let ["schedule", "run", name, ..] = words else {
            return Ok(false);
        };
        let schedules: Vec<Schedule> = self.site.get("schedule list")?.unwrap_or_default();
        let schedule = schedules.iter().find(|one| one.name == *name);
        let target = schedule.and_then(|one| self.view.volume(one.target.volume.as_ref()?));
        Ok(target
            .is_some_and(|one| one.retired && answer.stderr.contains(&format!("volume {} is ", one.name))))
    }

    /// Checks what status 0 promises.
    pub(super) fn check_done(&mut self, words: &[&str], answer: &Answer) -> anyhow::Result<()> {
        let name = new_volume(words).or(words.get(2).copied()).unwrap_or_default();
        let volume = self.view.volume(name).cloned();
        let holds = |condition: &dyn Fn(&Volume) -> bool| volume.as_ref().is_some_and(condition);
        let is_on = |volume: &Volume, flag| {
            let mut replicas = volume.replicas.iter();
            replicas.any(|one| {
                Some(one.node.as_str()) == option(words, flag) && one.state != ReplicaState::Deleting
            })
        };
        let is_done = match words {
            _ if new_volume(words).is_some() => self.keep(name, self.id_of(name)),
            ["snapshot", "create", names @ ..] => {
                let mut names = names.iter().filter(|name| name.contains('@'));
                names.all(|name| self.keep(name, self.id_of(name)))
            }
            ["backup", "create" | "undelete", ..] => self.keep_backup(name)?,
            ["schedule", "run", ..] => {
                let volumes = answer.json["volumes"].as_array().into_iter().flatten();
                let mut is_done = true;
                for volume in volumes.filter_map(|volume| volume.as_str()) {
                    let name = format!("{volume}@{}", answer.json["name"].as_str().unwrap_or_default());
                    is_done &= match answer.json.get("remote") {
                        Some(_) => self.keep_backup(&name)?,
                        None => self.keep(&name, self.id_of(&name)),
                    };
                }
                is_done
            }
            ["volume", "delete", _, "--keep-snapshots"] => {
                !holds(&|one| !one.retired && one.state != VolumeState::Deleting)
            }
            ["volume", "delete", ..] => volume.is_none(),
            ["volume", "purge", ..] => self.view.in_trash(name).is_empty(),
            ["volume", "rename", _, new, ..] => {
                volume.is_none() && self.id_of(new).as_deref() == answer.json["id"].as_str()
            }
            ["volume", "undelete", ..] => {
                let id = answer.json["id"].as_str().unwrap_or_default();
                let snapshots = self.model.deleted_with.remove(id).unwrap_or_default();
                let name = option(words, "--as").unwrap_or(name);
                self.keep(name, self.id_of(name).filter(|own| own == id))
                    && snapshots
                        .iter()
                        .all(|id| self.view.snapshots.iter().any(|one| one.id == *id))
            }
            ["snapshot", "delete", ..] => self.view.snapshot(name).is_none(),
            ["backup", "delete", ..] => self.defers(name, false) || self.view.backup(name).is_none(),
            ["volume", "resize", ..] => holds(&|one| {
                one.growing_to_bytes.is_none() && Some(one.size_bytes) == answer.json["size_bytes"].as_u64()
            }),
            ["volume", "attach", _, "--node", node, ..] => {
                holds(&|one| one.attachments.iter().any(|attachment| attachment.node == *node))
            }
            ["volume", "detach", _, "--node", node, ..] => self
                .listed(name)
                .is_some_and(|one| one.attachments.iter().all(|attachment| attachment.node != *node)),
            ["volume", "detach", ..] => holds(&|one| one.attachments.is_empty()),
            ["volume", "set", _, "--checksums", "on", "--wait"] => {
                holds(&|one| one.checksums.state == ChecksumState::On)
            }
            ["replica", "add", ..] => holds(&|one| is_on(one, "--node")),
            ["replica", "remove", _, "--node", ..] => self.is_busy || holds(&|one| !is_on(one, "--node")),
            ["replica", "move", _, _, _, "--to", ..] => {
                holds(&|one| is_on(one, "--to") && !is_on(one, "--from"))
            }
            ["node", "drain", node] => self
                .view
                .volumes
                .iter()
                .flat_map(|one| &one.replicas)
                .all(|one| one.node != *node),
            ["node", "ok-to-stop", node] => self.check_can_stop(node).map(|()| true)?,
            _ => true,
        };
        ensure!(is_done, "{NOT_DONE}: the cluster lists {:?}", self.view);
        if let (Some(count), Some(volume)) = (option(words, "--replicas"), volume) {
            self.model.replicas.insert(volume.id, count.parse()?);
        }
        Ok(())
    }

    /// Records that an object must stay. Returns false if it does not exist.
    fn keep(&mut self, name: &str, key: Option<String>) -> bool {
        key.map(|key| self.model.kept.insert(key, name.to_owned()))
            .is_some()
    }

    /// The list of backups comes from the storage nodes. If it has failed, the next one shows whether a backup `exists`.
    fn defers(&mut self, name: &str, exists: bool) -> bool {
        if !self.view.has_listed_backups {
            self.model.unlisted_backups.insert(name.to_owned(), exists);
        }
        !self.view.has_listed_backups
    }

    fn keep_backup(&mut self, name: &str) -> anyhow::Result<bool> {
        let Some(backup) = self.view.backup(name).cloned() else {
            return Ok(self.defers(name, true));
        };
        self.check_backup(&backup)?;
        Ok(self.keep(&format!("backup {name}"), Some(key_of(&backup))))
    }

    /// The number of the last scrub of a volume, if it has run to its own end.
    pub(super) fn scrubs(&self, name: &str) -> Option<u64> {
        let scrub = self.view.volume(name)?.scrub.as_ref()?;
        matches!(scrub.state, ScrubState::Complete | ScrubState::TooMuch).then_some(scrub.run)
    }

    /// Records that a scrub has met all damage of a volume. If it succeeded, checks that none is left.
    pub(super) fn note_scrub(&mut self, name: &str, is_done: bool) -> anyhow::Result<()> {
        let Some(volume) = self
            .view
            .volume(name)
            .filter(|one| is_at_rest(one) && self.faults.is_empty())
        else {
            return Ok(());
        };
        let has_checksums = volume.checksums.state == ChecksumState::On;
        let admits_gap = volume.checksums.snapshots_unverified > 0;
        for (object, id) in self.family(name) {
            let is_verified = is_done && has_checksums && !(admits_gap && object != name);
            let content = self.model.get(&id);
            let damaged = content.indices(|block| block.is_owed() && block.damage != Damage::None);
            for copy in self
                .copies(&object)
                .iter()
                .filter(|copy| is_verified && copy.is_current && copy.is_visible())
            {
                let left = copy.bad_blocks(content, &damaged);
                let offsets: Vec<_> = left.iter().take(5).map(|index| index * BLOCK_BYTES).collect();
                ensure!(
                    left.is_empty(),
                    "{NOT_DONE}: {object} on {} still has damage at {offsets:?}",
                    copy.node
                );
            }
            let content = self.model.get_mut(&id);
            if is_verified {
                content.gap = None;
            }
            for block in content
                .blocks
                .values_mut()
                .filter(|block| block.damage != Damage::None)
            {
                block.damage = if is_verified && block.is_owed() {
                    Damage::None
                } else {
                    Damage::Scrubbed
                };
            }
        }
        self.observe().map(drop)
    }
}
