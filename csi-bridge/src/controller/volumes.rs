//! Volume lookup, expansion, listing and deletion, and the calculation of volume sizes.

use stor_api::client::Filter;
use stor_api::objects::{Volume, VolumeChange, VolumeState};
use stor_api::size;
use stor_proto::csi;
use tokio::time::Instant;
use tonic::Status;

use super::backups::check_no_upload;
use super::restore::latest_restore;
use super::{Controller, names};
use crate::fields::{required, signed};
use crate::status_codes::{expansion_status, ignore_not_found, status};
use crate::wait::Poller;

impl Controller {
    /// Fetches a volume. Returns `NOT_FOUND` unless it exists and belongs to this tenant.
    pub(super) async fn volume(&self, id: &str) -> Result<Volume, Status> {
        let absent = || Status::not_found(format!("volume {id} not found"));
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
        changed.map_err(|error| expansion_status(&error))?;
        let mut poller = Poller::new(until, format!("volume {name}"));
        loop {
            let volume = self.client.volume(name).await.map_err(|error| status(&error))?;
            if volume.size_bytes >= bytes {
                return Ok(());
            }
            poller
                .wait(reason(&volume, "its replicas are being expanded"))
                .await?;
        }
    }

    pub(super) async fn expand(
        &self,
        request: &csi::ControllerExpandVolumeRequest,
        until: Instant,
    ) -> Result<csi::ControllerExpandVolumeResponse, Status> {
        let id = required(&request.volume_id, "volume_id")?;
        let range = request.capacity_range.as_ref();
        let range = range.ok_or_else(|| Status::invalid_argument("capacity_range is missing"))?;
        let volume = self.volume(id).await?;
        let _guard = self.locks.try_lock(format!("volume {id}"))?;
        // A volume that is already large enough satisfies the request, regardless of how it was expanded.
        let bytes = bytes(Some(range), volume.size_bytes)?.max(volume.size_bytes);
        if range.limit_bytes > 0 && signed(bytes) > range.limit_bytes {
            return Err(Status::out_of_range(format!(
                "cannot expand volume {id}: its size of {bytes} bytes already exceeds the limit of {} bytes",
                range.limit_bytes
            )));
        }
        if bytes > volume.size_bytes {
            self.grow(id, bytes, until).await?;
        }
        // Without a capability in the request, assume that the volume is mounted.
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

    /// Deletes a volume. The call succeeds as soon as the catalogue records the deletion; offline nodes
    /// remove their replicas when they reconnect. The volume's snapshots are kept, and its data stays on disk
    /// for as long as they exist. Its backups are kept too, but need no data on disk.
    pub(super) async fn delete(&self, id: &str) -> Result<(), Status> {
        if !names::is_volume(id) {
            return Ok(());
        }
        let _guard = self.locks.try_lock(format!("volume {id}"))?;
        self.delete_locked(id).await
    }

    /// Like [`Self::delete`], for a caller that holds the volume's lock.
    pub(super) async fn delete_locked(&self, name: &str) -> Result<(), Status> {
        let jobs = self.jobs(None).await?;
        check_no_upload(&jobs, name)?;
        if let Some(restore) = latest_restore(&jobs, name) {
            self.cancel_job(restore).await?;
        }
        ignore_not_found(self.client.retire_volume(name).await)?;
        self.delete_local_snapshots(name).await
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
            volume: Some(to_csi_volume(volume)),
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
        let filter = Filter {
            tenant: Some(self.tenant.clone()),
            ..Filter::default()
        };
        self.client.volumes(&filter).await.map_err(|error| status(&error))
    }
}

pub(super) fn reason<'a>(volume: &'a Volume, fallback: &'a str) -> &'a str {
    if volume.reason.is_empty() {
        fallback
    } else {
        &volume.reason
    }
}

/// Default and maximum page size. The Kubernetes sidecars accept messages of up to 4 MiB, and an entry takes
/// about 200 bytes.
const MAX_PAGE_SIZE: usize = 5000;
/// Prefix of pagination tokens.
const PAGE_TOKEN_PREFIX: &str = "after:";

/// Returns the requested page and the token of the next page. The list is sorted by `key`, so entries that
/// are added or removed between two pages do not cause other entries to be skipped or repeated.
pub(super) fn page<T>(
    mut all: Vec<T>,
    max_entries: i32,
    token: &str,
    key: impl Fn(&T) -> &str,
) -> Result<(Vec<T>, String), Status> {
    let max_entries = match usize::try_from(max_entries) {
        Ok(0) => MAX_PAGE_SIZE,
        Ok(max_entries) => max_entries.min(MAX_PAGE_SIZE),
        Err(_) => return Err(Status::invalid_argument("max_entries must not be negative")),
    };
    all.sort_by(|a, b| key(a).cmp(key(b)));
    if !token.is_empty() {
        let after = token
            .strip_prefix(PAGE_TOKEN_PREFIX)
            .ok_or_else(|| Status::aborted("invalid starting_token; restart the listing without a token"))?;
        all.retain(|one| key(one) > after);
    }
    let mut next = String::new();
    if all.len() > max_entries {
        all.truncate(max_entries);
        next = all
            .last()
            .map(|last| format!("{PAGE_TOKEN_PREFIX}{}", key(last)))
            .unwrap_or_default();
    }
    Ok((all, next))
}

/// Converts a volume to its CSI representation.
pub(super) fn to_csi_volume(volume: &Volume) -> csi::Volume {
    csi::Volume {
        capacity_bytes: signed(volume.size_bytes),
        volume_id: volume.name.clone(),
        ..csi::Volume::default()
    }
}

/// Returns the nodes on which the volume is attached.
pub(super) fn nodes(volume: &Volume) -> Vec<String> {
    volume.attachments.iter().map(|one| one.node.clone()).collect()
}

/// Returns the health of the volume as a CSI volume condition.
pub(super) fn condition(volume: &Volume) -> csi::VolumeCondition {
    csi::VolumeCondition {
        abnormal: !matches!(volume.state, VolumeState::Healthy | VolumeState::Creating),
        message: if volume.reason.is_empty() {
            "all replicas are in sync".to_owned()
        } else {
            volume.reason.clone()
        },
    }
}

/// Returns the size to create: the smallest size that satisfies the request, rounded up to whole blocks.
pub(super) fn bytes(range: Option<&csi::CapacityRange>, default_size: u64) -> Result<u64, Status> {
    let (min, max) = range.map_or((0, 0), |range| (range.required_bytes, range.limit_bytes));
    let (Ok(min), Ok(max)) = (u64::try_from(min), u64::try_from(max)) else {
        return Err(Status::invalid_argument("capacity_range must not be negative"));
    };
    let requested = match (min, max) {
        (0, 0) => default_size,
        (0, max) => default_size.min(max / size::BLOCK * size::BLOCK),
        (min, _) => min,
    };
    let out_of_range = |message: String| Status::out_of_range(message);
    let bytes = size::check_volume(requested.max(size::MIN_VOLUME))
        .map_err(|error| out_of_range(error.to_string()))?;
    if max > 0 && bytes > max {
        return Err(out_of_range(format!(
            "no valid volume size between {min} and {max} bytes: the size must be a multiple of {} \
             bytes and at least {} bytes",
            size::BLOCK,
            size::MIN_VOLUME
        )));
    }
    Ok(bytes)
}

/// Returns the size of a volume that is created from a snapshot or volume of `source` bytes.
pub(super) fn at_least(range: Option<&csi::CapacityRange>, source: u64) -> Result<u64, Status> {
    let requested = bytes(range, source)?;
    if requested < source {
        let has_minimum = range.is_some_and(|range| range.required_bytes > 0);
        return Err(Status::out_of_range(format!(
            "the volume cannot be smaller than its source: the source has {source} bytes, but {requested} {}",
            if has_minimum {
                "bytes were requested"
            } else {
                "bytes is the limit"
            }
        )));
    }
    Ok(requested)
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
    fn size_satisfies_the_capacity_range_or_is_rejected() {
        let gib = 1 << 30;
        assert_eq!(bytes(None, gib).unwrap(), gib);
        assert_eq!(bytes(Some(&range(5000 << 10, 0)), gib).unwrap(), 5000 << 10);
        assert_eq!(bytes(Some(&range((1 << 30) + 1, 0)), gib).unwrap(), gib + 4096);
        assert_eq!(bytes(Some(&range(0, 10 << 20)), gib).unwrap(), 10 << 20);
        for unsatisfiable in [
            range((1 << 30) + 1, (1 << 30) + 2),
            range(2 << 30, 1 << 30),
            range(0, 100),
            range(i64::MAX, 0),
        ] {
            assert_eq!(
                bytes(Some(&unsatisfiable), gib).unwrap_err().code(),
                tonic::Code::OutOfRange,
                "{unsatisfiable:?}"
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
    fn pagination_is_stable_when_entries_are_added_or_removed() {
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
