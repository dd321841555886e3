//! Volumes: found, grown, listed, deleted; and what size one has.

use stor_api::client::Filter;
use stor_api::objects::{Volume, VolumeChange, VolumeState};
use stor_api::size;
use stor_proto::csi;
use tokio::time::Instant;
use tonic::Status;

use super::{Controller, names};
use crate::fields::{need, signed};
use crate::status_codes::{gone, not_grown, status};
use crate::wait::Patience;

impl Controller {
    /// The volume, if it is there and this tenant's.
    pub(super) async fn volume(&self, id: &str) -> Result<Volume, Status> {
        let absent = || Status::not_found(format!("there is no volume {id}"));
        if !names::is_volume(id) {
            return Err(absent());
        }
        let volume = self.client.volume(id).await.map_err(|error| status(&error))?;
        if volume.state == VolumeState::Deleting {
            return Err(absent());
        }
        Ok(volume)
    }

    pub(super) async fn change(&self, name: &str, change: &VolumeChange) -> Result<Volume, Status> {
        let changed = self.client.change_volume(name, change).await;
        changed.map_err(|error| status(&error))
    }

    pub(super) async fn grow(&self, name: &str, bytes: u64, until: Instant) -> Result<(), Status> {
        let change = VolumeChange {
            size_bytes: Some(bytes),
            ..VolumeChange::default()
        };
        let changed = self.client.change_volume(name, &change).await;
        changed.map_err(|error| not_grown(&error))?;
        let mut patience = Patience::new(until, format!("volume {name}"));
        loop {
            let volume = self.client.volume(name).await.map_err(|error| status(&error))?;
            if volume.size_bytes >= bytes {
                return Ok(());
            }
            patience.wait(reason(&volume, "its replicas grow")).await?;
        }
    }

    pub(super) async fn expand(
        &self,
        request: &csi::ControllerExpandVolumeRequest,
        until: Instant,
    ) -> Result<csi::ControllerExpandVolumeResponse, Status> {
        let id = need(&request.volume_id, "volume_id")?;
        let range = request.capacity_range.as_ref();
        let range = range.ok_or_else(|| Status::invalid_argument("capacity_range is missing"))?;
        let volume = self.volume(id).await?;
        let _turn = self.turns.begin(format!("volume {id}"))?;
        // One that has enough already has it, whoever grew it.
        let bytes = bytes(Some(range), volume.size_bytes)?.max(volume.size_bytes);
        if range.limit_bytes > 0 && signed(bytes) > range.limit_bytes {
            return Err(Status::out_of_range(format!(
                "volume {id} has {bytes} bytes already, more than the limit of {}",
                range.limit_bytes
            )));
        }
        if bytes > volume.size_bytes {
            self.grow(id, bytes, until).await?;
        }
        // Who says nothing may have mounted it.
        let mounted = request.volume_capability.as_ref().is_none_or(|capability| {
            !matches!(
                capability.access_type,
                Some(csi::volume_capability::AccessType::Block(_))
            )
        });
        Ok(csi::ControllerExpandVolumeResponse {
            capacity_bytes: signed(bytes),
            node_expansion_required: mounted,
        })
    }

    /// It is gone for whoever asked as soon as the catalogue says so; nodes that are away remove their copies when they are
    /// back. Its snapshots stay, and what is on disk of it for as long as they do.
    pub(super) async fn delete(&self, id: &str) -> Result<(), Status> {
        if !names::is_volume(id) {
            return Ok(());
        }
        let _turn = self.turns.begin(format!("volume {id}"))?;
        gone(self.client.retire_volume(id).await)
    }

    pub(super) async fn list(
        &self,
        request: &csi::ListVolumesRequest,
    ) -> Result<csi::ListVolumesResponse, Status> {
        let mut volumes = self.volumes().await?;
        volumes.retain(|volume| volume.state != VolumeState::Deleting);
        let (page, next_token) = page(volumes, request.max_entries, &request.starting_token, |volume| {
            &volume.name
        })?;
        let entry = |volume: &Volume| csi::list_volumes_response::Entry {
            volume: Some(shown(volume)),
            status: Some(csi::list_volumes_response::VolumeStatus {
                published_node_ids: nodes(volume),
                volume_condition: Some(condition(volume)),
            }),
        };
        Ok(csi::ListVolumesResponse {
            entries: page.iter().map(entry).collect(),
            next_token,
        })
    }

    pub(super) async fn volumes(&self) -> Result<Vec<Volume>, Status> {
        let own = Filter {
            tenant: Some(self.tenant.clone()),
            ..Filter::default()
        };
        self.client.volumes(&own).await.map_err(|error| status(&error))
    }
}

pub(super) fn reason<'a>(volume: &'a Volume, usual: &'a str) -> &'a str {
    if volume.reason.is_empty() {
        usual
    } else {
        &volume.reason
    }
}

/// Entries of a page for who asks for all: Kubernetes' programs take messages of 4 MiB, and one of these has some 200 bytes.
const MOST: usize = 5000;
/// What tokens begin with that say where a page begins.
const AFTER: &str = "after:";

