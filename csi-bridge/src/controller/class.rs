//! The Stor class of a StorageClass, and the other parameters whose meaning depends on the cluster.

use stor_api::objects::ClassSpec;
use stor_api::reads;
use stor_client::transport::Transport as _;
use tonic::{Code, Status};

use super::parameters::Parameters;
use super::{Controller, names};

impl Controller {
    /// Completes the parameters from the state of the cluster, and returns their class.
    pub(super) async fn resolve(&self, parameters: &mut Parameters) -> Result<Option<ClassSpec>, Status> {
        self.resolve_affinity(parameters).await?;
        let Some(name) = &parameters.class else {
            return Ok(None);
        };
        // LINSTOR creates a missing resource group from the other parameters. Without a replica count among them,
        // the group held the redundancy, and ignoring it could lower that.
        let is_optional = parameters.class_is_optional && parameters.replicas.is_some();
        if !is_optional || names::is_valid(name) {
            match self.class(name).await {
                Err(absent) if is_optional && absent.code() == Code::InvalidArgument => {}
                found => return found.map(Some),
            }
        }
        parameters
            .ignored
            .push(format!("resourceGroup {name}, which is not a Stor class"));
        parameters.class = None;
        Ok(None)
    }

    /// Fetches a class. An unknown class is the caller's error (`INVALID_ARGUMENT`).
    pub(super) async fn class(&self, name: &str) -> Result<ClassSpec, Status> {
        let missing = format!("Stor class {name:?} not found; list the classes with `storctl class list`");
        let class = self.find(reads::class(name)).await?;
        Ok(class.ok_or_else(|| Status::invalid_argument(missing))?.spec)
    }
}
