//! The steps that back up the catalogue, and later restore it as `docs/admin/disaster-recovery.md` says.

use std::collections::BTreeSet;
use std::fs;

use anyhow::ensure;
use stor_api::client::Client;
use stor_api::objects::{Pool, VolumeState};

use super::site::is_at_rest;
use super::verdicts::{LOST, Outcome, UNSETTLED};
use super::world::World;

const BACKUP: &str = "catalogue.backup";
/// The controller that is lost and restored.
const CONTROLLER: &str = "c1";

pub(super) struct SavedCatalogue {
    /// The volumes with their names, and the pools.
    objects: BTreeSet<String>,
    snapshots: BTreeSet<String>,
    was_restored: bool,
}

impl World {
    /// What the cluster has now, if it is at rest and has one controller.
    fn inventory(&mut self) -> anyhow::Result<Option<SavedCatalogue>> {
        let is_possible =
            self.site.cluster.controllers() == [CONTROLLER] && self.faults.is_empty() && !self.is_busy;
        if !is_possible || self.unfinished_jobs()?.is_some() || !self.view.volumes.iter().all(is_at_rest) {
            return Ok(None);
        }
        let pools: Vec<Pool> = self.site.get("pool list")?.unwrap_or_default();
        let volumes = self.view.volumes.iter().chain(&self.view.trash);
        let volumes = volumes.map(|one| format!("{} {} {}", one.id, one.name, one.retired));
        Ok(Some(SavedCatalogue {
            objects: volumes
                .chain(pools.iter().map(|one| format!("{}/{}", one.node, one.name)))
                .collect(),
            snapshots: self.view.snapshots.iter().map(|one| one.id.clone()).collect(),
            was_restored: false,
        }))
    }

    fn back_up_catalogue(&self) -> anyhow::Result<bool> {
        let file = self.site.file(BACKUP);
        _ = fs::remove_file(&file);
        let answer = self
            .site
            .storctl(&format!("controller backup {}", file.display()))?;
        Ok(answer.outcome == Outcome::Done)
    }

    pub(super) fn save_catalogue(&mut self) -> anyhow::Result<bool> {
        let Some(inventory) = self.inventory()? else {
            return Ok(false);
        };
        self.saved_catalogue = self.back_up_catalogue()?.then_some(inventory);
        Ok(self.saved_catalogue.is_some())
    }

    /// Applies only while the volumes and the pools are those of the backup, and no snapshot of it has been deleted.
    pub(super) fn restore_catalogue(&mut self) -> anyhow::Result<bool> {
        let (Some(now), Some(saved)) = (self.inventory()?, &self.saved_catalogue) else {
            return Ok(false);
        };
        if now.objects != saved.objects || !now.snapshots.is_superset(&saved.snapshots) {
            return Ok(false);
        }
        // Later snapshots and settings are lost.
        for id in now.snapshots.difference(&saved.snapshots) {
            self.model.kept.remove(id);
            self.view.snapshots.retain(|one| one.id != *id);
        }
        self.model.protection.clear();
        self.model.replicas.clear();
        self.forget_overwritten();
        self.may_have_orphans = true;
        self.note_fault();
        self.replace_controller()?;
        if self
            .saved_catalogue
            .take_if(|saved| std::mem::replace(&mut saved.was_restored, true))
            .is_some()
        {
            // The nodes accept only one restore of a backup.
            self.until(UNSETTLED, |world| {
                Ok((!world.back_up_catalogue()?).then(|| "the backup fails".to_owned()))
            })?;
            self.replace_controller()?;
        }
        self.until(UNSETTLED, Self::unlock_volumes)?;
        Ok(true)
    }

    fn replace_controller(&self) -> anyhow::Result<()> {
        let cluster = &self.site.cluster;
        cluster.kill(&[CONTROLLER])?;
        let (dir, lost) = (cluster.dir().join(CONTROLLER), self.site.file("lost"));
        _ = fs::remove_dir_all(&lost);
        fs::rename(&dir, &lost)?;
        let answer = self.site.storctl(&format!(
            "controller restore {} --authority {} --name {CONTROLLER} --dir {} --peer-listen 127.0.0.1:{} --api-listen 127.0.0.1:{}",
            self.site.file(BACKUP).display(),
            lost.join("authority.pem").display(),
            dir.display(),
            cluster.peer_port(CONTROLLER)?,
            cluster.port(CONTROLLER)?
        ))?;
        ensure!(answer.outcome == Outcome::Done, "{LOST}: {}", answer.stderr);
        cluster.start_again(&[CONTROLLER])
    }

    fn unlock_volumes(&mut self) -> anyhow::Result<Option<String>> {
        let (Some(status), true) = (self.site.ask(Client::status), self.observe()?) else {
            return Ok(Some("the controller does not answer".to_owned()));
        };
        let all = self
            .view
            .volumes
            .iter()
            .chain(&self.view.unmodelled)
            .chain(&self.view.trash);
        let locked = all.filter(|one| one.state == VolumeState::CatalogueBehind);
        for name in locked.map(|one| one.name.clone()).collect::<Vec<_>>() {
            let answer = self.site.storctl(&format!("volume adopt {name}"))?;
            self.note(&format!(
                "volume adopt {name}: {:?} {}",
                answer.outcome, answer.stderr
            ));
        }
        let mut codes = status.checks.into_iter().map(|check| check.code);
        Ok(codes.find(|code| code.starts_with("CATALOGUE_")))
    }
}
