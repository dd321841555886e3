//! The schedules that a promoted volume gets from its former primary.
//!
//! A schedule is the same in all clusters if it has the same ID. A namesake is another schedule, and is never changed
//! or joined.

use std::collections::BTreeSet;

use sqlx::SqliteConnection;
use stor_api::objects::{SCHEDULE_PROPERTY, Severity};
use uuid::Uuid;

use super::configuration::unless_rejected;
use super::{Configuration, MAX_MIRRORS, Mirror, PublishedSchedule};
use crate::context::{Apply, ApplyResult, count};
use crate::db::{Loading, Result, query, statements};
use crate::objects::remote::{self, Remote};
use crate::objects::schedule::{
    self, ChangeSchedule, MAX_NAME, MAX_SCHEDULES, Retention, Schedule, StoredScheduleSpec, Target,
};
use crate::objects::volume::Volume;

statements! {
    STANDBY_NAMES = "SELECT v.name FROM mirrors m CROSS JOIN volumes v ON v.id = m.volume WHERE m.standby";
}

/// What a promotion does with the schedules of a volume.
#[derive(Default)]
struct Plan {
    /// The schedules as they will be.
    schedules: Vec<Schedule>,
    /// The schedule that the volume joins through its property.
    joined: Option<String>,
    /// What cannot be applied.
    notes: Vec<String>,
}

/// Fits the configurations of primaries into this cluster.
#[derive(Debug)]
pub struct Planner {
    /// The schedules of this cluster.
    pub schedules: Vec<Schedule>,
    /// Its remotes.
    pub remotes: Vec<Remote>,
    standbys: BTreeSet<String>,
    /// For a schedule's name and target: a volume that it covers and that is no standby.
    users: Vec<((String, Target), Option<String>)>,
}

/// The target that matches only the volumes that have joined the schedule.
fn members_only(name: &str) -> Target {
    Target::Selector([(SCHEDULE_PROPERTY.to_owned(), name.to_owned())].into())
}

/// Rules that keep whatever either keeps.
fn longer(left: Retention, right: Retention) -> Retention {
    Retention {
        last: left.last.max(right.last),
        daily: left.daily.max(right.daily),
        weekly: left.weekly.max(right.weekly),
        monthly: left.monthly.max(right.monthly),
    }
}

