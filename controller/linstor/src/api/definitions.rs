//! Handlers for resource definitions.

use serde::Deserialize;
use stor_api::calls;
use stor_api::objects::{Volume, VolumeChange};
use stor_client::volume::staying;

use super::{check_volume_number, volume_definitions};
use crate::client::Client;
use crate::input::{Flag, Input, Number, stor_name};
use crate::model::definition::{Definition, DefinitionRecord};
use crate::model::filter::{Filter, check_layers};
use crate::model::group::{DEFAULT_GROUP, Group};
use crate::model::uuid;
use crate::operations::deletion::delete_definition;
use crate::operations::devices::follow_two_primaries;
use crate::operations::placement::{Target, place};
use crate::properties::{Change, Initial, Scope, TWO_PRIMARIES};
use crate::reply::{Code, Entry, Error, Object, Reply, Result};

pub(super) async fn list(client: &Client, input: &Input<'_>) -> Result<Reply> {
    let definitions = Definition::first(client, &input.names("resource_definitions"), input.needed()).await?;
    let (groups, with_volumes) = (Group::all(client).await?, input.is_set("with_volume_definitions"));
    Ok(Reply::list(input.select(
        definitions.iter().map(|one| one.to_json(&groups, with_volumes)),
    )))
}

pub(super) async fn get(client: &Client, name: &str, input: &Input<'_>) -> Result<Reply> {
    let definition = Definition::get(client, name).await?;
    let group = definition.group(client).await?;
    Ok(Reply::object(
        &definition.to_json(&[group], input.is_set("with_volume_definitions")),
    ))
}

/// Starts the record of a new definition. Without a name, one is derived from the external name.
pub(super) fn new_record(name: &str, external_name: &str, group: &Group) -> DefinitionRecord {
    let is_valid = external_name.len() <= 48 && stor_name(external_name).is_ok();
    let name = match name {
        "" if is_valid || external_name.is_empty() => external_name.to_owned(),
        "" => format!("ls-{}", uuid(&["external", external_name])),
        name => name.to_owned(),
    };
    DefinitionRecord {
        name,
        external_name: Some(external_name.to_owned()).filter(|name| !name.is_empty()),
        class: group.class_name().map(str::to_owned),
        ..DefinitionRecord::default()
    }
}

/// Stores a new definition.
pub(super) async fn insert(client: &Client, record: DefinitionRecord) -> Result<Definition> {
    let key = stor_name(&record.name)?;
    if Definition::find(client, &key).await?.is_some() || !client.create_record(&key, &record).await? {
        return Err(Error::new(
            Code::DefinitionExists,
            format!("resource definition {} already exists", record.name),
        ));
    }
    Ok(Definition {
        key,
        record,
        native: None,
    })
}

