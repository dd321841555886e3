"""Slow disks and slow links for a cluster on loopback. They need root."""

import ctypes
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from .. import process
from ..cluster import STORAGE_NODES, Cluster

CLONE_NEWNET = 0x40000000
CGROUP_1, CGROUP_2 = Path("/sys/fs/cgroup/blkio"), Path("/sys/fs/cgroup")


def enter_own_network() -> None:
    """Gives this process and its children their own loopback interface, so that nothing else is slowed."""
    process.require("tc", "iproute2")
    if ctypes.CDLL(None).unshare(CLONE_NEWNET):
        raise process.Failure("cannot create a network namespace; run this benchmark as root")
    process.run(["ip", "link", "set", "lo", "up", "mtu", "9000"])


@contextmanager
def slow_link(mbits: int) -> Iterator[None]:
    """Lets all traffic share one link, including that of the controllers."""
    shape = ["tbf", "rate", f"{mbits}mbit", "burst", "128k", "latency", "50ms"]
    process.run(["tc", "qdisc", "add", "dev", "lo", "root", *shape])
    try:
        yield
    finally:
        process.run(["tc", "qdisc", "del", "dev", "lo", "root"])


@contextmanager
def slow_disks(stor: Cluster, iops: int, path: Path | None = None) -> Iterator[None]:
    """Allows each storage node `iops` reads and as many writes per second, by default on its pool's disk."""
    disk = disk_of(path or stor.dir)
    with ExitStack() as stack:
        for node in STORAGE_NODES:
            group = stack.enter_context(control_group(node))
            if group.parent == CGROUP_1:
                for way in ("read", "write"):
                    (group / f"blkio.throttle.{way}_iops_device").write_text(f"{disk} {iops}")
            else:
                (group / "io.max").write_text(f"{disk} riops={iops} wiops={iops}")
            (group / "cgroup.procs").write_text(str(stor.pid(node)))
        yield


def disk_of(path: Path) -> str:
    """Returns the numbers of the whole disk, because a partition takes no limit."""
    number = path.stat().st_dev
    device = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}").resolve()
    if not device.exists():
        raise process.Failure(f"{path} is not on a block device; use a --dir on ext4 or XFS")
    return ((device.parent if (device / "partition").exists() else device) / "dev").read_text().strip()


@contextmanager
def control_group(name: str) -> Iterator[Path]:
    group = (CGROUP_1 if CGROUP_1.exists() else CGROUP_2) / f"stor-bench-{os.getpid()}-{name}"
    group.mkdir()
    try:
        yield group
    finally:
        for pid in (group / "cgroup.procs").read_text().split():
            with suppress(ProcessLookupError):
                (group.parent / "cgroup.procs").write_text(pid)
        group.rmdir()
