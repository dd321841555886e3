//! A site together with its model: runs one step, and keeps the model in line with what the cluster lists.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Write as _;
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use stor_api::client::{Client, Filter};
use stor_api::objects::{Backup, ChecksumState, Health, SnapshotState, Volume};
use stor_tests::cluster::{CLIENT, STORAGE};
use stor_tests::wait;

use super::catalogue::SavedCatalogue;
use super::faults::Fault;
use super::model::{Content, Key, Loss, Model, sectors_of};
use super::overload::{BUSY_VOLUME, Overload};
use super::serving::{Progress, STEADY_VOLUME};
use super::site::{Site, View, cipher_of};
use super::verdicts::{FALSE_HEALTH, LOST, NOT_DONE, Outcome, Risk, Summary};

/// The start of the names of all schedules, and thus of their snapshots and backups.
pub(super) const SCHEDULED: &str = "auto-";
/// How long a command is given. One that takes longer has an unknown outcome, which is no violation.
const PATIENCE: Duration = Duration::from_secs(12);
const PATIENCE_UNDER_FAULTS: Duration = Duration::from_secs(4);

#[expect(clippy::struct_excessive_bools, reason = "independent facts about the run")]
pub(super) struct World {
    /// The clients come first, so that they close their device before the cluster ends.
    pub writer: Option<Arc<Mutex<Progress>>>,
    pub overload: Option<Overload>,
    pub site: Site,
    pub view: View,
    pub model: Model,
    pub summary: Summary,
    /// The faults that last until a step ends them.
    pub faults: Vec<Fault>,
    /// The IDs of the volumes with a damaged pack, each with whether a job has met the damage.
    pub damaged_packs: BTreeMap<String, bool>,
    /// The objects with a harmed file or table, each as its ID and the node.
    pub harmed: BTreeSet<(String, String)>,
    /// A pool has failed, a node or a sector was lost, or a data file was harmed. The operator may have to act.
    pub has_lost_storage: bool,
    /// The IDs of the volumes in which a sector was damaged on all replicas.
    pub with_lost_sector: BTreeSet<String>,
    /// The IDs of the volumes whose engines a step has ended.
    pub ended_engines: BTreeSet<String>,
    /// The IDs of the attached volumes whose engine was killed under its client.
    pub inherited_clients: BTreeSet<String>,
    /// The IDs of the attached volumes whose good replicas have all lost their caches, and whether they had unflushed
    /// writes then.
    pub lost_caches: BTreeMap<String, bool>,
    /// The requests that the steps no longer wait for, each with the ID of its volume.
    pub unanswered: Vec<(String, JoinHandle<()>)>,
    /// Since when each object has been in a passing state, by its ID.
    pub waiting: BTreeMap<String, Instant>,
    pub saved_catalogue: Option<SavedCatalogue>,
    /// The catalogue may not know the files of some snapshots, because it was restored or a node was declared lost.
    pub may_have_orphans: bool,
    /// The cluster has not yet recovered from the fault of a process, a pool or a whole file.
    pub is_degraded: bool,
    /// The cluster was at rest after the previous step.
    pub was_at_rest: bool,
    /// A command may still be in progress.
    pub is_busy: bool,
    /// The steps so far. Their number is the tag of the current one.
    pub steps: Vec<String>,
    /// The depth of steps that other steps run. Those are not recorded.
    depth: usize,
    start: Instant,
    /// The steps and their results, among the logs of the cluster.
    log: File,
}

/// The key of a backup in [`Model::kept`].
pub(super) fn key_of(backup: &Backup) -> String {
    format!("backup of {}", backup.snapshot_id)
}

