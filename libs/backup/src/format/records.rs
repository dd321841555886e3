//! The keys and the validation of records.

use stor_name::Kind;

use super::MAX_SIZE;
use super::keys::Keys;
use super::names::{ManifestName, Role};
use crate::error::{Error, Result};
use crate::record::{BackupName, Description, Record};

pub(crate) const DIRECTORY: &str = "backups";
/// The volume name of catalogue backups.
pub(crate) const CATALOGUE: &str = "_catalogue";
pub(crate) const MAX_BYTES: u64 = 64 << 10;
/// Maximum length of a [`Description`] as JSON. It leaves room for the other fields of a record.
pub const MAX_DESCRIPTION_BYTES: usize = 60 << 10;

pub(crate) fn check(kind: Kind, name: &str) -> Result<()> {
    stor_name::check(kind, name).map_err(|error| Error::invalid(error).with_remedy("use a valid name"))
}

pub(crate) fn check_volume(volume: &str) -> Result<()> {
    if volume == CATALOGUE {
        return Ok(());
    }
    check(Kind::Volume, volume)
}

pub(crate) fn check_name(backup: &BackupName) -> Result<()> {
    check_volume(&backup.volume)?;
    check(Kind::Snapshot, &backup.name)?;
    backup
        .tenant
        .iter()
        .try_for_each(|tenant| check(Kind::Tenant, tenant))
}

pub(crate) fn check_description(description: &Description) -> Result<()> {
    check_name(&description.backup)?;
    description
        .class
        .iter()
        .try_for_each(|class| check(Kind::Class, class))?;
    description
        .run
        .iter()
        .try_for_each(|run| check(Kind::Snapshot, &run.schedule))?;
    if description.size_bytes > MAX_SIZE {
        return Err(Error::invalid(format!(
            "the size {} exceeds 64 TiB",
            description.size_bytes
        )));
    }
    let promoted = description
        .lineage
        .promotions
        .iter()
        .map(|promotion| &promotion.at);
    let mut texts = description
        .properties
        .keys()
        .chain([&description.created])
        .chain(promoted);
    if texts.any(|text| text.contains(char::is_control)) {
        return Err(Error::invalid("a property key or a time has a control character"));
    }
    if serde_json::to_vec(description).map_err(Error::local)?.len() > MAX_DESCRIPTION_BYTES {
        return Err(Error::invalid("the properties of the volume exceed 60 KiB"));
    }
    Ok(())
}

/// Returns the key of a record, relative to [`DIRECTORY`].
pub(crate) fn relative_key(backup: &BackupName) -> String {
    match &backup.tenant {
        Some(tenant) => format!("{}/{}@{tenant}.json", backup.volume, backup.name),
        None => format!("{}/{}.json", backup.volume, backup.name),
    }
}

pub(crate) fn key(backup: &BackupName) -> String {
    format!("{DIRECTORY}/{}", relative_key(backup))
}

/// Reverses [`relative_key`].
pub(crate) fn parse_key(relative: &str) -> Option<BackupName> {
    let (volume, rest) = relative.strip_suffix(".json")?.split_once('/')?;
    let (name, tenant) = rest
        .split_once('@')
        .map_or((rest, None), |(name, tenant)| (name, Some(tenant)));
    let backup = BackupName {
        volume: volume.to_owned(),
        name: name.to_owned(),
        tenant: tenant.map(str::to_owned),
    };
    check_name(&backup).is_ok().then_some(backup)
}

/// Validates a record and returns the name of its manifest.
pub(crate) fn manifest_of(record: &Record) -> Result<ManifestName> {
    check_description(&record.description)?;
    if record.finished.contains(char::is_control) {
        return Err(Error::invalid("the completion time has a control character"));
    }
    ManifestName::parse(&record.manifest)
        .filter(|name| name.role == Role::Complete && name.snapshot == record.description.snapshot_id)
        .ok_or_else(|| Error::invalid("the manifest name is invalid"))
}

pub(crate) fn encode(keys: &Keys, record: &Record) -> Result<Vec<u8>> {
    let json = serde_json::to_vec(record).map_err(Error::local)?;
    keys.seal(key(&record.description.backup).as_bytes(), json)
}

pub(crate) fn decode(keys: &Keys, backup: &BackupName, stored: Vec<u8>) -> Result<Record> {
    let damaged = |reason: &str| {
        Error::damaged(format!("the record of backup {backup} is damaged: {reason}"))
            .with_remedy("delete this backup, and use another one")
    };
    let json = keys
        .open(key(backup).as_bytes(), stored)
        .ok_or_else(|| damaged("it fails authentication"))?;
    let record: Record =
        serde_json::from_slice(&json).map_err(|_| damaged("it is not a valid JSON record"))?;
    if record.description.backup != *backup {
        return Err(damaged("it describes another backup"));
    }
    manifest_of(&record).map_err(|error| damaged(&error.to_string()))?;
    Ok(record)
}
