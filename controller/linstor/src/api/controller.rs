//! Handlers for the controller's properties and for key-value stores.

use serde_json::json;

use crate::client::Client;
use crate::input::{Input, stor_name};
use crate::model::controller::{
    CONTROLLER, ControllerRecord, KEY_VALUE_STORES, KeyValueStore, KeyValueStores,
};
use crate::properties::{Change, Scope};
use crate::reply::{Code, Error, Object, Reply, Result};

pub(super) async fn properties(client: &Client) -> Result<Reply> {
    Ok(Reply::object(&json!(ControllerRecord::load(client).await?.props)))
}

pub(super) async fn modify(client: &Client, input: &Input<'_>) -> Result<Reply> {
    let change: Change = input.body()?;
    let warnings = change.check(Scope::Defaults)?;
    client
        .edit(CONTROLLER, |record: &mut ControllerRecord| {
            change.apply(&mut record.props);
        })
        .await?;
    Ok(Reply::created(
        [Object::Controller.modified("set")].into_iter().chain(warnings),
    ))
}

pub(super) async fn delete_property(client: &Client, key: &[&str]) -> Result<Reply> {
    let change = Change::deleting(key.join("/"));
    client
        .edit(CONTROLLER, |record: &mut ControllerRecord| {
            change.apply(&mut record.props);
        })
        .await?;
    Ok(Reply::ok([Object::Controller.deleted(&key.join("/"))]))
}

/// linstor-csi looks for a snapshot in all remotes. Stor's own remotes hold another format, so none is listed.
pub(super) fn no_remotes() -> Reply {
    Reply::object(&json!({"s3_remotes": [], "linstor_remotes": [], "ebs_remotes": []}))
}

/// A single store is returned as a list too.
pub(super) async fn stores(client: &Client, name: Option<&str>, input: &Input<'_>) -> Result<Reply> {
    let mut all = client
        .record::<KeyValueStores>(KEY_VALUE_STORES)
        .await?
        .unwrap_or_default()
        .stores;
    let Some(name) = name else {
        return Ok(Reply::list(
            input.select(all.into_values().map(|store| json!(store))),
        ));
    };
    let store = all.remove(&stor_name(name)?);
    let store = store.ok_or_else(|| {
        Error::new(
            Code::NoKeyValueStore,
            format!("key-value store {name} does not exist"),
        )
    })?;
    Ok(Reply::list([json!(store)]))
}

pub(super) async fn modify_store(client: &Client, name: &str, input: &Input<'_>) -> Result<Reply> {
    let (key, change) = (stor_name(name)?, input.body::<Change>()?);
    let apply = |record: &mut KeyValueStores| {
        let store = record.stores.entry(key.clone()).or_insert_with(|| KeyValueStore {
            name: name.to_owned(),
            ..KeyValueStore::default()
        });
        change.apply(&mut store.props);
    };
    client.edit(KEY_VALUE_STORES, apply).await?;
    Ok(Reply::ok([Object::KeyValueStore.modified(name)]))
}

pub(super) async fn delete_store(client: &Client, name: &str) -> Result<Reply> {
    let key = stor_name(name)?;
    client
        .edit(KEY_VALUE_STORES, |record: &mut KeyValueStores| {
            drop(record.stores.remove(&key));
        })
        .await?;
    Ok(Reply::ok([Object::KeyValueStore.deleted(name)]))
}