impl Planner {
    /// Loads what does not depend on the volume.
    pub fn load(conn: &mut SqliteConnection) -> Loading<'_, Self> {
        Box::pin(async move {
            let standbys: Vec<String> = query(STANDBY_NAMES, ()).values(conn).await?;
            Ok(Self {
                schedules: schedule::schedules(conn).await?,
                remotes: remote::remotes(conn).await?,
                standbys: standbys.into_iter().collect(),
                users: Vec::new(),
            })
        })
    }

    /// Names each part of its primary's configuration that a promotion of the standby would not apply.
    pub fn unapplied<'a>(
        &'a mut self,
        conn: &'a mut SqliteConnection,
        mirror: &'a Mirror,
        volume: &'a Volume,
    ) -> Loading<'a, Vec<String>> {
        Box::pin(async move {
            if mirror.has_newest_data() {
                return Ok(Vec::new());
            }
            let mut notes = match &mirror.findings.configuration {
                Some(published) => self.plan(conn, published, (&mirror.remote, volume)).await?.notes,
                None => Vec::new(),
            };
            if mirror.source != volume.name {
                notes.push(format!(
                    "the primary is called {}; to take that name, rename the standby first",
                    mirror.source
                ));
            }
            Ok(notes)
        })
    }

    async fn plan(
        &mut self,
        conn: &mut SqliteConnection,
        published: &Configuration,
        (remote, volume): (&str, &Volume),
    ) -> Result<Plan> {
        let mut plan = Plan::default();
        for one in &published.schedules {
            let fitted = self.fit(conn, one, (remote, volume), &mut plan).await?;
            plan.schedules.extend(fitted);
        }
        let is_joined = |one: &Schedule| volume.properties.get(SCHEDULE_PROPERTY) == Some(&one.name);
        let mut is_free = !plan.schedules.iter().any(is_joined);
        for one in &plan.schedules {
            let (name, tenant) = (&one.name, volume.spec.tenant.as_deref());
            if !one.covers_volume(volume) {
                if std::mem::take(&mut is_free) {
                    plan.joined = Some(name.clone());
                } else {
                    plan.notes.push(format!(
                        "schedule {name} does not match the volume in this cluster; change its target"
                    ));
                }
            }
            let mut own = self
                .remotes
                .iter()
                .filter(|remote| one.spec.remote.as_ref() == Some(&remote.spec.name));
            if let Some(remote) = own.find(|remote| {
                !one.names(&volume.name, volume.spec.class.as_deref()) && !remote.is_granted_to(tenant)
            }) {
                plan.notes.push(format!(
                    "schedule {name} needs `storctl remote grant {} {}`",
                    remote.spec.name,
                    tenant.unwrap_or_default()
                ));
            }
        }
        if published.omitted_schedules > 0 {
            let omitted = count(published.omitted_schedules as u64, "further schedule");
            plan.notes.push(format!(
                "the primary has {omitted} that its backups do not describe well enough"
            ));
        }
        plan.notes
            .extend(published.settings.iter().flat_map(|one| one.differences(volume)));
        Ok(plan)
    }

    /// Returns the schedule of this cluster that continues `published`, as it will be.
    async fn fit(
        &mut self,
        conn: &mut SqliteConnection,
        published: &PublishedSchedule,
        (shared, volume): (&str, &Volume),
        plan: &mut Plan,
    ) -> Result<Option<Schedule>> {
        let (id, name, mut spec) = (published.id, &published.name, published.spec.clone());
        let same = self.schedules.iter().find(|one| one.id == id).cloned();
        spec.remote = self.remote_of(published, shared);
        let is_reachable = spec.remote.is_some() == published.spec.remote.is_some()
            && same.as_ref().is_none_or(|same| same.spec.remote == spec.remote);
        if !is_reachable {
            let remote = published.spec.remote.as_deref().unwrap_or_default();
            plan.notes.push(format!(
                "schedule {name} of the primary cannot continue, because this cluster lacks its remote {remote}"
            ));
            return Ok(None);
        }
        let all = || self.schedules.iter().chain(&plan.schedules);
        let namesake = all().find(|one| one.name == *name && same.is_none());
        if namesake.is_some_and(|one| one.covers_volume(volume) && one.spec.remote == spec.remote) {
            plan.notes.push(format!(
                "this cluster's own schedule {name} takes the place of the primary's, and does not prune what that one made"
            ));
            return Ok(None);
        }
        let mut fitted = same.clone().unwrap_or(Schedule {
            id,
            name: name.clone(),
            ..Schedule::default()
        });
        if namesake.is_some() {
            fitted.name = format!(
                "{name:.length$}-{:04x}",
                id.as_u128() & 0xffff,
                length = MAX_NAME - 5
            );
        }
        if same.is_none() && (all().count() >= MAX_SCHEDULES || all().any(|one| one.name == fitted.name)) {
            plan.notes.push(format!(
                "schedule {name} of the primary cannot continue, because its name is taken or there are too many schedules"
            ));
            return Ok(None);
        }
        if namesake.is_some() {
            plan.notes.push(format!(
                "schedule {name} of the primary continues as {}, because another schedule has its name",
                fitted.name
            ));
        }

        let present = same
            .as_ref()
            .map_or_else(|| members_only(&fitted.name), |one| one.spec.target.clone());
        spec.target = match spec.target {
            Target::Volume(_) if published.names_volume => Target::Volume(volume.name.clone()),
            target if matches!(target, Target::Volume(_)) || target == members_only(name) => present.clone(),
            target => target,
        };
        // The other cluster's schedule must not take over volumes that it never had.
        if spec.target != present
            && let Some(user) = self.user(conn, &fitted.name, &spec.target).await?
            && self.user(conn, &fitted.name, &present).await?.as_ref() != Some(&user)
        {
            spec.target = present.clone();
            plan.notes.push(format!(
                "schedule {name} does not get the primary's target, which also matches volume {user} of this cluster"
            ));
        }
        if same.is_some()
            && spec != fitted.spec
            && let Some(user) = self.user(conn, &fitted.name, &present).await?
        {
            fitted.spec.retention = longer(fitted.spec.retention, spec.retention);
            plan.notes.push(format!(
                "schedule {name} also covers volume {user}, so it keeps its settings, with the longer retention"
            ));
        } else {
            fitted.spec = spec;
        }
        Ok(Some(fitted))
    }

    /// This cluster's name for the remote of a schedule. `shared` is the remote of the mirror.
    fn remote_of(&self, published: &PublishedSchedule, shared: &str) -> Option<String> {
        published.spec.remote.as_ref()?;
        if published.is_in_this_remote {
            return Some(shared.to_owned());
        }
        // All repositories of release 0.2.0 have the nil ID.
        let id = published.repository.filter(|id| !id.is_nil())?;
        let found = self
            .remotes
            .iter()
            .find(|one| one.spec.settings.repository_id == Some(id));
        found.map(|one| one.spec.name.clone())
    }

    /// A volume that a schedule with this name and target would cover, and that is no standby.
    async fn user(
        &mut self,
        conn: &mut SqliteConnection,
        name: &str,
        target: &Target,
    ) -> Result<Option<String>> {
        let key = (name.to_owned(), target.clone());
        if let Some((_, known)) = self.users.iter().find(|(other, _)| *other == key) {
            return Ok(known.clone());
        }
        let names = schedule::target_volumes(conn, (name, target), "", MAX_MIRRORS as u64 + 1).await?;
        let user = names.into_iter().find(|one| !self.standbys.contains(one));
        self.users.push((key, user.clone()));
        Ok(user)
    }
}

