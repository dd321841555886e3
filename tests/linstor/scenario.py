"""Everyday work with python-linstor. `tests/tests/linstor/python.rs` runs it.

    TOKEN=... scenario.py DEV CA_FILE URI...

`DEV/NODE` stands for the `/dev` of a node. At each checkpoint the script prints the objects that it sees, and
waits for a line of input. The test kills the leader at the first one. The script repeats no request.
"""

import json
import os
import sys
from pathlib import Path

import linstor

from disks import check, write

MIB = 1 << 20
DEV, CA_FILE, *URIS = sys.argv[1:]

client = linstor.MultiLinstor(URIS, keep_alive=True, auth_token=os.environ["TOKEN"])
client.cafile = CA_FILE


def ok(replies: list[linstor.ApiCallResponse]) -> None:
    problems = [reply.data_v1 for reply in replies if reply.is_error() or reply.is_warning()]
    assert replies and not problems, problems


def device(node: str, name: str) -> Path:
    return Path(DEV, node, "drbd/by-res", name, "0")


def checkpoint() -> None:
    volumes = {}
    for definition in client.resource_dfn_list_raise().resource_definitions:
        name, group = definition.name, definition.resource_group_name
        resources = client.resource_list_raise(filter_by_resources=[name]).resources
        snapshots = client.snapshot_dfn_list_raise(filter_by_resources=[name]).snapshots
        paths = [it.volumes[0].device_path for it in resources]
        volumes[name] = {
            "size": definition.volume_definitions[0].size * 1024,
            "class": None if group == "DfltRscGrp" else group,
            "replicas": sorted(it.node_name for it in resources if "DISKLESS" not in it.flags),
            "devices": sorted(path for path in paths if path != f"/dev/drbd/by-res/{name}/0"),
            "snapshots": sorted(it.name for it in snapshots),
        }
    groups = {group.name for group in client.resource_group_list_raise().resource_groups}
    groups.remove("DfltRscGrp")
    print(json.dumps({"classes": sorted(groups), "volumes": volumes}), flush=True)
    input()


def main() -> None:
    first, second = os.urandom(MIB // 4), os.urandom(MIB // 4)
    ok(client.resource_group_create("rg1", place_count=2, storage_pool=["sp01"]))
    ok(client.volume_group_create("rg1"))
    ok(client.resource_group_spawn("rg1", "res1", ["8M"]))
    ok(client.resource_make_available("k1", "res1"))
    original = device("k1", "res1")
    write(original, first)
    ok(client.snapshot_create([], "res1", "snap1"))
    checkpoint()

    ok(client.volume_dfn_modify("res1", 0, size=16 * 1024))
    write(original, second)

    ok(client.resource_dfn_create("restored"))
    ok(client.snapshot_volume_definition_restore("res1", "snap1", "restored"))
    ok(client.snapshot_resource_restore([], "res1", "snap1", "restored"))
    ok(client.resource_make_available("s1", "restored"))
    check(device("s1", "restored"), first, 8 * MIB)
    check(original, second, 16 * MIB)

    # The node keeps its device. Unlike in LINSTOR, the volume also keeps its size.
    ok(client.snapshot_rollback("res1", "snap1"))
    check(original, first, 16 * MIB)

    # The high-level interface, which the OpenNebula add-on uses.
    clone = linstor.Resource("res1", existing_client=client).clone("copy1")
    clone.activate("k1")
    assert clone.is_diskless("k1") and len(clone.diskful_nodes()) == 2
    path = Path(clone.volumes[0].device_path).relative_to("/dev")
    check(Path(DEV, "k1", path), first, 16 * MIB)
    checkpoint()

    clone.delete()
    ok(client.resource_delete("k1", "res1"))
    assert not original.exists()
    ok(client.snapshot_delete("res1", "snap1"))
    ok(client.resource_dfn_delete("res1"))
    ok(client.resource_dfn_delete("restored"))
    ok(client.resource_group_delete("rg1"))
    checkpoint()


if __name__ == "__main__":
    with client:
        main()
