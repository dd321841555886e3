"""The life of a volume, through a client that openapi-python-client has generated as the package `stor`.

    TOKEN=... scenario.py URL CA_FILE

`tests/tests/openapi.rs` runs it. Every value is read from a typed field.
"""

import os
import ssl
import sys
import time
from collections.abc import Callable
from typing import TypeVar

import attrs
from stor import AuthenticatedClient
from stor.api.attachments import attachments_create, attachments_delete
from stor.api.snapshots import snapshots_create, snapshots_get
from stor.api.volumes import volumes_create, volumes_delete, volumes_get, volumes_list
from stor.models import (
    Attachment,
    AttachmentSpec,
    AttachmentState,
    PageSnapshot,
    PageVolume,
    Plan,
    Problem,
    Snapshot,
    SnapshotSpec,
    SnapshotsSpec,
    SnapshotState,
    Volume,
    VolumeSpec,
    VolumeState,
)

T = TypeVar("T")
SIZE = 8 << 20
URL, CA_FILE = sys.argv[1:]

client = AuthenticatedClient(
    URL,
    token=os.environ["TOKEN"],
    verify_ssl=ssl.create_default_context(cafile=CA_FILE),
    raise_on_unexpected_status=True,
    httpx_args={"trust_env": False},
)


def check_typed(value: object) -> None:
    """The generated classes keep the fields that they do not know in `additional_properties`."""
    if isinstance(value, list):
        for item in value:
            check_typed(item)
    elif attrs.has(type(value)):
        fields = [field.name for field in attrs.fields(type(value)) if field.name != "additional_properties"]
        # A class without fields is a map.
        assert not fields or not getattr(value, "additional_properties", None), value
        check_typed([getattr(value, name) for name in fields])


def expect(kind: type[T], response: object) -> T:
    assert isinstance(response, kind), response
    check_typed(response)
    return response


def volume() -> Volume:
    return expect(Volume, volumes_get.sync("db", client=client))


def wait(condition: Callable[[], bool]) -> None:
    """The test's timeout ends this."""
    while not condition():
        time.sleep(0.1)


spec = VolumeSpec(name="db", size_bytes=SIZE, replicas=2)
assert expect(Plan, volumes_create.sync(client=client, body=spec, dry_run=True)).steps
assert expect(Problem, volumes_get.sync("db", client=client)).status == 404
created = expect(Volume, volumes_create.sync(client=client, body=spec))
assert (created.name, created.size_bytes, len(created.replicas)) == ("db", SIZE, 2)
wait(lambda: volume().state == VolumeState.HEALTHY)
assert [one.id for one in expect(PageVolume, volumes_list.sync(client=client)).items] == [created.id]

attach = AttachmentSpec(node="k1", transport="socket")
assert expect(Attachment, attachments_create.sync("db", client=client, body=attach)).node == "k1"
wait(lambda: volume().attachments[0].state == AttachmentState.ATTACHED)
assert volume().attachments[0].nbd_uri.startswith("nbd+unix:")

snapshots = SnapshotsSpec(snapshots=[SnapshotSpec(volume="db", name="first")])
(taken,) = expect(PageSnapshot, snapshots_create.sync(client=client, body=snapshots)).items
assert (taken.name, taken.size_bytes) == ("first", SIZE)
wait(lambda: expect(Snapshot, snapshots_get.sync("db", "first", client=client)).state == SnapshotState.READY)

expect(Attachment, attachments_delete.sync("db", "k1", client=client))
wait(lambda: not volume().attachments)
assert expect(Plan, volumes_delete.sync("db", client=client, snapshots=True, dry_run=True)).steps
assert volumes_delete.sync_detailed("db", client=client, snapshots=True).status_code < 300
wait(lambda: not expect(PageVolume, volumes_list.sync(client=client)).items)
