//! The steps that leave the application at its site, and the checks of its backups and its standbys.

use anyhow::{Context as _, ensure};
use stor_api::objects::{self, Backup, Check, Drill, Mirror, Schedule, ScheduleRun, Severity};
use stor_tests::cluster::CLIENT;
use stor_tests::medium::VolumeHandle;
use stor_tests::volume::Volume;
use stor_tests::wait;

use super::super::site::Site;
use super::super::verdicts::{FALSE_HEALTH, LOST, NOT_DONE, Outcome, UNSETTLED, WRONG_BYTE};
use super::{PATIENCE, Pair, Stamps, get, ok};

/// The volume that never leaves the group.
const FIRST: &str = "v1";
const MAX_MEMBERS: usize = 3;

/// A schedule of the application.
pub(super) struct Plan {
    name: &'static str,
    /// No two schedules keep the same number.
    keep: u16,
    target: &'static str,
}

const GROUP: Plan = Plan {
    name: "shop",
    keep: 3,
    target: "-l app=shop --group",
};
pub(super) const MONTHLY: Plan = Plan {
    name: "monthly",
    keep: 6,
    target: "-l app=shop",
};
pub(super) const OFTEN: Plan = Plan {
    name: "often",
    keep: 9,
    target: "--volume v1",
};

fn create_schedule(site: &Site, Plan { name, keep, target }: &Plan) -> anyhow::Result<()> {
    // It is due only on a leap day. A command is split at spaces.
    let cron = "0\t0\t29\t2\t*";
    ok(
        site,
        &format!("schedule create {name} --cron {cron} --keep {keep} --remote r {target}"),
    )
    .map(drop)
}

fn open(site: &Site, name: &str) -> anyhow::Result<VolumeHandle> {
    Ok(Volume::of(&site.cluster, name).attach_socket()?.open()?)
}

pub(super) fn stamp_of(site: &Site, name: &str) -> anyhow::Result<u8> {
    let mut block = [0; 4096];
    open(site, name)?.read(0, &mut block)?;
    Ok(block[0])
}

pub(super) fn detach(site: &Site, name: &str) -> anyhow::Result<()> {
    let volume = Volume::of(&site.cluster, name);
    if volume.get()?.attachments.iter().any(|one| one.node == CLIENT) {
        volume.detach(CLIENT)?;
    }
    Ok(())
}

/// The schedules that cover a volume.
pub(super) fn schedules_of(site: &Site, name: &str) -> anyhow::Result<Vec<Schedule>> {
    let volume: objects::Volume = get(site, &format!("volume describe {name}"))?;
    let mut all: Vec<Schedule> = get(site, "schedule list")?;
    all.retain(|one| volume.schedules.contains(&one.name));
    Ok(all)
}

/// The health checks that need an operator. The test does not control the free space of the machine.
fn checks(site: &Site) -> anyhow::Result<Vec<Check>> {
    let mut checks = site.cluster.status()?.context("no status")?.checks;
    checks.retain(|one| one.severity != Severity::Info && one.code != "POOL_FULL");
    Ok(checks)
}

impl Pair {
    pub(super) fn set_up(&mut self) -> anyhow::Result<()> {
        self.join()?;
        self.join()?;
        create_schedule(self.primary(), &GROUP)?;
        self.run_group()?;
        if self.follows_group {
            return ok(self.standby(), "mirror create --group shop").map(drop);
        }
        self.members.keys().try_for_each(|name| self.create_standby(name))
    }

    fn create_standby(&self, name: &str) -> anyhow::Result<()> {
        ok(self.standby(), &format!("mirror create {name} --source {name}")).map(drop)
    }

    pub(super) fn write(&mut self) -> anyhow::Result<()> {
        self.stamp += 1;
        for (name, stamp) in &mut self.members {
            let mut handle = open(&self.sites[self.primary], name)?;
            handle.write(0, &[self.stamp; 4096])?;
            handle.flush()?;
            *stamp = self.stamp;
        }
        Ok(())
    }

    pub(super) fn join(&mut self) -> anyhow::Result<Outcome> {
        if self.members.len() == MAX_MEMBERS {
            return Ok(Outcome::Refused);
        }
        self.volumes += 1;
        let name = format!("v{}", self.volumes);
        ok(self.primary(), &format!("volume create {name} 1Mi --replicas 1"))?;
        ok(self.primary(), &format!("volume set {name} --property app=shop"))?;
        self.members.insert(name, 0);
        self.write().map(|()| Outcome::Done)
    }