impl Apply<'_> {
    /// Gives a standby that becomes the primary the schedules of the former one. An event names what remains.
    pub(super) async fn continue_schedules(
        &mut self,
        published: &Configuration,
        (remote, volume): (&str, &Volume),
    ) -> ApplyResult<()> {
        let mut planner = Planner::load(self.conn).await?;
        planner.standbys.insert(volume.name.clone());
        let mut plan = planner.plan(self.conn, published, (remote, volume)).await?;
        for one in plan.schedules {
            if planner.schedules.iter().any(|old| old.id == one.id) {
                let change = ChangeSchedule {
                    name: one.name,
                    spec: one.spec,
                    expect: one.revision,
                };
                plan.notes
                    .extend(unless_rejected(self.change_schedule(&change).await)?);
            } else {
                self.insert_schedule(one.id, &one.name, &one.spec).await?;
            }
        }
        if let Some(name) = plan.joined {
            self.join_schedule(volume, name).await?;
        }
        for note in plan.notes {
            let message = format!("lacks a part of its configuration: {note}");
            self.mirror_event(Severity::Warning, "mirror-incomplete", &volume.name, &message)
                .await?;
        }
        Ok(())
    }

    async fn join_schedule(&mut self, volume: &Volume, name: String) -> ApplyResult<()> {
        let mut properties = volume.properties.clone();
        properties.insert(SCHEDULE_PROPERTY.to_owned(), name);
        self.store_properties(volume.row.volume, &properties).await
    }

    /// Stands in until a poll has found a configuration: a volume that no schedule backs up joins a schedule with the
    /// name of its source's.
    pub(super) async fn resume_backups(&mut self, mirror: &Mirror, volume: &Volume) -> ApplyResult<()> {
        let mut schedules = schedule::schedules(self.conn).await?;
        schedules.retain(|one| one.spec.remote.as_ref() == Some(&mirror.remote));
        let is_covered = schedules.iter().any(|one| one.covers_volume(volume));
        let Some((name, spec)) = mirror.findings.schedule.as_ref().filter(|_| !is_covered) else {
            return Ok(());
        };
        if !schedules.iter().any(|one| one.name == *name) {
            let spec = StoredScheduleSpec {
                target: members_only(name),
                remote: Some(mirror.remote.clone()),
                paused: false,
                ..spec.clone()
            };
            let id = Uuid::from_u128(volume.row.lineage.0.as_u128() ^ u128::from(self.index));
            // The mirror's health reports the missing schedule.
            if unless_rejected(self.create_schedule(id, name, &spec).await)?.is_some() {
                return Ok(());
            }
        }
        self.join_schedule(volume, name.clone()).await
    }
}
