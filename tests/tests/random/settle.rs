//! The step `settle`, which ends every run: all faults end, everything is read, the cluster becomes healthy, and
//! everything is deleted.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::ensure;
use stor_api::client::{Client, Filter};
use stor_api::objects::{
    BackupJob, Check, ChecksumState, Node, ReplicaState, Schedule, ScrubState, Severity, SnapshotCopy,
    SnapshotCopyState, SnapshotState,
};
use stor_tests::cluster::{CLIENT, POOL, STORAGE};
use stor_tests::wait;

use super::atlas::Copy;
use super::disks::EXTRA_POOL;
use super::io::EXPORTED;
use super::model::{Block, Damage, Model};
use super::site::{Site, is_at_rest};
use super::verdicts::{FALSE_HEALTH, FINAL, LOST, Outcome, Risk, UNSETTLED};
use super::world::World;

/// The advice of `status` that the test follows at once.
const ACKNOWLEDGEMENTS: [&str; 2] = ["pool clear-errors", "--acknowledge"];
/// The advice that it follows if a problem lasts. Advice that gives up data, or leaves a choice, is not followed.
const REPAIRS: [&str; 5] = [
    "volume scrub",
    "replica remove",
    "replica add",
    "replica resync",
    "snapshot rollback",
];
const REPAIR_INTERVAL: Duration = Duration::from_secs(15);

/// Why something is not so yet.
type Pending = Option<String>;

impl World {
    pub(super) fn settle(&mut self) -> anyhow::Result<()> {
        self.heal(None)?;
        self.adjust_patience();
        self.check_processes()?;
        self.until(UNSETTLED, Self::lift_restrictions)?;
        self.detach_failed_devices()?;
        self.until(UNSETTLED, Self::unfinished_jobs)?;
        self.undelete_everything()?;
        self.read_everything()?;
        self.read_overwritten()?;
        self.give_up_what_is_not_owed()?;
        self.until(UNSETTLED, |world| Ok(world.passing_state()))?;
        for name in self.volume_names() {
            self.insist(&format!("volume scrub {name} --wait"))?;
        }
        self.until(UNSETTLED, |world| {
            match world.removed_file().or_else(|| world.health_problem()) {
                None => world.check_files(),
                pending => Ok(pending),
            }
        })?;
        self.delete_everything()?;
        let may_have_orphans = std::mem::take(&mut self.may_have_orphans);
        self.until(UNSETTLED, |world| {
            // A node that has just returned may still be scanning its pools.
            if may_have_orphans {
                world.insist("pool check --remove")?;
            }
            world.leftover()
        })?;
        (self.model, self.is_degraded, self.is_busy) = (Model::default(), false, false);
        self.damaged_packs.clear();
        self.harmed.clear();
        self.with_lost_sector.clear();
        self.has_lost_storage = false;
        self.check_processes()
    }

    /// Waits until the replicas are at rest, and the snapshots have left the nodes that their volumes have left.
    pub(super) fn rest(&mut self) -> anyhow::Result<()> {
        self.until(UNSETTLED, |world| {
            if !world.observe()? {
                return Ok(Some("the controller does not answer".to_owned()));
            }
            let mut snapshots = world.view.snapshots.iter();
            let behind = snapshots.find(|one| {
                let is_beside = |copy: &SnapshotCopy| world.view.has_replica_beside(one, copy);
                !one.copies.iter().all(is_beside)
            });
            Ok(world.passing_state().or(behind.map(|one| format!("{one:?}"))))
        })
    }

