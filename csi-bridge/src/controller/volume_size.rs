//! The size of a volume for a requested capacity range.

use stor_api::size;
use stor_proto::csi;
use tonic::Status;

use crate::volume_capability::Access;

const MIN_XFS_BYTES: i64 = stor_host::fs_tools::MIN_XFS_BYTES as i64;

/// Raises the required size to the minimum of the file system. A copy of a volume that was rounded up is
/// rounded up too, but it needs no `mkfs` and so may stay below a lower limit.
pub(super) fn fit_file_system(
    range: Option<csi::CapacityRange>,
    access: &[Access],
    is_copy: bool,
) -> Result<Option<csi::CapacityRange>, Status> {
    let mut mounts = access.iter().filter_map(|one| one.mount.as_ref());
    let Some(mut range) = range.filter(|_| mounts.any(|mount| mount.kind == "xfs")) else {
        return Ok(range);
    };
    if (1..MIN_XFS_BYTES).contains(&range.limit_bytes) {
        if !is_copy {
            return Err(Status::out_of_range(format!(
                "XFS needs at least {MIN_XFS_BYTES} bytes, but the limit is {} bytes; raise the limit or use ext4",
                range.limit_bytes
            )));
        }
    } else if (1..MIN_XFS_BYTES).contains(&range.required_bytes) {
        range.required_bytes = MIN_XFS_BYTES;
    }
    Ok(Some(range))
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
    use crate::volume_capability::Mount;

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
    fn small_xfs_volume_is_rounded_up_within_the_limit() {
        let fit = |kind, given, is_copy| {
            let access = Access {
                mount: Some(Mount {
                    kind,
                    flags: Vec::new(),
                }),
                read_only: false,
                shared: false,
                exported: false,
                multiple_targets: false,
            };
            let fitted = fit_file_system(Some(given), &[access], is_copy);
            fitted
                .map(|range| range.unwrap().required_bytes >> 20)
                .map_err(|error| error.code())
        };
        assert_eq!(fit("xfs", range(100 << 20, 0), false), Ok(300));
        assert_eq!(fit("xfs", range(100 << 20, 300 << 20), true), Ok(300));
        assert_eq!(fit("xfs", range(400 << 20, 0), false), Ok(400));
        assert_eq!(fit("ext4", range(100 << 20, 0), false), Ok(100));
        let limited = range(100 << 20, 200 << 20);
        assert_eq!(fit("xfs", limited, false), Err(tonic::Code::OutOfRange));
        assert_eq!(fit("xfs", limited, true), Ok(100));
    }
}
