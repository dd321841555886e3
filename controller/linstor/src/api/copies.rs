//! Handlers that make a volume from a snapshot or from another volume: restore, rollback and clone.

use std::time::Duration;

use axum::http::StatusCode;
use serde::Deserialize;
use serde_json::json;
use stor_api::calls;
use stor_api::objects::{self, RestoreSpec};
use stor_client::goal::{GoalState, Poller, Unmet};
use stor_client::volume::Cloning;
use stor_client::volume::staying;

use super::definitions::{discard, insert, new_record};
use super::volume_definitions::refuse_encryption;
use crate::client::{Client, unmet};
use crate::input::{Input, Number};
use crate::model::definition::{Definition, DefinitionRecord};
use crate::model::filter::{Filter, check_layers};
use crate::model::group::Group;
use crate::model::node::Node;
use crate::model::snapshot::Snapshot;
use crate::operations::deletion::release_for_discard;
use crate::operations::devices::provide;
use crate::operations::placement::{Target, prepare_volume, wait_until_created};
use crate::properties::{Change, Scope};
use crate::reply::{Code, Entry, Error, Object, Reply, Result};

/// Time for which a request waits for its clone. Afterwards the client polls the status.
const CLONE_WAIT: Duration = Duration::from_secs(20);

#[derive(Default, Deserialize)]
#[serde(default)]
struct Restore {
    to_resource: String,
    nodes: Vec<String>,
    stor_pool_rename: std::collections::BTreeMap<String, String>,
}

async fn source_and_target(
    client: &Client,
    name: &str,
    snapshot: &str,
    request: &Restore,
) -> Result<(Snapshot, Definition)> {
    let snapshot = Snapshot::get(client, &Definition::get(client, name).await?, snapshot).await?;
    Ok((snapshot, Definition::get(client, &request.to_resource).await?))
}

/// Gives an empty definition the volume definition of a snapshot.
pub(super) async fn restore_size(
    client: &Client,
    name: &str,
    snapshot: &str,
    input: &Input<'_>,
) -> Result<Reply> {
    let (snapshot, target) = source_and_target(client, name, snapshot, &input.body()?).await?;
    let define = |record: &mut DefinitionRecord| {
        if target.volume().is_some() || record.size_kib.is_some() {
            return Err(Error::new(
                Code::VolumeDefinitionExists,
                format!("{} already has a volume definition", target.name()),
            ));
        }
        record.size_kib = Some(snapshot.native.size_bytes / 1024);
        record.volume_props.clone_from(&snapshot.record.volume_props);
        Ok(())
    };
    client.update(&target.key, define).await?;
    Ok(Reply::ok([Object::VolumeDefinition.created(target.name())]))
}

/// Restores on the given nodes, or on as many nodes as hold the snapshot.
pub(super) async fn restore(client: &Client, name: &str, snapshot: &str, input: &Input<'_>) -> Result<Reply> {
    let request: Restore = input.body()?;
    if !request.stor_pool_rename.is_empty() {
        return Err(Error::unsupported("renaming pools in a restore")
            .remedy("give the new definition a group with that pool"));
    }
    let (snapshot, target) = source_and_target(client, name, snapshot, &request).await?;
    if target.volume().is_some() {
        return Err(Error::new(
            Code::ResourceExists,
            format!("{} already has resources", target.name()),
        )
        .remedy("restore to a new resource definition, or roll back"));
    }
    let count = if request.nodes.is_empty() {
        snapshot.native.wanted_copies
    } else {
        request.nodes.len() as u64
    };
    let mut filter = Filter::default();
    (filter.place_count, filter.node_name_list) = (Some(Number(count)), Some(request.nodes));
    let mut spec = Target::new(client, &target, &filter)
        .await?
        .restore_request(&target.key);
    spec.size_bytes = target.size_kib().map(|kib| kib.saturating_mul(1024));
    prepare_volume(client, &target).await?;
    client
        .api
        .send(calls::restore(
            &snapshot.native.volume,
            &snapshot.native.name,
            &spec,
        ))
        .await?;
    let volume = wait_until_created(client, &target).await?;
    let created = |replica: &objects::Replica| Object::Resource.created(target.name()).on(&replica.node);
    Ok(Reply::ok(staying(&volume).into_iter().map(created)))
}