    /// Waits until nothing is pending, and meanwhile does what `status` advises.
    pub(super) fn until(
        &mut self,
        invariant: &str,
        mut pending: impl FnMut(&mut Self) -> anyhow::Result<Pending>,
    ) -> anyhow::Result<()> {
        let (start, mut repairs) = (Instant::now(), 0);
        while let Some(reason) = pending(self)? {
            let checks = self
                .site
                .ask(Client::status)
                .map_or_default(|status| status.checks);
            ensure!(
                start.elapsed() < wait::LONG,
                "{invariant}: {reason}; the status has {checks:?}"
            );
            let may_repair = start.elapsed() > REPAIR_INTERVAL * (repairs + 1);
            repairs += u32::from(may_repair);
            for advice in checks
                .iter()
                .flat_map(|check| check.remedy.split("storctl ").skip(1))
            {
                let line = advice
                    .split([',', ';', '`', '.'])
                    .next()
                    .unwrap_or_default()
                    .trim();
                let volume = line.split([' ', '@']).nth(2).unwrap_or_default();
                let is_repair = may_repair
                    && REPAIRS.iter().any(|verb| line.starts_with(verb))
                    && self.may_need_operator(volume);
                let is_plain = !line.contains(char::is_uppercase)
                    && !["--accept", "--force", "--undo"]
                        .iter()
                        .any(|flag| line.contains(flag));
                if is_plain && (is_repair || ACKNOWLEDGEMENTS.iter().any(|words| line.contains(words))) {
                    self.step(line)?;
                }
            }
            if may_repair && repairs > 1 {
                self.lower_minimums()?;
            }
            thread::sleep((start.elapsed() / 4).min(Duration::from_secs(3)));
            self.observe()?;
        }
        Ok(())
    }

    /// Whether the test has done something to a volume's data. From other faults, the cluster must recover alone.
    fn may_need_operator(&self, volume: &str) -> bool {
        let is_struck = |(_, id): &(String, String)| {
            let content = self.model.get(id);
            let damaged = content.indices(|block| block.damage != Damage::None || !block.is_owed());
            !damaged.is_empty() || !content.without_table.is_empty() || self.with_lost_sector.contains(id)
        };
        self.has_lost_storage || self.family(volume).iter().any(is_struck)
    }

    fn lower_minimums(&mut self) -> anyhow::Result<()> {
        for volume in self.view.volumes.clone() {
            let working = volume
                .replicas
                .iter()
                .filter(|one| one.state == ReplicaState::InSync);
            if volume.min_in_sync > 1
                && working.count() < volume.min_in_sync.into()
                && self.may_need_operator(&volume.name)
            {
                *self.summary.excused.entry(Risk::Minimum).or_default() += 1;
                self.step(&format!("volume set {} --min-in-sync 1", volume.name))?;
            }
        }
        Ok(())
    }

    /// Repeats a step until it succeeds.
    pub(super) fn insist(&mut self, step: &str) -> anyhow::Result<()> {
        let mut patience = self.site.patience;
        self.until(UNSETTLED, |world| {
            let outcome = world.with_patience(patience, |world| world.step(step))?;
            // A repeated scrub starts from the beginning, so it would time out again.
            if outcome == Outcome::Unknown {
                patience *= 2;
            }
            Ok((outcome != Outcome::Done).then(|| format!("`{step}` does not succeed")))
        })
    }

    /// The volumes that can be used.
    fn volume_names(&self) -> Vec<String> {
        let usable = self.view.volumes.iter().filter(|one| !one.retired);
        usable.map(|one| one.name.clone()).collect()
    }

    /// Takes back what keeps replicas off nodes, and ends the schedules.
    fn lift_restrictions(&mut self) -> anyhow::Result<Pending> {
        let nodes = self.site.get::<Vec<Node>>("node list")?;
        let (Some(nodes), Some(schedules)) = (nodes, self.site.get::<Vec<Schedule>>("schedule list")?) else {
            return Ok(Some("the controllers do not answer".to_owned()));
        };
        let mut steps: Vec<_> = schedules
            .iter()
            .map(|one| format!("schedule delete {}", one.name))
            .collect();
        for node in nodes {
            steps.extend(node.leaving.map(|_| format!("node undrain {}", node.name)));
            steps.extend(node.cordoned.then(|| format!("node uncordon {}", node.name)));
        }
        if self.view.volumes.iter().any(|one| one.fill.is_some()) {
            steps.push("remote set r --bandwidth-limit 0".to_owned());
        }
        if self.site.is_large {
            steps.extend(Site::overprovisioning_steps());
        }
        let mut pending = None;
        for step in steps {
            pending = pending.or((self.step(&step)? != Outcome::Done).then_some(step));
        }
        Ok(pending)
    }

