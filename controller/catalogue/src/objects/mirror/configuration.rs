//! The configuration that a primary publishes with each backup, and the settings that a standby adopts from it.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use stor_api::objects::{Limits, SCHEDULE_PROPERTY};
use stor_backup::{Description, MAX_DESCRIPTION_BYTES};
use uuid::Uuid;

use crate::context::{Apply, ApplyError, ApplyResult};
use crate::objects::remote;
use crate::objects::schedule::{self, StoredScheduleSpec, Target};
use crate::objects::volume::{RateLimits, StoredVolumeSpec, Volume};

/// Maximum number of schedules in a configuration.
const MAX_SCHEDULES: usize = 32;

/// What a backup says about its volume beyond the fields of every record.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Configuration {
    /// `None` if the primary's release publishes none.
    pub settings: Option<VolumeSettings>,
    /// The schedules that cover the volume.
    pub schedules: Vec<PublishedSchedule>,
    /// The number of further schedules, which did not fit into the record, are invalid or may have ended.
    pub omitted_schedules: usize,
}

/// The settings of a volume.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeSettings {
    /// Its class and its placement rules. The other fields are empty.
    pub placement: StoredVolumeSpec,
    /// Number of replicas.
    pub replicas: usize,
    /// The minimum of in-sync replicas, if a user chose it.
    pub min_in_sync: Option<u8>,
    /// Its own rate limits.
    pub limits: RateLimits,
    /// Whether it is protected against deletion.
    pub protected: bool,
    /// Whether it has checksums.
    pub checksums: bool,
    /// The target that exports it.
    pub target: Option<String>,
}

/// A schedule of the primary.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PublishedSchedule {
    /// Schedule ID. The schedule has it in every cluster, and owns the backups that have it.
    pub id: Uuid,
    /// Schedule name.
    pub name: String,
    /// The settings, with the primary's names for its remote and its target.
    pub spec: StoredScheduleSpec,
    /// Its target is this volume.
    pub names_volume: bool,
    /// Its remote is the one that has this record.
    pub is_in_this_remote: bool,
    /// The ID of its remote's repository.
    pub repository: Option<Uuid>,
}

impl Configuration {
    /// The configuration in a record, if it has a readable one.
    pub fn of(backup: &Description) -> Option<Self> {
        Self::deserialize(backup.configuration.as_ref()?).ok()
    }

    /// The IDs of the group schedules that covered a volume when it was backed up. It decodes nothing else.
    pub(super) fn group_ids(backup: &Description) -> impl Iterator<Item = Uuid> {
        let is_group =
            |spec: Option<&Value>| spec.and_then(|spec| spec.get("group")) == Some(&Value::Bool(true));
        let published = backup
            .configuration
            .iter()
            .filter_map(|one| one.get("schedules")?.as_array());
        let groups = published.flatten().filter(move |one| is_group(one.get("spec")));
        let ids = groups.filter_map(|one| one.get("id")?.as_str()?.parse().ok());
        let run = backup.run.as_ref().filter(|_| is_group(backup.schedule.as_ref()));
        ids.chain(run.map(|run| run.schedule_id))
    }
}

impl VolumeSettings {
    fn of(volume: &Volume) -> Self {
        let policy = volume.min_in_sync_policy;
        let is_explicit = policy.explicit.unwrap_or(volume.spec.min_in_sync.is_some());
        Self {
            placement: StoredVolumeSpec {
                size: 0,
                replicas: None,
                min_in_sync: None,
                tenant: None,
                ..volume.spec.clone()
            },
            replicas: volume.lasting_replicas(),
            min_in_sync: is_explicit.then(|| policy.target.unwrap_or(volume.row.min_in_sync)),
            limits: volume.limits,
            protected: volume.protected,
            checksums: volume.has_checksums(),
            target: volume.target.clone(),
        }
    }

    fn of_backup(backup: &Description) -> Option<Self> {
        Configuration::of(backup)?.settings
    }

    /// Names the settings that `volume` lacks, each with the option of `storctl volume set` that applies it.
    pub fn differences(&self, volume: &Volume) -> Vec<String> {
        let (own, rules) = (Self::of(volume), &self.placement);
        let mut found = Vec::new();
        let mut differ = |is_different: bool, text: String| found.extend(is_different.then_some(text));
        let class = rules.class.as_deref().unwrap_or_default();
        differ(
            rules.class.is_some() && rules.class != own.placement.class,
            format!("the primary has class {class}; set it with --class"),
        );
        differ(
            *rules != StoredVolumeSpec::default().with_class(class)
                && *rules != StoredVolumeSpec::default()
                && *rules != own.placement,
            "the primary has placement rules of its own; put them into a class, and set that with --class"
                .to_owned(),
        );
        differ(
            self.replicas != own.replicas,
            format!(
                "the primary's replica count is {}; set it with --replicas",
                self.replicas
            ),
        );
        let minimum = self.min_in_sync.unwrap_or(volume.row.min_in_sync);
        differ(
            minimum != volume.row.min_in_sync,
            format!("the primary's minimum in sync is {minimum}; set it with --min-in-sync"),
        );
        differ(
            self.limits != own.limits,
            "the primary has other rate limits; set them with --iops and --bandwidth".to_owned(),
        );
        differ(
            self.protected && !own.protected,
            "the primary is protected; set that with --protect".to_owned(),
        );
        let word = if self.checksums { "on" } else { "off" };
        differ(
            self.checksums != own.checksums,
            format!("the primary's checksums are {word}; set that with --checksums"),
        );
        let target = self.target.as_deref().unwrap_or_default();
        differ(
            self.target.is_some() && own.target.is_none(),
            format!("the primary is exported by target {target}; create a target after the promotion"),
        );
        found
    }
}