/// A rollback needs a detached volume, so the idle devices are removed and then created again.
pub(super) async fn roll_back(client: &Client, name: &str, snapshot: &str) -> Result<Reply> {
    let definition = Definition::get(client, name).await?;
    let snapshot = Snapshot::get(client, &definition, snapshot).await?;
    definition.require_volume()?;
    let nodes = release_for_discard(client, &definition).await?;
    let result = client
        .api
        .send(calls::roll_back(&snapshot.native.volume, &snapshot.native.name))
        .await;
    if result.is_ok() {
        wait_until_created(client, &definition).await?;
    }
    let mut entries = vec![Object::Resource.modified(definition.name())];
    for node in &nodes {
        let provided = async {
            let node = Node::get(client, node).await?;
            if !node.is_online() {
                return Ok(vec![
                    Entry::not_connected(node.name()).details("It no longer has the device."),
                ]);
            }
            provide(client, &Definition::get(client, name).await?, &node).await
        };
        entries.extend(provided.await.unwrap_or_else(|error| vec![error.into_warning()]));
    }
    result?;
    Ok(Reply::ok(entries))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct CloneRequest {
    name: String,
    external_name: String,
    resource_group: String,
    layer_list: Vec<String>,
    volume_passphrases: Vec<String>,
    #[serde(flatten)]
    change: Change,
}

pub(super) async fn clone(client: &Client, name: &str, input: &Input<'_>) -> Result<Reply> {
    let request: CloneRequest = input.body()?;
    check_layers(&request.layer_list)?;
    refuse_encryption(!request.volume_passphrases.is_empty())?;
    let (warnings, source) = (
        request.change.check(Scope::Definition)?,
        Definition::get(client, name).await?,
    );
    let replicas = staying(source.require_volume()?).len();
    let group = match request.resource_group.as_str() {
        "" => source.group(client).await?,
        name => Group::get(client, name).await?,
    };
    let record = DefinitionRecord {
        props: request.change.applied(&source.record.props),
        size_kib: source.size_kib(),
        volume_props: source.record.volume_props.clone(),
        clone_of: Some(source.key.clone()),
        ..new_record(&request.name, &request.external_name, &group)
    };
    let target = insert(client, record).await?;
    let spec = RestoreSpec {
        name: target.key.clone(),
        class: group.class_name().map(str::to_owned),
        replicas: u8::try_from(replicas).ok(),
        ..RestoreSpec::default()
    };
    if let Err(problem) = client.api.send(calls::clone_volume(&source.key, &spec)).await {
        return Err(discard(client, &target, problem.into()).await);
    }
    let mut poller = Poller::new(CLONE_WAIT);
    loop {
        let cloning = Cloning::read(client, &source.key, &target.key).await?;
        let has_volume = matches!(cloning.clone().placed(), GoalState::Done(_));
        match poller.step(cloning.cleaned_up()).await {
            Ok(None) => {}
            Ok(Some(_)) | Err(Unmet::TimedOut(_)) => break,
            Err(failure) => {
                // The definition of a volume that has failed stays, so that the client can delete both.
                if !has_volume {
                    client.delete_record::<DefinitionRecord>(&target.key).await?;
                }
                return Err(unmet("the clone", failure));
            }
        }
    }
    let messages = [Object::Definition.created(target.name())]
        .into_iter()
        .chain(warnings)
        .chain(input.warnings())
        .collect::<Vec<_>>();
    let mut reply = Reply::object(&json!({
        "location": format!("/v1/resource-definitions/{}/clone/{}", source.name(), target.name()),
        "source_name": source.name(),
        "clone_name": target.name(),
        "messages": messages,
    }));
    reply.status = StatusCode::CREATED;
    Ok(reply)
}

pub(super) async fn clone_status(client: &Client, name: &str, target: &str) -> Result<Reply> {
    let target = Definition::get(client, target).await?;
    let status = match Cloning::read(client, &crate::input::stor_name(name)?, &target.key)
        .await?
        .created()
    {
        GoalState::Pending(..) | GoalState::Failing(_) => "CLONING",
        GoalState::Done(_) => "COMPLETE",
        GoalState::Failed(_) => "FAILED",
    };
    Ok(Reply::object(&json!({"status": status})))
}