/// Removes a new definition whose volume could not be created, so that the client can repeat its request.
pub(super) async fn discard(client: &Client, definition: &Definition, error: Error) -> Error {
    let volume = definition.find_volume(client).await;
    // After a failure of the controllers, the volume may still appear.
    let is_refused = error.code != Code::Failed && matches!(volume, Ok(None));
    if is_refused
        && client
            .delete_record::<DefinitionRecord>(&definition.key)
            .await
            .is_err()
    {
        return error.remedy(format!(
            "delete the resource definition {}, and retry",
            definition.name()
        ));
    }
    error
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Create {
    resource_definition: NewDefinition,
    layer_list: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NewDefinition {
    name: String,
    external_name: String,
    resource_group_name: String,
    props: Initial,
    layer_data: Vec<Layer>,
    volume_definitions: Vec<volume_definitions::New>,
}

#[derive(Deserialize)]
struct Layer {
    #[serde(rename = "type")]
    kind: String,
}

pub(super) async fn create(client: &Client, input: &Input<'_>) -> Result<Reply> {
    let Create {
        resource_definition: new,
        layer_list,
    } = input.body()?;
    check_layers(new.layer_data.iter().map(|layer| &layer.kind).chain(&layer_list))?;
    let mut warnings = new.props.0.check(Scope::Definition)?;
    let group = if new.resource_group_name.is_empty() {
        DEFAULT_GROUP
    } else {
        &new.resource_group_name
    };
    let mut record = new_record(&new.name, &new.external_name, &Group::get(client, group).await?);
    record.props = new.props.to_map();
    for volume in &new.volume_definitions {
        warnings.extend(volume.check()?);
        volume.add_to(&mut record, false)?;
    }
    let definition = insert(client, record).await?;
    Ok(Reply::created(
        [Object::Definition.created(definition.name())]
            .into_iter()
            .chain(warnings),
    ))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Spawn {
    resource_definition_name: String,
    resource_definition_external_name: String,
    resource_definition_props: Initial,
    volume_sizes: Vec<Number>,
    volume_passphrases: Vec<String>,
    select_filter: Filter,
    partial: Flag,
    definitions_only: Flag,
}

pub(super) async fn spawn(client: &Client, group: &str, input: &Input<'_>) -> Result<Reply> {
    let request: Spawn = input.body()?;
    let (warnings, group) = (
        request.resource_definition_props.0.check(Scope::Definition)?,
        Group::get_usable(client, group).await?,
    );
    check_volume_number(Some(Number(request.volume_sizes.len().saturating_sub(1) as u64)))?;
    volume_definitions::refuse_encryption(!request.volume_passphrases.is_empty())?;
    let mut record = new_record(
        &request.resource_definition_name,
        &request.resource_definition_external_name,
        &group,
    );
    record.props = request.resource_definition_props.to_map();
    record.size_kib = request
        .volume_sizes
        .first()
        .map(|size| volume_definitions::check_size(*size))
        .transpose()?;
    let places = record.size_kib.is_some() && !request.definitions_only.0;
    if record.size_kib.is_none() && !request.partial.0 && !request.definitions_only.0 {
        return Err(Error::invalid("the size of the volume is missing"));
    }
    request.select_filter.over(&group.filter()).rules()?;
    let definition = insert(client, record).await?;
    let name = definition.name();
    let mut entries = vec![Object::Definition.created(name)];
    entries.extend(
        definition
            .size_kib()
            .map(|_| Object::VolumeDefinition.created(name)),
    );
    if places {
        let placed = async {
            place(
                client,
                &definition,
                &Target::new(client, &definition, &request.select_filter).await?,
            )
            .await
        };
        match placed.await {
            Ok(placed) => entries.extend(placed),
            Err(error) => return Err(discard(client, &definition, error).await),
        }
        entries.push(Entry::info(format!(
            "to get its device on a node, run: linstor resource make-available NODE {name}"
        )));
    }
    entries.extend(warnings);
    Ok(Reply::created(entries))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Modify {
    resource_group: String,
    layer_stack: Vec<String>,
    #[serde(flatten)]
    change: Change,
}

pub(super) async fn modify(client: &Client, name: &str, input: &Input<'_>) -> Result<Reply> {
    let Modify {
        resource_group,
        layer_stack,
        change,
    } = input.body()?;
    check_layers(&layer_stack)?;
    let mut warnings = change.check(Scope::Definition)?;
    let mut definition = Definition::get(client, name).await?;
    let mut class = None;
    if !resource_group.is_empty() {
        let group = Group::get_usable(client, &resource_group).await?;
        if let Some(before) = definition.volume()
            && group.key() != definition.group_key()
        {
            let new = group.class_name().ok_or_else(|| {
                Error::unsupported(&format!("moving a placed resource into {DEFAULT_GROUP}"))
                    .remedy("create a group for it")
            })?;
            let change = VolumeChange {
                class: Some(new.to_owned()),
                ..VolumeChange::default()
            };
            client
                .api
                .send(calls::change_volume(&definition.key, &change))
                .await?;
            warnings.extend(replica_changes(
                &definition,
                before,
                &definition.reload_volume(client).await?,
            ));
        }
        class = Some(group.class_name().map(str::to_owned));
    }
    let apply = |record: &mut DefinitionRecord| {
        change.apply(&mut record.props);
        if let Some(class) = &class {
            record.class.clone_from(class);
        }
    };
    definition.record = client.edit(&definition.key, apply).await?;
    let mut entries = vec![Object::Definition.modified(definition.name())];
    entries.extend(warnings);
    if change.touches(TWO_PRIMARIES) {
        entries.extend(follow_two_primaries(client, &definition, None).await?);
    }
    Ok(Reply::ok(entries))
}

/// Names the replicas that the rules of a new group add and remove. A client expects neither from this request.
fn replica_changes(definition: &Definition, before: &Volume, after: &Volume) -> Vec<Entry> {
    let (name, before, after) = (definition.name(), staying(before), staying(after));
    let added = after
        .iter()
        .filter(|new| before.iter().all(|old| old.id != new.id));
    let removed = before
        .iter()
        .filter(|old| after.iter().all(|new| new.id != old.id));
    let removal = format!("the rules of the new group remove the replica of {name}");
    added
        .map(|new| Object::Resource.created(name).on(&new.node))
        .chain(removed.map(|old| Entry::warning(&removal).on(&old.node)))
        .collect()
}

pub(super) async fn delete(client: &Client, name: &str) -> Result<Reply> {
    let Some(definition) = Definition::find(client, name).await? else {
        return Ok(Object::Definition.already_absent(name));
    };
    let pending = delete_definition(client, &definition).await?;
    Ok(Reply::ok([pending.unwrap_or_else(|| {
        Object::Definition.deleted(definition.name())
    })]))
}
