//! Checks of the snapshot and group snapshot calls.

use anyhow::Context as _;
use stor_api::client::Filter;
use stor_api::objects::SnapshotState;
use stor_proto::csi;
use stor_tests::kubernetes::{Access, Claim};
use tonic::Code;

use super::Checks;

pub(super) fn snapshots(checks: &mut Checks<'_>, claim: &Claim<'_>) -> anyhow::Result<()> {
    let mut client = checks.kubernetes.controller();
    let create = |source: &str, name: &str| csi::CreateSnapshotRequest {
        source_volume_id: source.to_owned(),
        name: name.to_owned(),
        ..csi::CreateSnapshotRequest::default()
    };
    checks.expect_error(
        "CreateSnapshot: no name",
        Code::InvalidArgument,
        client.create_snapshot(create("testId", "")),
    );
    checks.expect_error(
        "CreateSnapshot: no source",
        Code::InvalidArgument,
        client.create_snapshot(create("", "one")),
    );
    checks.expect_error(
        "CreateSnapshot: unknown source volume",
        Code::NotFound,
        client.create_snapshot(create("testId", "one")),
    );
    let one = claim.snapshot("snapshot-1")?;
    let again = claim.snapshot("snapshot-1")?;
    let valid =
        one == again && one.ready_to_use && one.creation_time.is_some() && one.source_volume_id == claim.id();
    checks.record(
        "CreateSnapshot: twice",
        if valid {
            Ok(())
        } else {
            Err(anyhow::anyhow!("{one:?} {again:?}"))
        },
    );
    let name = "s".repeat(128);
    let (long, again) = (claim.snapshot(&name)?, claim.snapshot(&name)?);
    checks.check(
        "CreateSnapshot: the longest name",
        long == again,
        &(&long, &again),
    );
    let other = checks.kubernetes.claim("pvc-other", 1 << 20, Access::block())?;
    checks.expect_error(
        "CreateSnapshot: name in use for another volume",
        Code::AlreadyExists,
        client.create_snapshot(create(other.id(), "snapshot-1")),
    );
    let list = |snapshot: &str, source: &str, max_entries| csi::ListSnapshotsRequest {
        snapshot_id: snapshot.to_owned(),
        source_volume_id: source.to_owned(),
        max_entries,
        ..csi::ListSnapshotsRequest::default()
    };
    for (label, request, count) in [
        ("by id", list(&one.snapshot_id, "", 0), 1),
        ("by source", list("", claim.id(), 0), 2),
        ("by another source", list("", other.id(), 0), 0),
        ("all", list("", "", 0), 2),
        ("a page", list("", "", 1), 1),
        ("unknown snapshot", list("none-exist-id", "", 0), 0),
        ("unknown volume", list("", "none-exist-id", 0), 0),
    ] {
        let response = checks.call(client.list_snapshots(request))?;
        let count_matches = response.entries.len() == count;
        checks.record(
            &format!("ListSnapshots: {label}"),
            if count_matches {
                Ok(())
            } else {
                Err(anyhow::anyhow!("{response:?}"))
            },
        );
    }
    let found = checks.call(client.list_snapshots(list(&one.snapshot_id, "", 0)))?;
    let found: Vec<_> = found.entries.into_iter().filter_map(|one| one.snapshot).collect();
    checks.check(
        "ListSnapshots: returns the requested snapshot",
        found == [one.clone()],
        &found,
    );
    let page = |max_entries, starting_token: &str| csi::ListSnapshotsRequest {
        max_entries,
        starting_token: starting_token.to_owned(),
        ..csi::ListSnapshotsRequest::default()
    };
    checks.expect_error(
        "ListSnapshots: bad token",
        Code::Aborted,
        client.list_snapshots(page(0, "invalid-token")),
    );
    let first = checks.call(client.list_snapshots(page(1, "")))?;
    let rest = checks.call(client.list_snapshots(page(0, &first.next_token)))?;
    let paged = !first.next_token.is_empty()
        && rest.next_token.is_empty()
        && rest.entries.len() == 1
        && first.entries != rest.entries;
    checks.check("ListSnapshots: next page", paged, &(first, rest));
    let get = |id: &str| csi::GetSnapshotRequest {
        snapshot_id: id.to_owned(),
        ..csi::GetSnapshotRequest::default()
    };
    checks.expect_error(
        "GetSnapshot: unknown snapshot",
        Code::NotFound,
        client.get_snapshot(get("none-exist-id")),
    );
    checks.expect_error(
        "GetSnapshot: no id",
        Code::InvalidArgument,
        client.get_snapshot(get("")),
    );
    let found = checks.call(client.get_snapshot(get(&one.snapshot_id)))?.snapshot;
    checks.check("GetSnapshot", found.as_ref() == Some(&one), &found);
    let delete = |id: &str| csi::DeleteSnapshotRequest {
        snapshot_id: id.to_owned(),
        ..csi::DeleteSnapshotRequest::default()
    };
    checks.expect_error(
        "DeleteSnapshot: no id",
        Code::InvalidArgument,
        client.delete_snapshot(delete("")),
    );
    checks.expect_ok(
        "DeleteSnapshot: unknown snapshot",
        client.delete_snapshot(delete("reallyfakesnapshotid")),
    );
    let count = |checks: &Checks<'_>| {
        let listed = checks.call(client.clone().list_snapshots(page(0, "")));
        listed.map(|listed| listed.entries.len())
    };
    let before = count(checks)?;
    let more = claim.snapshot("snapshot-more")?.snapshot_id;
    let after_create = count(checks)?;
    checks.expect_ok(
        "DeleteSnapshot: the new snapshot",
        client.clone().delete_snapshot(delete(&more)),
    );
    let counts = (before, after_create, count(checks)?);
    checks.check("ListSnapshots: counts", counts == (2, 3, 2), &counts);
    for id in [&one.snapshot_id, &one.snapshot_id, &long.snapshot_id] {
        checks.expect_ok("DeleteSnapshot", client.delete_snapshot(delete(id)));
    }
    other.delete()
}

