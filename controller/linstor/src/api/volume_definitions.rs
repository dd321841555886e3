//! Handlers for the volume definition of a resource definition: its size and its properties.

use serde::Deserialize;
use stor_api::calls;
use stor_api::objects::{Attachment, AttachmentState, VolumeChange};
use stor_api::size;
use stor_client::goal::{GoalState, Poller};
use stor_client::volume;

use super::check_volume_number;
use crate::client::{Client, step};
use crate::input::{Input, Number};
use crate::model::definition::{Definition, DefinitionRecord};
use crate::operations::WORK_TIMEOUT;
use crate::operations::deletion::delete_volume;
use crate::operations::release::{RECONNECT_TIMEOUT, release_dead_hosts};
use crate::properties::{Change, Initial, Scope};
use crate::reply::{Code, Entry, Error, Object, Reply, Result};

/// Validates a size, and rounds it up as the native API will.
pub(super) fn check_size(kib: Number) -> Result<u64> {
    let bytes = size::check_volume(kib.0.saturating_mul(1024));
    Ok(bytes.map_err(|error| Error::invalid(error.to_string()))? / 1024)
}

pub(super) fn refuse_encryption(is_requested: bool) -> Result<()> {
    if is_requested {
        return Err(Error::unsupported("LINSTOR's volume encryption")
            .remedy("create an encrypted volume with storctl"));
    }
    Ok(())
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct New {
    volume_number: Option<Number>,
    size_kib: Number,
    props: Initial,
    flags: Vec<String>,
}

impl New {
    /// Returns warnings for the properties and flags that have no effect.
    pub(super) fn check(&self) -> Result<Vec<Entry>> {
        let mut warnings = self.props.0.check(Scope::Definition)?;
        if !self.flags.is_empty() {
            warnings.push(Entry::warning(
                "the flags of a volume definition have no effect in Stor",
            ));
        }
        Ok(warnings)
    }

    /// Adds the volume definition to a record. `has_volume` is whether the definition has a native volume.
    pub(super) fn add_to(&self, record: &mut DefinitionRecord, has_volume: bool) -> Result<()> {
        let exists = has_volume || record.size_kib.is_some();
        check_volume_number(self.volume_number.or(Some(Number(exists.into()))))?;
        if exists {
            return Err(Error::new(
                Code::VolumeDefinitionExists,
                "volume definition 0 already exists",
            ));
        }
        refuse_encryption(
            self.flags
                .iter()
                .any(|flag| flag.eq_ignore_ascii_case("ENCRYPTED")),
        )?;
        record.size_kib = Some(check_size(self.size_kib)?);
        record.volume_props = self.props.to_map();
        Ok(())
    }
}

fn not_found(name: &str, number: &str) -> Error {
    Error::new(
        Code::NoVolumeDefinition,
        format!("resource definition {name} has no volume definition {number}"),
    )
}

pub(super) async fn list(client: &Client, name: &str) -> Result<Reply> {
    Ok(Reply::list(
        Definition::get(client, name).await?.volume_definition_json(),
    ))
}

pub(super) async fn get(client: &Client, name: &str, number: &str) -> Result<Reply> {
    let found = Definition::get(client, name)
        .await?
        .volume_definition_json()
        .filter(|_| number == "0");
    Ok(Reply::object(&found.ok_or_else(|| not_found(name, number))?))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Create {
    volume_definition: New,
    passphrase: String,
}

pub(super) async fn create(client: &Client, name: &str, input: &Input<'_>) -> Result<Reply> {
    let Create {
        volume_definition: new,
        passphrase,
    } = input.body()?;
    refuse_encryption(!passphrase.is_empty())?;
    let (warnings, definition) = (new.check()?, Definition::get(client, name).await?);
    let has_volume = definition.volume().is_some();
    client
        .update(&definition.key, |record| new.add_to(record, has_volume))
        .await?;
    // Unlike other creations, this one has status 200.
    Ok(Reply::ok(
        [Object::VolumeDefinition.created(definition.name())]
            .into_iter()
            .chain(warnings),
    ))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Modify {
    size_kib: Number,
    #[serde(flatten)]
    change: Change,
}

pub(super) async fn modify(client: &Client, name: &str, number: &str, input: &Input<'_>) -> Result<Reply> {
    let Modify { size_kib, change } = input.body()?;
    let (mut warnings, definition) = (
        change.check(Scope::Definition)?,
        Definition::get(client, name).await?,
    );
    if number != "0" || definition.size_kib().is_none() {
        return Err(not_found(name, number));
    }
    let mut size_kib = (size_kib.0 > 0).then(|| check_size(size_kib)).transpose()?;
    if let Some(kib) = size_kib.take_if(|_| definition.volume().is_some()) {
        warnings.extend(resize(client, &definition, kib * 1024).await?);
    }
    let apply = |record: &mut DefinitionRecord| {
        change.apply(&mut record.volume_props);
        record.size_kib = size_kib.or(record.size_kib);
    };
    client.edit(&definition.key, apply).await?;
    Ok(Reply::ok(
        [Object::VolumeDefinition.modified(definition.name())]
            .into_iter()
            .chain(warnings),
    ))
}

/// Waits for the devices too, because clients use the new size at once. Returns warnings about them.
async fn resize(client: &Client, definition: &Definition, bytes: u64) -> Result<Vec<Entry>> {
    let change = VolumeChange {
        size_bytes: Some(bytes),
        ..VolumeChange::default()
    };
    client
        .api
        .send(calls::change_volume(&definition.key, &change))
        .await?;
    release_dead_hosts(client, definition).await?;
    let (mut poller, what) = (
        Poller::new(WORK_TIMEOUT),
        format!("the resize of {}", definition.name()),
    );
    loop {
        let (found, may_report) = (
            definition.find_volume(client).await?,
            poller.elapsed() < RECONNECT_TIMEOUT,
        );
        let state = volume::resized_on_devices(&definition.key, bytes, found).and_then(|volume| {
            let is_unknown = |one: &Attachment| one.state == AttachmentState::Unknown;
            if may_report && volume.attachments.iter().any(is_unknown) {
                GoalState::pending(&volume.reason, "a node with the device is offline")
            } else {
                GoalState::Done(volume)
            }
        });
        if let Some(volume) = step(&mut poller, &what, state).await? {
            let stuck = volume.attachments.iter().filter(|one| !one.reason.is_empty());
            return Ok(stuck
                .map(|one| Entry::warning(&one.reason).on(&one.node))
                .collect());
        }
    }
}

/// As in LINSTOR, this deletes the data on all nodes.
pub(super) async fn delete(client: &Client, name: &str, number: &str) -> Result<Reply> {
    let definition = Definition::find(client, name).await?;
    let Some(definition) = definition.filter(|one| number == "0" && one.size_kib().is_some()) else {
        return Ok(Object::VolumeDefinition.already_absent(name));
    };
    let pending = delete_volume(client, &definition, false).await?;
    Ok(Reply::ok([pending.unwrap_or_else(|| {
        Object::VolumeDefinition.deleted(definition.name())
    })]))
}