/// Refuses a step that could never apply, so that a list with a typing error does not pass.
fn check_spelling(step: &str) -> anyhow::Result<()> {
    let words: Vec<&str> = step.split(' ').collect();
    for word in &words {
        if let Some((_, number)) = word.split_once("@^").or(word.split_once("@%")) {
            ensure!(number.parse::<usize>().is_ok(), "`{word}` must end with a number");
        }
    }
    match words[..] {
        [
            "damage" | "truncate" | "shorten" | "remove" | "damage-table" | "remove-table",
            _,
            node,
            ..,
        ]
        | [
            "fail-pool" | "fill-pool" | "break-disk" | "unplug-disk" | "grow-disk" | "cut-power"
            | "reinstall",
            node,
            ..,
        ] => {
            ensure!(STORAGE.contains(&node), "`{node}` is no storage node");
        }
        ["kill" | "stop" | "freeze" | "shift-clock" | "isolate", daemon, ..] => ensure!(
            STORAGE.contains(&daemon) || [CLIENT, "c1", "c2", "c3"].contains(&daemon),
            "`{daemon}` is no daemon"
        ),
        ["write" | "write-sectors" | "discard", _, _, "0"] => {
            bail!("the number of blocks must be at least 1")
        }
        _ => {}
    }
    Ok(())
}

impl World {
    pub(super) fn start(step: &str) -> anyhow::Result<Self> {
        let site = Site::start(step)?;
        Ok(Self {
            log: File::create(site.cluster.dir().join("log/steps.log"))?,
            site,
            view: View::default(),
            model: Model::default(),
            summary: Summary::default(),
            faults: Vec::new(),
            damaged_packs: BTreeMap::new(),
            harmed: BTreeSet::new(),
            has_lost_storage: false,
            with_lost_sector: BTreeSet::new(),
            ended_engines: BTreeSet::new(),
            writer: None,
            inherited_clients: BTreeSet::new(),
            lost_caches: BTreeMap::new(),
            unanswered: Vec::new(),
            overload: None,
            waiting: BTreeMap::new(),
            saved_catalogue: None,
            may_have_orphans: false,
            is_degraded: false,
            was_at_rest: false,
            is_busy: false,
            steps: vec![step.to_owned()],
            depth: 0,
            start: Instant::now(),
        })
    }

    pub(super) fn tag(&self) -> u64 {
        self.steps.len() as u64
    }

    pub(super) fn note(&mut self, text: &str) {
        let (time, indent) = (self.start.elapsed().as_secs_f32(), "  ".repeat(self.depth));
        _ = self
            .log
            .write_all(format!("{time:6.1} {indent}{text}\n").as_bytes());
    }

    pub(super) fn adjust_patience(&mut self) {
        let patience = if self.faults.is_empty() {
            PATIENCE
        } else {
            PATIENCE_UNDER_FAULTS
        };
        self.site.patience = patience * self.site.slowness();
    }

    /// Runs `work` with another `--timeout` for its commands.
    pub(super) fn with_patience<T>(&mut self, patience: Duration, work: impl FnOnce(&mut Self) -> T) -> T {
        let usual = std::mem::replace(&mut self.site.patience, patience);
        let result = work(self);
        self.site.patience = usual;
        result
    }

    pub(super) fn step(&mut self, step: &str) -> anyhow::Result<Outcome> {
        self.note(step);
        if self.depth == 0 {
            self.steps.push(step.to_owned());
            self.adjust_patience();
            self.unanswered.retain(|(_, request)| !request.is_finished());
        }
        self.depth += 1;
        let outcome = self.dispatch(step).with_context(|| format!("in `{step}`"));
        self.depth -= 1;
        if self.depth == 0 && outcome.is_ok() {
            let mut check = || {
                self.check_writer()?;
                self.check_health()?;
                self.check_protection()?;
                self.end_excuses()
            };
            check().with_context(|| format!("after `{step}`"))?;
        }
        outcome
    }