pub(super) fn groups(checks: &mut Checks<'_>, claim: &Claim<'_>) -> anyhow::Result<()> {
    let mut client = checks.kubernetes.groups();
    let other = checks.kubernetes.claim("pvc-group", 1 << 20, Access::block())?;
    let create = |name: &str, sources: &[&str]| csi::CreateVolumeGroupSnapshotRequest {
        name: name.to_owned(),
        source_volume_ids: sources.iter().map(|id| (*id).to_owned()).collect(),
        ..csi::CreateVolumeGroupSnapshotRequest::default()
    };
    let both = [claim.id(), other.id()];
    checks.expect_error(
        "CreateGroup: no name",
        Code::InvalidArgument,
        client.create_volume_group_snapshot(create("", &both)),
    );
    let call = async || {
        client
            .clone()
            .create_volume_group_snapshot(create("group-1", &both))
            .await
    };
    let group = checks
        .kubernetes
        .call_with_retry("creating a group snapshot", call)?
        .group_snapshot
        .context("the response contains no group snapshot")?;
    let complete = group.snapshots.len() == 2
        && group.ready_to_use
        && group
            .snapshots
            .iter()
            .all(|one| one.group_snapshot_id == group.group_snapshot_id);
    checks.record(
        "CreateGroup",
        if complete {
            Ok(())
        } else {
            Err(anyhow::anyhow!("{group:?}"))
        },
    );
    checks.expect_error(
        "CreateGroup: same name, different volumes",
        Code::AlreadyExists,
        client.create_volume_group_snapshot(create("group-1", &[claim.id()])),
    );
    let get = |id: &str| csi::GetVolumeGroupSnapshotRequest {
        group_snapshot_id: id.to_owned(),
        ..csi::GetVolumeGroupSnapshotRequest::default()
    };
    checks.expect_error(
        "GetGroup: no id",
        Code::InvalidArgument,
        client.get_volume_group_snapshot(get("")),
    );
    checks.expect_error(
        "GetGroup: unknown group",
        Code::NotFound,
        client.get_volume_group_snapshot(get("fake-vol-id")),
    );
    checks.expect_ok(
        "GetGroup",
        client.get_volume_group_snapshot(get(&group.group_snapshot_id)),
    );
    let member = group
        .snapshots
        .first()
        .context("the group contains no snapshots")?;
    let delete_member = csi::DeleteSnapshotRequest {
        snapshot_id: member.snapshot_id.clone(),
        ..csi::DeleteSnapshotRequest::default()
    };
    let mut controller = checks.kubernetes.controller();
    checks.expect_error(
        "DeleteSnapshot: member of a group",
        Code::InvalidArgument,
        controller.delete_snapshot(delete_member.clone()),
    );
    let delete = |id: &str| csi::DeleteVolumeGroupSnapshotRequest {
        group_snapshot_id: id.to_owned(),
        snapshot_ids: group
            .snapshots
            .iter()
            .map(|one| one.snapshot_id.clone())
            .collect(),
        ..csi::DeleteVolumeGroupSnapshotRequest::default()
    };
    checks.expect_error(
        "DeleteGroup: no id",
        Code::InvalidArgument,
        client.delete_volume_group_snapshot(delete("")),
    );
    checks.expect_ok(
        "DeleteGroup: unknown group",
        client.delete_volume_group_snapshot(delete("fake-vol-id")),
    );
    checks.expect_ok(
        "DeleteGroup",
        client.delete_volume_group_snapshot(delete(&group.group_snapshot_id)),
    );
    let remaining = checks.call(controller.list_snapshots(csi::ListSnapshotsRequest::default()))?;
    let cluster = checks.kubernetes.cluster();
    let mut stored = cluster.run(cluster.client().snapshots(&Filter::default()))?;
    stored.retain(|one| one.state != SnapshotState::Deleting);
    let deleted = remaining.entries.is_empty() && stored.is_empty();
    checks.check("DeleteGroup: no snapshots remain", deleted, &(remaining, stored));
    checks.expect_ok(
        "DeleteGroup: repeated",
        client.delete_volume_group_snapshot(delete(&group.group_snapshot_id)),
    );
    checks.expect_ok(
        "DeleteSnapshot: member of a deleted group",
        controller.delete_snapshot(delete_member),
    );
    other.delete()
}
