//! Invariant 10: a deleted volume or backup, and the content that a rollback has overwritten, can be brought back. Only
//! an event of the cluster excuses the loss of one.

use anyhow::ensure;
use stor_api::client::Filter;
use stor_api::objects::{Backup, Volume, VolumeState};

use super::model::Content;
use super::verdicts::{FINAL, Outcome, UNSETTLED};
use super::world::{SCHEDULED, World, key_of};

/// What the steps have destroyed and not purged, oldest first.
#[derive(Debug, Default)]
pub(super) struct Destroyed {
    /// The IDs of volumes.
    volumes: Vec<String>,
    /// Backups, each as its name and its key.
    backups: Vec<(String, String)>,
    /// Overwritten contents, each as the ID of its volume and its own name. The model knows it by that name.
    contents: Vec<(String, String)>,
}

fn has_content(volume: &Volume, name: &str) -> bool {
    volume.overwritten.iter().any(|one| one.name == name)
}

impl World {
    /// Records what a command that was not refused is about to destroy, to purge or to bring back.
    pub(super) fn expect_undo(&mut self, words: &[&str], is_done: bool) {
        let destroyed = &mut self.model.destroyed;
        match words {
            ["volume", "delete", name, ..] if is_done => {
                let id = self.view.volume(name).map(|one| one.id.clone());
                destroyed
                    .volumes
                    .extend(id.filter(|id| self.model.kept.contains_key(id)));
            }
            ["volume", "purge", key, ..] => destroyed
                .volumes
                .retain(|id| !self.view.in_trash(key).contains(id)),
            // A damaged backup is not kept, and a schedule prunes its own.
            ["backup", "delete", name, ..] if is_done && !name.contains(SCHEDULED) => {
                let backup = self
                    .view
                    .backup(name)
                    .filter(|one| !self.damaged_packs.contains_key(&one.volume_id));
                destroyed
                    .backups
                    .extend(backup.map(|one| (format!("{}@{}", one.volume, one.name), key_of(one))));
            }
            // A new backup takes the name of a deleted one.
            ["backup", "purge" | "undelete" | "create", name, ..] => {
                let own = name.split_once('@').map(|(_, own)| own);
                destroyed
                    .backups
                    .retain(|(other, _)| other.split_once('@').map(|(_, own)| own) != own);
            }
            ["snapshot", "rollback", name, ..] => destroyed.contents.retain(|(_, own)| !name.ends_with(own)),
            _ => {}
        }
    }

    /// Records the content that a successful rollback has overwritten. `before` is its volume at that time.
    pub(super) fn keep_overwritten(&mut self, before: &Volume, content: Content) -> anyhow::Result<()> {
        let now = self
            .view
            .volume(&before.name)
            .and_then(|one| one.overwritten.last());
        if let Some(new) = now.filter(|one| !has_content(before, &one.name)) {
            *self.model.get_mut(&new.name) = content;
            self.model
                .destroyed
                .contents
                .push((before.id.clone(), new.name.clone()));
        } else if before.state == VolumeState::Healthy && !self.is_busy {
            let purged = format!("content {}@", before.name);
            ensure!(
                self.has_given_way(&purged),
                "{FINAL}: the rollback kept nothing of {}",
                before.name
            );
        }
        Ok(())
    }

    /// Whether an early purge with `text` in its object or its message was reported, or the cluster does not answer.
    fn has_given_way(&self, text: &str) -> bool {
        self.site
            .ask(async |api| api.events(0).await)
            .is_none_or(|events| {
                let mut purges = events.iter().filter(|one| one.kind == "trash-purged-early");
                purges.any(|one| one.object.contains(text) || one.message.contains(text))
            })
    }

    /// Checks that the trash has lost nothing without a word.
    pub(super) fn check_trash(&mut self) -> anyhow::Result<()> {
        let all = self.view.volumes.iter().chain(&self.view.trash);
        let listed = |id: &str| all.clone().find(|one| one.id == id);
        let destroyed = &mut self.model.destroyed;
        let volumes = destroyed.volumes.extract_if(.., |id| listed(id).is_none());
        // The name of a volume in the trash has the last group of its ID.
        let mut gone: Vec<_> = volumes
            .filter_map(|id| Some(id.rsplit_once('-')?.1.to_owned()))
            .collect();
        destroyed
            .contents
            .retain(|(id, _)| listed(id).is_some_and(|one| one.state != VolumeState::Deleting));
        let is_gone =
            |(id, name): &mut (String, String)| !listed(id).is_some_and(|one| has_content(one, name));
        gone.extend(destroyed.contents.extract_if(.., is_gone).map(|(_, name)| name));
        for name in gone {
            ensure!(
                self.has_given_way(&name),
                "{FINAL}: {name} has left the trash without an event"
            );
        }
        Ok(())
    }

    /// Forgets the overwritten contents, which a restore of the catalogue does not bring back.
    pub(super) fn forget_overwritten(&mut self) {
        self.model.destroyed.contents.clear();
    }

    /// The name of the backup that was deleted last.
    pub(super) fn last_deleted_backup(&self) -> Option<String> {
        self.model.destroyed.backups.last().map(|(name, _)| name.clone())
    }

    /// The name of the content that was overwritten last. The model does not follow the faults of its replicas.
    pub(super) fn last_overwritten(&self) -> Option<String> {
        let is_safe = !self.has_lost_storage && self.harmed.is_empty() && !self.is_degraded;
        let (id, name) = self.model.destroyed.contents.last().filter(|_| is_safe)?;
        let volume = self
            .view
            .volumes
            .iter()
            .find(|one| one.id == *id && !one.retired)?;
        Some(format!("{}@{name}", volume.name))
    }

    fn deleted_backups(&self) -> Option<Vec<Backup>> {
        if !self.site.remote.dir().join("backups").exists() {
            return Some(Vec::new());
        }
        self.site
            .ask(async |api| api.deleted_backups("r", &Filter::default()).await)
    }

    /// Gives each backup in the trash to the command `verb`, until that trash is empty.
    pub(super) fn empty_backup_trash(&mut self, verb: &str) -> anyhow::Result<()> {
        self.until(UNSETTLED, |world| {
            let Some(all) = world.deleted_backups() else {
                return Ok(Some("the remote does not answer".to_owned()));
            };
            for one in &all {
                world.step(&format!("backup {verb} {}@{}", one.volume, one.name))?;
            }
            Ok(all.first().map(|one| format!("{one:?} is in the trash")))
        })
    }

    /// Undeletes all volumes and backups, so that they are read with everything else.
    pub(super) fn undelete_everything(&mut self) -> anyhow::Result<()> {
        for (number, one) in self.view.trash.clone().iter().enumerate() {
            self.until(FINAL, |world| {
                let is_done = world.step(&format!("volume undelete {} --as undeleted{number}", one.id))?
                    == Outcome::Done;
                // The others may be partly purged.
                let is_owed = !world.observe()? || world.model.destroyed.volumes.contains(&one.id);
                Ok((!is_done && is_owed).then(|| format!("{} cannot be undeleted", one.name)))
            })?;
        }
        let owed = self.model.destroyed.backups.clone();
        self.empty_backup_trash("undelete")?;
        self.until(FINAL, |world| {
            world.observe()?;
            let is_listed = |key: &String| world.view.backups.iter().any(|one| key_of(one) == *key);
            Ok(owed
                .iter()
                .find(|(_, key)| !is_listed(key))
                .map(|(name, _)| format!("backup {name} is gone")))
        })
    }
}
