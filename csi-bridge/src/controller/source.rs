//! The checks that a new claim can use the data of its source, which is copied as it is stored.

use std::collections::BTreeMap;

use stor_api::kubernetes::FILE_SYSTEM;
use stor_api::objects::Image;
use stor_api::reads;
use tonic::Status;

use super::Controller;
use super::parameters::Parameters;
use crate::volume_capability::FILE_SYSTEMS;

impl Controller {
    /// Calls [`check_source`] for a volume, or for the snapshots of a volume.
    pub(super) async fn check_source_volume(
        &self,
        volume: &str,
        parameters: &Parameters,
    ) -> Result<(), Status> {
        let details = self.send(reads::volume(volume)).await?;
        check_source(details.encrypted, &details.properties, parameters)
    }

    /// Finds the image of a StorageClass, and calls [`check_source`] for it.
    pub(super) async fn image(
        &self,
        (volume, name): &(String, String),
        class: &Parameters,
    ) -> Result<Image, Status> {
        let mut images = self.all(reads::images()).await?.into_iter();
        let found = images
            .find(|one| (&one.volume, &one.name) == (volume, name) && one.tenants.contains(&self.tenant));
        let image = found.ok_or_else(|| {
            Status::not_found(format!(
                "the image {volume}@{name} does not exist or is not granted to this cluster; an administrator of Stor can \
                 run `storctl snapshot grant {volume}@{name} {}`",
                self.tenant
            ))
        })?;
        let properties = image
            .file_system
            .clone()
            .map(|kind| (FILE_SYSTEM.to_owned(), kind));
        check_source(false, &properties.into_iter().collect(), class)?;
        Ok(image)
    }
}

/// Rejects a clone or a restore whose StorageClass disagrees with its source.
pub(super) fn check_source(
    is_encrypted: bool,
    properties: &BTreeMap<String, String>,
    class: &Parameters,
) -> Result<(), Status> {
    // A block volume may hold any file system, and may be made from any.
    let file_systems = [properties, &class.properties].map(|all| {
        all.get(FILE_SYSTEM)
            .filter(|kind| FILE_SYSTEMS.contains(&kind.as_str()))
    });
    match (is_encrypted, class.encrypted, file_systems) {
        (false, true, _) => Err(Status::invalid_argument(
            "the StorageClass is encrypted, but the source is not, and a copy cannot change that; create an \
             empty claim and copy the data in a pod",
        )),
        (true, false, _) => Err(Status::invalid_argument(
            "the source is encrypted, but the StorageClass is not; use a class with `encrypted: \"true\"` and the \
             Secret of the source",
        )),
        (.., [Some(found), Some(wanted)]) if found != wanted => Err(Status::invalid_argument(format!(
            "the source has an {found} file system, but the StorageClass has {wanted}; use a class with \
             `csi.storage.k8s.io/fstype: {found}`"
        ))),
        _ => Ok(()),
    }
}
