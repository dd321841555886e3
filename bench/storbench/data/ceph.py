"""Ceph RBD with two replicas: a monitor and three BlueStore OSDs on loopback.

As with Stor, clients are authenticated and a write completes when both replicas have it, so librbd's cache is
off. Ceph does not encrypt its connections by default. The cluster has no manager, which I/O does not need.
librbd runs inside fio, and its threads are not counted, while Stor's engine counts as a server.
"""

import json
import os
import signal
import socket
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from .. import fio, process
from ..options import GIB, MIB

OSDS = 3
PACKAGES = {
    "ceph": "ceph-common",
    "rbd": "ceph-common",
    "ceph-authtool": "ceph-common",
    "monmaptool": "ceph-base",
    "ceph-mon": "ceph-mon",
    "ceph-osd": "ceph-osd",
}
CONFIGURATION = """\
[global]
fsid = {fsid}
mon_host = {monitor}
public_addr = 127.0.0.1
cluster_addr = 127.0.0.1
keyring = {dir}/keyring
run_dir = {dir}
crash_dir = {dir}
admin_socket =
log_file = {dir}/$name.log
mon_cluster_log_file = {dir}/cluster.log
mon_data = {dir}/$name
mon_data_avail_crit = 1
osd_data = {dir}/$name
osd_crush_chooseleaf_type = 0
osd_pool_default_size = 2
osd_pool_default_min_size = 1
osd_pool_default_pg_autoscale_mode = off
rbd_cache = false
[osd]
keyring = {dir}/$name/keyring
bluestore_block_size = {osd_size}
# The settings for SSDs. Virtual disks often claim to be rotational.
bluestore_debug_enforce_settings = ssd
osd_op_num_shards = 8
osd_op_num_threads_per_shard = 2
"""


def osd_size(size: int) -> int:
    """Leaves space for uneven placement and for RocksDB."""
    return size + 2 * GIB


def space(size: int) -> int:
    return OSDS * osd_size(size)


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


class Ceph:
    def __init__(self, directory: Path, size: int, stack: ExitStack) -> None:
        self.dir, self.size, self.stack = directory, size, stack
        self.fsid, self.monitor = str(uuid.uuid4()), f"[v2:127.0.0.1:{free_port()}]"
        self.variables = {"CEPH_CONF": str(directory / "ceph.conf"), "CEPH_ARGS": ""}
        self.env = {**os.environ, **self.variables}
        self.pids: list[int] = []
        directory.mkdir()
        (directory / "ceph.conf").write_text(
            CONFIGURATION.format(fsid=self.fsid, monitor=self.monitor, dir=directory, osd_size=osd_size(size))
        )

    def run(self, *command: str | Path) -> str:
        return process.run(command, self.env)

    def serve(self, program: str, name: str) -> None:
        # The data is discarded, so a clean shutdown would only take time.
        server = process.daemon(
            [program, "-f", "-i", name], self.dir / "output.log", self.env, signal.SIGKILL
        )
        self.pids.append(self.stack.enter_context(server).pid)

    def start_monitor(self) -> None:
        keyring, monmap = self.dir / "keyring", self.dir / "monmap"
        mon, osd = ("--cap", "mon", "allow *"), ("--cap", "osd", "allow *")
        self.run("ceph-authtool", "--create-keyring", keyring, "--gen-key", "-n", "mon.", *mon)
        self.run("ceph-authtool", keyring, "--gen-key", "-n", "client.admin", *mon, *osd)
        self.run("monmaptool", "--create", "--fsid", self.fsid, "--addv", "a", self.monitor, monmap)
        self.run("ceph-mon", "--mkfs", "-i", "a", "--monmap", monmap, "--keyring", keyring)
        self.serve("ceph-mon", "a")

    def start_osd(self, number: str) -> None:
        data, osd_uuid = self.dir / f"osd.{number}", str(uuid.uuid4())
        data.mkdir()
        key = self.run("ceph-authtool", "--gen-print-key").strip()
        secret = self.dir / "secret.json"
        secret.write_text(json.dumps({"cephx_secret": key}))
        self.run("ceph", "osd", "new", osd_uuid, number, "-i", secret)
        self.run("ceph-authtool", "--create-keyring", data / "keyring", "-n", data.name, "--add-key", key)
        # BlueStore writes to new places. In a sparse file, the host's file system would allocate each one.
        device = fio.Target(data.name, {"ioengine": "libaio", "direct": 1, "filename": data / "block"})
        fio.fill(device, osd_size(self.size))
        self.run("ceph-osd", "--mkfs", "-i", number, "--osd-uuid", osd_uuid)
        self.serve("ceph-osd", number)

    def all_osds_are_up(self) -> bool:
        return bool(json.loads(self.run("ceph", "osd", "stat", "-f", "json"))["num_up_osds"] == OSDS)


@contextmanager
def start(work: Path, size: int) -> Iterator[fio.Target]:
    if "rbd" not in process.run(["fio", "--enghelp"]).split():
        raise process.Failure("this fio has no rbd engine; use Debian's, or leave ceph out of --peers")
    with ExitStack() as stack:
        ceph = Ceph(work / "ceph", size, stack)
        ceph.start_monitor()
        for number in range(OSDS):
            ceph.start_osd(str(number))
        process.wait_for("Ceph's OSDs", ceph.all_osds_are_up, 180, interval=1)
        ceph.run("ceph", "osd", "pool", "create", "rbd", "32", "32", "replicated")
        ceph.run("rbd", "pool", "init", "rbd")
        ceph.run("rbd", "create", "--size", f"{size // MIB}M", "rbd/bench")
        options = {"ioengine": "rbd", "clientname": "admin", "pool": "rbd", "rbdname": "bench"}
        yield fio.Target("Ceph RBD", options, ceph.pids, ceph.variables)