    /// A device that has lost acknowledged writes fails, and its user must attach the volume again.
    fn detach_failed_devices(&mut self) -> anyhow::Result<()> {
        let all = self.view.volumes.iter().chain(&self.view.unmodelled);
        let failed: Vec<_> = all
            .filter(|one| self.may_have_lost_writes(&one.id))
            .cloned()
            .collect();
        for volume in failed {
            self.ended_engines.insert(volume.id);
            self.detach_everywhere(&volume.name, " --force")?;
        }
        Ok(())
    }

    fn detach_everywhere(&mut self, name: &str, options: &str) -> anyhow::Result<()> {
        self.until(UNSETTLED, |world| {
            while let Some(attachment) = world.listed(name).and_then(|one| one.attachments.first()) {
                let step = format!("volume detach {name} --node {}{options}", attachment.node);
                if world.step(&step)? != Outcome::Done || !world.observe()? {
                    return Ok(Some(format!("`{step}` does not succeed")));
                }
            }
            Ok(None)
        })
    }

    pub(super) fn unfinished_jobs(&mut self) -> anyhow::Result<Pending> {
        let (Some(jobs), true) = (
            self.site
                .ask(async |api| api.backup_jobs(&Filter::default()).await),
            self.observe()?,
        ) else {
            return Ok(Some("the controllers do not answer".to_owned()));
        };
        let job = jobs
            .iter()
            .find(|job| !job.state.is_finished())
            .map(|job| format!("{job:?}"));
        // The restore of a backup that the test has damaged waits for a repair.
        let is_stalled = |job: &&BackupJob| job.pace.is_some_and(|pace| pace.stalled);
        for job in Vec::from_iter(
            jobs.iter()
                .filter(is_stalled)
                .filter(|_| !self.damaged_packs.is_empty()),
        ) {
            let id = job.target.as_ref().and_then(|name| self.id_of(name));
            self.model.kept.remove(&id.unwrap_or_default());
            self.step(&format!("backup cancel {}", job.id))?;
        }
        let mut snapshots = self.view.snapshots.iter();
        let snapshot =
            snapshots.find(|one| matches!(one.state, SnapshotState::Creating | SnapshotState::Deleting));
        Ok(job.or(snapshot.map(|one| format!("{one:?}"))))
    }

    fn read_everything(&mut self) -> anyhow::Result<()> {
        for name in self.volume_names() {
            self.read_volume(&name)?;
        }
        for (number, snapshot) in self.view.snapshots.clone().into_iter().enumerate() {
            let (name, mut is_read) = (format!("{}@{}", snapshot.volume, snapshot.name), false);
            self.until(LOST, |world| {
                is_read = world.view.snapshot(&name).is_none()
                    || world.step(&format!("volume export {name} {{dir}}/{EXPORTED} --force"))?
                        == Outcome::Done;
                let is_owed = world.model.get(&snapshot.id).is_owed();
                Ok((!is_read && is_owed).then(|| format!("{name} cannot be exported")))
            })?;
            // One lost block ends an export, but a clone has all the others.
            if !is_read {
                self.insist(&format!("volume create salvaged{number} --from-snapshot {name}"))?;
                self.read_volume(&format!("salvaged{number}"))?;
            }
        }
        self.view
            .backups
            .clone()
            .iter()
            .try_for_each(|backup| self.check_backup(backup))
    }

