//! Checks of the calls that create, get, list, modify and delete volumes, including invalid requests.

use std::collections::HashMap;

use anyhow::{Context as _, ensure};
use stor_proto::csi;
use stor_proto::csi::controller_client::ControllerClient;
use stor_proto::csi::volume_capability::access_mode::Mode;
use stor_proto::csi::volume_content_source::Type as Source;
use stor_tests::kubernetes::{Access, Claim};
use tonic::Code;
use tonic::transport::Channel;

use super::{Checks, SIZE};

pub(super) fn create(name: &str, bytes: i64) -> csi::CreateVolumeRequest {
    csi::CreateVolumeRequest {
        name: name.to_owned(),
        capacity_range: Some(csi::CapacityRange {
            required_bytes: bytes,
            limit_bytes: 0,
        }),
        volume_capabilities: vec![Access::files("ext4").mode(Mode::SingleNodeWriter).capability()],
        ..csi::CreateVolumeRequest::default()
    }
}

pub(super) fn volumes(checks: &mut Checks<'_>, claim: &Claim<'_>) -> anyhow::Result<()> {
    let mut client = checks.kubernetes.controller();
    checks.expect_error(
        "CreateVolume: no name",
        Code::InvalidArgument,
        client.create_volume(create("", SIZE)),
    );
    let bare = csi::CreateVolumeRequest {
        volume_capabilities: Vec::new(),
        ..create("bare", SIZE)
    };
    checks.expect_error(
        "CreateVolume: no capabilities",
        Code::InvalidArgument,
        client.create_volume(bare),
    );
    let multi_writer = csi::CreateVolumeRequest {
        volume_capabilities: vec![
            Access::files("ext4")
                .mode(Mode::MultiNodeMultiWriter)
                .capability(),
        ],
        ..create("many", SIZE)
    };
    checks.expect_error(
        "CreateVolume: file system with multiple writers",
        Code::InvalidArgument,
        client.create_volume(multi_writer),
    );
    let bad_parameter = csi::CreateVolumeRequest {
        mutable_parameters: HashMap::from([("XXX_FakeKey".to_owned(), "XXX_FakeValue".to_owned())]),
        ..create("odd", SIZE)
    };
    checks.expect_error(
        "CreateVolume: unknown mutable parameter",
        Code::InvalidArgument,
        client.create_volume(bad_parameter),
    );
    let exact = csi::CreateVolumeRequest {
        capacity_range: Some(csi::CapacityRange {
            required_bytes: SIZE,
            limit_bytes: SIZE,
        }),
        parameters: HashMap::from([("replicas".to_owned(), "2".to_owned())]),
        mutable_parameters: HashMap::from([("iops".to_owned(), "5000".to_owned())]),
        ..create(&"n".repeat(128), SIZE)
    };
    let first = checks
        .call(client.create_volume(exact.clone()))?
        .volume
        .context("the response contains no volume")?;
    let second = checks
        .call(client.create_volume(exact.clone()))?
        .volume
        .context("the response contains no volume")?;
    let same = first == second && first.capacity_bytes == SIZE && first.volume_id.len() <= 128;
    checks.record(
        "CreateVolume: a long name, twice, exact size",
        if same {
            Ok(())
        } else {
            Err(anyhow::anyhow!("{first:?} {second:?}"))
        },
    );
    let larger = csi::CreateVolumeRequest {
        capacity_range: Some(csi::CapacityRange {
            required_bytes: 2 * SIZE,
            limit_bytes: 2 * SIZE,
        }),
        ..exact
    };
    let modify = |id: &str, key: &str, value: &str| csi::ControllerModifyVolumeRequest {
        volume_id: id.to_owned(),
        mutable_parameters: HashMap::from([(key.to_owned(), value.to_owned())]),
        ..csi::ControllerModifyVolumeRequest::default()
    };
    checks.expect_error(
        "Modify: bad key, volume created with a mutable parameter",
        Code::InvalidArgument,
        client.controller_modify_volume(modify(&first.volume_id, "XXX_FakeKey", "1")),
    );
    checks.expect_ok(
        "Modify: volume created with a mutable parameter",
        client.controller_modify_volume(modify(&first.volume_id, "iops", "6000")),
    );
    checks.expect_error(
        "CreateVolume: same name, different size",
        Code::AlreadyExists,
        client.create_volume(larger),
    );
    let from_source = |source| csi::CreateVolumeRequest {
        volume_content_source: Some(csi::VolumeContentSource { r#type: Some(source) }),
        ..create("of", SIZE)
    };
    let snapshot_id = "non-existing-snapshot-id".to_owned();
    let absent = Source::Snapshot(csi::volume_content_source::SnapshotSource { snapshot_id });
    checks.expect_error(
        "CreateVolume: unknown source snapshot",
        Code::NotFound,
        client.create_volume(from_source(absent)),
    );
    let volume_id = "fake-vol-id".to_owned();
    let absent = Source::Volume(csi::volume_content_source::VolumeSource { volume_id });
    checks.expect_error(
        "CreateVolume: unknown source volume",
        Code::NotFound,
        client.create_volume(from_source(absent)),
    );
    let range = |required_bytes, limit_bytes| csi::CreateVolumeRequest {
        capacity_range: Some(csi::CapacityRange {
            required_bytes,
            limit_bytes,
        }),
        ..create("range", SIZE)
    };
    checks.expect_error(
        "CreateVolume: no valid size in the range",
        Code::OutOfRange,
        client.create_volume(range(SIZE + 1, SIZE + 2)),
    );

    let delete = |id: &str| csi::DeleteVolumeRequest {
        volume_id: id.to_owned(),
        ..csi::DeleteVolumeRequest::default()
    };
    checks.expect_error(
        "DeleteVolume: no id",
        Code::InvalidArgument,
        client.delete_volume(delete("")),
    );
    for unknown_id in ["fake-vol-id", "fake-vol-id-0a1b2c3d-1", "no/volume at all"] {
        checks.expect_ok(
            "DeleteVolume: unknown volume",
            client.delete_volume(delete(unknown_id)),
        );
    }
    let default_size = csi::CreateVolumeRequest {
        capacity_range: None,
        ..create("any", SIZE)
    };
    let default_size = checks
        .call(client.create_volume(default_size))?
        .volume
        .context("the response contains no volume")?;
    checks.check(
        "CreateVolume: no size",
        default_size.capacity_bytes > 0,
        &default_size,
    );
    checks.expect_ok(
        "DeleteVolume: the volume with the default size",
        client.delete_volume(delete(&default_size.volume_id)),
    );
    checks.expect_ok("DeleteVolume", client.delete_volume(delete(&first.volume_id)));
    checks.expect_ok(
        "DeleteVolume: repeated",
        client.delete_volume(delete(&first.volume_id)),
    );

    let validate = |id: &str, capabilities| csi::ValidateVolumeCapabilitiesRequest {
        volume_id: id.to_owned(),
        volume_capabilities: capabilities,
        ..csi::ValidateVolumeCapabilitiesRequest::default()
    };
    let supported = || vec![Access::files("ext4").capability()];
    checks.expect_error(
        "Validate: no id",
        Code::InvalidArgument,
        client.validate_volume_capabilities(validate("", supported())),
    );
    checks.expect_error(
        "Validate: no capabilities",
        Code::InvalidArgument,
        client.validate_volume_capabilities(validate(claim.id(), Vec::new())),
    );
    checks.expect_error(
        "Validate: unknown volume",
        Code::NotFound,
        client.validate_volume_capabilities(validate("fake-vol-id", supported())),
    );
    let response = checks.call(client.validate_volume_capabilities(validate(claim.id(), supported())))?;
    let confirmed = response
        .confirmed
        .is_some_and(|confirmed| !confirmed.volume_capabilities.is_empty());
    checks.record(
        "Validate",
        if confirmed {
            Ok(())
        } else {
            Err(anyhow::anyhow!("not confirmed"))
        },
    );

    let expand = |id: &str, capacity_range| csi::ControllerExpandVolumeRequest {
        volume_id: id.to_owned(),
        capacity_range,
        ..csi::ControllerExpandVolumeRequest::default()
    };
    let requested = csi::CapacityRange {
        required_bytes: SIZE + (16 << 20),
        limit_bytes: 0,
    };
    checks.expect_error(
        "Expand: no id",
        Code::InvalidArgument,
        client.controller_expand_volume(expand("", Some(requested))),
    );
    checks.expect_error(
        "Expand: no size",
        Code::InvalidArgument,
        client.controller_expand_volume(expand(claim.id(), None)),
    );
    checks.expect_error(
        "Expand: unknown volume",
        Code::NotFound,
        client.controller_expand_volume(expand("fake-vol-id", Some(requested))),
    );
    let grown = checks.call(client.controller_expand_volume(expand(claim.id(), Some(requested))))?;
    checks.record(
        "Expand: exact size",
        if grown.capacity_bytes == requested.required_bytes {
            Ok(())
        } else {
            Err(anyhow::anyhow!("{grown:?}"))
        },
    );

    checks.expect_error(
        "Modify: no id",
        Code::InvalidArgument,
        client.controller_modify_volume(modify("", "iops", "100")),
    );
    checks.expect_error(
        "Modify: unknown volume",
        Code::NotFound,
        client.controller_modify_volume(modify("fake-vol-id", "iops", "100")),
    );
    checks.expect_error(
        "Modify: bad key",
        Code::InvalidArgument,
        client.controller_modify_volume(modify(claim.id(), "XXX_FakeKey", "1")),
    );
    checks.expect_ok(
        "Modify",
        client.controller_modify_volume(modify(claim.id(), "iops", "100000")),
    );
    let get = |id: &str| csi::ControllerGetVolumeRequest {
        volume_id: id.to_owned(),
    };
    checks.expect_error(
        "GetVolume: no id",
        Code::InvalidArgument,
        client.controller_get_volume(get("")),
    );
    checks.expect_error(
        "GetVolume: unknown volume",
        Code::NotFound,
        client.controller_get_volume(get("fake-vol-id")),
    );
    let found = checks.call(client.controller_get_volume(get(claim.id())))?;
    let is_expected = found.volume.as_ref().is_some_and(|volume| {
        volume.volume_id == claim.id() && volume.capacity_bytes == requested.required_bytes
    });
    let is_healthy = found
        .status
        .as_ref()
        .and_then(|inner| inner.volume_condition.as_ref());
    let is_healthy = is_healthy.is_some_and(|inner| !inner.abnormal);
    checks.check("GetVolume", is_expected && is_healthy, &found);
    checks.expect_ok(
        "GetCapacity",
        client.get_capacity(csi::GetCapacityRequest::default()),
    );
    Ok(())
}

/// Two concurrent calls with the same name create one volume. One of the calls may fail with a retryable
/// error.
pub(super) fn concurrent_create(checks: &mut Checks<'_>) -> anyhow::Result<()> {
    let client = checks.kubernetes.controller();
    let before = ids(checks, &mut client.clone())?.len();
    let call = || {
        let mut client = client.clone();
        async move { client.create_volume(create("pvc-twice", 1 << 20)).await }
    };
    let (first, second) = checks
        .kubernetes
        .cluster()
        .run(async { tokio::join!(call(), call()) });
    let mut created = Vec::new();
    for response in [first, second] {
        match response {
            Ok(response) => created.push(
                response
                    .into_inner()
                    .volume
                    .context("the response contains no volume")?
                    .volume_id,
            ),
            Err(status) => ensure!(status.code() == Code::Aborted, "{status:?}"),
        }
    }
    let id = created
        .first()
        .context("neither call created the volume")?
        .clone();
    let exactly_one =
        created.iter().all(|other| *other == id) && ids(checks, &mut client.clone())?.len() == before + 1;
    checks.record(
        "CreateVolume: two concurrent calls",
        if exactly_one {
            Ok(())
        } else {
            Err(anyhow::anyhow!("{created:?}"))
        },
    );
    let request = csi::DeleteVolumeRequest {
        volume_id: id,
        ..csi::DeleteVolumeRequest::default()
    };
    checks.expect_ok(
        "DeleteVolume: the concurrently created volume",
        client.clone().delete_volume(request),
    );
    Ok(())
}

pub(super) fn ids(
    checks: &Checks<'_>,
    client: &mut ControllerClient<Channel>,
) -> anyhow::Result<Vec<String>> {
    let response = checks.call(client.list_volumes(csi::ListVolumesRequest::default()))?;
    ensure!(
        response.next_token.is_empty(),
        "a list request without a limit returned a next-page token"
    );
    Ok(response
        .entries
        .into_iter()
        .filter_map(|entry| Some(entry.volume?.volume_id))
        .collect())
}

pub(super) fn lists(checks: &mut Checks<'_>, claim: &Claim<'_>) -> anyhow::Result<()> {
    let mut client = checks.kubernetes.controller();
    let page = |max_entries, starting_token: &str| csi::ListVolumesRequest {
        max_entries,
        starting_token: starting_token.to_owned(),
    };
    checks.expect_error(
        "ListVolumes: bad token",
        Code::Aborted,
        client.list_volumes(page(0, "invalid-token")),
    );
    let before = ids(checks, &mut client)?;
    let more = checks.kubernetes.claim("pvc-more", 1 << 20, Access::block())?;
    let after_create = ids(checks, &mut client)?;
    more.delete()?;
    let after = ids(checks, &mut client)?;
    let counted =
        after_create.len() == before.len() + 1 && after == before && before.contains(&claim.id().to_owned());
    checks.check("ListVolumes: counts", counted, &(before, after_create, after));

    // Between pages, delete one volume that is already listed and one that is not, and create a new one.
    let new_claim = |name: &str| checks.kubernetes.claim(name, 1 << 20, Access::block());
    let mut existing = ["a", "b", "c", "d", "e", "f"]
        .map(|one| new_claim(&format!("pvc-{one}")))
        .into_iter()
        .collect::<Result<Vec<_>, _>>()?;
    let (mut listed, mut late, mut token) = (Vec::new(), Vec::new(), String::new());
    loop {
        let response = checks.call(client.list_volumes(page(2, &token)))?;
        ensure!(response.entries.len() <= 2, "{response:?}");
        let entries = response.entries.into_iter().filter_map(|entry| entry.volume);
        listed.extend(entries.map(|volume| volume.volume_id));
        token = response.next_token;
        if token.is_empty() {
            break;
        }
        for was_listed in [true, false] {
            let is_next = |one: &Claim<'_>| listed.iter().any(|id| id == one.id()) == was_listed;
            if let Some(next) = existing.iter().position(is_next) {
                existing.remove(next).delete()?;
            }
        }
        late.push(new_claim(&format!("pvc-late-{}", late.len()))?);
    }
    let occurrences = |id: &str| listed.iter().filter(|one| *one == id).count();
    let paged = late.len() > 1
        && listed.iter().all(|id| occurrences(id) == 1)
        && existing
            .iter()
            .chain([claim])
            .all(|one| occurrences(one.id()) == 1);
    checks.check("ListVolumes: pages", paged, &(&existing, &late, &listed));
    for one in existing.into_iter().chain(late) {
        one.delete()?;
    }
    Ok(())
}