    pub(super) fn leave(&mut self) -> anyhow::Result<Outcome> {
        let Some(name) = self.members.keys().find(|name| *name != FIRST).cloned() else {
            return Ok(Outcome::Refused);
        };
        ok(self.primary(), &format!("volume set {name} --property app="))?;
        self.members.remove(&name);
        self.former.insert(name);
        Ok(Outcome::Done)
    }

    pub(super) fn set_limit(&mut self) -> anyhow::Result<()> {
        let iops = 1000 + self.rng.below(1000);
        ok(self.primary(), &format!("volume set {FIRST} --iops {iops}")).map(drop)
    }

    /// Gives the standby site a volume of its own, and a schedule that keeps little under the name of another.
    pub(super) fn create_namesake(&mut self) -> anyhow::Result<Outcome> {
        let all: Vec<Schedule> = get(self.standby(), "schedule list")?;
        let mut names = [GROUP.name, MONTHLY.name, OFTEN.name].into_iter();
        let Some(name) = names.find(|name| all.iter().all(|one| one.name != *name)) else {
            return Ok(Outcome::Refused);
        };
        ok(self.standby(), "volume create web 1Mi --replicas 1")?;
        let (keep, target) = (1, "--volume web");
        create_schedule(self.standby(), &Plan { name, keep, target })?;
        Ok(Outcome::Done)
    }

    /// Runs a schedule, and checks that every schedule still has the backups that it keeps.
    fn run_schedule(&mut self, schedule: &Schedule) -> anyhow::Result<ScheduleRun> {
        let run: ScheduleRun =
            serde_json::from_value(ok(self.primary(), &format!("schedule run {}", schedule.name))?.json)?;
        for volume in run.volumes.iter().filter(|name| self.members.contains_key(*name)) {
            let kept = self.kept.entry((schedule.keep, volume.clone())).or_default();
            kept.push(run.name.clone());
            kept.drain(..kept.len().saturating_sub(schedule.keep.into()));
        }
        self.check_backups().map(|()| run)
    }

    fn check_backups(&self) -> anyhow::Result<()> {
        let all: Vec<Backup> = get(self.primary(), "backup list")?;
        for ((keep, volume), names) in &self.kept {
            let lost = names
                .iter()
                .find(|name| all.iter().all(|one| (&one.volume, &one.name) != (volume, *name)));
            ensure!(
                lost.is_none(),
                "{LOST}: the schedule that keeps {keep} has lost {lost:?} of {volume}"
            );
        }
        Ok(())
    }

    pub(super) fn run_group(&mut self) -> anyhow::Result<()> {
        self.write()?;
        let schedule = schedules_of(self.primary(), FIRST)?
            .into_iter()
            .find(|one| one.group);
        let run =
            self.run_schedule(&schedule.with_context(|| format!("{LOST}: the group has no schedule"))?)?;
        ensure!(
            run.volumes.iter().eq(self.members.keys()),
            "{LOST}: the group's schedule has backed up {:?} instead of {:?}",
            run.volumes,
            self.members
        );
        self.instants.push(self.members.clone());
        self.last_run = run.name;
        Ok(())
    }

    pub(super) fn run_other(&mut self, plan: &Plan, times: usize) -> anyhow::Result<()> {
        let all: Vec<Schedule> = get(self.primary(), "schedule list")?;
        if all.iter().all(|one| one.name != plan.name) {
            create_schedule(self.primary(), plan)?;
        }
        self.write()?;
        let own = schedules_of(self.primary(), FIRST)?;
        for schedule in own
            .iter()
            .filter(|one| one.name.starts_with(plan.name) && !one.group)
        {
            (0..times).try_for_each(|_| self.run_schedule(schedule).map(drop))?;
        }
        Ok(())
    }

