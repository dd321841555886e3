//! The extension of a thin pool: it is requested, performed by the node, and then recorded with its result.

use serde::{Deserialize, Serialize};
use stor_api::size;

use super::{Device, PoolKind, pool_object};
use crate::context::{Apply, ApplyResult};
use crate::db::{Json, statements};
use crate::outcome::Outcome;

statements! {
    SET_POOL_EXTENSION = "UPDATE pools SET extension = ? WHERE name = ? AND node = ?";
}

/// What an extension adds.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ExtensionSpec {
    /// The disks to add.
    pub devices: Vec<Device>,
    /// The capacity that the pool must reach. Without one, it takes the new space of added and grown disks.
    pub capacity: Option<u64>,
    /// The bytes of its data and metadata at the request.
    pub bytes_before: u64,
}

/// The running or last extension of a pool.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Extension {
    /// Index of the entry that requested it.
    pub revision: u64,
    /// The request.
    pub spec: ExtensionSpec,
    /// The new capacity, or why it failed. `None` while it runs.
    pub result: Option<Result<u64, String>>,
}

impl Extension {
    /// Whether the node has yet to perform it.
    pub fn is_running(&self) -> bool {
        self.result.is_none()
    }
}

/// The arguments of [`crate::Action::ExtendPool`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ExtendPool {
    /// Pool name.
    pub name: String,
    /// Node name.
    pub node: String,
    /// What to add.
    pub spec: ExtensionSpec,
}

/// The arguments of [`crate::Action::PoolExtended`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PoolExtended {
    /// Pool name.
    pub name: String,
    /// Node name.
    pub node: String,
    /// See [`Extension::revision`].
    pub revision: u64,
    /// See [`Extension::result`].
    pub result: Result<u64, String>,
}

impl Apply<'_> {
    pub(crate) async fn extend_pool(&mut self, args: &ExtendPool) -> ApplyResult {
        let ExtendPool { name, node, spec } = args;
        let (pool, object) = (self.require_pool(name, node).await?, pool_object(name, node));
        if pool.spec.kind == PoolKind::File {
            return Err(object.wrong_state("is a directory, and grows with its file system"));
        }
        if !pool.ready {
            return Err(object.wrong_state("has not been created yet"));
        }
        if let Some(running) = pool.extension.filter(Extension::is_running) {
            let paths = |spec: &ExtensionSpec| {
                spec.devices
                    .iter()
                    .map(|device| device.path.clone())
                    .collect::<Vec<_>>()
            };
            if paths(&running.spec) == paths(spec) && running.spec.capacity == spec.capacity {
                return Ok(Outcome::Unchanged);
            }
            return Err(object.wrong_state("is being extended; retry when that has ended"));
        }
        self.ensure_devices_unused(name, node, &spec.devices).await?;
        let extension = Extension {
            revision: self.index,
            spec: spec.clone(),
            result: None,
        };
        self.store_extension(name, node, &extension).await
    }

    pub(crate) async fn pool_extended(&mut self, args: &PoolExtended) -> ApplyResult {
        let (name, node) = (&args.name, &args.node);
        let extension = self.require_pool(name, node).await?.extension;
        let Some(mut extension) = extension.filter(|one| one.is_running() && one.revision == args.revision)
        else {
            return Ok(Outcome::Unchanged);
        };
        let object = pool_object(name, node);
        match &args.result {
            Ok(capacity) => {
                let message = format!(
                    "Pool {name} on node {node} was extended to {}.",
                    size::format(*capacity)
                );
                self.info("pool-extended", &object, &message).await?;
            }
            Err(reason) => {
                let message = format!("Pool {name} on node {node} was not extended: {reason}.");
                self.warn("pool-extension-failed", &object, &message).await?;
            }
        }
        extension.result = Some(args.result.clone());
        self.store_extension(name, node, &extension).await
    }

    async fn store_extension(&mut self, name: &str, node: &str, extension: &Extension) -> ApplyResult {
        self.run(SET_POOL_EXTENSION, (Json(extension), name, node))
            .await?;
        self.touch(node).await?;
        Ok(Outcome::Changed)
    }
}
