//! Handlers for resource groups and their volume group.

use serde::Deserialize;
use stor_api::calls;
use stor_api::objects::{ClassChange, ClassSpec};
use stor_client::transport::Transport as _;
use stor_client::volume::staying;

use super::check_volume_number;
use crate::client::Client;
use crate::input::{Input, Names, Number, stor_name};
use crate::model::definition::Definition;
use crate::model::filter::Filter;
use crate::model::group::{Group, GroupRecord};
use crate::operations::placement::{SECTOR_SIZE, Target, place, set_replica_count};
use crate::properties::{Change, Initial, Scope};
use crate::reply::{Code, Entry, Error, Object, Reply, Result};

pub(super) async fn list(client: &Client, input: &Input<'_>) -> Result<Reply> {
    let (groups, names) = (Group::all(client).await?, input.names("resource_groups"));
    let wanted = groups.iter().filter(|group| names.matches(group.key()));
    Ok(Reply::list(input.select(wanted.map(Group::to_json))))
}

pub(super) async fn get(client: &Client, name: &str) -> Result<Reply> {
    Ok(Reply::object(&Group::get(client, name).await?.to_json()))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Create {
    name: String,
    description: String,
    props: Initial,
    select_filter: Filter,
}

pub(super) async fn create(client: &Client, input: &Input<'_>) -> Result<Reply> {
    let request: Create = input.body()?;
    let (name, filter) = (&request.name, request.select_filter.over(&Filter::default()));
    let (key, rules, warnings) = (
        stor_name(name)?,
        filter.rules()?,
        request.props.0.check(Scope::Defaults)?,
    );
    let exists = || Error::new(Code::GroupExists, format!("resource group {name} already exists"));
    if Group::find(client, name).await?.is_some() {
        return Err(exists());
    }
    let class = ClassSpec {
        name: key.clone(),
        replicas: rules.replicas,
        sector_size: Some(SECTOR_SIZE),
        pool: rules.pool,
        spread: rules.spread,
        together: rules.together,
        ..ClassSpec::default()
    };
    match client.api.send(calls::create_class(&class)).await {
        Err(problem) if problem.code() == "exists" => return Err(exists()),
        result => drop(result?),
    }
    let record = GroupRecord {
        name: name.clone(),
        description: request.description,
        props: request.props.to_map(),
        filter,
        ..GroupRecord::default()
    };
    if !client.create_record(&key, &record).await? {
        return Err(exists());
    }
    Ok(Reply::created(
        [Object::Group.created(name)].into_iter().chain(warnings),
    ))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Modify {
    description: Option<String>,
    select_filter: Filter,
    #[serde(flatten)]
    change: Change,
}

/// How the description starts that Cinder's driver sends with each change of a group.
const CINDER_DESCRIPTION: &str = "For volume type ";

/// Cinder's driver ignores a refusal, and would then create a volume without the requested encryption or placement.
/// The group therefore keeps such a refusal, and takes no new definitions.
pub(super) async fn modify(client: &Client, name: &str, input: &Input<'_>) -> Result<Reply> {
    let request: Modify = input.body()?;
    let group = Group::get(client, name).await?;
    let result = change(client, &group, &request).await;
    if let Some(refusal) = result.as_ref().err().and_then(Error::lasting_refusal)
        && request
            .description
            .is_some_and(|text| text.starts_with(CINDER_DESCRIPTION))
    {
        let keep = |record: &mut GroupRecord| record.refusal = Some(refusal.to_owned());
        client.edit(group.key(), keep).await?;
    }
    result
}

/// As in LINSTOR, a new place count also applies to the existing definitions.
async fn change(client: &Client, group: &Group, request: &Modify) -> Result<Reply> {
    let filter = request.select_filter.over(&group.filter());
    let (old, rules) = (group.filter().rules()?, filter.rules()?);
    let mut entries = vec![Object::Group.modified(group.name())];
    entries.extend(request.change.check(Scope::Defaults)?);
    if let Some(class) = group.class_name().filter(|_| rules != old) {
        let or_none = |rule: &Option<String>| Some(rule.clone().unwrap_or_default());
        let change = ClassChange {
            replicas: Some(rules.replicas),
            pool: or_none(&rules.pool),
            spread: or_none(&rules.spread),
            together: or_none(&rules.together),
            ..ClassChange::default()
        };
        client.api.send(calls::change_class(class, &change)).await?;
    }
    let apply = |record: &mut GroupRecord| {
        request.change.apply(&mut record.props);
        if filter != group.filter() {
            record.filter = filter.clone();
        }
        if let Some(description) = &request.description {
            record.description.clone_from(description);
        }
    };
    client.edit(group.key(), apply).await?;
    // Every volume without a class is in the default group, also those of other clients.
    if rules.replicas != old.replicas && group.class.is_some() {
        entries.extend(adjust_group(client, group, &Filter::default()).await?);
    }
    Ok(Reply::ok(entries))
}

async fn members(client: &Client, group: &Group) -> Result<Vec<Definition>> {
    let mut all = Definition::all(client, &Names::default()).await?;
    all.retain(|definition| definition.group_key() == group.key());
    Ok(all)
}

pub(super) async fn delete(client: &Client, name: &str) -> Result<Reply> {
    let Some(group) = Group::find(client, name).await? else {
        return Ok(Object::Group.already_absent(name));
    };
    let class = group
        .class_name()
        .ok_or_else(|| Error::invalid(format!("{} cannot be deleted", group.name())))?;
    if let Some(member) = members(client, &group).await?.first() {
        let message = format!(
            "resource group {} still has the resource definition {}",
            group.name(),
            member.name()
        );
        return Err(Error::new(Code::DefinitionExists, message).remedy("delete its definitions first"));
    }
    client.delete(calls::delete_class(class)).await?;
    Ok(Reply::ok([Object::Group.deleted(group.name())]))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Adjust {
    select_filter: Filter,
}

/// Without a name, adjusts every group except the default one.
pub(super) async fn adjust(client: &Client, name: Option<&str>, input: &Input<'_>) -> Result<Reply> {
    let request: Adjust = input.body()?;
    let groups = match name {
        Some(name) => vec![Group::get(client, name).await?],
        None => Group::all(client)
            .await?
            .into_iter()
            .filter(|group| group.class.is_some())
            .collect(),
    };
    let mut entries = Vec::new();
    for group in &groups {
        entries.push(Object::Group.modified(group.name()));
        entries.extend(adjust_group(client, group, &request.select_filter).await?);
    }
    entries.extend(
        groups
            .is_empty()
            .then(|| Entry::info("there is no resource group")),
    );
    Ok(Reply::ok(entries))
}

/// Gives every placed definition of a group the group's place count. One that fails does not stop the others.
async fn adjust_group(client: &Client, group: &Group, filter: &Filter) -> Result<Vec<Entry>> {
    let mut entries = Vec::new();
    for definition in members(client, group).await? {
        let Some(volume) = definition.volume() else {
            continue;
        };
        let target = Target::new(client, &definition, filter).await?;
        let (count, wanted) = (staying(volume).len(), usize::from(target.rules.replicas));
        let result = match count.cmp(&wanted) {
            std::cmp::Ordering::Equal => continue,
            std::cmp::Ordering::Less => place(client, &definition, &target).await,
            std::cmp::Ordering::Greater => {
                let done = set_replica_count(client, &definition, |_| wanted).await;
                done.map(|()| {
                    vec![Entry::info(format!(
                        "{} keeps {wanted} of {count} replicas",
                        definition.name()
                    ))]
                })
            }
        };
        match result {
            Ok(done) => entries.extend(done),
            Err(error) if error.code == Code::Forbidden => return Err(error),
            Err(error) => entries.push(error.into_entry()),
        }
    }
    Ok(entries)
}

pub(super) async fn volume_groups(client: &Client, name: &str) -> Result<Reply> {
    Ok(Reply::list(Group::get(client, name).await?.volume_group_json()))
}

fn no_volume_group(name: &str, number: &str) -> Error {
    Error::new(
        Code::NoVolumeGroup,
        format!("resource group {name} has no volume group {number}"),
    )
}

pub(super) async fn volume_group(client: &Client, name: &str, number: &str) -> Result<Reply> {
    let found = Group::get(client, name)
        .await?
        .volume_group_json()
        .filter(|_| number == "0");
    Ok(Reply::object(
        &found.ok_or_else(|| no_volume_group(name, number))?,
    ))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct CreateVolumeGroup {
    volume_number: Option<Number>,
    props: Initial,
}

pub(super) async fn create_volume_group(client: &Client, name: &str, input: &Input<'_>) -> Result<Reply> {
    let request: CreateVolumeGroup = input.body()?;
    let (warnings, group) = (
        request.props.0.check(Scope::Defaults)?,
        Group::get(client, name).await?,
    );
    let create = |record: &mut GroupRecord| {
        let exists = record.volume_group.is_some();
        check_volume_number(request.volume_number.or(Some(Number(exists.into()))))?;
        if exists {
            return Err(Error::new(
                Code::VolumeGroupExists,
                format!("resource group {name} already has volume group 0"),
            ));
        }
        record.volume_group = Some(request.props.to_map());
        Ok(())
    };
    client.update(group.key(), create).await?;
    Ok(Reply::created(
        [Object::VolumeGroup.created(group.name())]
            .into_iter()
            .chain(warnings),
    ))
}

pub(super) async fn modify_volume_group(
    client: &Client,
    name: &str,
    number: &str,
    input: &Input<'_>,
) -> Result<Reply> {
    let change: Change = input.body()?;
    let (warnings, group) = (change.check(Scope::Defaults)?, Group::get(client, name).await?);
    let modify = |record: &mut GroupRecord| {
        let props = record.volume_group.as_mut().filter(|_| number == "0");
        change.apply(props.ok_or_else(|| no_volume_group(name, number))?);
        Ok(())
    };
    client.update(group.key(), modify).await?;
    Ok(Reply::ok(
        [Object::VolumeGroup.modified(group.name())]
            .into_iter()
            .chain(warnings),
    ))
}

pub(super) async fn delete_volume_group(client: &Client, name: &str, number: &str) -> Result<Reply> {
    let group = Group::get(client, name).await?;
    if number != "0" || group.record.volume_group.is_none() {
        return Ok(Object::VolumeGroup.already_absent(name));
    }
    client
        .edit(group.key(), |record: &mut GroupRecord| record.volume_group = None)
        .await?;
    Ok(Reply::ok([Object::VolumeGroup.deleted(group.name())]))
}
