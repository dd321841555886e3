//! The `CreateVolume` call: creates an empty volume, restores a snapshot or a backup, or clones a volume, then
//! applies the requested settings. A retried call resumes where the previous one stopped.
//!
//! Kubernetes forgets a volume after an error code that means "nothing was created". Requests that cannot be
//! satisfied are therefore rejected before anything is created. Once the volume exists, errors use a code
//! that makes Kubernetes retry. The volume is not deleted here, because it may already be in use. The only
//! exceptions are an unusable schedule ([`super::schedule`]) and a wrong location ([`super::affinity`]).

use std::collections::HashMap;

use stor_api::calls;
use stor_api::client::Error;
use stor_api::objects::{BackupJob, Limits, RestoreSpec, SnapshotState, Volume, VolumeChange, VolumeSpec};
use stor_api::{name, reads};
use stor_client::goal::GoalState;
use stor_client::transport::Transport as _;
use stor_client::volume::{self, Cloning};
use stor_proto::csi;
use stor_proto::csi::volume_content_source::Type as Source;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::backup_id::BackupId;
use super::parameters::{Attributes, Parameters};
use super::volume_size::{at_least, bytes, fit_file_system};
use super::{Controller, names, usage};
use crate::fields::{MKFS_OPTIONS, MOUNT_OPTIONS, ZONE, signed};
use crate::orchestrator;
use crate::status_codes::status;
use crate::wait::Wait;

/// Volume size used when the request specifies none.
const DEFAULT_VOLUME_SIZE: u64 = 1 << 30;

impl Controller {
    pub(super) async fn create(
        &self,
        request: &csi::CreateVolumeRequest,
        until: Instant,
    ) -> Result<csi::Volume, Status> {
        let name = names::volume(&self.tenant, &request.name)?;
        let access = self.supported(&request.volume_capabilities)?;
        let mut parameters = Parameters::of(&request.parameters)?;
        if !orchestrator::is_kubernetes() {
            parameters.name_claim(&request.name);
        }
        parameters.check_file_system(&access)?;
        let range = fit_file_system(
            request.capacity_range,
            &access,
            request.volume_content_source.is_some() || parameters.image.is_some(),
        )?;
        let attributes = Attributes::of(&request.mutable_parameters, Limits::default())?;
        if let Some(class) = attributes.class {
            parameters.set_class(class);
        }
        self.resolve(&mut parameters).await?;
        let usage = usage::properties(&request.volume_capabilities, parameters.mount_options.as_ref());
        parameters
            .properties
            .extend(usage.into_iter().filter(|(_, value)| !value.is_empty()));
        if !parameters.ignored.is_empty() {
            let parameters = parameters.ignored.join(", ");
            tracing::warn!(
                volume = name,
                parameters,
                "ignoring StorageClass parameters that have no effect in Stor"
            );
        }
        let _guard = self.locks.try_lock(format!("volume {name}"))?;
        // `DeleteVolume` does not wait until the name is free.
        self.wait_for_volume(&name, until, earlier_volume_is_gone).await?;
        let (bytes, restore) = self
            .start_in_any_pool(request, (&name, range), &mut parameters, until)
            .await?;
        self.check_location(&name, &parameters).await?;
        self.check_schedule(&name, &parameters).await?;
        let created = self
            .wait_for_volume(&name, until, |found| volume::created(&name, found))
            .await;
        let volume = match (created, restore) {
            (Err(cause), Some(job)) => return Err(self.explain_restore(&job, cause).await),
            (created, _) => created?,
        };
        // The volume may have been created by an earlier call that requested a different size.
        let actual_bytes = volume.size_bytes;
        let limit_bytes = request
            .capacity_range
            .as_ref()
            .map_or(0, |range| range.limit_bytes);
        if actual_bytes < bytes || limit_bytes > 0 && signed(actual_bytes) > limit_bytes {
            return Err(Status::already_exists(format!(
                "volume {name} already exists with a size of {actual_bytes} bytes, which does not match the request"
            )));
        }
        let finished = self.finish(&volume, &parameters, attributes.limits).await;
        finished.map_err(|cause| retryable_after_create(&name, cause))?;
        let context = [
            (MKFS_OPTIONS, parameters.mkfs_options),
            (MOUNT_OPTIONS, parameters.mount_options),
        ];
        let context = context
            .into_iter()
            .filter_map(|(key, value)| Some((key.to_owned(), value?)));
        Ok(csi::Volume {
            capacity_bytes: signed(actual_bytes),
            volume_id: name,
            volume_context: context.collect(),
            content_source: request.volume_content_source.clone(),
            accessible_topology: Vec::new(),
        })
    }