/// A setting that this cluster refuses remains a difference, and must stop neither an update nor a promotion.
pub(super) fn unless_rejected(result: ApplyResult) -> ApplyResult<Option<String>> {
    match result {
        Ok(_) => Ok(None),
        Err(ApplyError::Rejected(reason)) => Ok(Some(reason.to_string())),
        Err(error) => Err(error),
    }
}

impl Apply<'_> {
    /// Completes the description of a backup to `remote` with as much of the configuration as fits.
    pub(crate) async fn add_configuration(
        &mut self,
        volume: &Volume,
        remote: &str,
        description: &mut Description,
    ) -> ApplyResult<()> {
        let mut configuration = Configuration {
            settings: Some(VolumeSettings::of(volume)),
            ..Configuration::default()
        };
        for one in schedule::schedules(self.conn).await? {
            if !one.covers_volume(volume) {
                continue;
            }
            let own_remote = match &one.spec.remote {
                Some(name) => remote::remote(self.conn, name).await?,
                None => None,
            };
            configuration.schedules.push(PublishedSchedule {
                id: one.id,
                name: one.name,
                names_volume: matches!(&one.spec.target, Target::Volume(name) if *name == volume.name),
                is_in_this_remote: one.spec.remote.as_deref() == Some(remote),
                repository: own_remote.and_then(|one| one.spec.settings.repository_id),
                spec: one.spec,
            });
        }
        configuration.schedules.sort_by_key(|one| !one.is_in_this_remote);
        loop {
            description.configuration = serde_json::to_value(&configuration).ok();
            let fits = configuration.schedules.len() <= MAX_SCHEDULES
                && serde_json::to_vec(description).is_ok_and(|json| json.len() <= MAX_DESCRIPTION_BYTES);
            if fits {
                return Ok(());
            }
            if configuration.schedules.pop().is_none() {
                description.configuration = None;
                return Ok(());
            }
            configuration.omitted_schedules += 1;
        }
    }

    /// Repeats on the standby the changes of the source's key, properties and settings. Local changes remain.
    pub(super) async fn adopt_settings(
        &mut self,
        volume: &Volume,
        old: Option<&Description>,
        new: &Description,
    ) -> ApplyResult<()> {
        if let (Some(own), Some(key)) = (&volume.format.wrapped_key, &new.wrapped_key)
            && old.is_none_or(|old| old.wrapped_key != new.wrapped_key)
        {
            self.rekey_volume(&crate::volume::RekeyVolume {
                name: volume.name.clone(),
                old: own.clone(),
                new: key.clone(),
                key_name: new.key_name.clone(),
            })
            .await?;
        }
        let before = old.map_or_default(|old| old.properties.clone());
        let mut properties = volume.properties.clone();
        for key in before
            .keys()
            .chain(new.properties.keys())
            .filter(|key| *key != SCHEDULE_PROPERTY)
        {
            match new.properties.get(key) {
                value if value == before.get(key) => None,
                Some(value) => properties.insert(key.clone(), value.clone()),
                None => properties.remove(key),
            };
        }
        if properties != volume.properties {
            self.store_properties(volume.row.volume, &properties).await?;
        }

        let Some(new) = VolumeSettings::of_backup(new) else {
            return Ok(());
        };
        let (name, old) = (
            &volume.name,
            old.and_then(VolumeSettings::of_backup).unwrap_or_default(),
        );
        if new.limits != old.limits {
            // The conversion drops the values that no request could set.
            let limits = Limits::from(new.limits).into();
            unless_rejected(self.set_rate_limits(name, None, limits).await)?;
        }
        if new.protected != old.protected {
            unless_rejected(self.protect_volume(name, None, new.protected).await)?;
        }
        if let Some(minimum @ 1..) = new.min_in_sync.filter(|_| new.min_in_sync != old.min_in_sync) {
            unless_rejected(self.set_min_in_sync(name, None, minimum, true).await)?;
        }
        Ok(())
    }
}