    /// Runs the group while the controller's clock is a day ahead.
    pub(super) fn step_clock(&mut self) -> anyhow::Result<()> {
        // The nodes would reject a new attachment.
        self.write()?;
        for seconds in [86_400, 0] {
            let cluster = &self.primary().cluster;
            cluster.terminate("c1")?;
            cluster.start_with_wall_clock("c1", seconds)?;
            wait::until(PATIENCE, "the nodes are back", || {
                let is_away = |one: &Check| one.code.starts_with("NODE_") || one.code.starts_with("VOLUME_");
                Ok(cluster
                    .status()?
                    .is_some_and(|status| !status.checks.iter().any(is_away)))
            })?;
            if seconds > 0 {
                self.run_group()?;
            }
        }
        Ok(())
    }

    /// Runs the group, and waits until the standby site has that instant or says what it lacks.
    pub(super) fn catch_up(&mut self) -> anyhow::Result<()> {
        self.run_group()?;
        for name in self.members.keys() {
            let mut has_asked = false;
            let found = wait::that(PATIENCE, &format!("{name} has {}", self.last_run), || {
                let mirror = self.standby().get::<Mirror>(&format!("mirror describe {name}"))?;
                let is_named = |one: &Check| one.message.contains(&format!("member {name} has no standby"));
                if mirror.is_none()
                    && !self.follows_group
                    && !has_asked
                    && checks(self.standby())?.iter().any(is_named)
                {
                    has_asked = true;
                    self.create_standby(name)?;
                }
                let backup = mirror.and_then(|one| one.backup);
                let is_current = backup == Some(format!("{name}@{}", self.last_run));
                Ok(is_current.then_some(()).ok_or(format!("{backup:?}")))
            });
            if let Err(error) = found {
                let checks = checks(self.standby())?;
                let invariant = if checks.is_empty() {
                    FALSE_HEALTH
                } else {
                    UNSETTLED
                };
                return Err(error.context(format!("{invariant}: {checks:?}")));
            }
        }
        Ok(())
    }

    /// Whether the stamps are those of the same volumes at one run of the group. The only member of a group also
    /// follows other schedules.
    pub(super) fn is_one_instant(&self, stamps: &Stamps) -> bool {
        let has_all = |instant: &Stamps| {
            stamps
                .iter()
                .all(|(name, stamp)| instant.get(name) == Some(stamp))
        };
        stamps.len() == 1 || self.instants.iter().any(has_all)
    }

    pub(super) fn drill(&mut self) -> anyhow::Result<Outcome> {
        let (site, mut stamps) = (self.standby(), Stamps::new());
        let answer = site.storctl("mirror drill --group shop")?;
        if answer.outcome == Outcome::Done {
            for clone in serde_json::from_value::<Drill>(answer.json)?.volumes {
                stamps.insert(
                    clone.trim_end_matches("-drill").to_owned(),
                    stamp_of(site, &clone)?,
                );
                detach(site, &clone)?;
                ok(site, &format!("volume delete {clone}"))?;
            }
            ensure!(
                self.is_one_instant(&stamps),
                "{WRONG_BYTE}: the drill has {stamps:?}"
            );
        }
        let volumes: Vec<objects::Volume> = get(site, "volume list")?;
        ensure!(
            volumes.iter().all(|one| !one.name.ends_with("-drill")),
            "{NOT_DONE}: the drill has left clones: {}",
            answer.stderr
        );
        Ok(answer.outcome)
    }

    /// Deletes a volume at a site, with its mirror.
    pub(super) fn delete(site: &Site, name: &str) -> anyhow::Result<()> {
        if site.get::<Mirror>(&format!("mirror describe {name}"))?.is_some() {
            ok(site, &format!("mirror delete {name}"))?;
        }
        if site
            .get::<objects::Volume>(&format!("volume describe {name}"))?
            .is_some()
        {
            detach(site, name)?;
            ok(site, &format!("volume delete {name} --snapshots"))?;
        }
        Ok(())
    }

    pub(super) fn settle(&mut self) -> anyhow::Result<()> {
        self.catch_up()?;
        for name in &self.former {
            self.sites.iter().try_for_each(|site| Self::delete(site, name))?;
        }
        for site in &self.sites {
            wait::that(PATIENCE, &format!("{UNSETTLED}: no check remains"), || {
                let checks = checks(site)?;
                Ok(checks.is_empty().then_some(()).ok_or(format!("{checks:?}")))
            })?;
        }
        self.check_backups()
    }
}