    fn dispatch(&mut self, step: &str) -> anyhow::Result<Outcome> {
        check_spelling(step)?;
        let Some(line) = self.resolve(step) else {
            self.note("not applicable");
            return Ok(Outcome::Refused);
        };
        let words: Vec<&str> = line.split(' ').collect();
        let is_applied = match words[..] {
            [
                verb @ ("write" | "discard" | "write-sectors"),
                volume,
                first,
                count,
            ] => {
                let range = first.parse()?..first.parse::<u64>()? + count.parse::<u64>()?;
                return match verb {
                    "write-sectors" => self.write_sectors(volume, &range),
                    _ => self.write(volume, &sectors_of(range), verb == "discard"),
                };
            }
            ["scatter", volume, first, count] => {
                let (mut outcome, first) = (Outcome::Done, first.parse::<u64>()?);
                for block in (first..).step_by(3).take(count.parse()?) {
                    if outcome == Outcome::Done {
                        outcome = self.write(volume, &sectors_of(block..block + 1), false)?;
                    }
                }
                return Ok(outcome);
            }
            ["flush", volume] => return self.flush(volume),
            ["read", volume] => return self.read(volume, true),
            ["damage", object, node, first, count] => {
                self.damage(object, node, first.parse()?, count.parse()?)?
            }
            ["lose", volume, first] => self.lose(volume, first.parse()?)?,
            [
                harm @ ("truncate" | "shorten" | "remove" | "damage-table" | "remove-table"),
                object,
                node,
            ] => self.harm_file(harm, object, node)?,
            ["damage-pack", backup] => self.damage_pack(backup),
            [
                fault @ ("kill" | "stop" | "freeze" | "fail-pool" | "fill-pool" | "break-disk"
                | "unplug-disk"),
                daemon,
            ] => self.begin(fault, daemon)?,
            ["cut-power", ..] => self.cut_power(&words[1..])?,
            ["isolate", daemon, traffic] => self.isolate(daemon, traffic)?,
            [fault @ ("cut-remote" | "hang-remote")] => self.strike_remote(fault),
            ["cut-route"] => self.cut_route()?,
            ["cut-dns"] => self.cut_dns()?,
            ["reinstall", node] => self.reinstall(node)?,
            ["saturate", what @ ("disks" | "links")] => self.saturate(what)?,
            ["grow-disk", node] => self.site.grow_disk(node)?,
            ["save-catalogue"] => self.save_catalogue()?,
            ["restore-catalogue"] => self.restore_catalogue()?,
            [fault @ ("kill-engine" | "freeze-engine"), volume] => self.strike_engine(fault, volume),
            ["shift-clock", daemon, seconds] => self.shift_clock(daemon, seconds.parse()?)?,
            ["heal"] => self.heal(None)?,
            ["heal", daemon] => self.heal(Some(daemon))?,
            ["sleep", seconds] => {
                thread::sleep(Duration::from_secs(seconds.parse()?));
                true
            }
            ["rest"] => self.rest().map(|()| true)?,
            ["steady"] => self.start_writer().map(|()| true)?,
            ["settle"] => self.settle().map(|()| true)?,
            ["interrupt", millis, ..] => {
                return self.command(&words[2..], Some(Duration::from_millis(millis.parse()?)));
            }
            _ => return self.command(&words, None),
        };
        if !is_applied {
            self.note("not applicable");
        }
        Ok(if is_applied {
            Outcome::Done
        } else {
            Outcome::Refused
        })
    }

    /// Replaces `VOLUME@^N` by the name of a snapshot, and `VOLUME@%N` by that of a backup: the Nth, counted from the
    /// newest, in a circle. Returns `None` if there is none.
    fn resolve(&self, step: &str) -> Option<String> {
        let resolve = |word: &str| {
            let (volume, number, names): (_, _, Vec<_>) = match (word.split_once("@^"), word.split_once("@%"))
            {
                (Some((volume, n)), _) => (
                    volume,
                    n,
                    self.view.snapshots_of(volume).map(|one| &one.name).collect(),
                ),
                (_, Some((volume, n))) => (
                    volume,
                    n,
                    self.view.backups_of(volume).map(|one| &one.name).collect(),
                ),
                _ if word == "{deleted}" => return self.last_deleted_backup(),
                _ if word == "{overwritten}" => return self.last_overwritten(),
                _ if word == "{transport}" => return Some(self.site.transport.clone()),
                _ => return Some(word.replace("{dir}", &self.site.cluster.scratch().to_string_lossy())),
            };
            let index = number.parse::<usize>().ok()?.checked_rem(names.len())?;
            Some(format!("{volume}@{}", names[index]))
        };
        Some(
            step.split(' ')
                .map(resolve)
                .collect::<Option<Vec<_>>>()?
                .join(" "),
        )
    }

