//! Checks of the snapshot metadata service: allocated and changed blocks, as complete and as partial lists.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt as _;

use stor_proto::csi;
use stor_tests::kubernetes::Access;
use tonic::{Code, Response, Status, Streaming};

use super::Checks;

const MIB: i64 = 1 << 20;
const SIZE: i64 = 16 * MIB;

/// The start offsets of the extents, grouped by response message.
type OffsetsByMessage = Vec<Vec<i64>>;

fn offsets(extents: &[csi::BlockMetadata]) -> Vec<i64> {
    extents.iter().map(|extent| extent.byte_offset).collect()
}

async fn collect_offsets<T>(
    response: Result<Response<Streaming<T>>, Status>,
    extract: impl Fn(T) -> Vec<i64>,
) -> Result<Response<OffsetsByMessage>, Status> {
    let mut stream = response?.into_inner();
    let mut messages = Vec::new();
    while let Some(message) = stream.message().await? {
        messages.push(extract(message));
    }
    Ok(Response::new(messages))
}

pub(super) fn blocks(checks: &mut Checks<'_>) -> anyhow::Result<()> {
    let claim = checks.kubernetes.claim("pvc-blocks", SIZE, Access::block())?;
    let pod = claim.pod(0, "disk")?;
    let device = OpenOptions::new().write(true).open(&pod.path)?;
    let write = |at: i64| -> anyhow::Result<()> {
        device.write_all_at(&[1; 4096], u64::try_from(at)?)?;
        Ok(device.sync_all()?)
    };
    write(MIB)?;
    let before = claim.snapshot("blocks-before")?.snapshot_id;
    write(5 * MIB)?;
    write(9 * MIB)?;
    let after = claim.snapshot("blocks-after")?.snapshot_id;
    drop(device);
    pod.stop()?;

    let client = checks.kubernetes.metadata();
    let allocated = async |snapshot_id: &str, starting_offset, max_results| {
        let request = csi::GetMetadataAllocatedRequest {
            snapshot_id: snapshot_id.to_owned(),
            starting_offset,
            max_results,
            ..csi::GetMetadataAllocatedRequest::default()
        };
        let response = client.clone().get_metadata_allocated(request).await;
        collect_offsets(response, |one| offsets(&one.block_metadata)).await
    };
    let delta = async |base: &str, target: &str, starting_offset, max_results| {
        let request = csi::GetMetadataDeltaRequest {
            base_snapshot_id: base.to_owned(),
            target_snapshot_id: target.to_owned(),
            starting_offset,
            max_results,
            ..csi::GetMetadataDeltaRequest::default()
        };
        let response = client.clone().get_metadata_delta(request).await;
        collect_offsets(response, |one| offsets(&one.block_metadata)).await
    };
    let (one, five, nine) = (MIB, 5 * MIB, 9 * MIB);
    for (label, actual, expected) in [
        (
            "all",
            checks.call(allocated(&after, 0, 0))?,
            vec![vec![one, five, nine]],
        ),
        (
            "two at a time",
            checks.call(allocated(&after, 0, 2))?,
            vec![vec![one, five], vec![nine]],
        ),
        (
            "from an offset",
            checks.call(allocated(&after, 2 * MIB, 0))?,
            vec![vec![five, nine]],
        ),
        (
            "after the last extent",
            checks.call(allocated(&after, 10 * MIB, 0))?,
            vec![vec![]],
        ),
        (
            "changed blocks",
            checks.call(delta(&before, &after, 0, 0))?,
            vec![vec![five, nine]],
        ),
        (
            "changed blocks, from an offset, one at a time",
            checks.call(delta(&before, &after, 5 * MIB, 1))?,
            vec![vec![five], vec![nine]],
        ),
    ] {
        checks.check(&format!("GetMetadata: {label}"), actual == expected, &actual);
    }
    for (label, code, snapshot, offset, limit) in [
        ("no id", Code::InvalidArgument, "", 0, 0),
        ("unknown id", Code::NotFound, "reallyfakesnapshotid", 0, 0),
        (
            "offset at the end of the volume",
            Code::OutOfRange,
            after.as_str(),
            SIZE,
            0,
        ),
        ("negative offset", Code::OutOfRange, after.as_str(), -1, 0),
        (
            "negative max_results",
            Code::InvalidArgument,
            after.as_str(),
            0,
            -1,
        ),
    ] {
        checks.expect_error(
            &format!("GetMetadataAllocated: {label}"),
            code,
            allocated(snapshot, offset, limit),
        );
        checks.expect_error(
            &format!("GetMetadataDelta: {label}"),
            code,
            delta(&before, snapshot, offset, limit),
        );
    }
    checks.expect_error(
        "GetMetadataDelta: no base snapshot id",
        Code::InvalidArgument,
        delta("", &after, 0, 0),
    );
    for one in [before, after] {
        checks.kubernetes.delete_snapshot(one)?;
    }
    claim.delete()
}