    /// Returns to the content that was overwritten last, and reads it.
    fn read_overwritten(&mut self) -> anyhow::Result<()> {
        let Some(name) = self
            .last_overwritten()
            .and_then(|name| Some(name.split_once('@')?.0.to_owned()))
        else {
            return Ok(());
        };
        self.detach_everywhere(&name, "")?;
        self.insist(&format!("volume set {name} --no-protect"))?;
        self.until(FINAL, |world| {
            let Some(content) = world
                .last_overwritten()
                .filter(|one| one.starts_with(&format!("{name}@")))
            else {
                return Ok(None);
            };
            let is_done = world.step(&format!("snapshot rollback {content}"))? == Outcome::Done;
            Ok((!is_done).then(|| format!("the rollback to {content} does not succeed")))
        })?;
        self.read_volume(&name)
    }

    fn read_volume(&mut self, name: &str) -> anyhow::Result<()> {
        self.until(LOST, |world| {
            // An unfinished import is deleted.
            let Some(volume) = world.view.volume(name).filter(|one| !one.retired) else {
                return Ok(None);
            };
            if volume.attachments.is_empty() {
                world.step(&format!(
                    "volume attach {name} --node {CLIENT} --transport {{transport}}"
                ))?;
            }
            Ok((world.read(name, false)? != Outcome::Done).then(|| format!("{name} cannot be read")))
        })
    }

    /// Overwrites or deletes what the test has destroyed, as the manual says.
    fn give_up_what_is_not_owed(&mut self) -> anyhow::Result<()> {
        for volume in self.view.volumes.clone().iter().filter(|one| !one.retired) {
            let indices = self.model.get(&volume.id).indices(|block| !block.is_owed());
            for near in indices.chunk_by(|one, next| next - one < 1024) {
                let (first, last) = (near[0], near[near.len() - 1]);
                self.insist(&format!("write {} {first} {}", volume.name, last + 1 - first))?;
            }
        }
        for one in self.view.snapshots.clone() {
            if one.state == SnapshotState::Failed || !self.model.get(&one.id).is_owed() {
                self.insist(&format!(
                    "snapshot delete {}@{} --ignore-not-found",
                    one.volume, one.name
                ))?;
            }
        }
        for one in self.view.backups.clone() {
            if self.damaged_packs.contains_key(&one.volume_id) {
                self.insist(&format!(
                    "backup delete {}@{} --ignore-not-found",
                    one.volume, one.name
                ))?;
            }
        }
        self.empty_backup_trash("purge")
    }

    fn passing_state(&self) -> Pending {
        let volume = self.view.volumes.iter().find(|one| {
            let is_scrubbing = one
                .scrub
                .as_ref()
                .is_some_and(|scrub| scrub.state == ScrubState::Running);
            !one.retired
                && (!is_at_rest(one) || is_scrubbing || one.checksums.state == ChecksumState::Converting)
        });
        let snapshot = self.view.snapshots.iter().find(|one| {
            one.state != SnapshotState::Ready
                || one
                    .copies
                    .iter()
                    .any(|copy| copy.state != SnapshotCopyState::Present)
        });
        volume
            .map(|one| format!("{one:?}"))
            .or(snapshot.map(|one| format!("{one:?}")))
    }

    pub(super) fn health_problem(&self) -> Pending {
        let status = self.site.ask(Client::status);
        // The extra pool is on this machine's own disk.
        let is_harmless = |check: &Check| {
            let is_extra = |object: &String| object.starts_with(&format!("pool/{EXTRA_POOL}/"));
            check.severity == Severity::Info
                || check.code == "POOL_FULL" && check.objects.iter().all(is_extra)
        };
        let is_healthy = status.is_some_and(|status| status.checks.iter().all(is_harmless));
        self.passing_state()
            .or((!is_healthy).then(|| "the cluster is not healthy".to_owned()))
    }