    /// Lists the cluster's objects. Returns false if it does not answer.
    pub(super) fn observe(&mut self) -> anyhow::Result<bool> {
        // In this order, the volume of each listed snapshot is listed too, and the snapshot of each backup was.
        let all = Filter::default();
        let has_backups = self.site.remote.dir().join("backups").exists();
        let backups: Option<Vec<Backup>> = if has_backups {
            self.site.ask(async |api| api.backups("r", &all).await)
        } else {
            Some(Vec::new())
        };
        let Some(mut snapshots) = self.site.ask(async |api| api.snapshots(&all).await) else {
            return Ok(false);
        };
        let Some(mut volumes) = self.site.ask(async |api| api.volumes(&all).await) else {
            return Ok(false);
        };
        let Some(mut trash) = self.site.ask(async |api| api.deleted_volumes(&all).await) else {
            return Ok(false);
        };
        trash.retain(|one| volumes.iter().all(|other| other.id != one.id));
        let is_unmodelled = |one: &mut Volume| [STEADY_VOLUME, BUSY_VOLUME].contains(&&*one.name);
        let unmodelled = volumes.extract_if(.., is_unmodelled).collect();
        snapshots.retain(|one| volumes.iter().any(|volume| volume.name == one.volume));
        snapshots.sort_by(|one, other| one.created.cmp(&other.created));
        let has_listed_backups = backups.is_some();
        let mut backups = backups.unwrap_or_else(|| self.view.backups.clone());
        backups.sort_by(|one, other| one.created.cmp(&other.created));
        let view = View {
            volumes,
            snapshots,
            backups,
            trash,
            unmodelled,
            has_listed_backups,
        };
        let before = std::mem::replace(&mut self.view, view);
        self.adopt_new_objects()?;
        self.excuse_removals(&before);
        // Nobody has watched the replicas of a volume while it was in the trash.
        for (object, id) in self.objects() {
            let volume = object.split('@').next().and_then(|name| self.id_of(name));
            if volume.is_some_and(|volume| !before.in_trash(&volume).is_empty()) {
                self.excuse_removal(&object, &id);
            }
        }
        self.check_nothing_vanished(&before)?;
        self.check_trash()?;
        self.check_waits()?;
        if has_listed_backups {
            for (name, exists) in std::mem::take(&mut self.model.unlisted_backups) {
                let is_listed = self.view.backup(&name).is_some();
                ensure!(
                    is_listed == exists,
                    "{NOT_DONE}: backup {name} is listed: {is_listed}"
                );
            }
        }
        Ok(true)
    }

    fn adopt_new_objects(&mut self) -> anyhow::Result<()> {
        let (model, view) = (&mut self.model, &self.view);
        for volume in &view.volumes {
            let (id, name) = (&volume.id, &volume.name);
            if !model.knows(id) {
                let requested = model.contents.remove(&Key::Requested(name.clone()));
                *model.get_mut(id) = requested.unwrap_or_default().copy(self.is_degraded);
                model.get_mut(id).follows = None;
            }
            if model.get(id).cipher.is_none() {
                model.get_mut(id).cipher = cipher_of(volume)?;
            }
            if volume.attachments.is_empty() {
                self.lost_caches.remove(id);
                self.inherited_clients.remove(id);
                if !self.is_degraded {
                    model.flush(id);
                }
            }
            if volume.checksums.state != ChecksumState::On {
                model.change(id, |content, _| content.open_gap(Risk::NoChecksums));
            }
        }
        let volume_id = |name: &str| view.volume(name).map(|one| &one.id);
        let snapshots = view.snapshots.iter().map(|one| {
            let is_taken = one.state != SnapshotState::Creating;
            (&one.id, volume_id(&one.volume), is_taken)
        });
        let backups = view
            .backups
            .iter()
            .map(|one| (&one.snapshot_id, Some(&one.volume_id), true));
        for (id, volume, is_taken) in snapshots.chain(backups) {
            let Some(volume) = volume else { continue };
            if !model.knows(id) {
                let recent = model.contents.get(&Key::Recent(volume.clone()));
                *model.get_mut(id) = recent.unwrap_or_else(|| model.get(volume)).clone();
                model.get_mut(id).follows = Some(volume.clone());
            }
            if is_taken && model.get_mut(id).follows.take().is_some() {
                *model.get_mut(id) = model.get(id).copy(self.is_degraded);
            }
        }
        // A backup that was not listed may have a snapshot that nobody has seen.
        for id in view
            .volumes
            .iter()
            .map(|one| &one.id)
            .filter(|_| view.has_listed_backups)
        {
            let recent = model.follower_of(id);
            model.contents.insert(Key::Recent(id.clone()), recent);
        }
        Ok(())
    }

