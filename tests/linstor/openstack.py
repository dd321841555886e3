"""LINBIT's driver for OpenStack Cinder, called as the volume service does.

    openstack.py CHECKOUT CINDER_CONF DEV

The driver comes from the checkout, and the rest of Cinder from its package. No OpenStack service runs, and
dictionaries stand for Cinder's objects. `DEV/NODE` stands for the `/dev` of a node.
`tests/tests/linstor/cinder.rs` runs this script.
"""

import importlib
import socket
import sys
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO

from cinder import context, objects, privsep
from cinder.volume import configuration, drivers
from oslo_config import cfg

from disks import check, write

GIB = 1 << 30
CHECKOUT, CINDER_CONF, DEV = sys.argv[1:]

objects.register_all()
# Cinder has an older driver of the same name.
drivers.__path__.insert(0, f"{CHECKOUT}/cinder/volume/drivers")
module = importlib.import_module("cinder.volume.drivers.linstordrv")
cfg.CONF([], default_config_files=[CINDER_CONF], default_config_dirs=[])
# This process is root already, and needs no privileged helper.
privsep.sys_admin_pctxt.set_client_mode(False)
driver = module.LinstorDriver(
    configuration=configuration.Configuration(module.linstor_opts, config_group="stor"),
    host=f"{socket.gethostname()}@stor",
)
request = context.RequestContext("user", "project", is_admin=True)


class Glance:
    """An image service with one raw image."""

    data = b"image" * 4096 * 50
    temp_images = None

    def show(self, _: object, image_id: str) -> dict:
        return {"id": image_id, "disk_format": "raw", "container_format": "bare", "size": len(self.data)}

    def download(self, _: object, _image_id: str, file: BinaryIO) -> None:
        file.write(self.data)


def volume_type(replicas: int) -> dict:
    return {
        "id": str(uuid.uuid4()),
        "name": f"{replicas} replicas",
        "extra_specs": {"linstor:redundancy": str(replicas)},
    }


def new_volume(kind: dict, size: int = 1) -> dict:
    key = str(uuid.uuid4())
    return {
        "id": key,
        "name": f"volume-{key}",
        "size": size,
        "volume_type": kind,
        "status": "available",
        "multiattach": False,
        "volume_attachment": [],
    }


def attach(volume: dict, host: str) -> Path:
    driver.create_export(request, volume, {"host": host})
    path = driver.initialize_connection(volume, {"host": host})["data"]["device_path"]
    volume["volume_attachment"].append({"attached_host": host})
    volume["status"] = "in-use"
    return Path(DEV, host, Path(path).relative_to("/dev"))


def detach(volume: dict, host: str) -> None:
    driver.terminate_connection(volume, {"host": host})
    driver.remove_export(request, volume)
    volume["volume_attachment"].remove({"attached_host": host})
    volume["status"] = "in-use" if volume["volume_attachment"] else "available"


def check_on(host: str, volume: dict, data: bytes) -> None:
    check(attach(volume, host), data, volume["size"] * GIB)
    detach(volume, host)


def check_refused(call: Callable, *arguments: object) -> None:
    try:
        call(*arguments)
    except module.LinstorDriverApiException as error:
        assert "cannot be used" in str(error), error
    else:
        raise AssertionError(f"{arguments} was accepted")


def replicas_of(volume: dict) -> int:
    with driver.c.get() as client:
        resources = client.resource_list_raise(filter_by_resources=[volume["name"]]).resources
    return sum("DISKLESS" not in resource.flags for resource in resources)


driver.do_setup(request)
driver.check_for_setup_error()
driver.init_capabilities()
stats = driver.get_volume_stats(refresh=True)
assert stats["total_capacity_gb"] >= stats["free_capacity_gb"] > 0 and stats["thin_provisioning_support"], (
    stats
)

print("a volume gets an image, and is attached on every node")
two = volume_type(2)
disk = new_volume(two)
driver.create_volume(disk)
assert replicas_of(disk) == 2
driver.copy_image_to_volume(request, disk, Glance(), "image")
for node in ["s1", "s2", "s3", "k1"]:
    check_on(node, disk, Glance.data)

print("an instance migrates and comes back")
path = attach(disk, "k1")
for source, target in [("k1", "s2"), ("s2", "k1")]:
    with path.open("rb"):
        write(path, source.encode() * 2048)
        path = attach(disk, target)
        check(path, source.encode() * 2048, GIB)
    with path.open("rb"):
        detach(disk, source)
        write(path, b"moved" * 4096)

print("a snapshot of the attached volume is restored, and the volume is cloned")
key = str(uuid.uuid4())
snapshot = {"id": key, "name": f"snapshot-{key}", "volume": disk, "volume_id": disk["id"]}
driver.create_snapshot(snapshot)
write(path, b"later" * 4096)
restored, clone = new_volume(two, size=2), new_volume(two)
driver.create_volume_from_snapshot(restored, snapshot)
driver.create_cloned_volume(clone, disk)
check_on("k1", restored, b"moved" * 4096)
check_on("k1", clone, b"later" * 4096)
detach(disk, "k1")

print("the volume is extended, reverted and retyped")
driver.extend_volume(disk, 2)
disk["size"] = 2
check_on("k1", disk, b"later" * 4096)
driver.revert_to_snapshot(request, disk, snapshot)
check_on("k1", disk, b"moved" * 4096)
assert driver.retype(request, disk, volume_type(3), {}, {}) == (True, None)
assert replicas_of(disk) == 3

print("a type that Stor cannot honour gets no volume, although the driver ignores the refusal")
for key, value in [
    ("layer_list", "drbd,luks,storage"),
    ("replicas_on_different", "a,b"),
    ("redundancy", "9"),
]:
    kind = volume_type(2)
    kind["extra_specs"][f"linstor:{key}"] = value
    check_refused(driver.create_volume, new_volume(kind))
    check_refused(driver.retype, request, disk, kind, {}, {})

print("everything is deleted")
driver.delete_snapshot(snapshot)
for one in [restored, clone, disk]:
    driver.delete_volume(one)