    /// Calls [`Self::start_creation`] with each of the pools, until one has space or already has the volume.
    async fn start_in_any_pool(
        &self,
        request: &csi::CreateVolumeRequest,
        volume: (&str, Option<csi::CapacityRange>),
        parameters: &mut Parameters,
        until: Instant,
    ) -> Result<(u64, Option<BackupJob>), Status> {
        loop {
            match self.start_creation(request, volume, parameters, until).await {
                Err(rejection)
                    if parameters.pools.len() > 1
                        && matches!(rejection.code(), Code::ResourceExhausted | Code::AlreadyExists) =>
                {
                    parameters.pools.remove(0);
                }
                result => return result,
            }
        }
    }

    /// Creates the volume from its source, unless an earlier call has. Returns its minimum size, and the job
    /// that fills it if the source is a backup.
    async fn start_creation(
        &self,
        request: &csi::CreateVolumeRequest,
        (name, range): (&str, Option<csi::CapacityRange>),
        parameters: &Parameters,
        until: Instant,
    ) -> Result<(u64, Option<BackupJob>), Status> {
        // The source does not determine the replica count or the placement of the new volume.
        let restore = |bytes, of| RestoreSpec {
            name: name.to_owned(),
            size_bytes: (bytes > of).then_some(bytes),
            class: Some(parameters.class.clone().unwrap_or_default()),
            replicas: parameters.replicas,
            pool: parameters.pools.first().cloned(),
            tags: parameters.tags.clone(),
            spread: parameters.spread.clone(),
            together: parameters.together.clone(),
            min_in_sync: parameters.min_in_sync,
            nodes: Vec::new(),
            properties: parameters.claim(),
            tenant: None,
        };
        let range = range.as_ref();
        let source = request.volume_content_source.as_ref();
        let of = source.map(|source| source.r#type.as_ref());
        let bytes = match of {
            None if let Some(image) = &parameters.image => {
                let image = self.image(image, parameters).await?;
                let bytes = at_least(range, image.size_bytes)?;
                let spec = RestoreSpec {
                    tenant: Some(self.tenant.clone()),
                    ..restore(bytes, image.size_bytes)
                };
                self.send(calls::restore(&image.volume, &image.name, &spec))
                    .await?;
                bytes
            }
            None => {
                let bytes = bytes(range, DEFAULT_VOLUME_SIZE)?;
                let zone = request.accessibility_requirements.as_ref().and_then(zone);
                self.create_new(name, bytes, parameters, zone, &request.secrets)
                    .await?;
                bytes
            }
            Some(None) => {
                return Err(Status::invalid_argument(
                    "volume_content_source specifies neither a snapshot nor a volume",
                ));
            }
            Some(Some(Source::Snapshot(of))) => {
                if let Some(backup) = BackupId::parse(&of.snapshot_id) {
                    let (job, bytes) = self.restore_job(backup, name, range, parameters, restore).await?;
                    return Ok((bytes, Some(job)));
                }
                let snapshot = self.snapshot(&of.snapshot_id).await?;
                self.check_source_volume(&snapshot.volume, parameters).await?;
                let bytes = at_least(range, snapshot.size_bytes)?;
                let spec = restore(bytes, snapshot.size_bytes);
                self.send(calls::restore(&snapshot.volume, &snapshot.name, &spec))
                    .await?;
                bytes
            }
            Some(Some(Source::Volume(of))) => {
                let from = self.volume(&of.volume_id).await?;
                self.check_source_volume(&from.name, parameters).await?;
                let bytes = at_least(range, from.size_bytes)?;
                if !self.is_being_cloned(&from.name, name).await? {
                    self.check_placement(name, bytes, parameters).await?;
                }
                let spec = restore(bytes, from.size_bytes);
                self.send(calls::clone_volume(&from.name, &spec)).await?;
                self.wait_for_clone(&from.name, name, until).await?;
                bytes
            }
        };
        Ok((bytes, None))
    }

    async fn create_new(
        &self,
        name: &str,
        bytes: u64,
        parameters: &Parameters,
        zone: Option<&String>,
        secret: &HashMap<String, String>,
    ) -> Result<(), Status> {
        let request = VolumeSpec {
            sector_size: parameters.sector_size,
            checksums: parameters.checksums,
            properties: parameters.claim(),
            ..self.spec(name, bytes, parameters, zone)
        };
        if parameters.encrypted {
            return self.create_encrypted(request, secret).await;
        }
        self.send(calls::create_volume(&request)).await.map(drop)
    }

    fn spec(&self, name: &str, bytes: u64, parameters: &Parameters, zone: Option<&String>) -> VolumeSpec {
        let pod_zone = zone.map(|zone| (ZONE.1.to_owned(), zone.clone()));
        let near = parameters.near.clone().or(pod_zone);
        VolumeSpec {
            name: name.to_owned(),
            size_bytes: bytes,
            class: parameters.class.clone(),
            replicas: parameters.replicas,
            pool: parameters.pools.first().cloned(),
            tags: parameters.tags.clone(),
            spread: parameters.spread.clone(),
            together: parameters.together.clone(),
            near: near.into_iter().collect(),
            min_in_sync: parameters.min_in_sync,
            tenant: Some(self.tenant.clone()),
            ..VolumeSpec::default()
        }
    }

    /// Checks with a dry run that the clone can be placed, before a snapshot of its source is taken.
    async fn check_placement(&self, name: &str, bytes: u64, parameters: &Parameters) -> Result<(), Status> {
        let spec = self.spec(name, bytes, parameters, None);
        match self.client().send(calls::create_volume(&spec).dry_run()).await {
            // Conflicts (an existing volume with this name, the tenant's quota) are decided when the clone is
            // created.
            Ok(_) | Err(Error::Conflict(_)) => Ok(()),
            Err(error) => Err(status(&error)),
        }
    }

    /// Whether an earlier call has started this clone and it can still succeed.
    async fn is_being_cloned(&self, from: &str, into: &str) -> Result<bool, Status> {
        let snapshot = self.find(reads::snapshot(from, &name::of_clone(into))).await?;
        Ok(snapshot.is_some_and(|one| matches!(one.state, SnapshotState::Creating | SnapshotState::Ready)))
    }

    /// Waits until the clone exists.
    async fn wait_for_clone(&self, source: &str, name: &str, until: Instant) -> Result<(), Status> {
        let mut wait = Wait::new(until, format!("volume {name}"));
        loop {
            let cloning = Cloning::read(self, source, name).await?;
            // A failure is final and leaves nothing behind.
            if wait
                .step(cloning.placed(), Code::ResourceExhausted)
                .await?
                .is_some()
            {
                return Ok(());
            }
        }
    }

    /// Applies the settings that the create request cannot carry: rate limits, and the other properties.
    async fn finish(&self, volume: &Volume, parameters: &Parameters, limits: Limits) -> Result<(), Status> {
        let missing = |(key, value): (&String, &String)| volume.properties.get(key) != Some(value);
        let change = VolumeChange {
            properties: parameters
                .properties
                .iter()
                .any(missing)
                .then(|| parameters.properties.clone()),
            limits: Some(limits).filter(|limits| *limits != Limits::default() && *limits != volume.limits),
            ..VolumeChange::default()
        };
        if change != VolumeChange::default() {
            self.change(&volume.name, &change).await?;
        }
        Ok(())
    }
}

fn earlier_volume_is_gone(found: Option<Volume>) -> GoalState<()> {
    match volume::deleted(found) {
        GoalState::Pending(cause, _) => GoalState::Pending(
            format!("an earlier volume of this name is being deleted: {cause}"),
            None,
        ),
        state => state,
    }
}

/// Converts an error that occurs after the volume was created into a retryable one. A code that means
/// "nothing was done" would leak the volume.
pub(super) fn retryable_after_create(name: &str, cause: Status) -> Status {
    match cause.code() {
        Code::Aborted | Code::DeadlineExceeded | Code::Unavailable | Code::Cancelled => cause,
        _ => Status::aborted(format!(
            "volume {name} was created, but its settings are not applied yet: {}",
            cause.message()
        )),
    }
}

/// Returns the zone in which the volume will probably be used. The zone of the pod that it is created for
/// comes first.
fn zone(requirement: &csi::TopologyRequirement) -> Option<&String> {
    let mut topologies = requirement.preferred.iter().chain(&requirement.requisite);
    topologies.find_map(|topology| topology.segments.get(ZONE.0))
}