    /// Checks that only a command or a schedule deletes something, and that a schedule leaves a lost block's last copy.
    fn check_nothing_vanished(&self, before: &View) -> anyhow::Result<()> {
        let volumes = self
            .view
            .volumes
            .iter()
            .chain(&self.view.trash)
            .map(|one| one.id.clone());
        let snapshots = self
            .view
            .snapshots
            .iter()
            .filter(|one| one.state != SnapshotState::Failed);
        let snapshots = snapshots.map(|one| one.id.clone());
        let listed: BTreeSet<_> = volumes
            .chain(snapshots)
            .chain(self.view.backups.iter().map(key_of))
            .collect();
        for (key, object) in &self.model.kept {
            ensure!(
                listed.contains(key),
                "{LOST}: {object} is gone, although nobody deleted it"
            );
        }
        for volume in &self.view.volumes {
            for index in self
                .model
                .get(&volume.id)
                .indices(|block| block.loss == Loss::Met)
            {
                let held = self.holders(before, &volume.name, index);
                let is_pruned = held.iter().any(|name| name.starts_with(SCHEDULED));
                ensure!(
                    !is_pruned || !self.holders(&self.view, &volume.name, index).is_empty(),
                    "{LOST}: a schedule pruned {held:?}, which had the last copy of block {index} of {}",
                    volume.name
                );
            }
        }
        Ok(())
    }

    /// The names of the snapshots and backups of a volume that have the volume's content of a block.
    pub(super) fn holders(&self, view: &View, volume: &str, index: u64) -> Vec<String> {
        let Some(id) = view.volume(volume).map(|one| &one.id) else {
            return Vec::new();
        };
        let has_block = |holder: &str| {
            let block = self.model.get(holder).block(index);
            block.is_owed() && block.tags == self.model.get(id).block(index).tags
        };
        let snapshots = view.snapshots_of(volume).map(|one| (&one.id, &one.name));
        let backups = view
            .backups_of(volume)
            .filter(|one| !self.damaged_packs.contains_key(&one.volume_id));
        let all = snapshots.chain(backups.map(|one| (&one.snapshot_id, &one.name)));
        all.filter(|(id, _)| has_block(id))
            .map(|(_, name)| name.clone())
            .collect()
    }

    /// Checks that the cluster is not `HEALTH_OK` while there is damage that it has met.
    fn check_health(&mut self) -> anyhow::Result<()> {
        let description = format!("the health is not OK, as invariant {FALSE_HEALTH} demands");
        if !self.damaged_packs.values().any(|is_met| *is_met)
            && !self.model.contents.values().any(Content::has_met_loss)
        {
            return Ok(());
        }
        wait::that(wait::LONG / 5, &description, || {
            let status = self.site.ask(Client::status);
            if status.is_none_or(|status| status.health != Health::Ok) || !self.observe()? {
                return Ok(Ok(()));
            }
            for (volume, is_deleted) in self.view.volumes.clone().iter().map(|one| (one, one.retired)) {
                let newest = self.view.backups_of(&volume.name).next().cloned();
                if !is_deleted && self.model.get(&volume.id).has_met_loss() {
                    return Ok(Err(format!("{} has lost a block", volume.name)));
                } else if let Some(backup) =
                    newest.filter(|one| self.damaged_packs.get(&one.volume_id) == Some(&true))
                    && self.export_backup(&backup, "")?.outcome != Outcome::Done
                {
                    return Ok(Err(format!(
                        "the newest backup of {} cannot be restored",
                        volume.name
                    )));
                }
            }
            Ok(Ok(()))
        })
    }
}