/// The part of a list that was asked for, and where the next begins. The list is ordered by `key`; what comes and goes
/// between two pages changes nothing else of them.
pub(super) fn page<T>(
    mut all: Vec<T>,
    most: i32,
    token: &str,
    key: impl Fn(&T) -> &str,
) -> Result<(Vec<T>, String), Status> {
    let most = match usize::try_from(most) {
        Ok(0) => MOST,
        Ok(most) => most.min(MOST),
        Err(_) => return Err(Status::invalid_argument("max_entries is below zero")),
    };
    all.sort_by(|a, b| key(a).cmp(key(b)));
    if !token.is_empty() {
        let after = token
            .strip_prefix(AFTER)
            .ok_or_else(|| Status::aborted("starting_token is none that was given; begin again without"))?;
        all.retain(|one| key(one) > after);
    }
    let mut next = String::new();
    if all.len() > most {
        all.truncate(most);
        next = all
            .last()
            .map(|last| format!("{AFTER}{}", key(last)))
            .unwrap_or_default();
    }
    Ok((all, next))
}

/// A volume as Kubernetes has it.
pub(super) fn shown(volume: &Volume) -> csi::Volume {
    csi::Volume {
        capacity_bytes: signed(volume.size_bytes),
        volume_id: volume.name.clone(),
        ..csi::Volume::default()
    }
}

/// Where it is.
pub(super) fn nodes(volume: &Volume) -> Vec<String> {
    volume.attachments.iter().map(|one| one.node.clone()).collect()
}

/// Whether all is well with it.
pub(super) fn condition(volume: &Volume) -> csi::VolumeCondition {
    csi::VolumeCondition {
        abnormal: !matches!(volume.state, VolumeState::Healthy | VolumeState::Creating),
        message: if volume.reason.is_empty() {
            "every replica is in sync".to_owned()
        } else {
            volume.reason.clone()
        },
    }
}

/// The size to make: the least that was asked for, in whole blocks.
pub(super) fn bytes(range: Option<&csi::CapacityRange>, usual: u64) -> Result<u64, Status> {
    let (least, most) = range.map_or((0, 0), |range| (range.required_bytes, range.limit_bytes));
    let (Ok(least), Ok(most)) = (u64::try_from(least), u64::try_from(most)) else {
        return Err(Status::invalid_argument("a size is below zero"));
    };
    let wanted = match (least, most) {
        (0, 0) => usual,
        (0, most) => usual.min(most / size::BLOCK * size::BLOCK),
        (least, _) => least,
    };
    let out = |why: String| Status::out_of_range(why);
    let bytes = size::check_volume(wanted.max(size::MIN_VOLUME)).map_err(|error| out(error.to_string()))?;
    if most > 0 && bytes > most {
        return Err(out(format!(
            "no volume has between {least} and {most} bytes: sizes are multiples of {}, {} at least",
            size::BLOCK,
            size::MIN_VOLUME
        )));
    }
    Ok(bytes)
}

/// The size of what is made of something that has `source` bytes.
pub(super) fn at_least(range: Option<&csi::CapacityRange>, source: u64) -> Result<u64, Status> {
    let asked = bytes(range, source)?;
    if asked < source {
        let least = range.is_some_and(|range| range.required_bytes > 0);
        return Err(Status::out_of_range(format!(
            "the source has {source} bytes, and {asked} {}",
            if least { "are asked for" } else { "are the most" }
        )));
    }
    Ok(asked)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(required_bytes: i64, limit_bytes: i64) -> csi::CapacityRange {
        csi::CapacityRange {
            required_bytes,
            limit_bytes,
        }
    }

    #[test]
    fn a_size_is_what_was_asked_for_or_refused() {
        let gib = 1 << 30;
        assert_eq!(bytes(None, gib).unwrap(), gib);
        assert_eq!(bytes(Some(&range(5000 << 10, 0)), gib).unwrap(), 5000 << 10);
        assert_eq!(bytes(Some(&range((1 << 30) + 1, 0)), gib).unwrap(), gib + 4096);
        assert_eq!(bytes(Some(&range(0, 10 << 20)), gib).unwrap(), 10 << 20);
        for none in [
            range((1 << 30) + 1, (1 << 30) + 2),
            range(2 << 30, 1 << 30),
            range(0, 100),
            range(i64::MAX, 0),
        ] {
            assert_eq!(
                bytes(Some(&none), gib).unwrap_err().code(),
                tonic::Code::OutOfRange,
                "{none:?}"
            );
        }
        assert_eq!(
            bytes(Some(&range(-1, 0)), gib).unwrap_err().code(),
            tonic::Code::InvalidArgument
        );
        assert_eq!(at_least(None, 2 * gib).unwrap(), 2 * gib);
        at_least(Some(&range(1 << 30, 0)), 2 * gib).unwrap_err();
    }

    #[test]
    fn pages_lose_and_repeat_nothing_while_others_come_and_go() {
        let all = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let (first, token) = page(all(&["d", "a", "c", "b"]), 2, "", String::as_str).unwrap();
        assert_eq!(first, ["a", "b"]);
        let (rest, end) = page(all(&["a", "c", "d", "e"]), 0, &token, String::as_str).unwrap();
        assert_eq!((rest, end.as_str()), (all(&["c", "d", "e"]), ""));
        let many: Vec<String> = (0..12_000).map(|number| format!("{number:05}")).collect();
        let (first, token) = page(many.clone(), 0, "", String::as_str).unwrap();
        let (second, _) = page(many, 0, &token, String::as_str).unwrap();
        assert_eq!(
            (first.len(), second.first().map(String::as_str)),
            (5000, Some("05000"))
        );
        assert_eq!(
            page(all(&[]), 0, "invalid-token", String::as_str)
                .unwrap_err()
                .code(),
            tonic::Code::Aborted
        );
    }
}
