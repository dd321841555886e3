//! A volume is made, new or of something, and brought to what was asked for. Asked again, it goes on where it was.
//!
//! Whoever is told that there is no volume forgets it. So what can't be had is refused before anything is made; once there is a
//! volume, every answer says that more may come of it, and none is ever deleted here: it may be somebody's by then.

use std::collections::HashMap;

use stor_api::client::{Error, Wish};
use stor_api::name;
use stor_api::objects::{
    ClassSpec, Limits, RestoreSpec, SnapshotState, Volume, VolumeChange, VolumeSpec, VolumeState,
};
use stor_proto::csi;
use stor_proto::csi::volume_content_source::Type as Source;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::parameters::{Attributes, Parameters, USUAL_REPLICAS};
use super::volumes::{at_least, bytes, reason};
use super::{Controller, names};
use crate::fields::{MKFS_OPTIONS, ZONE, signed};
use crate::status_codes::status;
use crate::volume_capability::Access;
use crate::wait::Patience;

/// Of a volume for which no size is asked.
const USUAL_SIZE: u64 = 1 << 30;

impl Controller {
    pub(super) async fn create(
        &self,
        request: &csi::CreateVolumeRequest,
        until: Instant,
    ) -> Result<csi::Volume, Status> {
        let name = names::volume(&self.tenant, &request.name)?;
        Access::all(&request.volume_capabilities)?;
        let mut wish = Parameters::of(&request.parameters)?;
        let attributes = Attributes::of(&request.mutable_parameters, Limits::default())?;
        if let Some(class) = attributes.class {
            wish.follow(class);
        }
        self.class_of(&wish).await?;
        let _turn = self.turns.begin(format!("volume {name}"))?;
        // What it is made of has no say in how many copies there are, and where.
        let restore = |bytes, of| RestoreSpec {
            name: name.clone(),
            size_bytes: (bytes > of).then_some(bytes),
            class: wish.class.clone(),
            replicas: wish
                .replicas
                .or_else(|| wish.class.is_none().then_some(USUAL_REPLICAS)),
            pool: wish.pool.clone(),
            tags: wish.tags.clone(),
            spread: wish.spread.clone(),
            together: wish.together.clone(),
            min_in_sync: wish.min_in_sync,
        };
        let source = request.volume_content_source.as_ref();
        let of = source.map(|source| source.r#type.as_ref());
        let bytes = match of {
            None => {
                let bytes = bytes(request.capacity_range.as_ref(), USUAL_SIZE)?;
                let zone = request.accessibility_requirements.as_ref().and_then(zone);
                self.create_new(&name, bytes, &wish, zone).await?;
                bytes
            }
            Some(None) => {
                return Err(Status::invalid_argument(
                    "the source names neither a snapshot nor a volume",
                ));
            }
            Some(Some(Source::Snapshot(of))) => {
                let snapshot = self.snapshot(&of.snapshot_id).await?;
                let bytes = at_least(request.capacity_range.as_ref(), snapshot.size_bytes)?;
                let made = self
                    .client
                    .restore(
                        &snapshot.volume,
                        &snapshot.name,
                        &restore(bytes, snapshot.size_bytes),
                    )
                    .await;
                made.map_err(|error| status(&error))?;
                bytes
            }
            Some(Some(Source::Volume(of))) => {
                let from = self.volume(&of.volume_id).await?;
                let bytes = at_least(request.capacity_range.as_ref(), from.size_bytes)?;
                if !self.is_being_cloned(&from.name, &name).await? {
                    self.need_place(&name, bytes, &wish).await?;
                }
                let made = self
                    .client
                    .clone_volume(&from.name, &restore(bytes, from.size_bytes))
                    .await;
                made.map_err(|error| status(&error))?;
                self.cloned(&from.name, &name, until).await?;
                bytes
            }
        };
        let volume = self.ready(&name, until).await?;
        // It may be there since an earlier call, which asked for something else.
        let has = volume.size_bytes;
        let most = request
            .capacity_range
            .as_ref()
            .map_or(0, |range| range.limit_bytes);
        if has < bytes || most > 0 && signed(has) > most {
            return Err(Status::already_exists(format!(
                "volume {name} is there already and has {has} bytes, which is not what is asked for"
            )));
        }
        let finished = self.finish(&volume, &wish, attributes.limits).await;
        finished.map_err(|why| unfinished(&name, why))?;
        let mut volume_context = HashMap::new();
        if let Some(options) = wish.mkfs_options {
            volume_context.insert(MKFS_OPTIONS.to_owned(), options);
        }
        Ok(csi::Volume {
            capacity_bytes: signed(has),
            volume_id: name,
            volume_context,
            content_source: request.volume_content_source.clone(),
            accessible_topology: Vec::new(),
        })
    }

    async fn create_new(
        &self,
        name: &str,
        bytes: u64,
        wish: &Parameters,
        zone: Option<&String>,
    ) -> Result<(), Status> {
        let made = self
            .client
            .create_volume(&self.spec(name, bytes, wish, zone))
            .await;
        made.map(drop).map_err(|error| status(&error))
    }

    fn spec(&self, name: &str, bytes: u64, wish: &Parameters, zone: Option<&String>) -> VolumeSpec {
        VolumeSpec {
            name: name.to_owned(),
            size_bytes: bytes,
            class: wish.class.clone(),
            replicas: wish.replicas,
            pool: wish.pool.clone(),
            tags: wish.tags.clone(),
            spread: wish.spread.clone(),
            together: wish.together.clone(),
            near: zone
                .map(|zone| (ZONE.1.to_owned(), zone.clone()))
                .into_iter()
                .collect(),
            min_in_sync: wish.min_in_sync,
            tenant: Some(self.tenant.clone()),
        }
    }

    /// That there is a place for a clone before its source is asked for a snapshot.
    async fn need_place(&self, name: &str, bytes: u64, wish: &Parameters) -> Result<(), Status> {
        let spec = self.spec(name, bytes, wish, None);
        match self.client.plan(&Wish::CreateVolume(&spec)).await {
            // Whether one that is there is this one, and what the tenant may have, is decided when it is made.
            Ok(_) | Err(Error::Conflict(_)) => Ok(()),
            Err(error) => Err(status(&error)),
        }
    }

    /// An earlier call has begun it, and something may come of that.
    async fn is_being_cloned(&self, from: &str, into: &str) -> Result<bool, Status> {
        match self.client.snapshot(from, &name::of_clone(into)).await {
            Ok(one) => Ok(matches!(
                one.state,
                SnapshotState::Creating | SnapshotState::Ready
            )),
            Err(Error::NotFound { .. }) => Ok(false),
            Err(error) => Err(status(&error)),
        }
    }

    /// The class that parameters name.
    pub(super) async fn class_of(&self, wish: &Parameters) -> Result<Option<ClassSpec>, Status> {
        match &wish.class {
            Some(class) => self.class(class).await.map(Some),
            None => Ok(None),
        }
    }

    /// A class; one that is not there is a mistake of whoever names it.
    pub(super) async fn class(&self, name: &str) -> Result<ClassSpec, Status> {
        match self.client.class(name).await {
            Ok(class) => Ok(class.spec),
            Err(Error::NotFound { .. }) => Err(Status::invalid_argument(format!(
                "Stor has no class {name:?}; `storctl class list` shows those it has"
            ))),
            Err(error) => Err(status(&error)),
        }
    }

    /// A clone is made of a snapshot, which says why it could not be.
    async fn cloned(&self, from: &str, into: &str, until: Instant) -> Result<(), Status> {
        let through = name::of_clone(into);
        let mut patience = Patience::new(until, format!("volume {into}"));
        loop {
            match self.client.volume(into).await {
                Ok(_) => return Ok(()),
                Err(Error::NotFound { .. }) => {}
                Err(error) => return Err(status(&error)),
            }
            match self.client.snapshot(from, &through).await {
                // Nothing is left, and nothing will come of it.
                Ok(one) if one.state == SnapshotState::Failed => {
                    return Err(Status::resource_exhausted(format!(
                        "volume {from} can't be cloned now: {}",
                        one.reason
                    )));
                }
                Ok(_) | Err(Error::NotFound { .. }) => {}
                Err(error) => return Err(status(&error)),
            }
            patience.wait(&format!("volume {from} is being cloned")).await?;
        }
    }

    async fn ready(&self, name: &str, until: Instant) -> Result<Volume, Status> {
        let mut patience = Patience::new(until, format!("volume {name}"));
        loop {
            let volume = self.client.volume(name).await.map_err(|error| status(&error))?;
            let usual = match volume.state {
                VolumeState::Healthy | VolumeState::Degraded | VolumeState::Suspended => return Ok(volume),
                VolumeState::Creating => "its replicas are being made",
                VolumeState::Unknown => "nothing was heard of it yet",
                VolumeState::Failed => "none of its replicas can be reached",
                VolumeState::CatalogueBehind => {
                    return Err(Status::aborted(format!(
                        "volume {name} is locked: {}",
                        volume.reason
                    )));
                }
                VolumeState::Deleting => {
                    return Err(Status::aborted(format!(
                        "volume {name} is being deleted; ask again"
                    )));
                }
            };
            patience.wait(reason(&volume, usual)).await?;
        }
    }

    /// What the making of a volume does not take: limits, whose it is to people.
    async fn finish(&self, volume: &Volume, wish: &Parameters, limits: Limits) -> Result<(), Status> {
        let missing = |(key, value): (&String, &String)| volume.properties.get(key) != Some(value);
        if wish.properties.iter().any(missing) {
            let change = VolumeChange {
                properties: Some(wish.properties.clone()),
                ..VolumeChange::default()
            };
            self.change(&volume.name, &change).await?;
        }
        if limits != Limits::default() && volume.limits != limits {
            let change = VolumeChange {
                limits: Some(limits),
                ..VolumeChange::default()
            };
            self.change(&volume.name, &change).await?;
        }
        Ok(())
    }
}

/// The volume is there: an answer that means "nothing was done" would leave it to nobody.
fn unfinished(name: &str, why: Status) -> Status {
    match why.code() {
        Code::Aborted | Code::DeadlineExceeded | Code::Unavailable | Code::Cancelled => why,
        _ => Status::aborted(format!(
            "volume {name} is there, and not as asked for yet: {}",
            why.message()
        )),
    }
}

/// The zone in which a volume will be used, as far as anybody knows: that of the pod it is made for comes first.
fn zone(requirement: &csi::TopologyRequirement) -> Option<&String> {
    let mut wanted = requirement.preferred.iter().chain(&requirement.requisite);
    wanted.find_map(|topology| topology.segments.get(ZONE.0))
}
