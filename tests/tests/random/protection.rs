//! Invariant 8: the replicas, the schedules and the trash of a name shrink only by a command that said so.

use std::collections::BTreeSet;

use anyhow::ensure;
use serde_json::Value;
use stor_api::objects::{KEEP_DELETED_PROPERTY, Schedule, Volume};

use super::site::is_at_rest;
use super::verdicts::{Outcome, UNPROTECTED};
use super::world::World;

/// The only class of the steps that has a trash.
const CLASS_WITH_TRASH: &str = "bin";

#[derive(Clone, Debug)]
pub(super) struct Protection {
    replicas: usize,
    schedules: BTreeSet<String>,
    has_trash: bool,
}

impl Protection {
    fn of(volume: &Volume) -> Self {
        let is_replaced = |id| {
            volume
                .replicas
                .iter()
                .any(|one| one.replaces == Some(id) && !one.leaving)
        };
        let staying = volume
            .replicas
            .iter()
            .filter(|one| !one.leaving && !is_replaced(one.id));
        Self {
            replicas: staying.count(),
            schedules: volume.schedules.iter().cloned().collect(),
            has_trash: volume.properties.contains_key(KEEP_DELETED_PROPERTY)
                || volume.class.as_deref() == Some(CLASS_WITH_TRASH),
        }
    }
}

/// The consequences in the plan of a command. `None` if the cluster gave no plan.
pub(super) struct Warnings(Option<String>);

impl Warnings {
    fn name(&self, volume: &str) -> bool {
        let mut words = self.0.iter().flat_map(|text| text.split([' ', ',', '.']));
        self.0.is_none() || words.any(|word| word == volume)
    }
}

impl World {
    /// Asks for the plan of a command, and releases the volumes that it warns about.
    pub(super) fn heed_plan(&mut self, line: &str) -> anyhow::Result<Warnings> {
        let mut warnings = Warnings(None);
        // Without a majority of the controllers, this would only take time.
        if !self
            .site
            .cluster
            .controllers()
            .iter()
            .any(|one| self.is_faulty(one))
        {
            let answer = self.site.storctl(&format!("{line} --dry-run"))?;
            let all = answer.json["consequences"].as_array().into_iter().flatten();
            let messages: Vec<_> = all.map(|one| &one["message"]).filter_map(Value::as_str).collect();
            warnings.0 = (answer.outcome == Outcome::Done).then(|| messages.join(" "));
        }
        // To delete a schedule is to say so, even if it is paused.
        let is_plain = line.starts_with("schedule delete");
        for volume in &self.view.volumes {
            if is_plain || warnings.name(&volume.name) {
                self.model.protection.remove(&volume.id);
            }
        }
        Ok(warnings)
    }

    fn lacks(&self, now: &Protection, before: &Protection) -> anyhow::Result<bool> {
        let mut ended = &before.schedules - &now.schedules;
        if !ended.is_empty() {
            let all: Vec<Schedule> = self.site.get("schedule list")?.unwrap_or_default();
            ended.retain(|name| !all.iter().any(|one| one.name == *name && one.paused));
        }
        Ok(now.replicas < before.replicas || before.has_trash && !now.has_trash || !ended.is_empty())
    }

    /// Compares each volume that is at rest with what it had when it last was.
    pub(super) fn check_protection(&mut self) -> anyhow::Result<()> {
        for volume in self
            .view
            .volumes
            .iter()
            .filter(|one| is_at_rest(one) && !one.retired)
        {
            let now = Protection::of(volume);
            if let Some(before) = self.model.protection.get(&volume.id) {
                ensure!(
                    !self.lacks(&now, before)?,
                    "{UNPROTECTED}: {} had {before:?}, and has {now:?}",
                    volume.name
                );
            }
            // A command that has said so may still take effect.
            if !self.is_busy {
                self.model.protection.insert(volume.id.clone(), now);
            }
        }
        Ok(())
    }

    /// Compares a volume that has just got its name with the one that had it before.
    pub(super) fn check_successor(&self, name: &str, warnings: &Warnings) -> anyhow::Result<()> {
        let others = self.view.volumes.iter().filter(|one| one.name != name);
        let former: Vec<_> = others
            .filter(|one| one.former_names.iter().any(|old| old == name))
            .collect();
        if let ([former], Some(new), true) = (
            &former[..],
            self.view.volume(name),
            self.view.in_trash(name).is_empty(),
        ) {
            let (before, now) = (Protection::of(former), Protection::of(new));
            ensure!(
                former.retired || warnings.name(name) || !self.lacks(&now, &before)?,
                "{UNPROTECTED}: the name {name} had {before:?}, and has {now:?}"
            );
        }
        Ok(())
    }
}