    /// A satellite serves a removed file through its descriptor until its next check, and then copies it back.
    fn removed_file(&self) -> Pending {
        let mut copies = self
            .volume_names()
            .into_iter()
            .flat_map(|name| self.copies(&name));
        let removed = copies.find(|copy| copy.is_visible() && !copy.data.exists())?;
        Some(format!("the file of {removed:?} is not back"))
    }

    /// Checks the promise of `HEALTH_OK` after a scrub: each replica that was asked for exists, and is good.
    fn check_files(&mut self) -> anyhow::Result<Pending> {
        for name in self.volume_names() {
            for (object, id) in self.family(&name) {
                let (copies, content) = (self.copies(&object), self.model.get(&id));
                let wanted = self.model.replicas.get(&id).copied().unwrap_or(copies.len());
                ensure!(
                    copies.len() == wanted,
                    "{FALSE_HEALTH}: {object} needs {wanted} replicas, and has {copies:?}"
                );
                let owed = content.indices(Block::is_owed);
                for copy in copies.iter().filter(|copy| copy.is_visible()) {
                    if let Some(index) = copy.bad_blocks(content, &owed).first() {
                        // After a move, the snapshot replicas on the old node are deleted while the cluster is healthy.
                        let is_listed = |one: &Copy| one.data == copy.data && one.is_current;
                        ensure!(
                            !copy.data.exists()
                                && self.observe()?
                                && !self.copies(&object).iter().any(is_listed),
                            "{FALSE_HEALTH}: block {index} of {object} is bad in {copy:?}"
                        );
                        return Ok(Some(format!("{copy:?} was deleted during the check")));
                    }
                }
            }
        }
        Ok(None)
    }

    fn delete_everything(&mut self) -> anyhow::Result<()> {
        for volume in self.view.volumes.clone() {
            let name = &volume.name;
            self.detach_everywhere(name, "")?;
            if volume.protected {
                self.insist(&format!("volume set {name} --no-protect"))?;
            }
            self.insist(&format!("volume delete {name} --snapshots --ignore-not-found"))?;
        }
        self.until(UNSETTLED, |world| {
            let ids: Vec<_> = world.view.trash.iter().map(|one| one.id.clone()).collect();
            for id in &ids {
                world.step(&format!("volume purge {id}"))?;
            }
            Ok((!world.view.trash.is_empty()).then(|| "the trash is not empty".to_owned()))
        })?;
        for one in self.view.backups.clone() {
            self.insist(&format!(
                "backup delete {}@{} --ignore-not-found",
                one.volume, one.name
            ))?;
        }
        self.empty_backup_trash("purge")
    }

    fn leftover(&mut self) -> anyhow::Result<Pending> {
        let pools = STORAGE
            .iter()
            .flat_map(|node| [POOL, EXTRA_POOL].map(|pool| self.site.pool(node, pool)));
        let mut files = self.site.thin_volumes()?;
        pools
            .chain([self.site.remote.dir().to_owned()])
            .for_each(|dir| list_files(&dir, &mut files));
        let ids = self.view.unmodelled.iter().map(|one| one.id.as_str());
        // The name of a thin volume has the ID without its hyphens.
        let may_stay = ids.chain(["stor-pool.json", "stor-repository.json", "index.json"]);
        let may_stay: Vec<_> = may_stay.map(|name| name.replace('-', "")).collect();
        files.retain(|path| {
            let path = path.to_string_lossy().replace('-', "");
            !may_stay.iter().any(|name| path.contains(name))
        });
        let is_empty = files.is_empty() && self.view.volumes.is_empty() && self.view.backups.is_empty();
        Ok((!is_empty).then(|| {
            format!(
                "everything was deleted, but there are {files:?} and {:?}",
                self.view
            )
        }))
    }
}

fn list_files(dir: &Path, files: &mut Vec<PathBuf>) {
    for path in fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
    {
        if path.is_dir() {
            list_files(&path, files);
        } else {
            files.push(path);
        }
    }
}
